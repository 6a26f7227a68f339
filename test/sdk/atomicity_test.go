package sdk

import (
	"context"
	"flag"
	"fmt"
	"maps"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/rpc/pb"
	. "github.com/concordat-tx/concordat/test/sdk/harness"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/eventually"
	"github.com/concordat-tx/concordat/test/support/seed"
	"github.com/concordat-tx/concordat/test/support/skip"
)

var (
	duration      = flag.Duration("duration", 0, "how long TestAllOrNothing injects faults")
	agentsInNodes = flag.Bool("agents-in-nodes", false, "in TestAllOrNothing, run the agents in the nodes, and kill and cut off whole nodes")
)

const (
	longestTimeout = 3 * time.Second // of a run
	hotRows        = 3               // in each database
)

// TestAllOrNothing runs random graphs of calls behind unreliable load balancers, while processes are killed and paused.
// Every piece of work adds a row to a table without a key, so the databases show what was applied, and how often.
func TestAllOrNothing(t *testing.T) {
	if *duration == 0 {
		t.Skip("needs -duration; see make soak PARTS=all-or-nothing")
	}
	names := languageNames()
	for _, language := range names {
		go BuildApp(language) // while the servers start; StartApp reports the error
	}
	b := newTestbed(t)
	w := b.newWorkload()
	for i := range max(len(names), 3) {
		language := names[i%len(names)]
		w.join(language, mixedVariant(t, language))
	}
	stop := w.start(10)
	defer stop()

	// Each group of faults takes turns, so two faults can overlap.
	groups := [][]outage{slices.Concat(w.clusterOutages(), b.databaseOutages()), w.replicaOutages()}
	begun := time.Now()
	Concurrently(len(groups), func(g int) {
		for round := 0; round == 0 || time.Since(begun) < *duration; round++ {
			for _, i := range seed.Rand.Perm(len(groups[g])) {
				if t.Failed() || round > 0 && time.Since(begun) >= *duration {
					return
				}
				w.awaitCommits(10)
				groups[g][i].do()
				b.seen.add(groups[g][i].name)
			}
		}
	})
	// After the last fault, everything must work again. A run that has missed something would prove less.
	before := b.seen.snapshot()
	var missing []string
	if !t.Failed() && localcluster.Poll(cluster.Within(t, 2*cluster.Patience), func() bool {
		missing = w.missing(before)
		return len(missing) == 0
	}) != nil {
		t.Errorf("these have not happened: %q", missing)
	}
	stop()
	b.settle(w)
	b.Audit(t)
	list, err := b.Client.List(t.Context(), &pb.ListRequest{Heuristic: true})
	if err != nil || len(list.GetTransactions()) > 0 {
		t.Errorf("heuristic outcomes: %v, %v", list, err)
	}
	found := b.ledger()
	wrong := slices.Concat(w.violations(found), b.wrongSums(found, w))
	seen := b.seen.snapshot()
	var report strings.Builder
	for _, name := range slices.Sorted(maps.Keys(seen)) {
		fmt.Fprintf(&report, "\n%7d %s", seen[name], name)
	}
	t.Logf("%d transactions in %v:%s", len(w.plans), time.Since(begun).Round(time.Second), &report)
	if len(wrong) > 0 {
		t.Errorf("%d violations, such as:\n%s", len(wrong), strings.Join(wrong[:min(len(wrong), 10)], "\n"))
	}
}

// The checks of TestAllOrNothing must find each of the splits. This test is not parallel: its 24 applications saturate
// two processors, and beside other tests most of their runs would time out.
func TestSplitsAreFound(t *testing.T) {
	thorough(t)
	registerFaulty(t)
	b := newTestbed(t)
	left := map[string]*workload{}
	for _, f := range splits {
		w := b.newWorkload()
		w.join("faulty", "sql+http", "SEEDED_FAULT="+f.name)
		w.join("faulty", "sql+http", "SEEDED_FAULT="+f.name)
		left[f.name] = w
	}
	for round := 0; len(left) > 0 && round < 20; round++ { // the faults are random, so one round may miss a split
		workloads := slices.Collect(maps.Values(left))
		Concurrently(len(workloads), func(i int) {
			defer workloads[i].start(6)()
			workloads[i].awaitCommits(60)
		})
		b.settle(workloads...)
		found := b.ledger()
		for name, w := range left {
			if wrong := w.violations(found); len(wrong) > 0 {
				t.Logf("%s: %d violations in %d transactions, such as %.200s", name, len(wrong), len(w.plans), wrong[0])
				delete(left, name)
			}
		}
	}
	for name := range left {
		t.Errorf("not found: %s", name)
	}
}

// mixedVariant returns the first main variant that works with PostgreSQL and MariaDB.
func mixedVariant(t *testing.T, language string) string {
	for _, v := range Languages[language].Variants {
		if v.Main && slices.Contains(v.On, Postgres) && slices.Contains(v.On, MariaDB) {
			return v.Name
		}
	}
	t.Fatalf("%q has no main variant for both PostgreSQL and MariaDB", language)
	return ""
}

// testbed is three nodes behind unreliable proxies, a KV participant, and two databases in each of two servers.
type testbed struct {
	*System
	t       *testing.T
	seen    tally
	proxies unreliable
	relays  *localcluster.Relays // between the nodes, if they run the agents
	// client is the usual one. mute gets no response to a Submit or a Release, so its outcomes are unknown.
	client, mute Client
	// databasesUp is held while a server is down, and while a process starts that would not wait for it.
	databasesUp sync.Mutex
}

func newTestbed(t *testing.T) *testbed {
	var databases []*Database
	for _, engine := range []Engine{Postgres, MariaDB} {
		server := StartServer(t, engine)
		for i := range 2 {
			d := server.NewDatabase(t, fmt.Sprint(engine, "-", i))
			d.Define(t, "CREATE TABLE ledger (entry varchar(40) NOT NULL)")
			for row := range hotRows {
				d.Do(t, fmt.Sprintf("INSERT INTO accounts VALUES (%d, 0)", row+1))
			}
			databases = append(databases, d)
		}
	}

	b := &testbed{t: t}
	b.startCluster(databases)
	b.proxies.seen = &b.seen
	for _, url := range b.URLs() {
		node := func() string { return url }
		b.client.Nodes = append(b.client.Nodes, b.proxies.front(t, "call to a node", b.HTTP, node))
		b.mute.Nodes = append(b.mute.Nodes, b.proxies.mute(t, b.HTTP, node))
	}
	return b
}

func (b *testbed) startCluster(databases []*Database) {
	started := make(chan struct{})
	defer close(started)

	config := localcluster.Config{Nodes: 3, Participants: []string{kv}, AgentsInNodes: *agentsInNodes}
	if *agentsInNodes {
		if !localcluster.CanCutOff {
			skip.IfMissing(b.t, skip.NeedsLinux("cutting a node off"))
		}
		b.relays = localcluster.NewRelays(func() map[string]int { <-started; return b.nodePIDs() })
		b.t.Cleanup(b.relays.Close)
		config.Proxy = b.relays.Listen
	}
	b.System = Start(b.t, config, databases...)
}

func (b *testbed) nodePIDs() map[string]int {
	if b.System == nil { // the start has failed
		return nil
	}
	pids := map[string]int{}
	for _, n := range b.Nodes {
		pids[n.ID] = n.PID()
	}
	return pids
}

// outage takes a process away and brings it back.
type outage struct {
	name string
	do   func()
}

type pausable interface {
	Pause() error
	Resume() error
}

// freeze pauses a process, in some cases for longer than an election or the timeout of a run.
func (b *testbed) freeze(p pausable, meanwhile func()) {
	must(b.t, p.Pause())
	meanwhile()
	time.Sleep(upTo(longestTimeout + time.Second)) // paces: the length of the fault
	must(b.t, p.Resume())
}

// clusterOutages returns the faults of the nodes and the agents.
func (w *workload) clusterOutages() (list []outage) {
	child := func(name string, choose func() *localcluster.Process, whileDead func()) {
		list = append(list, outage{"paused: " + name, func() { w.freeze(choose(), func() {}) }}, outage{"killed: " + name, func() {
			p := choose()
			w.Kill(p)
			whileDead()
			w.Restart(p)
			w.Reachable(len(w.Databases) + 1) // and the KV participant
		}})
	}

	if *agentsInNodes {
		node := func(role string, choose func() *localcluster.Node) {
			name := role + " with its agents"
			child(name, func() *localcluster.Process { return choose().Process }, w.awaitEveryDatabase)

			// The node still reaches the databases and the applications, so its agents could act on what it last knew.
			list = append(list, outage{"cut off: " + name, func() {
				n := choose()
				w.relays.Cut(n.ID)
				defer w.relays.Heal(n.ID)
				time.Sleep(longestTimeout) // paces: the runs that the node knows must expire during the fault
				w.awaitEveryDatabase()
			}})
		}
		node("leader", w.MustLead)
		node("follower", w.Follower)
		return list
	}

	briefly := func() {
		time.Sleep(upTo(time.Second)) // paces: the length of the fault
	}
	child("leader", func() *localcluster.Process { return w.MustLead().Process }, briefly)
	for pair := range slices.Chunk(w.Databases, 2) {
		child(fmt.Sprint("agent of ", pair[0].Server.Engine), func() *localcluster.Process { return w.Participants[pick(pair).Participants[0]].Process }, briefly)
	}
	return list
}

// awaitEveryDatabase waits until the agents have committed a new branch in each database. The caller does no work
// itself, because it would commit that without an agent.
func (w *workload) awaitEveryDatabase() {
	for _, m := range w.members[:2] { // together they use all databases
		for pool, d := range m.databases {
			entry := Unique("probe")
			eventually.True(w.t, "a transaction commits at "+d.Participants[0], func() bool {
				write := m.next().Call(Exec(pool, "INSERT INTO ledger VALUES ('"+entry+"')"))
				_, _ = m.next().Post(w.t.Context(), "/run", nil, Transaction(write).With("deadline", longestTimeout))
				return len(d.Column(w.t, "SELECT entry FROM ledger WHERE entry = '"+entry+"'")) > 0
			})
		}
	}
}

// databaseOutages returns the faults of the database servers.
func (b *testbed) databaseOutages() (list []outage) {
	for pair := range slices.Chunk(b.Databases, 2) {
		server := pair[0].Server
		list = append(list, outage{fmt.Sprint("paused: ", server.Engine), func() {
			b.databasesUp.Lock()
			defer b.databasesUp.Unlock()
			b.freeze(server.Process, func() {})
		}}, outage{fmt.Sprint("killed: ", server.Engine), func() {
			b.databasesUp.Lock()
			defer b.databasesUp.Unlock()
			must(b.t, server.Process.Kill())
			must(b.t, server.Process.Restart(b.t.Context()))
		}})
	}
	return list
}

// settle waits until nothing can change the databases any more.
func (b *testbed) settle(workloads ...*workload) {
	eventually.True(b.t, "the proxies have delivered everything", func() bool { return b.proxies.underWay.Load() == 0 })
	for _, w := range workloads {
		for _, m := range w.members {
			for _, r := range m.replicas {
				eventually.True(b.t, "every connection of "+m.language+" is back in its pool", func() bool {
					n, err := r.InUse(b.t.Context())
					return err == nil && n == 0
				})
			}
		}
	}
	for _, d := range b.Databases {
		eventually.True(b.t, "no branch is prepared at "+d.Participants[0], func() bool { return len(d.Prepared(b.t)) == 0 })
	}
	eventually.True(b.t, "every transaction is finished", func() bool {
		list, err := b.Client.List(b.t.Context(), &pb.ListRequest{Unfinished: true})
		return err == nil && len(list.GetTransactions()) == 0
	})
}

// ledger returns how often each entry was applied.
func (b *testbed) ledger() map[string]int {
	found := map[string]int{}
	for _, d := range b.Databases {
		for _, entry := range d.Column(b.t, "SELECT entry FROM ledger") {
			found[entry]++
		}
	}
	for entry, value := range b.Scan(kv, "") {
		n, err := strconv.Atoi(value)
		must(b.t, err)
		found[entry] = n
	}
	return found
}

// wrongSums compares the rows that transactions contend for with the ledger.
func (b *testbed) wrongSums(found map[string]int, w *workload) (wrong []string) {
	want := map[hotRow]int{}
	for _, p := range w.plans {
		for _, e := range p.entries {
			want[e.hot] += found[e.name]
		}
	}
	for _, d := range b.Databases {
		// The lock shows that no running branch has the row.
		for i, got := range d.Column(b.t, "SELECT balance FROM accounts ORDER BY id FOR UPDATE NOWAIT") {
			if n := want[hotRow{d, int64(i + 1)}]; got != strconv.Itoa(n) {
				wrong = append(wrong, fmt.Sprintf("row %d at %s has %s, want %d", i+1, d.Participants[0], got, n))
			}
		}
	}
	return wrong
}

// workload is some applications, and the transactions that they were given.
type workload struct {
	*testbed
	members []*member
	commits atomic.Int64

	mu    sync.Mutex
	plans []*plan
}

// member is an application that is both a caller and a service. Its pool "a" is in PostgreSQL, and "b" in MariaDB.
type member struct {
	language  string
	front     string // the URL of its load balancer
	databases map[string]*Database

	replicas [2]*App
	down     atomic.Pointer[App] // the replica that is known to be down, if any
	turn     atomic.Int64
}

// next returns the replicas in turn, without one that is down.
func (m *member) next() *App {
	for {
		if r := m.replicas[m.turn.Add(1)%2]; r != m.down.Load() {
			return r
		}
	}
}

func (b *testbed) newWorkload() *workload { return &workload{testbed: b} }

func (w *workload) join(language, variant string, env ...string) {
	i := len(w.members)
	a, b := w.Databases[i%2], w.Databases[2+(i+i/2)%2]
	m := &member{language: language, databases: map[string]*Database{"a": a, "b": b}}
	env = append(env, fmt.Sprint("SERVICE_NAME=service-", i))
	for r := range m.replicas {
		m.replicas[r] = w.StartApp(w.t, language, variant, Pools{A: a.Pool(12), B: b.Pool(12), Strict: a.Pool(1)}, env...)
	}
	m.front = w.proxies.front(w.t, "call to a service", PlainClient, func() string { return m.next().URL })
	w.members = append(w.members, m)
}

// replicaOutages returns the faults of the applications. Transactions in progress meet them, and new ones go to the other replica.
func (w *workload) replicaOutages() (list []outage) {
	for _, m := range w.members {
		name := "replica in " + m.language
		list = append(list, outage{"paused: " + name, func() {
			r := m.next()
			defer m.down.Store(nil)
			w.freeze(r, func() { m.down.Store(r) })
		}}, outage{"killed: " + name, func() {
			w.databasesUp.Lock()
			defer w.databasesUp.Unlock()

			r := m.next()
			must(w.t, r.Kill())
			m.down.Store(r)
			must(w.t, r.Start())
			r.Ready(w.t)
			m.down.Store(nil)
		}})
	}
	return list
}

// start runs transactions until stop is called.
func (w *workload) start(clients int) (stop func()) {
	ctx, cancel := context.WithCancel(w.t.Context())
	var running sync.WaitGroup
	for range clients {
		running.Go(func() {
			for retry.Sleep(ctx, upTo(40*time.Millisecond)) == nil {
				w.transact()
			}
		})
	}
	return func() { cancel(); running.Wait() }
}

func (w *workload) awaitCommits(n int64) {
	n += w.commits.Load()
	eventually.Within(w.t, 2*cluster.Patience, "more transactions commit", func() bool { return w.commits.Load() >= n })
}

// missing returns what has not happened at all, and the kinds of commits that have not happened since before.
func (w *workload) missing(before map[string]int) (names []string) {
	seen := w.seen.snapshot()
	need := func(name string, least int) {
		if seen[name] < least {
			names = append(names, name)
		}
	}
	for _, m := range mishaps {
		need("call to a node: "+m.name, 1)
		need("call to a service: "+m.name, 1)
	}
	for _, name := range []string{"report: no response", "report: unknown-outcome", "report: already-committed", "report: missing-receipt", "report: other", "ran again"} {
		need(name, 1)
	}
	commits := []string{"with a nested call", "with a chosen id", "with a payload", "with independent calls", "with a diamond"}
	for _, d := range w.Databases {
		commits = append(commits, "at "+d.Participants[0])
	}
	for _, m := range w.members {
		commits = append(commits, "by a caller in "+m.language, "through a service in "+m.language, "with repeated calls to "+m.language)
	}
	for _, name := range commits {
		need("committed "+name, before["committed "+name]+3)
	}
	return names
}

// transact plans a transaction and runs it.
func (w *workload) transact() {
	caller := pick(w.members)
	p := newPlan(w.members)
	steps := p.request(position{path: []*member{caller}})
	if len(p.entries) == 0 {
		return
	}
	if oneIn(8) {
		e := entry{name: p.newName()}
		p.entries = append(p.entries, e)
		p.traits["with a payload"] = true
		steps = append(steps, Payload(kv, fmt.Sprintf(`{"ops": [{"op": "add", "key": %q, "delta": 1}]}`, e.name)))
	}
	p.traits["by a caller in "+caller.language] = true
	transaction := Transaction(steps...).With("timeout", longestTimeout-upTo(2*time.Second)).With("hold", p.hold)
	if p.diamond { // it makes the most requests, and on a busy machine few would commit in less time
		transaction = transaction.With("timeout", longestTimeout)
	}
	if oneIn(3) {
		p.id = IDPrefix + p.name
		p.traits["with a chosen id"] = true
		transaction = transaction.With("id", p.id)
	}
	var mu sync.Mutex
	try := func(int) {
		client := w.client
		deadline := 2 * longestTimeout
		switch seed.Rand.IntN(40) {
		case 0:
			client = w.mute
			deadline = time.Second
		case 1, 2, 3, 4:
			deadline = time.Millisecond + upTo(200*time.Millisecond) // may end during a call or the Submit
		}
		ctx, cancel := context.WithTimeout(w.t.Context(), cluster.Patience)
		defer cancel()
		r, err := caller.next().Post(ctx, "/run", nil, transaction.With("client", client).With("deadline", deadline))
		if ctx.Err() == context.DeadlineExceeded {
			w.t.Errorf("a caller in %s hangs in %s", caller.language, JSON(transaction))
		}
		if err != nil {
			r = Response{}
		}
		w.count(p, r)
		mu.Lock()
		defer mu.Unlock()
		p.reports = append(p.reports, r)
	}
	try(0)
	if p.id != "" && (verdict(p.reports[0]) != "ok" || oneIn(4)) { // with a chosen id, it is safe to try again, even twice at once
		Concurrently(1+seed.Rand.IntN(2), try)
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	w.plans = append(w.plans, p)
}

// verdict returns "ok", "no response", or the kind of the error.
func verdict(r Response) string {
	switch {
	case r.Error.Kind != "":
		return r.Error.Kind
	case r.Message != nil && r.Status == http.StatusOK:
		return "ok"
	}
	return "no response"
}

func (w *workload) count(p *plan, r Response) {
	w.seen.add("report: " + verdict(r))
	if r.Runs > 1 {
		w.seen.add("ran again")
	}
	if verdict(r) == "ok" {
		w.commits.Add(1)
		for trait := range p.traits {
			w.seen.add("committed " + trait)
		}
	}
}

// violations compares the ledger with what the callers have reported.
func (w *workload) violations(found map[string]int) (wrong []string) {
	for _, p := range w.plans {
		if why := w.violation(p, found); why != "" {
			why = p.name + ": " + why + ":"
			for _, e := range p.entries {
				why += fmt.Sprintf(" %s=%d", e.name, found[e.name])
			}
			for _, r := range p.reports {
				why += fmt.Sprintf("\n\t%v", r.Message)
			}
			wrong = append(wrong, fmt.Sprint(why, "\n\t", slices.Sorted(maps.Keys(p.traits))))
		}
	}
	return wrong
}

func (w *workload) violation(p *plan, found map[string]int) string {
	applied := slices.ContainsFunc(p.entries, func(e entry) bool { return found[e.name] > 0 })
	for _, e := range p.entries {
		due := applied && (e.witness == "" || found[e.witness] > 0)
		switch n := found[e.name]; {
		case n > 1:
			return e.name + " was applied more than once"
		case n == 1 && !due:
			return e.name + " was applied, although its call has failed"
		case n == 0 && due && !e.isWitness:
			return "it is partly applied"
		}
	}
	verdicts := map[string]int{}
	id := p.id
	for _, r := range p.reports {
		if verdicts[verdict(r)]++; verdict(r) == "unknown-outcome" {
			id = r.Error.ID
		}
	}
	switch {
	case verdicts["ok"] > 1:
		return "two callers have committed it"
	case verdicts["ok"]+verdicts["already-committed"] > 0:
		if !applied {
			return "it was reported as committed, but is not applied"
		}
	case verdicts["unknown-outcome"]+verdicts["no response"] == 0:
		if applied {
			return "it was reported as failed, but is applied"
		}
	case id != "" || verdicts["unknown-outcome"] > 0: // a caller that is killed takes a generated id with it
		m, err := Send(w.t.Context(), w.HTTP, w.URLs()[0], &Message{Method: "GET", Path: "/v1/transactions/" + id})
		if err != nil || m.Status != http.StatusOK && m.Status != http.StatusNotFound || applied != (m.Field("outcome") == "COMMIT") {
			return fmt.Sprintf("Get of %q disagrees (%v, %v)", id, m, err)
		}
		w.seen.add(fmt.Sprint("unknown to the caller, and committed according to Get: ", applied))
	}
	return ""
}
