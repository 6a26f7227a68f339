package sdk

import (
	"context"
	"encoding/json"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/participant/schema"
	. "github.com/concordat-tx/concordat/test/sdk/harness"
)

// TestAdmission checks that a run which meets a restart or failover of its database has a conflict (L5). The cases change
// the epoch of the database behind the pools "a" and "strict", so they run one after the other, in a cluster of their own.
func TestAdmission(t *testing.T) {
	buildFirst(t, languageNames()...)
	engines := servers()

	changing := make([]*Database, len(engines))
	stable := make([]*Database, len(engines))
	Concurrently(len(engines), func(i int) {
		server := StartServer(t, engines[i])
		name := string(engines[i])
		changing[i] = server.NewDatabase(t, name+"-changing")
		stable[i] = server.NewDatabase(t, name+"-stable")
	})
	if t.Failed() {
		t.FailNow()
	}
	s := Start(t, localcluster.Config{Nodes: 1}, slices.Concat(changing, stable)...)

	// Most of the time goes into waiting for the leader, so the servers are tested side by side.
	Concurrently(len(engines), func(i int) {
		for _, language := range languageNames() {
			for _, p := range passesFor(admissionCases, Languages[language], *all) {
				if onThisServer := p.engine == engines[i] || p.engine == Pgbouncer && engines[i] == Postgres; onThisServer {
					t.Run(language+"/"+p.String(), func(t *testing.T) { testAdmission(t, s, language, p, changing[i], stable[i]) })
				}
			}
		}
	})
	if !t.Failed() {
		s.Audit(t)
	}
}

func testAdmission(t *testing.T, s *System, language string, p *pass, changing, stable *Database) {
	pools := Pools{A: changing.Pool(poolSize), B: stable.Pool(poolSize), Strict: changing.Pool(1)}
	if p.engine == Pgbouncer {
		pools = pools.Pooled(t)
	}
	target := &Target{System: s, App: s.StartApp(t, language, p.variant.Name, pools), Language: language, Variant: p.variant.Name, Engine: p.engine, Pools: pools, A: changing, B: stable}

	target.Run(t, warmUp, false)
	for _, k := range p.cases {
		t.Run(k.Name, func(t *testing.T) { target.Run(t, k, false) })
	}
	target.Run(t, Case{Run: poolsAreFull}, false)
}

var admissionCases = []Case{
	// This is here because it stops every commit of its server for a moment.
	{Name: "cluster/a caller accepts that its branch is busy, because the agent is committing it", Layer: DatabaseRule, On: []Engine{Postgres}, Run: func(c *C) {
		x := c.Row("a")
		busy := c.Event("the branch is busy")
		waits := c.Event("the caller waits for the agent")
		p := proxy(c, on{submit: func(n int, request *Message) *Message {
			if n == 1 {
				c.Go(func() { commitSlowly(c, request.Field("id"), func() { busy.Set(); waits.Wait() }) })
			}
			if !busy.IsSet() { // a Submit that merely waited in the proxy could count as unanswered
				return rejection(503, "NOT_READY", "RESEND")
			}

			if handedOver := strings.Contains(request.Field("receipts"), "="); handedOver {
				waits.Set()
			}
			return c.ToNode(request)
		}})

		commitsPlainly(c, p, x, "is busy")
		c.Check(waits.IsSet(), "the caller has not waited for the commit of its branch")
	}},

	// This is here because it needs a database whose list of settings no other case uses.
	{Name: "L6/the first listed setting takes effect under load, without an error or a retry", Layer: DatabaseRule, On: onPostgres, Run: listsFirstSetting},

	// These are here because they repeat the setup.
	{Name: "L6/a row lock of stored code lasts until the global commit", Layer: DatabaseRule, Run: locksInStoredCode},
	{Name: "L1/a trigger or view gets the snapshot and the locks that it expects, or is refused", Layer: DatabaseRule, On: onInnoDB, Run: followsStoredCode},
	{Name: "SQL/a function cannot notify in a request that only reads", Layer: DatabaseRule, On: onPostgres, Run: refusesHiddenNotification},
	{Name: "L9/the variable of dev --debug extends each timeout, where it is accepted", Layer: DatabaseRule, Run: stopsAtABreakpoint},

	// These are here because they stop the branches of a whole database.
	{Name: "L5/a drain waits for a hold, and a long one is a conflict for later branches", Layer: DatabaseRule, Run: meetsDrain},
	{Name: "L5/a short drain fails no request, and leaves the pool to others", Layer: DatabaseRule, Run: outwaitsDrain},

	{Name: "L5/a server that is not admitted yet is a conflict", Layer: DatabaseRule, Run: func(c *C) {
		admit := suspendAdmission(c)

		response := c.Serve(c.Row("a").Add(1)).Answers(409, "failed conflict interrupted")
		c.Check(!response.HasParameter("unavailable"), "the service reports an outage: %v", response.Message)
		for _, form := range forms {
			p := proxy(c, nil)
			failsWithConflict(c, p, form, "DATABASE_INTERRUPTED")

			// Without this, the leader would need half a minute to notice that the address of an idle database has moved.
			var released struct{ Participant string }
			c.Eventually("the run is released", func() bool { return len(p.sent(release)) > 0 })
			c.Must(json.Unmarshal(p.sent(release)[0].Body, &released))
			c.Check(released.Participant == c.A.Participants[0], "the Release names the participant %q", released.Participant)
		}

		arrivals, admitted := admitAfter(c, len(forms), admit)
		Concurrently(len(forms), func(i int) {
			awaitAdmission := c.Then(func() { arrivals <- struct{}{}; admitted.Wait() })
			commitsInARetry(c, proxy(c, nil), forms[i], c.InRun(2, awaitAdmission))
		})
	}},
	{Name: "L16/a server that is not admitted yet commits nothing in one phase", Layer: DatabaseRule, Run: func(c *C) {
		x := c.Row("a")
		p := proxy(c, nil)
		once := p.with(InOnePhase(x.Exec(1)).With("max_retries", 0))
		c.Script(once).OK().Phases(1) // PostgreSQL's libraries now know a receipt, and will skip name_branch

		admit := suspendAdmission(c)
		c.Script(once).Fails("conflict").Ran(1)
		x.Becomes(101)

		// The leader learns from the Release that this database refuses branches.
		var released struct{ Participant string }
		c.Eventually("the run is released", func() bool { return len(p.sent(release)) > 0 })
		c.Must(json.Unmarshal(p.sent(release)[0].Body, &released))
		c.Check(released.Participant == c.A.Participants[0], "the Release names the participant %q", released.Participant)

		c.Script(InOnePhase(c.InRun(2, c.Then(admit)), x.Exec(1))).OK().Phases(1).Ran(2)
		x.Is(102)
	}},
	// This is here because it makes the whole server read-only, as a switchover does.
	{Name: "L16/a server that has become read-only reports the rollback of a one-phase commit", Layer: DatabaseRule, On: onInnoDB, Run: func(c *C) {
		defer c.A.Do(c, "SET GLOBAL read_only = OFF")
		switchOver := c.Then(func() { c.A.Do(c, "SET GLOBAL read_only = ON") })

		r := c.Script(InOnePhase(c.Row("a").Exec(1), switchOver)).Fails(Any, "read-only").Ran(1)
		c.Check(r.Error.Kind != "unknown-outcome", "the database has reported the rollback: %v", r.Message)
	}},
	{Name: "L5/a receipt of an old epoch is a conflict", Layer: DatabaseRule, Run: func(c *C) {
		arrivals, admitted := admitAfter(c, 2*len(forms), func() { suspendAdmission(c)() })

		// A Submit that merely waited in the proxy could count as unanswered.
		delayed := func() *nodeProxy {
			return proxy(c, on{submit: func(n int, request *Message) *Message {
				if n == 1 {
					arrivals <- struct{}{}
				}
				if !admitted.IsSet() {
					return rejection(503, "NOT_READY", "RESEND")
				}
				return c.ToNode(request)
			}})
		}

		Concurrently(2*len(forms), func(i int) {
			if form := forms[i/2]; i%2 == 0 {
				commitsInARetry(c, delayed(), form)
			} else {
				failsWithConflict(c, delayed(), form, "OTHER_CONFLICT").FailsWith("conflict", "cluster-error", "restarted or failed over")
			}
		})
	}},
	{Name: "L6/the session stays usable after a server that is not admitted has refused its branch", Layer: DatabaseRule, On: withSessions, Run: func(c *C) {
		x := c.Row("strict")
		id := Outside(session(c, "strict"))
		before := c.Script(id).OK(Any).Last()

		admit := suspendAdmission(c)
		for _, work := range []Step{x.Exec(1), c.Call(x.Exec(1))} {
			c.Script(Transaction(work).With("max_retries", 0)).Fails("conflict")
			c.Script(id).OK(before)
		}

		admit()
		c.Transaction(x.Exec(1), session(c, "strict")).OK(before).Ran(1)
		x.Is(101)
	}},
	{Name: "L5/the first write after a restart needs no retry", Layer: DatabaseRule, On: []Engine{Postgres}, Run: func(c *C) {
		x := c.Row("strict")
		id := session(c, "strict")
		old := c.Transaction(x.Exec(1), id).OK(Any).Last() // the library remembers this receipt

		suspendAdmission(c)()
		c.A.Do(c, "SELECT pg_terminate_backend("+old+")")

		// The pool may hand out the dead connection, which is an error without the library too.
		c.Eventually("the pool has replaced its only connection", func() bool {
			r := c.Script(Outside(id))
			return r.Error.Kind == "" && r.Last() != old
		})

		c.Script(Transaction(x.Exec(1)).With("max_retries", 0)).OK().Ran(1)
		x.Is(102)
	}},
	// A connection to a pooler survives a failover, and so does the receipt that the library remembers for it.
	{Name: "L5/the first write in a new epoch needs no retry on an old connection", Layer: DatabaseRule, On: onPostgres, Run: func(c *C) {
		x := c.Row("strict")
		c.Transaction(x.Exec(1)).OK()

		for i, transaction := range []Step{Transaction(c.Call(x.Exec(1))), Serializable(x.Exec(1))} {
			suspendAdmission(c)()
			c.Script(transaction.With("max_retries", 0)).OK().Ran(1)
			x.Is(102 + int64(i))
		}
	}},
}

// listsFirstSetting follows the guide while callers and services commit on connections that have met an empty list.
func listsFirstSetting(c *C) {
	const clients, commitsPerStage = 4, 40
	name := Unique("app.setting")
	setup := func(settings map[string]string) {
		c.Must(c.A.Server.Process.Setup(c.Context(), c.A.Name, schema.Options{AgentUser: c.A.Name, Settings: settings}))
	}
	inherited := func() string { return c.Transaction(changeUnseen(name, "alice", true), valueOf(name)).OK().Last() }

	var commits atomic.Int64
	var stop atomic.Bool
	stopped := c.Go(func() {
		Concurrently(clients, func(i int) {
			x := c.Row("a")
			work := []Step{x.Exec(1), c.Call(x.Exec(1))}[i%2]
			for balance := int64(101); !stop.Load() && !c.Failed(); balance++ {
				c.Script(Transaction(work).With("max_retries", 0)).OK()
				x.Is(balance)
				commits.Add(1)
			}
		})
	})
	defer stopped()
	defer stop.Store(true)
	awaitCommits := func() {
		enough := commits.Load() + commitsPerStage
		c.Eventually("the load commits", func() bool { return commits.Load() >= enough })
	}

	awaitCommits()
	c.Check(inherited() == "alice", "a setting is compared although it is not listed")

	setup(map[string]string{name: "transaction"})
	c.Check(inherited() == "unset", "the declaration does not apply to the next branch")
	awaitCommits()

	// The pool goes on as if the list had a row. The next application finds it empty.
	c.A.Do(c, "DELETE FROM concordat.setting")
	setup(nil)
	awaitCommits()
}

// meetsDrain starts a drain between two calls of a hold, and then begins a branch in each possible way.
func meetsDrain(c *C) {
	admin, err := c.A.Admin(c.Context())
	c.Must(err)
	defer admin.Close()

	waits := c.Event("the drain waits")
	drained := c.Event("the database is drained")
	mayReopen := c.Event("the drain may end")
	drain := schema.Drain{
		Timeout: CaseTimeout,
		OnWait:  func([]string) { waits.Set() },
		Task:    func(context.Context, schema.Drained) error { drained.Set(); mayReopen.Wait(); return nil },
	}
	var reopened func()
	startDrain := c.Then(func() {
		reopened = c.Go(func() { c.Must(drain.Run(c.Context(), admin)) })
		waits.Wait()
	})

	x := c.Row("a")
	c.Holding(c.Call(x.Add(1)), startDrain, c.Call(x.Add(1))).OK().Ran(1)
	drained.Wait()
	x.Is(102)

	began := time.Now()
	for _, form := range forms {
		failsWithConflict(c, proxy(c, nil), form, "DATABASE_INTERRUPTED").FailsWith("conflict", "database-interrupted", "briefly unavailable")
	}
	c.Check(time.Since(began) < *Free, "the runs have waited for an old drain")
	c.Script(InOnePhase(x.Exec(1)).With("max_retries", 0)).FailsWith("conflict", "database-interrupted")
	c.Script(Outside(x.Exec(10))).OK()

	commitsInARetry(c, proxy(c, nil), forms[0], c.InRun(2, c.Then(func() { mayReopen.Set(); reopened() })))
	x.Is(112)
}

// outwaitsDrain sends each form of transaction without retries into a drain that ends soon afterwards.
func outwaitsDrain(c *C) {
	c.UseStrict()
	admin, err := c.A.Admin(c.Context())
	c.Must(err)
	defer admin.Close()

	var transactions []Step
	var rows []*Row
	var arrivals []*Event
	for i, form := range forms {
		x, y := c.Rows()
		work := x.Add(1)
		if i == 0 { // this pool has a single connection
			work = Exec("strict", x.Update(1))
		}
		arrived := c.Event("the transaction has begun")
		transactions = append(transactions, form(c, nil, y.Add(1), c.Then(arrived.Set), work).With("max_retries", 0))
		rows = append(rows, x, y)
		arrivals = append(arrivals, arrived)
	}

	var committed func()
	c.Must(schema.Drain{Timeout: CaseTimeout, Task: func(context.Context, schema.Drained) error {
		committed = c.Go(func() { Concurrently(len(transactions), func(i int) { c.Script(transactions[i]).OK().Ran(1) }) })
		for _, arrived := range arrivals {
			arrived.Wait()
		}
		Linger()
		c.Script(Outside(Query("strict", rows[0].Select()))).OK("100")
		return nil
	}}.Run(c.Context(), admin))

	committed()
	for _, row := range rows {
		row.Is(101)
	}
}

// commitSlowly commits the prepared branch of an id, as an agent would, but waits for a standby while meanwhile runs.
// PostgreSQL then tells other sessions that the branch "is busy".
func commitSlowly(c *C, id string, meanwhile func()) {
	requireStandbys := func(names string) {
		c.A.Do(c, "ALTER SYSTEM SET synchronous_standby_names = '"+names+"'")
		c.A.Do(c, "SELECT pg_reload_conf()")
	}
	waits := func(statement string) bool {
		return slices.Contains(c.A.Column(c, "SELECT query FROM pg_stat_activity WHERE wait_event = 'SyncRep'"), statement)
	}

	commit := "COMMIT PREPARED '" + c.A.Column(c, "SELECT gid FROM pg_prepared_xacts WHERE starts_with(gid, '"+id+":')")[0] + "'"
	requireStandbys("nobody")
	defer requireStandbys("")

	// The setting takes effect only when the checkpointer has published it, which only a commit that waits can show.
	const probe = "SELECT pg_logical_emit_message(true, 'probe', '')"
	var published atomic.Bool
	c.Go(func() {
		for !published.Load() && c.Context().Err() == nil {
			_, err := c.A.Exec(probe)
			c.Check(err == nil, "%s: %v", probe, err)
		}
	})
	c.Eventually("commits wait for a standby", func() bool { return waits(probe) })
	published.Store(true)

	c.Go(func() {
		_, err := c.A.Exec(commit)
		c.Check(err == nil, "%s: %v", commit, err)
	})
	c.Eventually("the branch's commit waits", func() bool { return waits(commit) })
	meanwhile()
}

// A form returns a transaction that runs first in its caller, and then does the work.
type form func(c *C, first []Step, work ...Step) Step

// forms has the three ways to prepare a branch: in the caller, before a service's response, and at the end of a hold.
var forms = []form{
	func(_ *C, first []Step, work ...Step) Step { return Transaction(append(first, work...)...) },
	func(c *C, first []Step, work ...Step) Step { return Transaction(append(first, c.Call(work...))...) },
	func(c *C, first []Step, work ...Step) Step { return Holding(append(first, c.Call(work...))...) },
}

// failsWithConflict asserts that a transaction without retries has a conflict in the database "a", reports it with this
// failure, and frees its locks in both databases.
func failsWithConflict(c *C, p *nodeProxy, form form, failure string) Result {
	x, y := c.Rows()
	r := c.Script(p.with(form(c, nil, y.Add(1), x.Add(1)).With("max_retries", 0))).Fails("conflict").Ran(1)
	p.lastReport(report).failed(c, failure, c.A.Participants[0])
	x.Becomes(100)
	y.Becomes(100)
	return r
}

// commitsInARetry asserts that the first run of a transaction has a conflict, and that a later one commits.
func commitsInARetry(c *C, p *nodeProxy, form form, first ...Step) {
	x, y := c.Rows()
	r := c.Script(p.with(form(c, first, y.Add(1), x.Add(1)))).OK()
	x.Becomes(101)
	y.Becomes(101)

	// The report names the latest failure. A retry may also meet the first run's locks.
	conflicts := []string{"DATABASE_INTERRUPTED", "OTHER_CONFLICT", "LOCK_TIMEOUT"}
	reported := p.lastReport(submit)
	c.Check(r.Runs > 1 && slices.Contains(conflicts, reported.Failure), "want a retry after a conflict, got %d runs and %+v", r.Runs, reported)
	c.Check(len(p.sent(report)) == 0, "a rollback was reported, which counts towards the alert outage: %v", p.sent(report))
}

// admitAfter calls admit when n transactions have arrived, so that they share the wait for the leader.
func admitAfter(c *C, n int, admit func()) (arrivals chan<- struct{}, admitted *Event) {
	arrived := make(chan struct{}, n)
	admitted = c.Event("the server is admitted")
	c.Go(func() {
		defer admitted.Set()
		for range n {
			select {
			case <-arrived:
			case <-c.Context().Done():
				return
			}
		}
		admit()
	})
	return arrived, admitted
}

// suspendAdmission makes the routines of the database "a" refuse to prepare, as they do after a restart: the participant's
// row names another start of the server. The agent is paused until admit, so the leader cannot notice that earlier.
// It then finds an epoch in the row that it has not logged, and so starts a new one. No connection is lost.
func suspendAdmission(c *C) (admit func()) {
	agent := c.System.Participants[c.A.Participants[0]]
	row, published := "concordat.participant", "concordat.owner"
	if !c.Engine.IsPostgres() {
		prefix := "concordat_" + c.A.Name + ".concordat_"
		row = prefix + "participant"
		published = prefix + "owner"
	}
	owner := func() string { return c.A.Column(c, "SELECT owner FROM "+published)[0] } // it contains the epoch
	oldOwner := owner()

	// Take the row's lock first. The agent might otherwise be paused while it holds that.
	tx, err := c.A.BeginTx(c.Context(), nil)
	c.Must(err)
	for _, statement := range []string{
		"UPDATE " + row + " SET epoch = epoch + 1, instance = concat(instance, '-former')",
		"UPDATE " + published + " SET instance = concat(instance, '-former')",
	} {
		_, err = tx.Exec(statement)
		c.Must(err)
	}

	resume := sync.OnceFunc(func() { c.Must(agent.Resume()) })
	c.Cleanup(resume)
	c.Must(agent.Pause())
	c.Must(tx.Commit())

	return func() {
		resume()
		c.Eventually("the cluster admits the server in a new epoch", func() bool { return owner() != oldOwner })
	}
}
