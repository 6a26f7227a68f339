package postgres

import (
	"context"
	"fmt"
	"net"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/concordat-tx/concordat/participant/statements"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// countingConn counts round trips: switches from reading to writing.
type countingConn struct {
	net.Conn
	trips *atomic.Int64
	wrote atomic.Bool
}

func (c *countingConn) Write(b []byte) (int, error) {
	if !c.wrote.Swap(true) {
		c.trips.Add(1)
	}
	return c.Conn.Write(b)
}

func (c *countingConn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	if n > 0 {
		c.wrote.Store(false)
	}
	return n, err
}

// Prepare takes one round trip for cached writes, two for other statements, and three with a result, including
// the session reset. Commit takes two, or three with a result.
func TestRoundTrips(t *testing.T) {
	b := newFixture(t, server)
	var trips atomic.Int64
	s, err := Open(within(t, testTimeout), Options{Name: "suite", DSN: b.dsn, MaxBranches: 1, dial: func(ctx context.Context, network, address string) (net.Conn, error) {
		conn, err := (&net.Dialer{}).DialContext(ctx, network, address)
		return &countingConn{Conn: conn, trips: &trips}, err
	}})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(s.Close)
	bind(t, s, "c1")
	n := uint64(0)
	branch := func(list ...statements.Statement) (prepare, commit int64) {
		t.Helper()
		n++
		w := b.work(fmt.Sprint("t", n), n, list...)
		trips.Store(0)
		b.mustPrepare(s, w)
		conn, err := s.work.Acquire(within(t, testTimeout)) // waits for the session reset
		if err != nil {
			t.Fatal(err)
		}
		conn.Release()
		prepare = trips.Swap(0)
		b.mustSettle(s.Commit(within(t, testTimeout), w.Ref))
		return prepare, trips.Load()
	}
	again := sql("INSERT INTO counts VALUES ('k', 1) ON CONFLICT (key) DO UPDATE SET n = counts.n + 1")
	counted := again
	counted.Rows = one()
	const warm = 20 // fills the statement caches
	for range warm {
		branch(again, counted)
		branch(sql("SELECT 1"))
	}
	for _, c := range []struct {
		list            []statements.Statement
		prepare, commit int64
	}{
		{[]statements.Statement{again, counted}, 1, 2},
		{[]statements.Statement{again, sql("INSERT INTO counts VALUES ('new', 1)")}, 2, 2},
		{[]statements.Statement{sql("SELECT 1")}, 3, 3},
	} {
		if prepare, commit := branch(c.list...); prepare != c.prepare || commit != c.commit {
			t.Errorf("Prepare took %d round trips and Commit %d, want %d and %d", prepare, commit, c.prepare, c.commit)
		}
	}
	b.mustCount("k", 2*warm+3)
}

// The pipeline executes no statement of a refused branch. A sequence shows this, since it is not rolled back.
func TestRefusedBranchIsNotExecuted(t *testing.T) {
	b, s := openStore(t, Options{})
	direct := connect(t, b.dsn)
	do(t, direct, "CREATE SEQUENCE seq")
	next := sql("SELECT nextval('seq')")
	ctx := within(t, testTimeout)
	refused := b.work("refused", 5, next)
	b.mustSettle(s.Rollback(ctx, refused.Ref))
	b.mustAbort(s, refused, pb.Reason_SUPERSEDED)
	do(t, direct, `UPDATE concordat.participant SET floor = '\x00000001000000000000000100000000000000ff'`)
	b.mustAbort(s, b.work("low", 6, next), pb.Reason_SUPERSEDED)
	do(t, direct, "UPDATE concordat.participant SET floor = '', cluster_id = 'c2'")
	if v, err := s.Prepare(ctx, b.work("foreign", 7, next)); err == nil {
		t.Errorf("a branch of another cluster's data voted %v", v)
	}
	do(t, direct, "UPDATE concordat.participant SET cluster_id = 'c1'")
	var called bool
	if err := direct.QueryRow(ctx, "SELECT is_called FROM seq").Scan(&called); err != nil || called {
		t.Errorf("the work was executed: %v, %v", called, err)
	}
	b.mustHold(s)
}

// Only a write to which RETURNING can be appended is wrapped.
func TestIsWrite(t *testing.T) {
	for sql, want := range map[string]bool{
		"UPDATE a SET n = n - 1 WHERE id = $1":     true,
		" \n\tdelete from a":                       true,
		"Insert\nINTO a VALUES ($1, 'it''s', $12)": true,
		"SELECT 1":            false,
		"UPDATE":              false,
		"UPDATED a SET n = 1": false,
		"WITH b AS (SELECT 1) UPDATE a SET n = 1":            false,
		"UPDATE a SET n = 1 RETURNING n":                     false,
		"UPDATE a SET n = 1 ReTurning n":                     false,
		"UPDATE a SET n = 1;":                                false,
		"UPDATE a SET n = 1 -- all":                          false,
		"UPDATE a SET n = 1 /* all":                          false,
		"UPDATE a SET t = $$x$$":                             false,
		"UPDATE a SET t = $q$x$q$":                           false,
		"DELETE FROM a WHERE t = 'a;b'":                      false,
		"INSERT INTO a SELECT 1 WHERE NOT EXISTS (SELECT 2)": true,
	} {
		if isWrite(sql) != want {
			t.Errorf("%q: %v", sql, !want)
		}
	}
}

// A branch gets an identical vote in one round trip and in several. The first failing statement determines it.
func TestExecutionPathsVoteIdentically(t *testing.T) {
	b, multiTrip := openStore(t, Options{})
	oneTrip, err := b.openIn(within(t, testTimeout), b.proc, Options{prepareAtOnce: true})
	if err != nil {
		t.Fatal(err)
	}
	defer oneTrip.Close()
	if _, err := oneTrip.Identity(within(t, testTimeout)); err != nil {
		t.Fatal(err)
	}
	do(t, connect(t, b.dsn),
		"CREATE TABLE a (id int PRIMARY KEY, n int CHECK (n > 0), later int UNIQUE DEFERRABLE INITIALLY DEFERRED)",
		"INSERT INTO a VALUES (1, 1, 1), (2, 2, 2)",
		"CREATE TABLE ruled (n int)", "CREATE RULE other AS ON UPDATE TO ruled DO INSTEAD UPDATE a SET n = 5 WHERE id = 2",
		"CREATE FUNCTION meddle() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN DELETE FROM concordat.entry WHERE id = 'old';"+
			" PERFORM set_config('concordat.seal', '0', true); RETURN NULL; END $$",
		"CREATE TRIGGER meddles AFTER INSERT ON counts FOR EACH ROW WHEN (NEW.key = 'bad') EXECUTE FUNCTION meddle()",
		"CREATE FUNCTION lowers() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RETURN NULL; END $$",
		"CREATE TRIGGER keeps BEFORE DELETE ON a FOR EACH ROW EXECUTE FUNCTION lowers()")
	rows := func(n int64, sql string, args ...any) statements.Statement {
		return statements.Statement{SQL: sql, Args: args, Rows: &n}
	}
	bump := rows(1, "UPDATE a SET n = n + 1 WHERE id = $1", "1")
	n := uint64(1)
	old := b.work("old", n, addOne("k"))
	b.mustPrepare(multiTrip, old)
	b.mustSettle(multiTrip.Commit(within(t, testTimeout), old.Ref))
	for name, c := range map[string]struct {
		list     []statements.Statement
		code     pb.Reason_Code // 0: PREPARED
		wantText string
	}{
		"matching counts":     {[]statements.Statement{bump, rows(2, "UPDATE a SET n = n + 1")}, 0, ""},
		"zero rows expected":  {[]statements.Statement{rows(0, "UPDATE a SET n = 7 WHERE id = 99")}, 0, ""},
		"too few":             {[]statements.Statement{bump, rows(1, "UPDATE a SET n = 7 WHERE id = 99"), sql("SELECT 1/0")}, pb.Reason_CONDITION, "statements[1]"},
		"too many":            {[]statements.Statement{rows(1, "UPDATE a SET n = n + 1"), bump}, pb.Reason_CONDITION, "statements[0]"},
		"kept by a trigger":   {[]statements.Statement{rows(1, "DELETE FROM a WHERE id = 1")}, pb.Reason_CONDITION, ""},
		"by a rule":           {[]statements.Statement{rows(1, "UPDATE ruled SET n = 1")}, 0, ""},
		"a check":             {[]statements.Statement{bump, rows(1, "UPDATE a SET n = 0 WHERE id = 1")}, pb.Reason_CONSTRAINT, "statements[1]"},
		"a deferred key":      {[]statements.Statement{rows(1, "INSERT INTO a VALUES (3, 1, 1)")}, pb.Reason_CONSTRAINT, "23505"},
		"a division":          {[]statements.Statement{sql("SELECT 1/0"), rows(0, "SELECT 1")}, pb.Reason_INVALID, "division"},
		"a write divides":     {[]statements.Statement{rows(1, "UPDATE a SET n = n / (id - 1) WHERE id = 1")}, pb.Reason_INVALID, "division"},
		"no number":           {[]statements.Statement{rows(1, "UPDATE a SET n = $1 WHERE id = 1", "many")}, pb.Reason_INVALID, ""},
		"no such table":       {[]statements.Statement{bump, rows(1, "UPDATE nothing SET n = 1")}, pb.Reason_INVALID, ""},
		"valid only wrapped":  {[]statements.Statement{rows(1, "UPDATE a SET n = 3 WHERE id IN (1)), b AS (DELETE FROM a")}, pb.Reason_INVALID, ""},
		"writes to the entry": {[]statements.Statement{rows(1, "INSERT INTO counts VALUES ('bad', 1)")}, pb.Reason_UNSUPPORTED, "journal"},
	} {
		t.Run(name, func(t *testing.T) {
			var messages [2]string
			for i, s := range []*Store{multiTrip, oneTrip} {
				n++
				w := b.work("t"+strings.Repeat("x", int(n)), n, c.list...)
				v := b.vote(s, w)
				if messages[i] = v.Message; v.Code != c.code || (c.code == 0) != (v.Kind == pb.Vote_VOTE_PREPARED) || !strings.Contains(v.Message, c.wantText) {
					t.Fatalf("store %d voted %v (%v: %s), want %v", i, v.Kind, v.Code, v.Message, c.code)
				}
				if v.Kind == pb.Vote_VOTE_PREPARED {
					b.mustSettle(s.Rollback(within(t, testTimeout), w.Ref))
				}
				b.mustHold(s)
			}
			if messages[0] != messages[1] {
				t.Errorf("%q in several round trips, but %q in one", messages[0], messages[1])
			}
		})
	}
	b.mustAbort(multiTrip, old, pb.Reason_SUPERSEDED)
}

// A branch has no effect if it is canceled during a lock wait, after its PREPARE was already sent.
func TestCanceledPipeline(t *testing.T) {
	b, s := openStore(t, Options{prepareAtOnce: true})
	direct := connect(t, b.dsn)
	do(t, direct, "INSERT INTO counts VALUES ('k', 0)", "BEGIN", "UPDATE counts SET n = 1")
	w := b.work("t", 1, addOneNoResult("k"))
	ctx, cancel := context.WithCancel(context.Background())
	ended := make(chan error, 1)
	go func() {
		_, err := s.Prepare(ctx, w)
		ended <- err
	}()
	b.waitFor(1, "wait_event_type = 'Lock'")
	cancel()
	<-ended
	do(t, direct, "COMMIT")
	b.mustSettle(s.Rollback(within(t, testTimeout), w.Ref))
	b.mustHold(s)
	b.mustCount("k", 1)
	b.mustPrepare(s, b.work("u", 2, addOneNoResult("k")))
}

// Only repeated statements are prepared, also after the cache has overflowed.
func TestRepeatedStatementsArePrepared(t *testing.T) {
	b, s := openStore(t, Options{MaxBranches: 1})
	prepared := func() (n int) {
		t.Helper()
		conn, err := s.work.Acquire(within(t, testTimeout))
		if err != nil {
			t.Fatal(err)
		}
		defer conn.Release()
		// Exclude the Store's internal statements.
		err = conn.QueryRow(within(t, testTimeout), "SELECT count(*) FROM pg_prepared_statements WHERE statement ~ ' (counts|FROM a)\\M'").Scan(&n)
		if err != nil {
			t.Fatal(err)
		}
		return n
	}
	for i := range maxStatements + 10 {
		w := b.work(fmt.Sprint("t", i), uint64(i)+1, sql(fmt.Sprintf("UPDATE counts SET n = %d", i)), sql("UPDATE counts SET n = $1", "1"))
		b.mustPrepare(s, w)
		b.mustSettle(s.Commit(within(t, testTimeout), w.Ref))
	}
	if n := prepared(); n != 1 {
		t.Errorf("%d statements are prepared, want only the repeated one", n)
	}
}

// A cached statement that was deallocated, or whose table changed, does not abort the branch.
func TestStalePreparedStatements(t *testing.T) {
	b, s := openStore(t, Options{MaxBranches: 1})
	direct := connect(t, b.dsn)
	do(t, direct, "CREATE TABLE a (id int PRIMARY KEY, n int)", "INSERT INTO a VALUES (1, 1)",
		"CREATE FUNCTION dropall() RETURNS void LANGUAGE plpgsql AS $$ BEGIN EXECUTE 'DEALLOCATE ALL'; END $$")
	all, by := sql("SELECT * FROM a"), sql("SELECT n FROM a WHERE id = $1", "1")
	n := uint64(0)
	prepared := func(list ...statements.Statement) {
		t.Helper()
		n++
		w := b.work(fmt.Sprint("t", n), n, list...)
		b.mustPrepare(s, w)
		b.mustSettle(s.Rollback(within(t, testTimeout), w.Ref))
	}
	warm := func() {
		t.Helper()
		for range 3 {
			prepared(all, by)
		}
	}
	warm()
	do(t, direct, "ALTER TABLE a ADD m int") // the result has another type
	warm()
	do(t, direct, "ALTER TABLE a DROP CONSTRAINT a_pkey", "ALTER TABLE a ALTER id TYPE text") // the argument has another type
	by.Args = []any{"one"}
	prepared(all, by)
	by.Args = []any{"1"}
	warm()
	prepared(sql("SELECT dropall()"), all, by)
	warm()
	do(t, direct, "DROP TABLE a")
	b.mustAbort(s, b.work("none", n+1, all), pb.Reason_INVALID)
}

// The examples in docs/postgres.md work on every execution path, and the tenant setting does not leak.
func TestDocumentedStatements(t *testing.T) {
	b, s := openStore(t, Options{MaxBranches: 1})
	do(t, connect(t, b.dsn), "CREATE TABLE item (id int, price numeric(10,2), about jsonb, tags text[], at timestamptz)",
		"CREATE TABLE doc (tenant text, title text)", "INSERT INTO doc VALUES ('t1', 'a'), ('t2', 'b')",
		"ALTER TABLE doc ENABLE ROW LEVEL SECURITY", "ALTER TABLE doc FORCE ROW LEVEL SECURITY",
		"CREATE POLICY own ON doc USING (tenant = nullif(current_setting('app.tenant', true), ''))")
	insert := sql("INSERT INTO item VALUES ($1, $2, $3, $4, $5)", int64(7), "12.50", `{"size": 3}`, `{"a b",c}`, "2026-05-31T12:00:00Z")
	insert.Rows = one()
	read := sql("SELECT price + $1, about @> $2::jsonb, tags[1] FROM item WHERE id = ANY($3) AND at < $4 LIMIT 1", "0.50", `{"size": 3}`, "{1,7}", "2027-01-01")
	update := sql("UPDATE doc SET title = 'c'")
	update.Rows = one()
	n := uint64(0)
	branch := func(list ...statements.Statement) string {
		t.Helper()
		n++
		w := b.work(fmt.Sprint("t", n), n, list...)
		v := b.mustPrepare(s, w)
		b.mustSettle(s.Commit(within(t, testTimeout), w.Ref))
		return string(v.Result)
	}
	for range 4 {
		branch(insert)
		if result := branch(read); !strings.Contains(result, `["13.00",true,"a b"]`) {
			t.Error(result)
		}
		branch(sql("SELECT set_config('app.tenant', $1, true)", "t1"), update)
		n++
		b.mustAbort(s, b.work(fmt.Sprint("t", n), n, update), pb.Reason_CONDITION)
	}
}

// After a failed connect, one attempt per dialPause is allowed until one succeeds.
func TestDialLimit(t *testing.T) {
	var d dialLimit
	now := time.Now()
	may := func(after time.Duration, want bool) {
		t.Helper()
		if err := d.check(now.Add(after)); (err == nil) != want {
			t.Errorf("after %v: %v", after, err)
		}
	}
	may(0, true)
	may(0, true)
	d.report(&pgconn.ConnectError{})
	may(dialPause/2, false)
	may(dialPause, true)
	may(dialPause, false)
	d.report(context.Canceled) // ignored
	may(dialPause, false)
	may(2*dialPause, true)
	d.report(nil)
	may(2*dialPause, true)
	may(2*dialPause, true)
}
