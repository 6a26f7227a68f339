package concordat

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"regexp"
	"strings"
	"testing"
)

// play runs a script. "a+" begins the transaction a, "a!" commits it, "a-" rolls it back, and "a: SQL" is a statement
// of it. "c: SQL" runs on one sql.Conn, and anything else on the pool. Errors are ignored.
func play(ctx context.Context, db *sql.DB, script string) {
	txs := map[byte]*sql.Tx{}
	conn, _ := db.Conn(ctx)
	defer conn.Close()
	for _, step := range strings.Split(script, ", ") {
		switch name := step[0]; {
		case step[1] == '+':
			txs[name], _ = db.BeginTx(ctx, nil)
		case step[1] == '!':
			_ = txs[name].Commit()
		case step[1] == '-':
			_ = txs[name].Rollback()
		case step[1] == ':' && name == 'c':
			_, _ = conn.ExecContext(ctx, step[3:])
		case step[1] == ':':
			_, _ = txs[name].Exec(step[3:])
		default:
			_, _ = db.ExecContext(ctx, step)
		}
	}
}

// TestRoundTrips shows each round trip of a branch before its prepare. "+N" sets a savepoint, "!N" releases it, and "-N"
// rolls back to it. FAIL is a statement that fails.
func TestRoundTrips(t *testing.T) {
	for _, c := range []struct {
		script, want string
		err          error
	}{
		{"UPDATE", "BEGIN; +1 | UPDATE", nil},
		{"UPDATE, FAIL, UPDATE", "BEGIN; +1 | UPDATE | !1; +1 | FAIL | -1 | !1; +1 | UPDATE", nil},
		{"a+, a: UPDATE, a: DELETE, a!", "BEGIN; +1 | UPDATE | DELETE", nil},
		{"a+, a: UPDATE, a-, a+, a: DELETE", "BEGIN; +1 | UPDATE | -1 | !1; +1 | DELETE | ROLLBACK", ErrRollbackOnly},
		{"a+, a: SELECT", "BEGIN; +1 | SELECT | -1", nil},
		{"a+, SELECT, a: UPDATE, a-", "BEGIN; +1 | +2 | SELECT | !2 | UPDATE | -1", nil},
		{"FAIL, UPDATE, DELETE", "BEGIN; +1 | FAIL | -1 | !1; +1 | UPDATE | !1; +1 | DELETE", nil},
		{"a+, SELECT, a!, UPDATE", "BEGIN; +1 | +2 | SELECT | !1; +1 | UPDATE", nil},
		{"a+, UPDATE, a!", "BEGIN; +1 | +2 | UPDATE", nil},
		{"a+, UPDATE, a-", "BEGIN; +1 | +2 | UPDATE | ROLLBACK", ErrRollbackOnly},
		{"a+, b+, b: UPDATE, b-, a-", "BEGIN; +1 | +2 | UPDATE | -2 | -1", nil},
		{"a+, b+, b: UPDATE, b!, a-", "BEGIN; +1 | +2 | UPDATE | ROLLBACK", ErrRollbackOnly},
		{"a+, b+, a: UPDATE, a!, b-", "BEGIN; +1 | +2 | UPDATE | ROLLBACK", ErrRollbackOnly},
		{"a+, b+, a-, b: UPDATE, b!", "BEGIN; +1 | +2 | -1 | !1; +1 | UPDATE", nil},
		{"a+, a: SAVEPOINT s, SELECT, a: ROLLBACK TO s, a: UPDATE, a!", "BEGIN; +1 | SAVEPOINT s | +2 | SELECT | ROLLBACK TO s | UPDATE", nil},
		{"a+, a: SAVEPOINT s, UPDATE, a: ROLLBACK TO SAVEPOINT S, a!", "BEGIN; +1 | SAVEPOINT s | +2 | UPDATE | ROLLBACK", ErrRollbackOnly},
		{"c: begin isolation level serializable;, c: UPDATE, c: COMMIT", "BEGIN ISOLATION LEVEL SERIALIZABLE; +1 | UPDATE", nil},
		{"c: START TRANSACTION, c: UPDATE, c: ROLLBACK", "BEGIN; +1 | UPDATE | -1", nil},
		{"BEGIN, UPDATE", "BEGIN; +1 | ROLLBACK", ErrRollbackOnly},
		{"UPDATE, COMMIT", "BEGIN; +1 | UPDATE | ROLLBACK", ErrRollbackOnly},
		{"SELECT; notify a", "BEGIN; +1 | ROLLBACK", ErrRollbackOnly},
		{"LISTEN a", "BEGIN; +1 | ROLLBACK", ErrRollbackOnly},
		{"SELECT pg_catalog.PG_NOTIFY($1,$2)", "BEGIN; +1 | ROLLBACK", ErrRollbackOnly},
		{"UPDATE notify", "BEGIN; +1 | UPDATE notify", nil},
		{"a+, a: UPDATE; COMMIT, a!", "BEGIN; +1 | ROLLBACK", ErrRollbackOnly},
	} {
		w := newWorld(t)
		w.database.fail("FAIL", postgresError("23505"))
		_, err := w.Transaction(background, func(ctx context.Context) error {
			play(ctx, w.db, c.script)
			return nil
		})
		is(t, err, c.err)
		got := regexp.MustCompile(`sql |; CALL concordat.begin_branch\(.*?\)| \| sql SELECT concordat.name_branch.*`).ReplaceAllString(w.matching("^sql .*"), "")
		got = strings.NewReplacer("ROLLBACK TO SAVEPOINT concordat_", "-", "RELEASE SAVEPOINT concordat_", "!", "SAVEPOINT concordat_", "+").Replace(got)
		equal(t, c.script, got, c.want)
	}
}

// Only a branch that has surely written may build its receipt, and only until a prepare fails.
func TestReceiptIsBuiltFromTheLastOne(t *testing.T) {
	w := newWorld(t)
	asked := 0
	for _, c := range []struct {
		script   string
		outdated bool
		asks     int
	}{{"UPDATE", false, 1}, {"UPDATE", false, 0}, {"SELECT", false, 1}, {"DELETE", false, 1}, {"INSERT", true, 1}} {
		w.database.fail("DELETE", postgresError("23505"))
		if c.outdated {
			w.database.fail(markStatement, postgresError("40001"))
		}
		_, err := w.Transaction(background, func(ctx context.Context) error {
			play(ctx, w.db, c.script)
			return nil
		})
		must(t, err)
		asked += c.asks
		equal(t, c.script, strings.Count(w.matching("name_branch"), "name"), asked)
	}
	equal(t, "receipts", strings.Count(w.matching(`mark_branch\('bank=[^:]+:[^:]+:owner:\d+:[0-9a-f]{12}'`), "mark"), 6)
}

func TestBrokenConnectionNeverRepeatsAStatement(t *testing.T) {
	w := newWorld(t)
	w.database.fail("BEGIN", driver.ErrBadConn)
	w.database.fail("UPDATE", driver.ErrBadConn)
	_, err := w.Transaction(background, func(ctx context.Context) error {
		is(t, w.write(ctx), ErrRollbackOnly)
		is(t, w.write(ctx), ErrRollbackOnly)
		return nil
	})
	is(t, err, ErrRollbackOnly)
	equal(t, "statements", w.matching("BEGIN|UPDATE|PREPARE"), "BEGIN | BEGIN | UPDATE")
}

func TestSecondUseShortensTheLockTimeout(t *testing.T) {
	w := newWorld(t)
	_, other := openDatabase(t, w.journal, "shop")
	_, err := w.Transaction(background, func(ctx context.Context) error {
		play(ctx, w.db, "UPDATE, UPDATE")
		play(ctx, other, "DELETE, DELETE")
		play(ctx, w.db, "a+, a: UPDATE, a: UPDATE, a-, UPDATE")
		return nil
	})
	must(t, err)
	equal(t, "statements", w.matching("UPDATE|DELETE|limit"), "UPDATE | UPDATE | DELETE | DELETE | limit | UPDATE | UPDATE | limit | UPDATE")
}

func TestMismatchedContexts(t *testing.T) {
	w := newWorld(t)
	inTx := func(begin func(context.Context) context.Context) error {
		_, err := w.Transaction(background, func(ctx context.Context) error {
			tx, err := w.db.BeginTx(begin(ctx), nil)
			must(t, err)
			_, _ = tx.ExecContext(ctx, "UPDATE a")
			return tx.Commit()
		})
		return err
	}
	is(t, inTx(func(context.Context) context.Context { return background }), ErrRollbackOnly)
	equal(t, "statements", w.matching("UPDATE"), "")
	is(t, inTx(Local), nil)
	equal(t, "statements", w.matching("UPDATE|PREPARE"), "UPDATE")

	var ended context.Context
	var tx *sql.Tx
	_, err := w.Transaction(background, func(ctx context.Context) (err error) {
		ended = context.WithoutCancel(ctx)
		tx, err = w.db.BeginTx(ended, nil)
		return err
	})
	must(t, err)
	is(t, w.write(ended), ErrNoTransaction)
	_, err = tx.Exec("UPDATE a")
	is(t, err, ErrNoTransaction)
	is(t, tx.Commit(), ErrNoTransaction)
	is(t, AfterCommit(ended, func() { t.Error("called") }), ErrNoTransaction)
	equal(t, "statements", w.matching("UPDATE"), "UPDATE")
}

func TestStrictPool(t *testing.T) {
	_, db := openDatabase(t, &journal{}, "bank", Strict())
	_, err := db.Exec("UPDATE a")
	is(t, err, ErrNoTransaction)
	_, err = db.Begin()
	is(t, err, ErrNoTransaction)
	_, err = db.ExecContext(Local(background), "UPDATE a")
	must(t, errors.Join(err, db.Ping(), db.QueryRow("SELECT VERSION()").Scan(new(string))))
	is(t, db.QueryRow("SELECT VERSION(), f()").Err(), ErrNoTransaction)
}

func TestConcurrentStatementsAndOpenRows(t *testing.T) {
	w := newWorld(t)
	w.database.pool.SetMaxOpenConns(1)
	_, err := w.Transaction(background, func(ctx context.Context) error {
		results := make(chan string)
		for range 16 {
			go func() {
				var all, value string
				rows, err := w.db.QueryContext(ctx, "SELECT")
				for err == nil && rows.Next() {
					err = errors.Join(w.write(ctx), rows.Scan(&value), w.db.PingContext(ctx))
					all += value
				}
				is(t, err, nil)
				results <- all
			}()
		}
		for range 16 {
			equal(t, "rows", <-results, "12")
		}
		_, err := w.db.QueryContext(ctx, "SELECT") // stays open
		return err
	})
	must(t, err)
}
