package sdk

import (
	"context"
	"database/sql"
	"flag"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/internal/localcluster"
	. "github.com/concordat-tx/concordat/test/sdk/harness"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/dbserver"
	"github.com/concordat-tx/concordat/test/support/eventually"
	"github.com/concordat-tx/concordat/test/support/history"
)

var (
	commits    = flag.Int("commits", 0, "how many transactions TestSerializableHistory commits, with outages; by default 300 in Go, without any")
	showErrors = flag.Bool("errors", false, "in TestSerializableHistory, log why transactions have failed")
)

// TestSerializableHistory runs random serializable transactions that read and append to lists in several databases. As in
// Elle (Kingsbury and Alvaro, VLDB 2021), the lists show which transaction depends on which, and there must be no cycle.
func TestSerializableHistory(t *testing.T) {
	short := *commits == 0
	names := languageNames()
	if short && !testsGo() || !selected(Postgres) || len(servers()) < 2 {
		t.Skip("needs PostgreSQL and another database; runs for Go, or with -commits")
	}
	if short {
		names = []string{"go"}
	}
	buildFirst(t, names...)

	bed := newHistoryBed(t, short)
	var members []*listMember
	for i := range max(len(names), 3) {
		language := names[i%len(names)]
		members = append(members, bed.join(i, language, mixedVariant(t, language)))
	}

	mix := usualMix
	if short {
		mix.lists = fewLists
	}
	w := bed.newListWorkload(members, mix)
	stop := w.start()
	defer stop()
	if short {
		w.awaitCommits(300)
	} else {
		w.injectOutages(*commits)
	}
	w.awaitCoverage()
	stop()

	report := w.check()
	t.Log(w.summary())
	for _, anomaly := range report.Anomalies {
		t.Error(anomaly)
	}
	if t.Failed() {
		return
	}

	// Without the option, SERIALIZABLE in every branch is not enough.
	bed.newListWorkload(members, withoutTheOption).findCycle()
	bed.Audit(t)
}

// Without any one of its rules, a serializable transaction is not serializable, and TestSerializableHistory would notice.
func TestCyclesAreFound(t *testing.T) {
	thorough(t)
	registerFaulty(t) // it compiles, so it precedes the parallel tests
	t.Parallel()

	bed := newHistoryBed(t, true)
	for _, f := range cycles {
		t.Run(f.name, func(t *testing.T) {
			bed := bed.in(t)
			var members []*listMember
			for i := range 3 {
				members = append(members, bed.join(i, "faulty", "sql+http", "SEEDED_FAULT="+f.name))
			}
			bed.newListWorkload(members, f.mix).findCycle()
		})
	}
}

// historyBed is a cluster with two PostgreSQL servers, and the selected ones of MariaDB and MySQL.
type historyBed struct {
	*System
	t                *testing.T
	postgres, innoDB []*Database

	// The agent and the applications reach the last PostgreSQL server through a relay, which follows its failovers.
	relayPort   int
	primaryPort *atomic.Int64
}

func newHistoryBed(t *testing.T, oneNode bool) *historyBed {
	engines := append([]Engine{Postgres}, servers()...)
	started := make([]*Server, len(engines))
	Concurrently(len(engines), func(i int) { started[i] = StartServer(t, engines[i]) })
	if t.Failed() {
		t.FailNow()
	}

	b := &historyBed{t: t, primaryPort: new(atomic.Int64)}
	for i, server := range started {
		d := server.NewDatabase(t, fmt.Sprint(server.Engine, "-", i))
		if server.Engine == Postgres {
			b.postgres = append(b.postgres, d)
		} else {
			b.innoDB = append(b.innoDB, d)
		}
	}

	relayed := b.relayed()
	port := relayed.Server.Process.Port()
	b.primaryPort.Store(int64(port))
	b.relayPort, _ = switchingRelay(&C{T: t}, func() int { return int(b.primaryPort.Load()) }, func([]byte) bool { return false })
	relayed.DSN = strings.Replace(relayed.DSN, fmt.Sprint(":", port), fmt.Sprint(":", b.relayPort), 1)

	quiet := []string{"--log-level", "warn"}
	config := localcluster.Config{Nodes: 3, ServerArgs: quiet, ParticipantArgs: quiet}
	if oneNode {
		config.Nodes = 1
	}
	b.System = Start(t, config, slices.Concat(b.postgres, b.innoDB)...)
	return b
}

func (b *historyBed) relayed() *Database { return b.postgres[len(b.postgres)-1] }

// in returns the same cluster for a subtest.
func (b historyBed) in(t *testing.T) *historyBed {
	b.t = t
	return &b
}

// listMember is an application that is both a caller and a service.
type listMember struct {
	language string
	process  atomic.Pointer[listProcess] // nil while it is down
	restart  func()
}

// listProcess has its pool "a" in PostgreSQL, and "b" in MariaDB or MySQL.
type listProcess struct {
	*App
	language  string
	databases map[string]*Database
}

// join starts the ith application. Each restart gives it other databases, so that each library meets each of them.
func (b *historyBed) join(i int, language, variant string, env ...string) *listMember {
	m := &listMember{language: language}
	turn := i
	m.restart = func() {
		first := b.postgres[turn%len(b.postgres)]
		second := b.innoDB[turn%len(b.innoDB)]
		turn++

		pools := Pools{A: first.Pool(24), B: second.Pool(24), Strict: first.Pool(1)}
		if first == b.relayed() {
			pools.A.Port = b.relayPort
			pools.Strict.Port = b.relayPort
		}
		app := b.StartApp(b.t, language, variant, pools, append(env, noReadWaits, fmt.Sprint("SERVICE_NAME=service-", i))...)
		m.process.Store(&listProcess{app, language, map[string]*Database{"a": first, "b": second}})
	}
	m.restart()
	return m
}

// listWorkload is the transactions on one table in each database.
type listWorkload struct {
	*historyBed
	members []*listMember
	planner *listPlanner
	began   time.Time
	seen    tally
	commits atomic.Int64

	mu      sync.Mutex
	history []*history.Txn
}

func (b *historyBed) newListWorkload(members []*listMember, mix listMix) *listWorkload {
	return &listWorkload{historyBed: b, members: members, planner: newListPlanner(b.t, b.Databases, mix), began: time.Now()}
}

// start runs transactions until stop is called. Many clients are idle, because a library pauses before a retry.
func (w *listWorkload) start() (stop func()) {
	const clients = 16

	var stopped atomic.Bool
	var running sync.WaitGroup
	for range clients {
		running.Go(func() {
			for !stopped.Load() {
				w.transact()
			}
		})
	}
	return func() { stopped.Store(true); running.Wait() }
}

// transact runs one transaction, and records what its caller has seen.
func (w *listWorkload) transact() {
	var up []*listProcess
	for _, m := range w.members {
		if p := m.process.Load(); p != nil {
			up = append(up, p)
		}
	}
	p := w.planner.plan(up)

	ctx, cancel := context.WithTimeout(w.t.Context(), cluster.Patience)
	defer cancel()
	txn := &history.Txn{ID: p.String(), Call: w.now(), Ops: p.opsWith(nil)}
	r, err := p.caller.Post(ctx, "/run", nil, p.transaction)
	txn.Return = w.now()
	if err != nil {
		r = Response{}
	}

	switch verdict(r) {
	case "ok":
		txn.Outcome = history.Committed
		txn.Ops = p.opsWith(r.Results)
		catchesErrors := p.reads == readNotFound || p.reads == readBehindAFailure // also those of an outage
		if len(txn.Ops) < len(p.ops) && !catchesErrors {
			w.t.Errorf("a read has no result, so a service has not run its script: %v has yielded %q", p, r.Results)
		}
		w.commits.Add(1)
		for _, trait := range p.traits {
			w.seen.add("committed " + trait)
		}
	case "unknown-outcome", "no response":
		txn.Outcome = history.Unknown
	default:
		txn.Outcome = history.Aborted
	}
	w.seen.add("report: " + verdict(r))
	if strings.Contains(r.Error.Message, cannotGoOn) {
		w.seen.add("refused after a failed call")
	} else if *showErrors && verdict(r) != "ok" {
		w.t.Log(p, r.Error)
	}
	for range r.Runs - 1 {
		w.seen.add("retries")
	}

	w.mu.Lock()
	defer w.mu.Unlock()
	w.history = append(w.history, txn)
}

func (w *listWorkload) now() int64 { return int64(time.Since(w.began)) }

// awaitCommits waits for n more commits, as long as there are any.
func (w *listWorkload) awaitCommits(n int) {
	for goal := w.commits.Load() + int64(n); w.commits.Load() < goal; {
		next := min(goal, w.commits.Load()+50)
		eventually.Within(w.t, 2*cluster.Patience, "more transactions commit", func() bool { return w.commits.Load() >= next })
	}
}

// awaitCoverage waits until the history has every kind of transaction. One that lacks some would prove less.
func (w *listWorkload) awaitCoverage() {
	wanted := []string{"retries", "refused after a failed call"}
	for _, trait := range []string{withHold, withoutHold, throughAService, onlyReading, string(readRolledBack), string(readNotFound)} {
		wanted = append(wanted, "committed "+trait)
	}
	for _, d := range w.Databases {
		wanted = append(wanted, "committed at "+d.Participants[0])
	}
	for _, m := range w.members {
		wanted = append(wanted, "committed by a caller in "+m.language, "committed by a service in "+m.language)
	}

	if localcluster.Poll(cluster.Within(w.t, 2*cluster.Patience), func() bool {
		seen := w.seen.snapshot()
		wanted = slices.DeleteFunc(wanted, func(name string) bool { return seen[name] > 0 })
		return len(wanted) == 0
	}) != nil {
		w.t.Errorf("these have not happened: %q", wanted)
	}
}

// injectOutages spreads two rounds of outages over this many commits.
func (w *listWorkload) injectOutages(commits int) {
	outages := []outage{{"failover of PostgreSQL", w.failOver}, {"killed: leader", func() {
		leader := w.MustLead().Process
		w.Kill(leader)
		w.awaitCommits(10)
		w.Restart(leader)
	}}}
	for _, d := range w.Databases {
		outages = append(outages, outage{"crash of " + d.Participants[0], func() {
			must(w.t, d.Server.Process.Kill())
			must(w.t, d.Server.Process.Restart(w.t.Context()))
		}})
	}
	for _, m := range w.members {
		outages = append(outages, outage{"killed: caller and service in " + m.language, func() {
			must(w.t, m.process.Swap(nil).Kill())
			m.restart()
		}})
	}

	outages = slices.Repeat(outages, 2)
	for i, o := range outages {
		w.awaitCommits(max(20, commits*(i+1)/(len(outages)+1)-int(w.commits.Load())))
		o.do()
		w.seen.add(o.name)
	}
	w.awaitCommits(max(20, commits-int(w.commits.Load())))
}

// failOver replaces a PostgreSQL server by a synchronous standby, which has its prepared branches but not their conflicts.
func (w *listWorkload) failOver() {
	d := w.relayed()
	primary := d.Server.Process.(*dbserver.Postgres)
	standby, err := primary.Standby(w.t.Context())
	must(w.t, err)

	d.Do(w.t, "ALTER SYSTEM SET synchronous_standby_names = '*'")
	d.Do(w.t, "SELECT pg_reload_conf()")
	eventually.True(w.t, "the standby is synchronous", func() bool {
		return len(d.Column(w.t, "SELECT pid FROM pg_stat_replication WHERE sync_state = 'sync' AND state = 'streaming'")) == 1
	})
	w.awaitCommits(20)
	must(w.t, primary.Close())

	must(w.t, d.Close())
	d.Server.Process = standby // which the test's cleanup closes
	d.DB, err = sql.Open("pgx", standby.AdminDSN(d.Name))
	must(w.t, err)
	d.Do(w.t, "SELECT pg_promote()")
	w.primaryPort.Store(int64(standby.Port()))
}

// findCycle is for a workload that is not serializable.
func (w *listWorkload) findCycle() {
	const rounds, perRound = 40, 100

	for range rounds {
		stop := w.start()
		w.awaitCommits(perRound)
		stop()

		for _, anomaly := range w.check().Anomalies {
			if anomaly.Kind == history.Cycle {
				w.t.Logf("after %d commits: %v", w.commits.Load(), anomaly)
				return
			}
			if anomaly.Kind != history.RealTime {
				w.t.Fatalf("want a cycle, got %v", anomaly)
			}
		}
	}
	w.t.Errorf("no cycle in %s", w.summary())
}

// check waits until all is settled, and checks the history together with a read of all lists. No client may be running.
func (w *listWorkload) check() *history.Report {
	for _, d := range w.Databases {
		eventually.True(w.t, "no branch is prepared at "+d.Participants[0], func() bool { return len(d.Prepared(w.t)) == 0 })
	}

	last := &history.Txn{ID: "the final read", Outcome: history.Committed, Call: w.now()}
	last.Ops = w.planner.readAll(w.t)
	last.Return = w.now()
	return history.CheckLists(append(slices.Clone(w.history), last))
}

func (w *listWorkload) summary() string {
	text := fmt.Sprintf("%d commits in %v:", w.commits.Load(), time.Since(w.began).Round(time.Second))
	seen := w.seen.snapshot()
	for _, name := range slices.Sorted(maps.Keys(seen)) {
		text += fmt.Sprintf("\n%7d %s", seen[name], name)
	}
	return text
}

func parseList(text string) (list []int64) {
	for field := range strings.FieldsSeq(text) {
		value, _ := strconv.ParseInt(field, 10, 64) // the checker reports a 0, which nobody appends
		list = append(list, value)
	}
	return list
}
