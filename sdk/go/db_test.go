package concordat

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"fmt"
	"log"
	"net/http"
	"regexp"
	"strings"
	"testing"
)

// play runs a comma-separated script, ignoring errors. The steps are:
//
//	a+      begin transaction a
//	a!      commit it
//	a-      roll it back
//	a: SQL  execute a statement in it
//	c: SQL  execute a statement on a single sql.Conn
//	SQL     execute a statement on the pool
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

// TestRoundTrips checks every round trip that a branch makes before its prepare, in a database that lists settings to
// track. In the scripts, FAIL and "TABLE fail" are failing statements, and "TABLE writes" is a read with a hidden
// write. The expected round trips are separated by "|", and use this notation:
//
//	+NAME  set a savepoint
//	!NAME  release it
//	-NAME  roll back to it
//	?      ask whether the savepoint has written
//	share  take a baseline for shared reads
//	wrote? ask whether they have written
func TestRoundTrips(t *testing.T) {
	for _, c := range []struct {
		script, want string
		err          error
	}{
		{"UPDATE", "BEGIN; +tx | UPDATE", nil},
		{"UPDATE, FAIL, UPDATE", "BEGIN; +tx | UPDATE | !tx; restore; +tx | FAIL | -tx | !tx; +tx | UPDATE", nil},
		{"a+, a: UPDATE, a: DELETE, a!", "BEGIN; +tx | UPDATE | DELETE", nil},
		{"a+, a: UPDATE, a-, a+, a: DELETE", "BEGIN; +tx | UPDATE | -tx | !tx; +tx | DELETE | ROLLBACK", ErrRollbackOnly},
		{"a+, a: SELECT", "BEGIN; +tx | SELECT | ? | -tx", nil},
		{"a+, a: FAIL, a!, UPDATE", "BEGIN; +tx | FAIL | -tx | !tx; +tx | UPDATE", nil},
		{"a+, a: SAVEPOINT s, a: FAIL, a: ROLLBACK TO S, a!", "BEGIN; +tx | SAVEPOINT s | FAIL | ROLLBACK TO S", nil},
		{"a+, SELECT, a: UPDATE, a-", "BEGIN; +tx | SELECT | !tx; restore; +tx | UPDATE | -tx", nil},
		{"a+, b+, a: UPDATE, a!, b-", "BEGIN; +tx | UPDATE", nil},
		{"a+, a: SELECT, UPDATE, a-", "BEGIN; +tx | SELECT | ? | suspend | !tx; +tx | UPDATE", nil},
		{"a+, a: SELECT, UPDATE, a: DELETE, a!", "BEGIN; +tx | SELECT | ? | suspend | !tx; +tx | UPDATE | !tx; restore; +tx; resume | DELETE | SHOW transaction_isolation | ROLLBACK", ErrRollbackOnly},
		{"a+, a: UPDATE, DELETE, a!", "BEGIN; +tx | UPDATE | ROLLBACK", ErrRollbackOnly},
		{"a+, a: UPDATE, SELECT, a!", "BEGIN; +tx | UPDATE | +read; suspend; no-writes | SELECT | suspend; check; -read; !read", nil},
		{"a+, a: UPDATE, SELECT, a-", "BEGIN; +tx | UPDATE | +read; suspend; no-writes | SELECT | suspend; check; -read; !read | -tx | ROLLBACK", ErrRollbackOnly},
		{"a+, a: SAVEPOINT s, UPDATE, a: ROLLBACK TO s, a!", `BEGIN; +tx | SAVEPOINT s | ? | suspend | !tx; +tx | UPDATE | !tx; restore; +tx; resume; SAVEPOINT "s" | ROLLBACK TO s`, nil},
		{"a+, a: SET LOCAL ROLE r, SELECT, a: UPDATE, a!", "BEGIN; +tx | save | SET LOCAL ROLE r | ? | suspend | !tx; +tx | SELECT | !tx; restore; +tx; resume | UPDATE", nil},
		{"a+, a: SAVEPOINT s, a: SET LOCAL ROLE r, SELECT, a: ROLLBACK TO s, a!", "BEGIN; +tx | SAVEPOINT s | save | SET LOCAL ROLE r | ? | suspend | !tx; +tx | SELECT | ROLLBACK", ErrRollbackOnly},
		{"SET ROLE r, UPDATE", "BEGIN; +tx | save | SET ROLE r | keep; !tx; restore; +tx | UPDATE", nil},
		{"a+, a: SET ROLE r, a: UPDATE, a!", "BEGIN; +tx | save | SET ROLE r | keep | UPDATE", nil},
		{"c: begin isolation level serializable;, c: UPDATE, c: COMMIT", "BEGIN ISOLATION LEVEL SERIALIZABLE; +tx | UPDATE", nil},
		{"c: START TRANSACTION, c: UPDATE, c: ROLLBACK", "BEGIN; +tx | UPDATE | -tx", nil},
		{"BEGIN, UPDATE", "BEGIN; +tx | ROLLBACK", ErrRollbackOnly},
		{"UPDATE, COMMIT", "BEGIN; +tx | UPDATE | ROLLBACK", ErrRollbackOnly},
		{"SELECT; notify a", "BEGIN; +tx | ROLLBACK", ErrRollbackOnly},
		{"LISTEN a", "BEGIN; +tx | ROLLBACK", ErrRollbackOnly},
		{"SELECT pg_catalog.PG_NOTIFY($1,$2)", "BEGIN; +tx | ROLLBACK", ErrRollbackOnly},
		{"SELECT, SELECT, SELECT, UPDATE, SELECT, SELECT, SELECT, SELECT", "BEGIN; +tx | SELECT | SELECT | SELECT | !tx; end-shared; +tx | UPDATE | !tx; restore; +tx | SELECT | !tx; restore; +tx | SELECT | !tx; restore; share; +tx | SELECT | SELECT", nil},
		{"SELECT f(), SELECT, SELECT, SELECT, SELECT", "BEGIN; +tx | SELECT f() | !tx; restore; +tx | SELECT | !tx; restore; +tx | SELECT | !tx; restore; share; +tx | SELECT | SELECT", nil},
		{"SELECT, SELECT, a+, a: SELECT, a: SELECT, a!, SELECT", "BEGIN; +tx | SELECT | SELECT | !tx; end-shared; +tx | SELECT | SELECT | !tx; restore; +tx | SELECT", nil},
		{"a+, a: TABLE writes, a!, SELECT, TABLE fail", "BEGIN; +tx | TABLE writes | !tx; restore; +tx | SELECT | !tx; restore; +tx | TABLE fail | -tx", nil},
		{"SELECT, TABLE fail, SELECT, SELECT", "BEGIN; +tx | SELECT | TABLE fail | -tx | wrote? | !tx; +tx | SELECT | !tx; restore; +tx | SELECT", nil},
		{"TABLE fail, SELECT, SELECT", "BEGIN; +tx | TABLE fail | -tx | !tx; +tx | SELECT | !tx; restore; +tx | SELECT", nil},
		{"TABLE writes, TABLE fail", "BEGIN; +tx | TABLE writes | TABLE fail | -tx | wrote? | ROLLBACK", ErrRollbackOnly},
		{"TABLE writes, SHOW a, SELECT, TABLE fail", "BEGIN; +tx | TABLE writes | !tx; restore; +tx | SHOW a | !tx; restore; +tx | SELECT | !tx; restore; +tx | TABLE fail | -tx", nil},
		{"a+, b+, a: UPDATE, b: SELECT, b!, a!", "BEGIN; +tx | UPDATE | +read; suspend; no-writes | SELECT | suspend | check; -read; !read", nil},
		{"UPDATE notify", "BEGIN; +tx | UPDATE notify", nil},
		{"a+, a: UPDATE; COMMIT, a!", "BEGIN; +tx | ROLLBACK", ErrRollbackOnly},
	} {
		got, err := roundTrips(t, c.script)
		is(t, err, c.err)

		// The pool's first begin discovers that settings are listed, so it is rolled back and repeated.
		begin, _, _ := strings.Cut(c.want, " | ")
		equal(t, c.script, got, begin+" | ROLLBACK | "+c.want)
	}
}

// roundTrips plays a script in the first branch of a pool, and returns its round trips in the notation of TestRoundTrips.
func roundTrips(t *testing.T, script string) (string, error) {
	w := newWorld(t)
	w.database.listsSettings = true
	w.database.fail("FAIL", postgresError("23505"))
	w.database.fail("TABLE fail", postgresError("22012"))
	_, err := w.Transaction(background, func(ctx context.Context) error {
		play(ctx, w.db, script)
		return nil
	})

	got := regexp.MustCompile(`sql |; CALL concordat.(begin_branch|remember_settings)\(.*?\)| \| sql SELECT concordat.name_branch.*`).ReplaceAllString(w.matching("^sql .*"), "")
	got = strings.ReplaceAll(got, "concordat_0", "concordat_tx")
	got = strings.NewReplacer("ROLLBACK TO SAVEPOINT concordat_", "-", "RELEASE SAVEPOINT concordat_", "!", "SAVEPOINT concordat_", "+",
		"SELECT concordat.savepoint_has_written(1)::pg_catalog.text", "?", "SET LOCAL transaction_read_only = on", "read-only",
		"CALL concordat.forbid_writes()", "no-writes", "CALL concordat.check_no_writes()", "check",
		"CALL concordat.begin_shared_reads(0)", "share", "SELECT concordat.shared_reads_have_written(0, $1)::pg_catalog.text", "wrote?",
		"CALL concordat.end_shared_reads()", "end-shared").Replace(got)
	return regexp.MustCompile(`\w+ concordat\.(\w+)_settings\(.*?\)`).ReplaceAllString(got, "$1"), err
}

// If the database keeps asking for remember_settings, the library must fail instead of looping.
func TestBeginIsRepeatedOnlyOnce(t *testing.T) {
	w := newWorld(t)
	w.database.listsSettings = true
	w.database.fail("CALL concordat.remember_settings", postgresError("YC006 settings to compare"))
	if _, err := w.Transaction(background, w.write); !strings.Contains(fmt.Sprint(err), "YC006") {
		t.Errorf("got the error %v", err)
	}
}

func TestFailedBeginReleasesNoLocks(t *testing.T) {
	w := newWorld(t)
	w.database.fail("BEGIN", postgresError("3F000"))
	_, _ = w.Transaction(background, w.write)
	equal(t, "after a failed begin", w.matching("sql ROLLBACK.*"), "sql ROLLBACK")
}

func TestManySubtransactionsAreLoggedOnceForEachName(t *testing.T) {
	w := newWorld(t)
	var logged strings.Builder
	defer log.SetOutput(log.Writer())
	log.SetOutput(&logged)

	for _, c := range []struct {
		name, script string
		warnings     int
	}{
		{"few", strings.Repeat("UPDATE, SELECT, ", 63) + "SELECT", 0},
		{"one", "a+, " + strings.Repeat("a: UPDATE, ", 70) + "a!", 0},
		{"loop", strings.Repeat("UPDATE, ", 63) + "UPDATE", 1},
		{"loop", strings.Repeat("UPDATE, ", 63) + "UPDATE", 1},
	} {
		_, err := w.Transaction(background, func(ctx context.Context) error { play(ctx, w.db, c.script); return nil }, WithName(c.name))
		must(t, err)
		equal(t, "warnings for "+c.name, strings.Count(logged.String(), "transaction "+c.name), c.warnings)
	}
}

func TestInvalidParticipantIsRefusedAtTheStart(t *testing.T) {
	defer func() { equal(t, "names the option", strings.Contains(fmt.Sprint(recover()), "WithParticipant"), true) }()
	openDatabase(t, &journal{}, "bank", WithParticipant("Bank"))
}

// A new connection may lead to a server that has restarted since the last receipt.
func TestNewConnectionAsksForItsReceipt(t *testing.T) {
	w := newWorld(t)
	w.database.pool.SetMaxIdleConns(0)
	for range 2 {
		_, err := w.Transaction(background, func(ctx context.Context) error {
			play(ctx, w.db, "UPDATE")
			return nil
		})
		must(t, err)
	}
	equal(t, "queries", strings.Count(w.matching("name_branch"), "name"), 2)
}

// A branch derives its receipt from the cached one only if it is known to have written. A failed prepare clears the
// cache.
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
		}, withRetries)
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
		is(t, w.write(ctx), ErrConflict)
		is(t, w.write(ctx), ErrConflict)
		return nil
	})
	is(t, err, ErrConflict)
	equal(t, "statements", w.matching("BEGIN|UPDATE|PREPARE"), "BEGIN | BEGIN | UPDATE")
}

func TestSetupsThatAreRefused(t *testing.T) {
	for advice, change := range map[string]func(*world){
		"use pgx":          func(w *world) { w.database.probed = errors.New("an error without a code") },
		"call WrapDB once": func(w *world) { w.db = WrapDB(w.db, Lenient()) },
	} {
		w := newWorld(t)
		change(w)
		must(t, w.write(background))

		_, err := w.Transaction(background, func(ctx context.Context) error { _ = w.write(ctx); return nil })
		is(t, err, ErrRollbackOnly)
		equal(t, advice, strings.Contains(fmt.Sprint(err), advice), true)
	}
}

func TestConnectionDoesNotLoseItsSession(t *testing.T) {
	w := newWorld(t)
	conn, err := w.db.Conn(background)
	must(t, err)
	defer conn.Close()
	_, err = conn.ExecContext(background, "SET search_path TO tenant")
	must(t, err)

	_, err = w.Transaction(background, func(ctx context.Context) error { _, err := conn.ExecContext(ctx, "UPDATE a"); return err })
	is(t, err, ErrRollbackOnly)
	equal(t, "statements", w.matching("UPDATE"), "")
}

func TestWorkAfterACancelledTransactionWaitsForItsRollback(t *testing.T) {
	for name, next := range map[string]func(context.Context, *world) error{
		"write": func(ctx context.Context, w *world) error { w.add("kept"); return w.write(ctx) },
		"read": func(ctx context.Context, w *world) error {
			w.add("kept")
			_, err := w.db.ExecContext(ctx, "SELECT a")
			return err
		},
		"transaction": func(ctx context.Context, w *world) error {
			w.add("kept")
			tx, err := w.db.BeginTx(ctx, nil)
			must(t, err)
			_, err = tx.ExecContext(ctx, "UPDATE a")
			return errors.Join(err, tx.Commit())
		},
		"nothing": func(_ context.Context, w *world) error { w.add("kept"); return nil },
		"callback": func(ctx context.Context, w *world) error {
			return AfterCommit(ctx, func(context.Context) { w.add("kept") })
		},
	} {
		w := newWorld(t)
		_, err := w.Transaction(background, func(ctx context.Context) error {
			draft, cancel := context.WithCancel(ctx)
			tx, err := w.db.BeginTx(draft, nil)
			must(t, err)
			_, err = tx.ExecContext(draft, "UPDATE draft")
			must(t, err)

			cancel()
			return next(ctx, w)
		})
		if err != nil {
			t.Errorf("%s: %v", name, err)
		}
		equal(t, name, w.matching("kept"), "kept")
		equal(t, name, w.matching("UPDATE draft|ROLLBACK TO"), "UPDATE draft | ROLLBACK TO")
	}
}

func TestRollbackDoesNotSilentlyDropAnotherGoroutinesCallback(t *testing.T) {
	w := newWorld(t)
	_, err := w.Transaction(background, func(ctx context.Context) error {
		tx, err := w.db.BeginTx(ctx, nil)
		must(t, err)
		added := make(chan error)
		go func() { added <- AfterCommit(ctx, func(context.Context) { t.Error("called") }) }()
		return errors.Join(<-added, tx.Rollback())
	})
	is(t, err, ErrRollbackOnly)
}

func TestMismatchedContexts(t *testing.T) {
	w := newWorld(t)
	inTx := func(begin func(context.Context) context.Context) error {
		_, err := w.Transaction(background, func(ctx context.Context) error {
			begun := make(chan *sql.Tx)
			go func() { // on the function's own goroutine, a lost context would be refused at once
				tx, err := w.db.BeginTx(begin(ctx), nil)
				is(t, err, nil)
				begun <- tx
			}()

			tx := <-begun
			_, _ = tx.ExecContext(ctx, "UPDATE a")
			return tx.Commit()
		})
		return err
	}
	is(t, inTx(func(context.Context) context.Context { return background }), ErrRollbackOnly)
	equal(t, "statements", w.matching("UPDATE"), "")
	is(t, inTx(Outside), nil)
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
	is(t, AfterCommit(ended, func(context.Context) { t.Error("called") }), ErrNoTransaction)
	equal(t, "statements", w.matching("UPDATE"), "UPDATE")
}

func TestTransactionOfAnotherRunIsRefused(t *testing.T) {
	w := newWorld(t)
	_, err := w.Transaction(background, func(ctx context.Context) error {
		tx, err := w.db.BeginTx(ctx, nil)
		must(t, err)
		_, err = w.Transaction(Outside(ctx), func(other context.Context) error {
			_, _ = tx.ExecContext(other, "UPDATE a")
			return nil
		})
		is(t, err, ErrRollbackOnly)
		return tx.Commit()
	})
	must(t, err)
	equal(t, "statements", w.matching("UPDATE"), "")
}

func TestOutsideWorkCannotUseTheChangedSessionOfARun(t *testing.T) {
	w := newWorld(t)
	_, err := w.Transaction(background, func(ctx context.Context) error {
		conn, err := w.db.Conn(ctx)
		must(t, err)
		_, err = conn.ExecContext(ctx, "SET ROLE clerk")
		must(t, err)
		_, _ = conn.ExecContext(Outside(ctx), "UPDATE a")
		return conn.Close()
	})
	is(t, err, ErrRollbackOnly)
	equal(t, "statements", w.matching("UPDATE"), "")
}

func TestErrorsOfTheLibrarysOwnStatements(t *testing.T) {
	for _, c := range []struct {
		statement, state string
		want             error
	}{
		{"UPDATE", "YC003", ErrRollbackOnly},
		{markStatement, "YC003", ErrRollbackOnly},
		{markStatement, "25P02", ErrRollbackOnly},
		{markStatement, "53200", ErrConflict},
	} {
		w := newWorld(t)
		w.database.fail(c.statement, postgresError(c.state))
		_, err := w.Transaction(background, func(ctx context.Context) error { _ = w.write(ctx); return nil }, WithMaxRetries(0))
		is(t, err, c.want)
	}
}

// A crashing server can send any error, so only a successful rollback proves that a one-phase commit has failed.
func TestOnePhaseCommitWhoseRollbackFails(t *testing.T) {
	for rollback, want := range map[error]error{nil: ErrConflict, postgresError("08006"): ErrUnknownOutcome} {
		w := newWorld(t)
		w.database.fail("COMMIT", postgresError("40001"))
		w.database.fail("ROLLBACK", rollback)
		_, err := w.Transaction(background, w.write, WithOnePhaseCommit(), WithMaxRetries(0))
		is(t, err, want)
	}
}

func TestMalformedReceiptOfTheDatabaseDoesNotReachSQL(t *testing.T) {
	w := newWorld(t)
	_, w.db = openDatabase(t, w.journal, "o'rders")
	_, err := w.Transaction(background, w.write)
	mentions(t, err, "malformed receipt")
	equal(t, "statements", w.matching("mark_branch"), "")
}

// A level ends up in the SQL that begins a branch.
func TestUnknownIsolationLevelIsRefused(t *testing.T) {
	w := newWorld(t)
	_, err := w.Transaction(background, w.write, WithIsolation(sql.LevelLinearizable))
	mentions(t, err, "unsupported isolation level")

	_, err = w.Transaction(background, func(ctx context.Context) error {
		_, err := w.db.BeginTx(ctx, &sql.TxOptions{Isolation: sql.LevelLinearizable})
		return err
	})
	mentions(t, err, "unsupported isolation level")
}

func TestBackgroundWorkIsToldToUseLocal(t *testing.T) {
	w := newWorld(t)
	for _, end := range []func(context.Context) error{w.write, SetRollbackOnly} {
		var detached context.Context
		_, _ = w.Transaction(background, func(ctx context.Context) error { detached = context.WithoutCancel(ctx); return end(ctx) })

		equal(t, "the error advises Outside", strings.Contains(fmt.Sprint(w.write(detached)), "concordat.Outside"), true)
		must(t, w.write(Outside(detached)))
	}
}

func TestPoolIsStrictByDefault(t *testing.T) {
	_, db := openDatabase(t, &journal{}, "bank")
	_, err := db.Exec("UPDATE a")
	is(t, err, ErrNoTransaction)
	_, err = db.Begin()
	is(t, err, ErrNoTransaction)
	_, err = db.ExecContext(Outside(background), "UPDATE a")
	must(t, errors.Join(err, db.Ping(), db.QueryRow("SELECT VERSION()").Scan(new(string))))
	is(t, db.QueryRow("SELECT VERSION(), f()").Err(), ErrNoTransaction)

	conn, err := db.Conn(background)
	must(t, err)
	is(t, Raw(background, conn, func(any) error { return nil }), ErrNoTransaction)
	must(t, conn.Close())
}

// A deferred reset often has no context. If a strict pool refused it, the tenant would stay in the pool.
func TestStrictPoolAcceptsTheResetOfAnOrdinaryRequest(t *testing.T) {
	j := &journal{}
	_, db := openDatabase(t, j, "bank")
	_, _, err := fetch(background, serve(t, newService(t, ServiceConfig{}).Middleware(http.HandlerFunc(func(_ http.ResponseWriter, req *http.Request) {
		conn, err := db.Conn(req.Context())
		must(t, err)
		_, setErr := conn.ExecContext(req.Context(), "SET app.tenant = 1")
		_, resetErr := conn.ExecContext(background, "RESET app.tenant")
		is(t, errors.Join(setErr, resetErr, conn.Close()), nil)

		_, err = db.ExecContext(background, "UPDATE a")
		is(t, err, ErrNoTransaction)
	}))))
	must(t, err)
	equal(t, "statements", j.matching("RESET|UPDATE"), "RESET")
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
		_, err := w.db.QueryContext(ctx, "SELECT") // deliberately left open
		return err
	})
	must(t, err)
}

// database/sql lets a Conn begin twice. The second transaction would take the place of the first.
func TestConnectionHasOneTransactionAtATime(t *testing.T) {
	w := newWorld(t)
	insideAndOutside(t, w, func(ctx context.Context) error {
		conn, err := w.db.Conn(ctx)
		must(t, err)
		defer conn.Close()
		ctx, cancel := context.WithCancel(ctx)
		defer cancel() // so that Close does not wait for a transaction that was replaced
		first, err := conn.BeginTx(ctx, nil)
		must(t, err)

		err = conn.Raw(func(c any) error {
			_, err := c.(driver.ConnBeginTx).BeginTx(ctx, driver.TxOptions{})
			return err
		})
		mentions(t, err, "already in a transaction")
		return first.Commit()
	})
}
