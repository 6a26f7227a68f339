package postgres

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5"

	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/branchtest"
)

const serializable = "?default_transaction_isolation=serializable"

// openWith opens a Store on a new database, with parameters added to its DSN.
func openWith(t *testing.T, parameters string, o Options) (*fixture, *store) {
	t.Helper()
	b := newFixture(t, server)
	b.direct() // keeps the plain DSN
	b.dsn += parameters
	s, err := b.open(within(t), o)
	must(t, err)
	branchtest.Bind(t, s)
	return b, s
}

// Two doctors each go off call if the other one is on call. Wherever SERIALIZABLE is configured, only one succeeds.
func TestWriteSkew(t *testing.T) {
	for where, test := range map[string]struct {
		parameters, alter string
		work              Work
	}{
		"DSN":      {serializable, "", stepwise},
		"role":     {"", "ROLE", stepwise},
		"database": {"", "DATABASE", Statements},
	} {
		t.Run(where, func(t *testing.T) {
			b := newFixture(t, server)
			b.do("INSERT INTO counts VALUES ('ann', 1), ('bob', 1)")
			if test.alter != "" {
				b.do("ALTER " + test.alter + " " + b.name + " SET default_transaction_isolation = serializable")
			}
			s := mustOpen(t, Options{DSN: b.dsn + test.parameters, Work: test.work})
			branchtest.Bind(t, s)
			leave := func(name string) statement {
				return rows(1, "UPDATE counts SET n = 0 WHERE key = $1 AND (SELECT sum(n) FROM counts) = 2 RETURNING key", name)
			}
			ann, bob := work("ann", 1, leave("ann")), work("bob", 2, leave("bob"))
			mustPrepare(t, s, ann)
			mustAbort(t, s, bob, pb.Reason_CONFLICT, "40001")
			mustSettle(t, s.Commit, ann, done)
			mustAbort(t, s, work("bob", 3, leave("bob")), pb.Reason_CONDITION)
		})
	}
}

// A serialization failure that only PREPARE TRANSACTION reports is a conflict too, and the restart succeeds.
func TestSerializationFailureAtPrepare(t *testing.T) {
	var other *pgx.Conn
	first := true
	b, s := openWith(t, serializable, Options{Work: func(ctx context.Context, tx pgx.Tx, _ participant.Work) ([]byte, error) {
		_, err := tx.Exec(ctx, "INSERT INTO counts SELECT 'branch', count(*) FROM counts")
		if err == nil && first {
			first = false
			_, err = other.Exec(ctx, "INSERT INTO counts SELECT 'other', count(*) FROM counts")
		}
		return []byte("a result"), err
	}})
	other = connect(t, b.dsn)
	mustAbort(t, s, branchtest.Raw("t", 1, ""), pb.Reason_CONFLICT, "40001", "during commit attempt")
	mustRun(t, s, branchtest.Raw("t", 2, ""))
	b.mustCount("branch", 1)
}

// The journal does not make SERIALIZABLE branches conflict, whether their ids are new or restarted.
func TestUnrelatedSerializableBranches(t *testing.T) {
	b, s := openWith(t, serializable, Options{})
	var all []participant.Work
	for i := range 8 {
		insert := sql("INSERT INTO counts VALUES ($1, 1)", fmt.Sprint(i))
		if i%2 == 0 {
			mustSettle(t, s.Rollback, work(fmt.Sprint("t", i), 1, insert), done)
		}
		all = append(all, work(fmt.Sprint("t", i), 2, insert))
		mustPrepare(t, s, all[i])
	}
	if n := number(t, b.direct(), "SELECT count(*) FROM pg_locks WHERE mode = 'SIReadLock' AND database = "+sqlThisDatabase+
		" AND relation IN ('concordat.entry'::regclass, 'concordat.entry_pkey'::regclass)"); n > 0 {
		t.Errorf("%d predicate locks on the entries", n)
	}
	for _, w := range all {
		mustSettle(t, s.Commit, w, done)
	}
}

// A branch obeys a floor that was raised after its snapshot was taken and before it got the lock on its entry.
func TestJournalIsNotReadFromTheSnapshot(t *testing.T) {
	b, s := openWith(t, "?default_transaction_isolation=repeatable%20read", Options{})
	do(t, connect(t, server.AdminDSN(b.name)), "GRANT TRIGGER ON concordat.entry TO "+b.name)
	b.do("CREATE FUNCTION pause() RETURNS trigger LANGUAGE plpgsql SET lock_timeout = 0 AS 'BEGIN PERFORM pg_advisory_xact_lock(7); RETURN NEW; END'",
		"CREATE TRIGGER pause BEFORE INSERT ON concordat.entry FOR EACH ROW EXECUTE FUNCTION pause()", "SELECT pg_advisory_lock(7)")
	vote := startPrepare(within(t), s, work("t", 1, addOne("k")))
	waitFor(t, b.direct(), 1, "wait_event = 'advisory'")
	must(t, s.Forget(within(t), work("later", 2).Attempt, nil))
	b.do("SELECT pg_advisory_unlock(7)")
	if v := <-vote; v.Code != pb.Reason_SUPERSEDED {
		t.Errorf("a branch below the floor voted %v", v)
	}
}

// A Work sees the settings and the query mode of a plain connection with the same DSN, also on a reused session.
func TestWorkGetsTheConfiguredSession(t *testing.T) {
	const query = `SELECT string_agg(name || '=' || setting, E'\n' ORDER BY name) FROM pg_settings
WHERE name NOT IN ('application_name', 'client_connection_check_interval')`
	describe := func(ctx context.Context, tx pgx.Tx, _ participant.Work) ([]byte, error) {
		var settings string
		err := tx.QueryRow(ctx, query).Scan(&settings)
		return fmt.Appendf(nil, "%s\n%v", settings, tx.Conn().Config().DefaultQueryExecMode), err
	}
	for mode, more := range map[string]string{
		"cache_statement": "bytea_output=escape&client_encoding=LATIN1", "cache_describe": "statement_cache_capacity=0",
		"describe_exec": "synchronous_commit=off", "exec": "search_path=nowhere", "simple_protocol": "TimeZone=Asia/Tokyo",
	} {
		t.Run(mode, func(t *testing.T) {
			// The timeouts are shorter than those of a branch.
			b, s := openWith(t, serializable+"&lock_timeout=900&statement_timeout=50000&idle_in_transaction_session_timeout=60000"+
				"&default_query_exec_mode="+mode+"&"+more, Options{Work: describe, MaxBranches: 1})
			tx, err := connect(t, b.dsn).Begin(within(t))
			must(t, err)
			plain, err := describe(within(t), tx, participant.Work{})
			must(t, errors.Join(err, tx.Rollback(within(t))))
			mustSettle(t, s.Rollback, branchtest.Raw("restarted", 1, ""), done)
			for _, id := range []string{"new", "restarted"} {
				got := mustRun(t, s, branchtest.Raw(id, 2, ""))
				for line := range strings.Lines(string(plain)) {
					if !strings.Contains(got, line) {
						t.Errorf("%s: the Work lacks %s", id, line)
					}
				}
			}
			finished, err := s.Finished(within(t), 10)
			must(t, errors.Join(err, s.Forget(within(t), work("later", 3).Attempt, finished)))
		})
	}
}

// A database that is set to read-only takes no new branch, but settles prepared ones.
func TestReadOnlyDatabase(t *testing.T) {
	b, before := openStore(t, Options{})
	w := next(addOne("k"))
	mustPrepare(t, before, w)
	b.do("ALTER DATABASE " + b.name + " SET default_transaction_read_only = on")
	s := b.second()
	_, err := s.Prepare(within(t), next(addOne("other")))
	branchtest.MustBeTransient(t, err, "read-only")
	mustSettle(t, s.Commit, w, done)
}

// A failed statement aborts the branch, however the Work has read its rows and whatever it does with the error.
func TestFailedStatementAborts(t *testing.T) {
	const late = "SELECT 1 / (2 - n) FROM generate_series(1, 2) n" // fails after its first row
	const conflict = "DO 'BEGIN RAISE serialization_failure; END'"
	ctx := within(t)
	unencodable := struct{}{}
	canceled, cancel := context.WithCancel(ctx)
	cancel()
	batch := func(sql string, args ...any) *pgx.Batch {
		b := &pgx.Batch{}
		b.Queue(sql, args...)
		return b
	}
	firstRow := func(tx pgx.Tx, sql string) pgx.Rows {
		rows, _ := tx.Query(ctx, sql)
		rows.Next()
		return rows
	}
	const commits = pb.Reason_Code(0)
	tests := map[string]struct {
		want pb.Reason_Code
		do   func(tx pgx.Tx) any // an error counts only in "unwrapped conflict"
	}{
		"QueryRow":        {pb.Reason_FAILED, func(tx pgx.Tx) any { return tx.QueryRow(ctx, late).Scan(new(int)) }},
		"first row":       {pb.Reason_FAILED, func(tx pgx.Tx) any { firstRow(tx, late).Close(); return nil }},
		"rows left open":  {pb.Reason_FAILED, func(tx pgx.Tx) any { return firstRow(tx, late) }},
		"batch left open": {pb.Reason_FAILED, func(tx pgx.Tx) any { return tx.SendBatch(ctx, batch(late)) }},
		"bad argument":    {pb.Reason_FAILED, func(tx pgx.Tx) any { return tx.QueryRow(ctx, "SELECT $1::int", unencodable).Scan(nil) }},
		"bad batch":       {pb.Reason_FAILED, func(tx pgx.Tx) any { return tx.SendBatch(ctx, batch("SELECT $1::int", unencodable)).Close() }},
		"canceled":        {pb.Reason_FAILED, func(tx pgx.Tx) any { return tx.QueryRow(canceled, "SELECT 1").Scan(nil) }},
		"inside a loop over rows": {pb.Reason_FAILED, func(tx pgx.Tx) any {
			defer firstRow(tx, "SELECT 1").Close()
			_, err := tx.Exec(ctx, "DELETE FROM counts")
			return err
		}},
		"ignored conflict": {pb.Reason_CONFLICT, func(tx pgx.Tx) any {
			_, _ = tx.Exec(ctx, conflict)
			return tx.QueryRow(ctx, "SELECT 1").Scan(nil)
		}},
		"unwrapped conflict": {pb.Reason_CONFLICT, func(tx pgx.Tx) any { return tx.QueryRow(ctx, conflict).Scan() }},
		"no rows":            {commits, func(tx pgx.Tx) any { return tx.QueryRow(ctx, "SELECT WHERE false").Scan() }},
		"NULL into an int":   {commits, func(tx pgx.Tx) any { return tx.QueryRow(ctx, "SELECT NULL::int").Scan(new(int)) }},
		"savepoint": {commits, func(tx pgx.Tx) any {
			return pgx.BeginFunc(ctx, tx, func(tx pgx.Tx) error { return tx.QueryRow(ctx, conflict).Scan() })
		}},
	}
	_, s := openStore(t, Options{MaxBranches: 1, Work: func(_ context.Context, tx pgx.Tx, w participant.Work) ([]byte, error) {
		if got := tests[string(w.Payload)].do(tx); string(w.Payload) == "unwrapped conflict" {
			return nil, fmt.Errorf("reserve: %v", got)
		}
		return nil, nil
	}})
	for name, test := range tests {
		if w := branchtest.NextRaw(name); test.want == commits {
			mustRun(t, s, w)
		} else {
			mustAbort(t, s, w, test.want)
		}
	}
}
