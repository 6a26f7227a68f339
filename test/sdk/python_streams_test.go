package sdk

import (
	"fmt"
	"slices"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
)

// A stream is a result that Python's application reads with a server-side cursor of its ORM. It is opened in a Begin.
type stream struct{ id, query string }

// streamOf returns a stream of three rows, which are computed from n = 1, 2 and 3.
func streamOf(value string) stream {
	return stream{Unique("stream"), "SELECT " + value + " FROM generate_series(1, 3) AS n"}
}

func (s stream) open() Step { return Step{"op": "open_stream", "db": "a", "id": s.id, "sql": s.query} }

// next yields one row, and rest all the remaining ones, with commas between them.
func (s stream) next() Step  { return Step{"op": "fetch", "id": s.id, "n": 1} }
func (s stream) rest() Step  { return Step{"op": "fetch", "id": s.id} }
func (s stream) close() Step { return Step{"op": "close_stream", "id": s.id} }

// failingStream yields 3 and 6, and then divides by zero. If it is buffered at once, it yields nothing.
func failingStream() stream { return streamOf("6 / (3 - n)") }

// creditingStream yields three times 1, and adds 5 to a row while it computes the last one.
func creditingStream(r *Row) stream {
	return streamOf(fmt.Sprintf("CASE n WHEN 3 THEN credit(%d, 5) ELSE 1 END", r.ID))
}

var pythonStreamCases = []Case{
	{Name: "streams/rows are computed when they are read, and an error in them aborts", Layer: AdapterRule, On: onPostgres, BothRoles: true, Run: func(c *C) {
		x, s := c.Row("a"), failingStream()
		c.Request(Try(Begin("a", x.Add(1), s.open(), s.next(), s.rest())), x.Add(2)).OK("3", "other")
		c.Request(Begin("a", x.Add(4), Try(Begin("a", s.open(), s.next(), s.rest())), x.Add(8))).OK("3", "other")
		c.Request(Begin("a", x.Add(1), s.open(), s.next(), Try(s.rest()))).Fails(Any, "ignored a later error")
		x.Is(114)
	}},
	{Name: "streams/an error in rows that are not read is noticed", Layer: AdapterRule, On: onPostgres, BothRoles: true, Run: func(c *C) {
		x, s := c.Row("a"), failingStream()
		for _, local := range []Step{Begin("a", s.open(), s.next()), Begin("a", s.open(), s.next(), s.close()), rolledBack("a", s.open(), s.next())} {
			c.Request(x.Add(1), local).Fails(Any, "did not read", "division by zero")
		}

		// The transaction's next statement reports it, and so does the stream itself after the commit.
		c.Request(Begin("a", s.open(), s.next(), x.Add(1))).Fails(Any, "division by zero")
		c.Request(Try(Begin("a", s.open(), s.next(), x.Add(1))), x.Add(2)).OK("3", "other")
		c.Request(Begin("a", s.open(), s.next()), Try(s.rest()), x.Add(4)).OK("3", "other")
		x.Is(106)
	}},
	{Name: "streams/a conflict in a later row fails the run", Layer: AdapterRule, On: onPostgres, Run: func(c *C) {
		conflict := Unique("conflict")
		c.A.Define(c, "CREATE FUNCTION "+conflict+"() RETURNS int LANGUAGE plpgsql AS 'BEGIN RAISE serialization_failure; END'")
		x, s := c.Row("a"), streamOf("CASE n WHEN 3 THEN "+conflict+"() ELSE n END")
		c.Script(WithoutRetries(x.Add(1), Try(Begin("a", s.open(), s.next(), s.rest())))).Fails("conflict")
		c.Script(WithoutRetries(x.Add(1), Try(Begin("a", s.open(), s.next(), s.close())))).Fails("conflict")
		x.Is(100)
	}},
	{Name: "streams/later rows have the settings of their query", Layer: AdapterRule, On: onPostgres, Run: func(c *C) {
		tenant := func(name string) Step { return Exec("a", "SET LOCAL app.tenant = '"+name+"'") }
		s := streamOf("current_setting('app.tenant') || n")
		start := []Step{tenant("alice"), s.open(), s.next()}
		for _, other := range []Step{tenant("bob"), separate(Begin("a", tenant("bob")))} {
			c.Transaction(Begin("a", append(start, other, s.rest())...)).OK(Any, "alice1", Any, "alice2,alice3")
		}
		c.Transaction(Begin("a", start...), Begin("a", tenant("bob"), s.rest())).OK(Any, "alice1", Any, "alice2,alice3")
	}},
	{Name: "streams/a write in a later row belongs to the savepoint of its query", Layer: AdapterRule, On: onPostgres, BothRoles: true, Run: func(c *C) {
		x := c.Row("a")
		s := creditingStream(x)
		c.Request(Begin("a", s.open(), s.next(), rolledBack("a", s.rest()))).OK("1", "1,1")
		c.Request(Begin("a", s.open(), s.next(), s.close())).OK("1")
		x.Is(110)

		c.Request(Begin("a", rolledBack("a", s.open(), s.next()), s.rest())).OK("1", "1,1")
		c.Request(rolledBack("a", s.open(), s.next()), s.rest()).OK("1", "1,1")
		c.Request(Begin("a", s.open(), s.next()).With("end", "nothing")).Fails(Any, "still open")
		c.Request(Begin("a", s.open(), s.next(), separate(Begin("a", x.Add(1))))).Fails(Any, "overlap")
		x.Is(110)
	}},
	{Name: "streams/no cursor is left for the prepare, or for the next call of a hold", Layer: AdapterRule, On: onPostgres, Run: func(c *C) {
		x, s := c.Row("a"), streamOf("n")
		cursors := Query("a", "SELECT count(*) FROM pg_cursors WHERE name <> '' AND strpos(statement, 'generate_series') > 0")
		for _, end := range []string{"commit", "rollback", "nothing"} {
			unfinished := Begin("a", s.open(), s.next()).With("end", end)
			c.Transaction(x.Add(1), unfinished).OK("1")
			c.Holding(c.Call(x.Add(1), unfinished), c.Call(cursors, x.Add(1))).OK("1", "0")
		}
		x.Is(109)
	}},
	{Name: "SQLAlchemy/psycopg2 streams with a cursor WITH HOLD, which is closed before the prepare", Only: "sqlalchemy-psycopg2+*", On: onPostgres, Run: func(c *C) {
		x, failing, s := c.Row("a"), failingStream(), streamOf("n")
		c.Transaction(Try(Begin("a", failing.open(), failing.next(), failing.rest())), Begin("a", x.Add(1), s.open(), s.next())).OK("3", "other", "1")
		x.Is(101)
	}},
	{Name: "streams/several can be open, also beside a writer", Layer: AdapterRule, On: onPostgres, Run: func(c *C) {
		x, s, t := c.Row("a"), streamOf("n"), streamOf("-n")
		reads := []Step{s.next(), t.next(), s.rest(), t.rest()}
		c.Transaction(Begin("a", slices.Concat([]Step{s.open(), t.open()}, reads)...)).OK("1", "-1", "2,3", "-2,-3")
		c.Transaction(Begin("a", x.Add(1), s.open(), separate(Begin("a", append([]Step{t.open()}, reads...)...)))).OK("1", "-1", "2,3", "-2,-3")
		x.Is(101)
	}},
	{Name: "streams/a locking read locks all its rows at once", Layer: AdapterRule, On: onPostgres, Run: func(c *C) {
		x := c.Row("a")
		s := stream{Unique("stream"), x.Select() + " FOR UPDATE"}
		c.Transaction(Begin("a", s.open(), c.Then(func() { c.Check(x.Locked(), "the row is not locked") }), s.rest())).OK("100")
	}},
	{Name: "streams/a run that times out in a later row frees its locks", Layer: AdapterRule, On: onPostgres, Run: func(c *C) {
		x, s := c.Row("a"), streamOf("pg_sleep(600 * (n / 3)) IS NULL")
		for _, last := range []Step{s.rest(), x.Add(1)} { // the application reads the rows, or the library does
			c.Script(WithoutRetries(Begin("a", x.Add(1), s.open(), s.next(), last)).With("timeout", *Short)).Fails(Any)
			x.Is(100)
		}
	}},
	{Name: "streams/the rows of a run that has ended cannot be read", Layer: AdapterRule, On: onPostgres, Run: func(c *C) {
		s := streamOf("n")
		abandoned := Begin("a", s.open(), s.next()).With("end", "nothing")
		c.Script(Try(Transaction(abandoned, Fail(500))), s.rest()).Fails(Any, "concordat")
	}},
	{Name: "streams/a large result is logged only if another statement follows", Layer: AdapterRule, On: onPostgres, Run: func(c *C) {
		app := c.StartApp(c.Pools)
		x, s := c.Row("a"), stream{Unique("stream"), "SELECT 1 FROM generate_series(1, 2500)"}
		c.PostTo(app, "/run", nil, Transaction(Begin("a", s.open(), s.rest(), x.Add(1), s.open(), s.close(), x.Add(1)))).OK()
		c.Check(bufferingWarnings(app) == 0, "a result was logged that was streamed or closed")
		c.PostTo(app, "/run", nil, Transaction(Begin("a", s.open(), x.Add(1), s.rest()))).OK()
		c.Eventually("there is one warning", func() bool { return bufferingWarnings(app) == 1 })
		x.Is(103)
	}},
}
