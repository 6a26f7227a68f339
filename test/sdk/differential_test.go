package sdk

import (
	"cmp"
	"flag"
	"fmt"
	"hash/crc32"
	"math/rand/v2"
	"net/http"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
	"github.com/concordat-tx/concordat/test/support/seed"
)

var handlers = flag.Int("handlers", 30, "how many handlers of each kind the differential test generates")

// testDifferential runs generated handlers with and without a global transaction, and compares what they do.
func testDifferential(t *testing.T, shared *Target) {
	lanes := newLanes(t, shared)
	pools := []string{"a", "b"}
	Concurrently(len(pools), func(i int) {
		for _, l := range lanes {
			if l.pool == pools[i] {
				t.Run(l.name, l.test)
			}
		}
		if pools[i] == "b" { // it has the fewest lanes
			t.Run("mutex", func(t *testing.T) { testUnderMutex(t, shared) })
		}
	})
}

// newLanes starts a process whose pools are so small that a lane can inspect every connection after each request.
func newLanes(t *testing.T, shared *Target, env ...string) []*lane {
	var functions storedFunctions
	if shared.Engine.IsPostgres() {
		functions = generateFunctions(t, shared.B)
	}

	pools := shared.Pools
	pools.A.Size = 3
	pools.B.Size = 1
	app := shared.System.StartApp(t, shared.Language, shared.Variant, pools, env...)
	target := &Target{System: shared.System, App: app, Language: shared.Language, Variant: shared.Variant, Engine: shared.Engine, A: shared.A, B: shared.B}
	target.Run(t, warmUp, false)

	lanes := []*lane{
		{Target: target, name: "overlapping", generate: (*generator).overlappingHandler, pool: "a", size: pools.A.Size, db: target.A},
		{Target: target, name: "sequential", generate: (*generator).sequentialHandler, pool: "b", size: pools.B.Size, db: target.B, functions: functions},
		{Target: target, name: "mixed", generate: (*generator).mixedHandler, pool: "a", size: pools.A.Size, db: target.A},
	}
	if shared.Engine.IsPostgres() { // a pool of one connection cannot hold
		lanes = append(lanes, &lane{Target: target, name: "held", generate: (*generator).heldHandler, pool: "a", size: pools.A.Size, db: target.A})
	}
	return lanes
}

// A lane tests one handler at a time, on rows of its own. Nothing else uses its pool meanwhile.
type lane struct {
	*Target
	name      string
	generate  func(*generator) []part
	pool      string
	size      int // of the pool
	db        *Database
	functions storedFunctions // only for the database b in PostgreSQL

	firstID   int64
	serials   string      // a table with generated ids, whose rows never lock each other
	callbacks chan int64  // the numbers of the commit callbacks that have run
	views     laneViews   // only in PostgreSQL
	inGlobal  atomic.Bool // the running handler has a global transaction
	initial   state
	refusal   feature // for which the library has refused the last handler, or ""
}

// state is what a request leaves behind.
type state struct {
	rows, connections string
	callbacks         []int64 // sorted
}

func (s state) equals(other state) bool {
	return s.rows == other.rows && s.connections == other.connections && slices.Equal(s.callbacks, other.callbacks)
}

// withoutEarlyCallbacks removes the calls that the entry savepointListener admits in a run that does not commit.
func (s state) withoutEarlyCallbacks(handler []part) state {
	for _, p := range handler {
		if i := slices.Index(s.callbacks, p.earlyCallback); i >= 0 {
			s.callbacks = slices.Concat(s.callbacks[:i], s.callbacks[i+1:])
		}
	}
	return s
}

// outcome is what a request has done.
type outcome struct {
	Response
	state
}

func (o outcome) String() string {
	return fmt.Sprintf("%v\n    rows: %s\n    connections: %s\n    callbacks: %d", o.Message, o.rows, o.connections, o.callbacks)
}

func (l *lane) setUp(t *testing.T) {
	// The rows at both ends keep InnoDB's gap locks away from other cases.
	l.firstID = 1e9 + 10*Serial.Add(1)
	for _, offset := range []int64{0, firstRow, secondRow, simpleRow, absentRow + 1, sharedRow, sharedRow + 1} {
		l.db.Do(t, fmt.Sprintf("INSERT INTO accounts VALUES (%d, 100)", l.firstID+offset))
	}
	l.serials = serialTable(t, l.db)
	if l.Engine.IsPostgres() {
		l.defineViews(t)
	}
	l.callbacks = make(chan int64, 100) // far more than a handler has

	l.Run(t, Case{Run: func(c *C) {
		sessions := l.onEachConnection(c, Query(l.pool, l.Dialect("SELECT pg_backend_pid()", "SELECT CONNECTION_ID()")))
		c.Check(len(sessions) == l.size, "the lane sees the sessions %q in a pool of %d", sessions, l.size)
		l.initial = l.inspectAndReset(c)
	}}, false)
}

// handler returns the nth handler that follows from $TEST_SEED. Each variant and database gets different ones.
func (l *lane) handler(c *C, n int) []part {
	stream := crc32.ChecksumIEEE(fmt.Append(nil, l.Variant, l.Engine, l.name, n))
	return l.generate(&generator{Rand: rand.New(rand.NewPCG(uint64(stream), seed.Value)), lane: l, c: c, number: n})
}

func (l *lane) test(t *testing.T) {
	l.setUp(t)

	const enoughFailures = 3
	tested := 0
	refused := 0
	refusals := map[feature]int{}
	for n, failures := 0, 0; n < *handlers && failures < enoughFailures; n++ {
		check := Case{Run: func(c *C) {
			l.check(c, l.handler(c, n))
			if tested++; l.refusal != "" {
				refused++
				refusals[l.refusal]++
			}
		}}
		if inService := n%2 == 1; !t.Run(fmt.Sprint("handler-", n), func(t *testing.T) { l.Run(t, check, inService) }) {
			failures++
		}
	}

	// A refusal passes, so their share says how much the test has shown.
	t.Logf("%d of %d handlers were refused (%d %%): %v", refused, tested, 100*refused/max(tested, 1), refusals)
}

// check reports a handler that differs, without the steps that are not needed to show it.
func (l *lane) check(c *C, handler []part) {
	difference := l.compare(c, handler)
	if difference == "" {
		return
	}

	handler = shrink(handler, func(smaller []part) bool {
		c.Timer.Reset(CaseTimeout)
		d := l.compare(c, smaller)
		difference = cmp.Or(d, difference)
		return d != ""
	})
	c.Errorf("this handler differs (in a service: %t):\n%s%s", c.InService, outline(stepsOf(handler), "    "), difference)
}

// compare describes how a handler differs in a global transaction. It returns "" if the outcome is allowed.
func (l *lane) compare(c *C, handler []part) string {
	l.refusal = ""
	got := outcome{l.inGlobalTransaction(c, stepsOf(handler), true), l.inspectAndReset(c)}
	difference := fmt.Sprint("with a global transaction: ", got)

	failed := got.Status != http.StatusOK
	if failed && !got.withoutEarlyCallbacks(handler).equals(l.initial) {
		return fmt.Sprintf("%s\nthe run has failed, and must leave the state as it was: %v", difference, l.initial)
	}
	for _, p := range handler {
		if failed && refusesFor(got.Response, p.feature) {
			l.refusal = p.feature
			return ""
		}
	}
	if failed && refusesFor(got.Response, ignoredError) && mayIgnoreError(stepsOf(handler), false) {
		l.refusal = ignoredError
		return ""
	}

	if !failed {
		// A service returns its connection before the decision, with any setting that the handler has left on purpose.
		undone := outcome{l.inGlobalTransaction(c, stepsOf(handler), false), l.inspectAndReset(c)}
		left := undone.withoutEarlyCallbacks(handler)
		if !left.equals(l.initial) && !left.equals(state{rows: l.initial.rows, connections: got.connections}) {
			return fmt.Sprintf("after a global rollback: %v\nit must leave the state as it was: %v", undone, l.initial)
		}
	}

	references := referencesOf(handler)
	overlaps := len(references) > 1
	for _, reference := range references {
		response := c.Script(inCalls(c, reference)...).Response
		same := sameResponse(got.Response, response, overlaps)
		if overlaps && !same { // most serial orders end here, and need no costly look at the connections
			difference += fmt.Sprintf("\nwithout: %v\n    rows: %s", response.Message, l.readAndResetRows(c))
			continue
		}

		// The writes before an error status stay only without a global transaction: see failedRequest.
		want := outcome{response, l.inspectAndReset(c)}
		if same && (failed || got.equals(want.state)) {
			return ""
		}
		difference += fmt.Sprint("\nwithout: ", want)
	}
	return difference
}

// nextCall is no step of the application. Among the outermost steps of a handler, it separates the calls of a hold.
var nextCall = Op("next call")

func isNextCall(s Step) bool { return s["op"] == nextCall["op"] }

// inCalls returns the calls of a held handler. It leaves the steps of any other as they are.
func inCalls(c *C, steps []Step) (calls []Step) {
	if !slices.ContainsFunc(steps, isNextCall) {
		return steps
	}

	for i := slices.IndexFunc(steps, isNextCall); i >= 0; i = slices.IndexFunc(steps, isNextCall) {
		calls = append(calls, c.Call(steps[:i]...))
		steps = steps[i+1:]
	}
	return append(calls, c.Call(steps...))
}

// inGlobalTransaction runs steps once, as a caller's function, a service's handler or the calls of a hold.
// If they succeed, commit decides the outcome.
func (l *lane) inGlobalTransaction(c *C, steps []Step, commit bool) Response {
	l.inGlobal.Store(true)
	defer l.inGlobal.Store(false)

	var end []Step
	if !commit {
		end = []Step{Fail(500)}
	}
	if slices.ContainsFunc(steps, isNextCall) {
		return c.Script(Holding(slices.Concat(inCalls(c, steps), end)...).With("max_retries", 0)).Response
	}
	if !c.InService {
		return c.Script(Transaction(slices.Concat(steps, end)...).With("max_retries", 0)).Response
	}

	run := c.NewRun()
	r := run.Call(steps...)
	if commit && len(run.Receipts) > 0 {
		run.Commit(1)
	}
	run.Release()
	c.Eventually("the branch is settled", func() bool { return run.Prepared() == 0 })
	return r.Response
}

// mayIgnoreError reports whether a local transaction catches the error of a statement without a savepoint around it.
// Any part may do so, and whether the statement fails can depend on the parts before it.
func mayIgnoreError(steps []Step, inTransaction bool) bool {
	return slices.ContainsFunc(steps, func(step Step) bool {
		inner, _ := step["steps"].([]Step)
		catchesStatement := step["op"] == "try" && len(inner) > 0 && inner[0]["op"] != "begin"
		return inTransaction && catchesStatement || mayIgnoreError(inner, inTransaction || step["op"] == "begin")
	})
}

func sameResponse(got, want Response, inAnyOrder bool) bool {
	if inAnyOrder {
		got.Results, want.Results = slices.Sorted(slices.Values(got.Results)), slices.Sorted(slices.Values(want.Results))
	}
	failsRun := strings.HasPrefix(got.Receipts(), "failed")
	return !failsRun && got.Status == want.Status && got.Error.Kind == want.Error.Kind && slices.Equal(got.Results, want.Results)
}

func stepsOf(handler []part) (steps []Step) {
	for _, p := range handler {
		steps = append(steps, p.steps...)
	}
	return steps
}

// referencesOf returns the scripts of which one must agree with the handler. There are several only if it has overlap.
func referencesOf(handler []part) (scripts [][]Step) {
	i := slices.IndexFunc(handler, func(p part) bool { return p.references != nil })
	if i < 0 {
		return [][]Step{stepsOf(handler)}
	}

	for _, reference := range handler[i].references {
		for _, rest := range referencesOf(handler[i+1:]) {
			scripts = append(scripts, slices.Concat(stepsOf(handler[:i]), reference, rest))
		}
	}
	return scripts
}

// inspectAndReset returns the lane's state, and restores the initial one for the next request.
func (l *lane) inspectAndReset(c *C) state {
	s := state{rows: l.readAndResetRows(c), connections: l.readAndResetConnections(c)}
	for len(l.callbacks) > 0 {
		s.callbacks = append(s.callbacks, <-l.callbacks)
	}
	slices.Sort(s.callbacks)
	return s
}

func (l *lane) readAndResetRows(c *C) string {
	// The locking read waits for a branch that has yet to be settled.
	upTo := func(row int64) string {
		return fmt.Sprintf(" WHERE id BETWEEN %d AND %d", l.firstID+firstRow, l.firstID+row)
	}
	rows := l.db.Column(c, "SELECT balance FROM accounts"+upTo(absentRow)+" ORDER BY id FOR UPDATE")
	if len(rows) == absentRow {
		l.db.Do(c, fmt.Sprint("DELETE FROM accounts WHERE id = ", l.firstID+absentRow))
	}
	l.db.Do(c, "UPDATE accounts SET balance = 100"+upTo(sharedRow)+" AND balance <> 100")

	// The ids are left out, because a rollback does not return them.
	inserted := l.db.Column(c, "SELECT n FROM "+l.serials+" ORDER BY id")
	if len(inserted) > 0 {
		l.db.Do(c, "DELETE FROM "+l.serials)
	}
	return fmt.Sprint(rows, inserted)
}

func (l *lane) readAndResetConnections(c *C) string {
	connections := strings.Join(l.onEachConnection(c, Query(l.pool, l.connectionState())), "; ")
	if connections == l.initial.connections {
		return connections
	}

	reset := []Step{l.setTenant(""), l.setAccessMode("READ WRITE")}
	if l.Engine.IsPostgres() {
		reset = append(reset, Exec(l.pool, "RESET search_path"), Exec(l.pool, "RESET ROLE"), Exec(l.pool, "SET app.customer = ''"))
	}
	l.onEachConnection(c, reset...)
	return connections
}

// onEachConnection takes all connections of the pool at once, runs steps on each, and returns the distinct results.
func (l *lane) onEachConnection(c *C, steps ...Step) []string {
	var nested []Step
	for range l.size {
		nested = []Step{OnConnection(l.pool, slices.Concat(steps, nested)...)}
	}
	return slices.Compact(slices.Sorted(slices.Values(c.Script(nested...).OK().Results)))
}

// setTenant changes a setting of the session.
func (l *lane) setTenant(tenant string) Step {
	return Exec(l.pool, l.Dialect("SET app.tenant", "SET @tenant")+" = '"+tenant+"'")
}

// setAccessMode changes the default for the session's later transactions.
func (l *lane) setAccessMode(mode string) Step {
	return Exec(l.pool, l.Dialect("SET SESSION CHARACTERISTICS AS TRANSACTION ", "SET SESSION TRANSACTION ")+mode)
}

// tenantState is an expression for the settings that handlers change.
func (l *lane) tenantState() string {
	return l.Dialect(
		"concat(current_schema(), '/', current_user, '/', current_setting('app.tenant', true), '/', current_setting('app.login', true), '/', current_setting('app.customer', true))",
		"coalesce(@tenant, '')")
}

// connectionState is a query for tenantState, for the settings that a library changes, and for session locks.
func (l *lane) connectionState() string {
	if l.Engine.IsPostgres() {
		return "SELECT concat_ws(' ', " + l.tenantState() + `, current_setting('lock_timeout'), current_setting('statement_timeout'),
			current_setting('idle_in_transaction_session_timeout'), current_setting('transaction_isolation'), current_setting('transaction_read_only'),
			(SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()))`
	}

	characteristics := "@@transaction_isolation, @@transaction_read_only"
	if l.Engine == MariaDB {
		characteristics = "@@tx_isolation, @@tx_read_only"
	}
	return fmt.Sprintf("SELECT CAST(concat_ws(' ', %s, @@innodb_lock_wait_timeout, @@lock_wait_timeout, @@wait_timeout, @@autocommit, %s, IS_FREE_LOCK('%d')) AS CHAR)",
		l.tenantState(), characteristics, l.firstID)
}

// outline prints steps with one line for each.
func outline(steps []Step, indent string) string {
	var text strings.Builder
	for _, step := range steps {
		fmt.Fprint(&text, indent, step["op"])
		for _, field := range []string{"separate", "isolation", "read_only", "mode", "framework", "then", "end", "schema", "row", "n", "status", "sql"} {
			if value, ok := step[field]; ok {
				fmt.Fprintf(&text, " %s=%v", field, value)
			}
		}

		inner, _ := step["steps"].([]Step)
		fmt.Fprint(&text, "\n", outline(inner, indent+"    "))
	}
	return text.String()
}
