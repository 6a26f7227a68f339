package sdk

import (
	"flag"
	"fmt"
	"net/http"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/internal/retry"
	. "github.com/concordat-tx/concordat/test/sdk/harness"
)

var bars = flag.Bool("bars", false, "run the tests of locks and contention at full size, and assert their figures (needs an idle machine)")

// measured skips a test that measures the system with the Go library, unless the flags select it. It returns the engines.
// With -bars, such tests run one at a time.
func measured(t *testing.T) []Engine {
	if !*bars {
		if !testsGo() || !*all {
			t.Skip("runs with -all or -bars, for Go")
		}
		t.Parallel()
	}
	return servers()
}

func TestLocksAreFreed(t *testing.T) {
	engines := measured(t)
	in := install(t, 3, engines...)
	for _, engine := range engines {
		t.Run(string(engine), func(t *testing.T) {
			target := in.target(t, "go", "sql+http", engine)
			target.Run(t, warmUp, false)
			var tests []func()
			add := func(name string, run func(*C)) {
				tests = append(tests, func() { t.Run(name, func(t *testing.T) { target.Run(t, Case{Run: run}, false) }) })
			}
			for _, k := range slices.Concat(endings, lostHoldCases) {
				add("ended/"+k.Name, k.Run)
			}
			for _, k := range moments {
				add("killed/"+k.name, func(c *C) { losesLocks(c, k, (*App).Kill) })
				add("frozen/"+k.name, func(c *C) { losesLocks(c, k, (*App).Pause) })
			}
			limited(4, tests)
		})
	}
	if !t.Failed() {
		in.Audit(t)
	}
}

// freed asserts that the rows are unlocked within limit from now.
func freed(c *C, limit time.Duration, rows ...*Row) {
	c.Helper()
	begun := time.Now()
	for _, r := range rows {
		r.UnlockedWithin(Timeout - time.Second)
	}
	took := time.Since(begun).Round(time.Millisecond)
	c.Logf("free after %v", took)
	c.Check(took <= limit, "want at most %v", limit)
}

// slowStatement is a statement that outlasts the test, and a function that waits until it runs.
func slowStatement(c *C) (statement Step, runs func()) {
	text, runs := slowText(c, "SELECT '%s' FROM pg_sleep(40)", "SELECT CONCAT('%s', SLEEP(40))")
	return Query("a", text), runs
}

// slowText fills in a unique word, by which runs finds the statement.
func slowText(c *C, postgres, mysql string) (text string, runs func()) {
	text = fmt.Sprintf(c.Dialect(postgres, mysql), Unique("slow"))
	list := c.Dialect("SELECT pid FROM pg_stat_activity WHERE wait_event = 'PgSleep' AND query = $q$%s$q$", `SELECT id FROM information_schema.processlist WHERE info LIKE "%%%s"`)
	return text, func() {
		c.Eventually("the slow statement runs", func() bool { return len(c.A.Column(c, fmt.Sprintf(list, text))) > 0 })
	}
}

// blockedStatement is like slowStatement, but the statement waits for a lock.
func blockedStatement(c *C) (statement Step, runs func()) {
	held := c.Row("a")
	_, release := held.Hold()
	c.AtEnd = append(c.AtEnd, release)
	return held.Exec(1), func() { held.Awaited(1) }
}

// cancelledDuring cancels a run whose branch has one lock and is in the middle of a statement.
func cancelledDuring(statement func(*C) (Step, func()), inService bool) func(*C) {
	return func(c *C) {
		x := c.Row("a")
		step, runs := statement(c)
		steps := []Step{x.Add(1), step}
		if inService {
			steps = []Step{c.Call(steps...)}
		}
		steps = append([]Step{Op("background", c.Then(runs), Op("cancel"))}, steps...)
		// A run that may be retried would soon end its wait for a lock by itself.
		c.Script(Transaction(steps...).With("max_retries", 0)).Fails(Any)
		freed(c, *Free, x)
	}
}

// endings are the ways in which a run ends while it has locks. Its timeout is too long to free them.
var endings = []Case{
	{Name: "the function fails", Run: func(c *C) {
		x, y := c.Rows()
		c.Transaction(x.Add(1), c.Call(y.Add(1)), Fail(500)).Fails("other")
		freed(c, *Free, x, y)
	}},
	{Name: "the cluster aborts", Run: func(c *C) {
		x, y := c.Rows()
		c.Transaction(x.Add(1), c.Call(y.Add(1)), votesNo).Fails("aborted")
		freed(c, *Free, x, y)
	}},
	{Name: "it commits without a receipt that was lost", Run: func(c *C) {
		x, y := c.Rows()
		c.Transaction(x.Add(1), Try(unanswered(c, y.Add(1)))).OK("other")
		freed(c, *Free, x, y)
		x.Is(101)
	}},
	{Name: "it fails because a receipt was lost", Run: func(c *C) {
		x, y := c.Rows()
		c.Transaction(x.Add(1), unanswered(c, y.Add(1))).Fails("other")
		freed(c, *Free, x, y)
	}},
	{Name: "a service has lost a receipt, and there is nothing to submit", Run: func(c *C) {
		x := c.Row("a")
		c.Transaction(c.Call(Try(unanswered(c, x.Add(1))))).OK("other")
		freed(c, *Free, x)
	}},
	{Name: "a service has failed after its own call", Run: func(c *C) {
		x := c.Row("a")
		c.Transaction(Try(c.Call(c.Call(x.Add(1)), Fail(500)))).OK("other")
		freed(c, *Free, x)
	}},
	{Name: "a call arrives afterwards", Run: func(c *C) {
		x := c.Row("a")
		held := make(chan *Message, 1)
		c.Transaction(Call(c.Listen(func(request *Message) *Message { held <- request; return Reply(http.StatusBadGateway) }), x.Add(1))).Fails("other")
		response := c.Forward(<-held)
		c.Check(response != nil && response.Status == http.StatusOK, "the late call is not prepared: %v", response)
		freed(c, *Free, x)
	}},
	{Name: "cancelled while the caller waits for a lock", Run: cancelledDuring(blockedStatement, false)},
	{Name: "cancelled while a service waits for a lock", Run: cancelledDuring(blockedStatement, true)},
	{Name: "cancelled in a slow statement of the caller", Run: cancelledDuring(slowStatement, false)},
	{Name: "cancelled in a slow statement of a service", Run: cancelledDuring(slowStatement, true)},
}

// moment is a state in which a caller stops. Its run locks x and y, and is in that state when reached returns.
type moment struct {
	name string
	plan func(c *C, x, y *Row) (transaction Step, reached func())
}

// hang returns a step that waits until the case is over, and a function that waits for that step.
func hang(c *C) (step Step, reached func()) {
	arrived := c.Event("the script has arrived")
	return c.Then(func() { arrived.Set(); <-c.Context().Done() }), arrived.Wait
}

var moments = []moment{
	{"its branches are running", func(c *C, x, y *Row) (Step, func()) {
		step, reached := hang(c)
		return Transaction(x.Add(1), y.Add(1), step), reached
	}},
	{"a service's branch is running", func(c *C, x, y *Row) (Step, func()) {
		step, reached := hang(c)
		return Transaction(x.Add(1), c.Call(y.Add(1), step)), reached
	}},
	{"a service's branch is prepared", func(c *C, x, y *Row) (Step, func()) {
		step, reached := hang(c)
		return Transaction(x.Add(1), c.Call(y.Add(1)), step), reached
	}},
	{"a service will prepare late", func(c *C, x, y *Row) (Step, func()) {
		worked := c.Event("the handler has worked")
		return Transaction(x.Add(1), c.Call(y.Add(1), c.Then(worked.Set), Sleep(*Short*3/2))), worked.Wait
	}},
	{"all branches are prepared", func(c *C, x, y *Row) (Step, func()) {
		sent := c.Event("the Submit is sent")
		p := proxy(c, on{submit: func(int, *Message) *Message { sent.Set(); <-c.Context().Done(); return nil }})
		return p.with(Transaction(x.Add(1), c.Call(y.Add(1)))), sent.Wait
	}},
	// The database would end the statement after one timeout, and the idle session after another.
	{"it is in a slow statement", func(c *C, x, y *Row) (Step, func()) {
		step, runs := slowStatement(c)
		return Transaction(x.Add(1), y.Add(1), step), runs
	}},
	// MySQL would not end this statement at all.
	{"it is in a slow write", func(c *C, x, y *Row) (Step, func()) {
		set := "UPDATE accounts SET balance = "
		where := fmt.Sprint(" WHERE id = ", x.ID)
		text, runs := slowText(c, set+"(SELECT length('%s') FROM pg_sleep(40))"+where, set+"LENGTH('%s') + SLEEP(40)"+where)
		return Transaction(x.Add(1), y.Add(1), Exec("a", text)), runs
	}},
}

func losesLocks(c *C, m moment, stop func(*App) error) {
	x, y := c.Rows()
	caller := c.StartApp(c.Pools)
	timeout := 2 * *Short
	transaction, reached := m.plan(c, x, y)
	c.Go(func() { _, _ = caller.Post(c.Context(), "/run", nil, transaction.With("timeout", timeout)) })
	reached()
	c.Check(x.Locked() && y.Locked(), "the run has no locks; raise -short-timeout")
	c.Must(stop(caller))
	defer caller.Kill()
	freed(c, timeout+*Free, x, y)
}

// Every process of a service is killed and replaced, several times. Some runs wait after their call until that is done.
func TestServiceIsReplaced(t *testing.T) {
	engines := measured(t)
	in := install(t, 3, engines...)
	for _, engine := range engines {
		t.Run(string(engine), func(t *testing.T) {
			in.target(t, "go", "sql+http", engine).Run(t, Case{Run: survivesReplacement}, false)
		})
	}
	if !t.Failed() {
		in.Audit(t)
	}
}

func survivesReplacement(c *C) {
	const clients, rounds = 16, 3
	type generation struct {
		processes []*App
		replaced  *Event
		// While hold is set, the first half of the clients wait for the replacement, and the others keep calling.
		hold             atomic.Bool
		waiting, commits atomic.Int64
	}
	start := func() *generation {
		return &generation{processes: []*App{c.StartApp(c.Pools), c.StartApp(c.Pools)}, replaced: c.Event("the service is replaced")}
	}
	var current atomic.Pointer[generation]
	current.Store(start())
	var survivors, failedCalls atomic.Int64
	done := c.Event("the load ends")
	defer done.Set()
	rows := make([][2]*Row, clients)
	for i := range rows {
		rows[i][0], rows[i][1] = c.Rows()
	}
	wait := c.Go(func() {
		Concurrently(clients, func(i int) {
			x, y := rows[i][0], rows[i][1]
			var used atomic.Pointer[generation]
			var returns, commits atomic.Int64
			returned := c.Then(func() {
				returns.Add(1)
				if g := used.Load(); i < clients/2 && g.hold.Load() {
					g.waiting.Add(1)
					g.replaced.Wait()
					survivors.Add(1)
				}
			})
			for !done.IsSet() {
				g := current.Load()
				used.Store(g)
				returns.Store(0)
				// A chosen id cannot run again after an abort. The call is last, so no conflict can follow it.
				r := c.Script(patient(x.Add(-1), pick(g.processes).Call(y.Add(1)), returned).With("id", Unique(IDPrefix)))
				if returns.Load() == 0 {
					r.Fails("other")
					failedCalls.Add(1)
					_ = retry.Sleep(c.Context(), 10*time.Millisecond)
					continue
				}
				r.OK()
				c.Check(returns.Load() == 1, "the function ran again after its call had returned: %v", r.Message)
				commits.Add(1)
				g.commits.Add(1)
			}
			x.Becomes(100 - commits.Load())
			y.Becomes(100 + commits.Load())
		})
	})
	for round := 0; ; round++ {
		g := current.Load()
		c.Eventually("transactions commit through the new processes", func() bool { return g.commits.Load() >= 2*clients })
		if round == rounds {
			break
		}
		g.hold.Store(true)
		c.Eventually("runs wait after their call", func() bool { return g.waiting.Load() == clients/2 })
		for _, p := range g.processes {
			c.Must(p.Kill())
		}
		current.Store(start())
		g.replaced.Set()
	}
	done.Set()
	wait()
	c.Logf("%d runs have committed after their service was replaced; %d calls have failed meanwhile", survivors.Load(), failedCalls.Load())
}
