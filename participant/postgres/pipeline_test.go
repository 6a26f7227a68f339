package postgres

import (
	"context"
	"errors"
	"fmt"
	"net"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/concordat-tx/concordat/participant/internal/sqlbranch"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/branchtest"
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
	s := mustOpen(t, Options{DSN: b.dsn, MaxBranches: 1, dial: func(ctx context.Context, network, address string) (net.Conn, error) {
		conn, err := (&net.Dialer{}).DialContext(ctx, network, address)
		return &countingConn{Conn: conn, trips: &trips}, err
	}})
	branchtest.Bind(t, s)
	branch := func(list ...statement) (prepare, commit int64) {
		t.Helper()
		w := next(list...)
		trips.Store(0)
		mustPrepare(t, s, w)
		conn, err := s.work.Acquire(within(t)) // waits for the session reset
		must(t, err)
		conn.Release()
		prepare = trips.Swap(0)
		mustSettle(t, s.Commit, w, done)
		return prepare, trips.Load()
	}
	again := sql("INSERT INTO counts VALUES ('k', 1) ON CONFLICT (key) DO UPDATE SET n = counts.n + 1")
	counted := rows(1, again.SQL)
	const warm = 20 // fills the statement caches
	for range warm {
		branch(again, counted)
		branch(sql("SELECT 1"))
	}
	for _, c := range []struct {
		list            []statement
		prepare, commit int64
	}{
		{[]statement{again, counted}, 1, 2},
		{[]statement{again, sql("INSERT INTO counts VALUES ('new', 1)")}, 2, 2},
		{[]statement{sql("SELECT 1")}, 3, 3},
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
	ctx := within(t)
	refused := work("refused", 5, next)
	mustSettle(t, s.Rollback, refused, done)
	mustAbort(t, s, refused, pb.Reason_SUPERSEDED)
	do(t, direct, `UPDATE concordat.participant SET floor = '\x00000001000000000000000100000000000000ff'`)
	mustAbort(t, s, work("low", 6, next), pb.Reason_SUPERSEDED)
	do(t, direct, "UPDATE concordat.participant SET floor = '', cluster_id = 'c2'")
	if v, err := s.Prepare(ctx, work("foreign", 7, next)); err == nil {
		t.Errorf("a branch of another cluster's data voted %v", v)
	}
	do(t, direct, "UPDATE concordat.participant SET cluster_id = 'c1'")
	if number(t, direct, "SELECT is_called::int FROM seq") != 0 {
		t.Error("the work was executed")
	}
	mustHold(t, s)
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

// A branch gets an identical vote with and without cached statements. The first failing statement determines it.
func TestExecutionPathsVoteIdentically(t *testing.T) {
	b, uncached := openStore(t, Options{})
	cached := mustOpen(t, Options{DSN: b.dsn, prepareAtOnce: true})
	b.do(
		"CREATE TABLE a (id int PRIMARY KEY, n int CHECK (n > 0), later int UNIQUE DEFERRABLE INITIALLY DEFERRED)",
		"INSERT INTO a VALUES (1, 1, 1), (2, 2, 2)",
		"CREATE TABLE ruled (n int)", "CREATE RULE other AS ON UPDATE TO ruled DO INSTEAD UPDATE a SET n = 5 WHERE id = 2",
		"CREATE FUNCTION meddle() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN DELETE FROM concordat.entry WHERE id = 'old';"+
			" PERFORM set_config('concordat.seal', '0', true); RETURN NULL; END $$",
		"CREATE TRIGGER meddles AFTER INSERT ON counts FOR EACH ROW WHEN (NEW.key = 'bad') EXECUTE FUNCTION meddle()",
		"CREATE FUNCTION lowers() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RETURN NULL; END $$",
		"CREATE TRIGGER keeps BEFORE DELETE ON a FOR EACH ROW EXECUTE FUNCTION lowers()")
	bump := rows(1, "UPDATE a SET n = n + 1 WHERE id = $1", "1")
	old := work("old", 1, addOne("k"))
	mustRun(t, uncached, old)
	for name, c := range map[string]struct {
		list     []statement
		code     pb.Reason_Code // 0: PREPARED
		wantText string
	}{
		"matching counts":     {[]statement{bump, rows(2, "UPDATE a SET n = n + 1")}, 0, ""},
		"zero rows expected":  {[]statement{rows(0, "UPDATE a SET n = 7 WHERE id = 99")}, 0, ""},
		"too few":             {[]statement{bump, rows(1, "UPDATE a SET n = 7 WHERE id = 99"), sql("SELECT 1/0")}, pb.Reason_CONDITION, "statements[1]"},
		"too many":            {[]statement{rows(1, "UPDATE a SET n = n + 1"), bump}, pb.Reason_CONDITION, "statements[0]"},
		"kept by a trigger":   {[]statement{rows(1, "DELETE FROM a WHERE id = 1")}, pb.Reason_CONDITION, ""},
		"by a rule":           {[]statement{rows(1, "UPDATE ruled SET n = 1")}, 0, ""},
		"a check":             {[]statement{bump, rows(1, "UPDATE a SET n = 0 WHERE id = 1")}, pb.Reason_CONSTRAINT, "statements[1]"},
		"a deferred key":      {[]statement{rows(1, "INSERT INTO a VALUES (3, 1, 1)")}, pb.Reason_CONSTRAINT, "23505"},
		"a division":          {[]statement{sql("SELECT 1/0"), rows(0, "SELECT 1")}, pb.Reason_INVALID, "division"},
		"a write divides":     {[]statement{rows(1, "UPDATE a SET n = n / (id - 1) WHERE id = 1")}, pb.Reason_INVALID, "division"},
		"no number":           {[]statement{rows(1, "UPDATE a SET n = $1 WHERE id = 1", "many")}, pb.Reason_INVALID, ""},
		"no such table":       {[]statement{bump, rows(1, "UPDATE nothing SET n = 1")}, pb.Reason_INVALID, ""},
		"raises our code":     {[]statement{sql("SELECT concordat.fail('" + codeNotNew + "', 'mine')")}, pb.Reason_APPLICATION, "statements[0]"},
		"valid only wrapped":  {[]statement{rows(1, "UPDATE a SET n = 3 WHERE id IN (1)), b AS (DELETE FROM a")}, pb.Reason_INVALID, ""},
		"writes to the entry": {[]statement{rows(1, "INSERT INTO counts VALUES ('bad', 1)")}, pb.Reason_UNSUPPORTED, "journal"},
	} {
		t.Run(name, func(t *testing.T) {
			var messages [2]string
			for i, s := range []*store{uncached, cached} {
				w := next(c.list...)
				v := branchtest.Vote(t, s, w)
				if messages[i] = v.Message; v.Code != c.code || (c.code == 0) != (v.Kind == pb.Vote_VOTE_PREPARED) || !strings.Contains(v.Message, c.wantText) {
					t.Fatalf("store %d voted %v (%v: %s), want %v", i, v.Kind, v.Code, v.Message, c.code)
				}
				if v.Kind == pb.Vote_VOTE_PREPARED {
					mustSettle(t, s.Rollback, w, done)
				}
				mustHold(t, s)
			}
			if messages[0] != messages[1] {
				t.Errorf("%q without the cache, but %q with it", messages[0], messages[1])
			}
		})
	}
	mustAbort(t, uncached, old, pb.Reason_SUPERSEDED)
}

// A branch has no effect if it is canceled during a lock wait, after its PREPARE was already sent.
func TestCanceledPipeline(t *testing.T) {
	b, s := openStore(t, Options{prepareAtOnce: true})
	direct := connect(t, b.dsn)
	do(t, direct, "INSERT INTO counts VALUES ('k', 0)", "BEGIN", "UPDATE counts SET n = 1")
	w := work("t", 1, rows(1, "UPDATE counts SET n = n + 1 WHERE set_config('lock_timeout', '0', true) = '0'")) // waits until it is canceled
	ctx, cancel := context.WithCancel(t.Context())
	ended := startPrepare(ctx, s, w)
	waitFor(t, b.direct(), 1, "wait_event_type = 'Lock'")
	cancel()
	<-ended
	do(t, direct, "COMMIT")
	mustSettle(t, s.Rollback, w, done)
	mustHold(t, s)
	b.mustCount("k", 1)
	mustPrepare(t, s, work("u", 2, addOneNoResult("k")))
}

// Only repeated statements are prepared, also after the cache has overflowed.
func TestRepeatedStatementsArePrepared(t *testing.T) {
	_, s := openStore(t, Options{MaxBranches: 1})
	for i := range maxStatements + 10 {
		mustRun(t, s, next(sql(fmt.Sprintf("UPDATE counts SET n = %d", i)), sql("UPDATE counts SET n = $1", "1")))
	}
	conn, err := s.work.Acquire(within(t))
	must(t, err)
	defer conn.Release()
	if n := number(t, conn.Conn(), `SELECT count(*) FROM pg_prepared_statements WHERE statement ~ '[ ]counts\M'`); n != 1 {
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
	prepared := func(list ...statement) {
		t.Helper()
		w := next(list...)
		mustPrepare(t, s, w)
		mustSettle(t, s.Rollback, w, done)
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
	mustAbort(t, s, next(all), pb.Reason_INVALID)
}

// The examples in docs/guides/sql-payloads.md work on every execution path, and the tenant setting does not leak.
func TestDocumentedStatements(t *testing.T) {
	b, s := openStore(t, Options{MaxBranches: 1})
	b.do("CREATE TABLE item (id int, price numeric(10,2), about jsonb, tags text[], at timestamptz)",
		"CREATE TABLE doc (tenant text, title text)", "INSERT INTO doc VALUES ('t1', 'a'), ('t2', 'b')",
		"ALTER TABLE doc ENABLE ROW LEVEL SECURITY", "ALTER TABLE doc FORCE ROW LEVEL SECURITY",
		"CREATE POLICY own ON doc USING (tenant = nullif(current_setting('app.tenant', true), ''))")
	insert := rows(1, "INSERT INTO item VALUES ($1, $2, $3, $4, $5)", int64(7), "12.50", `{"size": 3}`, `{"a b",c}`, "2026-05-31T12:00:00Z")
	read := sql("SELECT price + $1, about @> $2::jsonb, tags[1] FROM item WHERE id = ANY($3) AND at < $4 LIMIT 1", "0.50", `{"size": 3}`, "{1,7}", "2027-01-01")
	update := rows(1, "UPDATE doc SET title = 'c'")
	for range 4 {
		mustRun(t, s, next(insert))
		if result := mustRun(t, s, next(read)); !strings.Contains(result, `["13.00",true,"a b"]`) {
			t.Error(result)
		}
		mustRun(t, s, next(sql("SELECT set_config('app.tenant', $1, true)", "t1"), update))
		mustAbort(t, s, next(update), pb.Reason_CONDITION)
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

// A server that is back, but has other data, must not be reported as unreachable.
func TestDialLimitReportsTheLatestCause(t *testing.T) {
	var d dialLimit
	now := time.Now()
	d.report(&pgconn.ConnectError{})
	if err := d.check(now); err != nil {
		t.Fatal(err)
	}

	d.report(sqlbranch.ErrIncarnation)
	d.report(context.DeadlineExceeded)
	if !errors.Is(d.check(now), sqlbranch.ErrIncarnation) {
		t.Error("a call that may not connect gets another error than that of the last attempt")
	}
}
