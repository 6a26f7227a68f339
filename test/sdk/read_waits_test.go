package sdk

import (
	"encoding/json"
	"fmt"
	"net/http"
	"slices"
	"strconv"
	"time"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
)

// A stockTable belongs to one case, so that no pool knows its reads. It starts with the rows 1 and 2, whose n is 1.
type stockTable struct {
	c    *C
	name string
}

func newStockTable(c *C) stockTable {
	t := stockTable{c, Unique("stock_")}
	c.A.Define(c, "CREATE TABLE "+t.name+" (id bigint PRIMARY KEY, n int)")
	c.A.Do(c, "INSERT INTO "+t.name+" VALUES (1, 1), (2, 1)")
	return t
}

func (t stockTable) read(id int) Step {
	return Query("a", fmt.Sprintf("SELECT n FROM %s WHERE id = %d", t.name, id))
}

func (t stockTable) set(id int, value any) Step {
	return Exec("a", fmt.Sprintf("UPDATE %s SET n = %v WHERE id = %d", t.name, value, id))
}

func (t stockTable) insert(id int) Step {
	return Exec("a", fmt.Sprintf("INSERT INTO %s VALUES (%d, 0)", t.name, id))
}

func (t stockTable) rows() []string {
	return t.c.A.Column(t.c, "SELECT CONCAT(id, '=', n) FROM "+t.name+" ORDER BY id")
}

// decide returns a step that runs the steps which follow from the script's last result.
func decide(c *C, next func(value int) []Step) Step {
	return c.Ask(func(_ int, soFar Report) []Step {
		value, err := strconv.Atoi(soFar.Last())
		c.Check(err == nil, "the check has yielded %q", soFar.Last())
		return next(value)
	})
}

// The checks are handlers that are correct under a mutex. Each is a read, and the write that depends on it.
func (t stockTable) checkAndSet() []Step {
	return []Step{t.read(1), decide(t.c, func(n int) []Step { return []Step{t.set(1, n+1)} })}
}

func (t stockTable) checkAndTake() []Step {
	return []Step{t.read(2), decide(t.c, func(n int) []Step { return slices.Repeat([]Step{t.set(2, "n - 1")}, min(max(n, 0), 1)) })}
}

func (t stockTable) checkAndInsert() []Step {
	return []Step{Query("a", "SELECT MAX(id) FROM "+t.name), decide(t.c, func(id int) []Step { return []Step{t.insert(id + 1)} })}
}

var stockChecks = []func(stockTable) []Step{stockTable.checkAndSet, stockTable.checkAndTake, stockTable.checkAndInsert}

// leftUndecided returns a run whose handler has committed locally, as it would have before it released a mutex.
func leftUndecided(c *C, steps ...Step) *Run {
	run := c.NewRun()
	run.Call(steps...).OK()
	return run
}

// follows runs a handler in app while the first run is undecided, then ends that run, and commits the second.
func follows(c *C, app *App, endFirst func(), steps ...Step) (r Result) {
	second := c.NewRun()
	second.App = app
	await := c.Go(func() { r = second.Call(steps...) })
	Linger()
	endFirst()
	await()
	if r.OK(); len(second.Receipts) > 0 {
		second.Commit(1)
	}
	return r
}

// agreesUnderMutex runs each handler twice, the second time in app, and compares the rows with those of a control.
func agreesUnderMutex(c *C, app *App, handlers ...func(stockTable) []Step) {
	Concurrently(len(handlers), func(i int) {
		control, t := newStockTable(c), newStockTable(c)
		for range 2 {
			c.Script(Outside(handlers[i](control)...)).OK()
		}

		first := leftUndecided(c, handlers[i](t)...)
		follows(c, app, func() { first.Commit(1) }, handlers[i](t)...)
		c.Check(slices.Equal(t.rows(), control.rows()), "handler %d has left %q, and its control %q", i, t.rows(), control.rows())
	})
}

// timed returns how long an ordinary request with this method has taken, and its last result.
func timed(c *C, method, path string, steps ...Step) (time.Duration, string) {
	start := time.Now()
	m, err := Send(c.Ctx, PlainClient, c.App.URL, &Message{Method: method, Path: path, Header: http.Header{"Content-Type": {"application/json"}}, Body: ScriptBody(steps)})
	c.Must(err)
	took := time.Since(start)

	var report Report
	c.Must(json.Unmarshal(m.Body, &report))
	c.Check(m.Status == http.StatusOK, "an ordinary request has failed: %v", m)
	return took, report.Last()
}

// longWait is less than the second for which an ordinary request waits, and more than any takes on an idle machine.
const longWait = 700 * time.Millisecond

var readWaitCases = []Case{
	{Name: "L20/a check under a mutex sees the previous holder's update or insert", Run: func(c *C) {
		handlers := slices.Clone(stockChecks)
		for _, check := range stockChecks {
			handlers = append(handlers, func(t stockTable) []Step { return []Step{Begin("a", check(t)...)} })
		}
		agreesUnderMutex(c, c.App, handlers...)
	}},
	{Name: "L20/a check under a mutex works across processes", Layer: DatabaseRule, Run: func(c *C) {
		agreesUnderMutex(c, replica(c), stockChecks...)
	}},
	{Name: "L20/the ORM's read waits, also after another read", Run: func(c *C) {
		x, y := c.Row("a"), c.Row("a")
		double := Begin("a", y.Read(), x.Read(), decide(c, func(balance int) []Step { return []Step{x.Add(int64(balance))} }))
		first := leftUndecided(c, double)
		follows(c, c.App, func() { first.Commit(1) }, double)
		x.Is(400)
	}},
	{Name: "L20/a read goes on with the old rows after a rollback", Layer: DatabaseRule, Run: func(c *C) {
		t := newStockTable(c)
		first := leftUndecided(c, t.set(1, 7))
		follows(c, c.App, first.Release, t.checkAndSet()...).Yields("1", "1")
	}},
	{Name: "L20/a wait that ends undecided forbids only a write to that table", Layer: DatabaseRule, Run: func(c *C) {
		t, x := newStockTable(c), c.Row("a")
		leftUndecided(c, t.set(1, 7))
		impatient := func() *Run { return c.NewRun().WithWaits("long", 30*time.Millisecond) }

		for range 2 { // as a new read, and as a deciding one
			r := impatient().Call(t.read(1), Try(t.insert(3))).Says("stale-read", t.name)
			c.Check(r.Status == http.StatusConflict && r.Receipts() == "failed conflict lock-timeout", "want a conflict, got %v", r.Message)
		}

		run := impatient()
		run.Call(t.read(1), x.Exec(1)).OK("1", "1")
		run.Commit(1)
		x.Is(101)
	}},
	{Name: "L20/a read does not wait for other rows, for its own run, or with the option off", Layer: DatabaseRule, Run: func(c *C) {
		// A wait would end undecided, and the write after it would fail.
		t := newStockTable(c)
		run := c.NewRun()
		run.Post("/independent", t.set(1, 7)).OK()
		run.Post("/independent", t.read(1), t.insert(3)).OK("1", "1")

		c.Script(WithoutRetries(c.Call(t.read(2), t.set(2, 5)))).OK("1", "1")
		c.Script(WithoutRetries(Call(c.App.URL+"/no_read_waits", t.read(1), t.insert(4)))).OK("1", "1")
		c.Script(WithoutRetries(t.read(1), t.insert(5)).With("no_read_waits", true)).OK("1", "1")
		c.Script(Holding(c.Call(t.set(2, 6)), c.Call(t.read(2), t.insert(6))).With("max_retries", 0)).OK("6", "1")
	}},
	// In MariaDB and MySQL, another case's ordinary request could give up on this one's branch.
	{Name: "L20/an ordinary POST waits, but only once for a branch that is stuck", Alone: true, Run: func(c *C) {
		t := newStockTable(c)
		c.Transaction(t.checkAndSet()...).OK()

		for i, read := range []Step{t.read(1), Begin("a", t.read(1), t.set(2, 5)).With("end", "rollback")} {
			first := leftUndecided(c, t.set(1, 7+i))
			seen := ""
			keep := c.Ask(func(_ int, soFar Report) []Step { seen = soFar.Results[0]; return nil })
			var took time.Duration
			await := c.Go(func() { took, _ = timed(c, http.MethodPost, "/run", read, keep) })
			Linger()
			first.Commit(1)
			await()
			c.Check(seen == fmt.Sprint(7+i) || took > longWait, "the request has read %q after %v", seen, took)
		}
		c.Check(slices.Contains(t.rows(), "2=1"), "a transaction that has waited was not rolled back: %q", t.rows())

		// None of these requests waits, so none gives up on the branch.
		leftUndecided(c, t.set(1, 9))
		timed(c, http.MethodGet, "/default", t.read(1))
		timed(c, http.MethodPost, "/no_read_waits", t.read(1))
		timed(c, http.MethodPost, "/run", Outside(t.read(1)))

		took, seen := timed(c, http.MethodPost, "/run", t.read(1))
		c.Check(seen == "8" && took > longWait, "the first POST has read %q after %v", seen, took)
		c.Eventually("a POST no longer waits", func() bool {
			took, _ := timed(c, http.MethodPost, "/run", t.read(1))
			return took < longWait
		})
	}},
}
