package sdk

import (
	"bytes"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
)

// carryCases check that an application cannot tell when the library's SQL has shared a round trip with its statement.
// They use the steps of the ORM, whose statements have parameters. Java has javaBeginCases instead.
var carryCases = []Case{
	{Name: "SQL/shared round trips: a statement never runs if its begin has failed", Layer: AdapterRule, On: []Engine{Postgres}, Run: func(c *C) {
		w := startWatchedWrites(c)
		w.checkRefusedBegins()
		w.checkRepeatedBegins()
		w.checkFailedTransactionStart()
	}},
	{Name: "SQL/shared round trips: a failure undoes only its own statement", Layer: AdapterRule, On: []Engine{Postgres}, Run: func(c *C) {
		w := startWatchedWrites(c)
		w.checkFailures()
		w.checkChangedTable()
		w.checkLostSessions()
	}},
}

// tracerCase runs statements under the tracer of the step "traced", which yields the row count or SQLSTATE of each.
func tracerCase(name, variant string, tracer Step, wantShared bool) Case {
	return Case{Name: name, Only: variant, On: []Engine{Postgres}, Run: func(c *C) {
		var recorder Recorder
		pools := c.Pools
		pools.B = recorder.Record(c, pools.B)
		app := c.StartApp(pools, noReadWaits)
		y := c.Row("b")
		c.PostTo(app, "/run", nil, Transaction(y.Add(1))).OK()

		recorder.Take()
		steps := []Step{y.Add(1), c.AbsentRow("b").Add(1), Try(y.Insert(0)), y.Add(1)}
		c.PostTo(app, "/run", nil, Transaction(tracer.With("db", "b").With("steps", steps))).OK("1", "0", "23505", "other", "1")
		y.Is(103)

		for _, trip := range recorder.Take() {
			if strings.Contains(trip.Statements[len(trip.Statements)-1], "accounts") {
				c.Check(len(trip.Statements) > 1 == wantShared, "got the round trip %q, want shared: %t", trip.Statements, wantShared)
			}
		}
	}}
}

// The balances for which a trigger ends an update.
const (
	cancelsItself    = 1000
	terminatesItself = 2000
)

// watchedWrites is an application with a database of its own, whose branches all roll back, so that it needs no agent.
// A sequence, which no rollback undoes, counts the updates of its account.
type watchedWrites struct {
	*C
	db  *Database
	app *App
	// While this is set, the server gets a misspelled BEGIN.
	spoilsBegin *atomic.Bool
}

func startWatchedWrites(c *C) watchedWrites {
	w := watchedWrites{C: c, db: c.B.Server.NewDatabase(c), spoilsBegin: new(atomic.Bool)}
	w.db.Define(c, "INSERT INTO accounts VALUES (1, 0)", "CREATE SEQUENCE updates", "CREATE SEQUENCE begins",
		"CREATE TABLE refusal (code text, attempt bigint)",
		fmt.Sprintf(`CREATE FUNCTION watch() RETURNS trigger LANGUAGE plpgsql AS $$
		DECLARE balance bigint := to_jsonb(NEW)->>'balance'; -- whatever the column's type is by now
		BEGIN
			PERFORM nextval('updates');
			IF balance >= %d THEN PERFORM pg_terminate_backend(pg_backend_pid()), pg_sleep(20); END IF;
			IF balance >= %d THEN PERFORM pg_cancel_backend(pg_backend_pid()), pg_sleep(20); END IF;
			RETURN NEW; END $$`, terminatesItself, cancelsItself),
		"CREATE TRIGGER watch BEFORE UPDATE ON accounts FOR EACH ROW EXECUTE FUNCTION watch()")

	w.db.Do(c, "ALTER PROCEDURE concordat.begin_branch(text, int, int, boolean, text, int, bigint, text, bigint, text) RENAME TO begin_unless_refused")
	w.db.Do(c, `CREATE PROCEDURE concordat.begin_branch(run text, timeout int, lock_timeout int, independent boolean, participant text,
			version int, key bigint, waits text, began bigint) LANGUAGE plpgsql AS $$
		DECLARE n bigint := nextval('begins'); refused text := (SELECT code FROM refusal WHERE attempt = n);
		BEGIN
			IF refused IS NOT NULL THEN RAISE 'concordat: second call to participant b:' USING ERRCODE = refused; END IF;
			CALL concordat.begin_unless_refused(run, timeout, lock_timeout, independent, participant, version, key, waits, began);
		END $$`)

	pools := c.Pools
	pools.B = w.db.Pool(1)
	pools.B.Port, _ = lossyRelay(c, pools.B.Port, func(request []byte) bool {
		if i := bytes.Index(request, []byte("BEGIN")); i >= 0 && w.spoilsBegin.Load() {
			copy(request[i:], "BEGUN")
		}
		return false
	})
	w.app = c.StartApp(pools, noReadWaits)
	w.updates(1, func() { w.succeeds(addOne, readOne).Yields("1") })
	return w
}

var addOne, readOne = Add("b", 1, 1), Read("b", 1)

func (w watchedWrites) run(steps ...Step) Result {
	w.Helper()
	return w.PostTo(w.app, "/run", nil, WithoutRetries(append(steps, Fail(500))...).With("no_read_waits", true))
}

func (w watchedWrites) succeeds(steps ...Step) Result {
	w.Helper()
	return w.run(steps...).Fails("other", "failed on purpose")
}

// updates checks how often the account is updated during f.
func (w watchedWrites) updates(want int, f func()) {
	w.Helper()
	before := w.db.Column(w, "SELECT nextval('updates')")[0]
	f()
	got := w.db.Column(w, "SELECT nextval('updates') - 1 - "+before)[0]
	w.Check(got == fmt.Sprint(want), "the statement has run %s times, want %d", got, want)
}

func (w watchedWrites) refuseNextBegin(code string) {
	w.db.Do(w, "INSERT INTO refusal VALUES ('"+code+"', nextval('begins') + 1)")
}

func (w watchedWrites) checkRefusedBegins() {
	for _, first := range []Step{addOne, Begin("b", addOne)} {
		w.refuseNextBegin("YC001")
		w.updates(0, func() { w.run(first).Fails("second-call") })
		w.succeeds(first, readOne).Yields("1")

		w.db.Do(w, "ALTER SCHEMA concordat RENAME TO hidden")
		w.updates(0, func() { w.run(first).FailsWith(Any, "not-set-up") })
		w.db.Do(w, "ALTER SCHEMA hidden RENAME TO concordat")
		w.succeeds(first, readOne).Yields("1")
	}
}

func (w watchedWrites) checkRepeatedBegins() {
	for _, provoke := range []func(){
		func() { w.refuseNextBegin("YC009") },
		func() { w.db.Declare(w, "app.listed", "") },            // YC006
		func() { w.db.Declare(w, "app.scoped", "transaction") }, // YC008
	} {
		provoke()
		w.updates(1, func() { w.succeeds(addOne, readOne).Yields("1") })
	}
}

// checkFailedTransactionStart lets the BEGIN itself fail, after which a statement would commit alone.
func (w watchedWrites) checkFailedTransactionStart() {
	w.spoilsBegin.Store(true)
	w.updates(0, func() { w.run(addOne).Fails(Any, "BEGUN") })
	w.spoilsBegin.Store(false)
	w.succeeds(addOne, readOne).Yields("1")
}

func (w watchedWrites) checkFailures() {
	for _, failing := range [][]Step{
		{Try(Insert("b", 1, 0))},
		{Try(Add("b", 1, cancelsItself))},
		// The server cannot parse the statement. If the first ALTER were undone, the second would fail.
		{Exec("b", "ALTER TABLE accounts RENAME TO hidden"), Try(addOne), Exec("b", "ALTER TABLE hidden RENAME TO accounts")},
	} {
		// Drivers prepare a statement after a few executions.
		for _, writes := range []int{0, 1, 5, 6} {
			steps := slices.Concat(slices.Repeat([]Step{addOne}, writes), failing, []Step{addOne}, failing, []Step{readOne})
			result := w.succeeds(steps...).Says(`"other"`)
			w.Check(result.Last() == fmt.Sprint(writes+1), "%v: got the balance %s after %d writes", failing, result.Last(), writes+1)
		}
	}
}

// checkChangedTable invalidates a read that the driver may have prepared, and which then fails once.
func (w watchedWrites) checkChangedTable() {
	warmUp := slices.Repeat([]Step{addOne, readOne}, 12)
	change := Exec("b", "ALTER TABLE accounts ALTER balance TYPE int")
	result := w.succeeds(append(warmUp, change, addOne, Try(readOne), addOne, readOne)...)
	w.Check(result.Last() == "14", "got the balance %s after 14 writes", result.Last())
}

func (w watchedWrites) checkLostSessions() {
	terminate := Try(Add("b", 1, terminatesItself))
	w.run(addOne, terminate).FailsWith("conflict", "connection-lost")
	w.succeeds(Exec("b", "SELECT 1"))
	w.run(terminate).FailsWith("conflict", "connection-lost")
}
