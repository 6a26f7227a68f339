package mysql

import (
	"cmp"
	"context"
	"database/sql"
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/branchtest"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

// A failed statement aborts the branch however the Work reads its rows, and no later statement reaches the server (I4).
func TestEveryFailureAbortsTheBranch(t *testing.T) {
	t.Parallel()
	dsn, db := newDatabase(t)
	mustExec(t, db, "INSERT INTO counts VALUES ('payer', 0)", `CREATE PROCEDURE pay(amount INT) BEGIN
		UPDATE counts SET n = n - amount WHERE k = 'payer';
		SELECT 1 UNION SELECT 2;
		SIGNAL SQLSTATE '45000' SET MESSAGE_TEXT = 'no payee';
	END`)
	readers := map[string]func(*sql.Rows){
		"closed at once": func(rows *sql.Rows) { _ = rows.Close() },
		"one row":        func(rows *sql.Rows) { rows.Next(); _ = rows.Close() }, // as QueryRow does
		"one result set": func(rows *sql.Rows) {
			for rows.Next() {
			}
			_ = rows.Close()
		},
		"all result sets": func(rows *sql.Rows) {
			for rows.Next() || rows.NextResultSet() {
			}
		},
		"rows skipped": func(rows *sql.Rows) { rows.NextResultSet() },
		"left open":    func(rows *sql.Rows) { rows.Next() },
	}
	type failure struct {
		cause func(context.Context, *sql.Conn)
		code  pb.Reason_Code
	}
	failures := map[string]failure{
		"Exec":     {func(ctx context.Context, c *sql.Conn) { _, _ = c.ExecContext(ctx, "CALL pay(10)") }, pb.Reason_APPLICATION},
		"QueryRow": {func(ctx context.Context, c *sql.Conn) { _ = c.QueryRowContext(ctx, "CALL pay(?)", 10).Scan(new(int)) }, pb.Reason_APPLICATION},
		"Prepare":  {func(ctx context.Context, c *sql.Conn) { _, _ = c.PrepareContext(ctx, "SELECT FROM") }, pb.Reason_INVALID},
		// These fail in database/sql.
		"an argument too many": {func(ctx context.Context, c *sql.Conn) { _, _ = c.ExecContext(ctx, "SELECT ?", 1, 2) }, pb.Reason_FAILED},
		"an invalid argument":  {func(ctx context.Context, c *sql.Conn) { _, _ = c.ExecContext(ctx, "SELECT ?", struct{}{}) }, pb.Reason_FAILED},
	}
	for name, read := range readers {
		for query, args := range map[string][]any{"CALL pay(10)": nil, "CALL pay(?)": {10}} { // the second is prepared
			failures[query+", "+name] = failure{func(ctx context.Context, c *sql.Conn) {
				if rows, err := c.QueryContext(ctx, query, args...); err == nil {
					read(rows)
				}
			}, pb.Reason_APPLICATION}
		}
	}
	var goOn bool
	m := open(t, Options{DSN: dsn, Work: func(ctx context.Context, c *sql.Conn, w participant.Work) ([]byte, error) {
		credit, err := c.PrepareContext(ctx, "INSERT INTO counts VALUES ('payee', 10)")
		if err != nil {
			return nil, err
		}
		if failures[string(w.Payload)].cause(ctx, c); goOn {
			_, errPrepared := credit.ExecContext(ctx)
			if _, err := c.ExecContext(ctx, "UPDATE counts SET n = 1"); err == nil || errPrepared == nil {
				t.Errorf("%s: a statement ran after the failure", w.Payload)
			}
		}
		return nil, nil
	}})
	for name, f := range failures {
		for _, goOn = range []bool{false, true} {
			if v := branchtest.Vote(t, m, branchtest.NextRaw(name)); v.Code != f.code {
				t.Fatalf("%s: voted %v %v %q, want %v", name, v.Kind, v.Code, v.Message, f.code)
			}
		}
	}
	mustCount(t, db, "payer", 0)
	mustCount(t, db, "payee", 0)
}

// A Work sees what the application sees on a connection of its own to the same DSN.
func TestWorkGetsTheConfiguredDatabase(t *testing.T) {
	t.Parallel()
	dsn, db := newDatabase(t)
	mustExec(t, db, "INSERT INTO counts VALUES ('seen', 1)")
	isolation := either("tx_isolation", "transaction_isolation")
	observe := func(ctx context.Context, c *sql.Conn, _ participant.Work) ([]byte, error) {
		r, err := c.ExecContext(ctx, "INSERT INTO counts VALUES ('seen', 1) ON DUPLICATE KEY UPDATE k = k")
		if err != nil {
			return nil, err
		}
		affected, _ := r.RowsAffected()
		var level, charset, mode string
		var day any
		// Interpolation makes bytes a binary string, which MySQL refuses as JSON.
		err = c.QueryRowContext(ctx, "SELECT @@"+isolation+", CHARSET(?), @@sql_mode, DATE(20261231)", []byte("{}")).Scan(&level, &charset, &mode, &day)
		return fmt.Appendf(nil, "%d %s %s %s %T", affected, level, charset, mode, day), err
	}
	seen := map[string]bool{}
	for _, flags := range []string{
		"", "clientFoundRows=true", "interpolateParams=true", "parseTime=true", "sql_mode=ANSI",
		isolation + "=%27SERIALIZABLE%27", isolation + "=%27READ-COMMITTED%27",
	} {
		own, err := sql.Open("mysql", dsn+"?"+flags)
		must(t, err)
		c, err := own.Conn(t.Context())
		must(t, err)
		want, err := observe(t.Context(), c, participant.Work{})
		must(t, err)
		_ = c.Close()
		_ = own.Close()
		if seen[string(want)] {
			t.Errorf("%s changes nothing that the test observes: %s", flags, want)
		}
		seen[string(want)] = true
		if got := mustRun(t, open(t, Options{DSN: dsn + "?" + flags, Work: observe}), branchtest.NextRaw("")); got != string(want) {
			t.Errorf("with %q the Work sees\n%s, the application\n%s", flags, got, want)
		}
	}
}

// A server that has stopped answering must not keep the few control connections, which the check of its successor needs.
// This test pauses the shared server, so it is not parallel.
func TestTransactionEndsOnASilentServer(t *testing.T) {
	dsn, _ := newDatabase(t)
	m := open(t, Options{DSN: dsn})

	for end, result := range map[string]error{"commit": nil, "rollback": errAgain} {
		t.Run(end, func(t *testing.T) {
			defer func() { must(t, mariaDB.Resume()) }()
			ctx, cancel := context.WithCancel(t.Context())
			defer cancel()

			var ended atomic.Pointer[error]
			go func() {
				ended.Store(new(m.write(ctx, func(*sql.Tx) error {
					paused := mariaDB.Pause()
					time.AfterFunc(100*time.Millisecond, cancel) // usually after the statement was sent; it must end in any case
					return cmp.Or(paused, result)
				})))
			}()
			eventually.True(t, "the connection is free", func() bool { return ended.Load() != nil && m.control.Stats().InUse == 0 })
			if *ended.Load() == nil {
				t.Error("a paused server has committed")
			}
		})
	}
}
