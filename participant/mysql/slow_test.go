package mysql

import (
	"context"
	"strings"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/participant/internal/sqldb"
	"github.com/concordat-tx/concordat/test/support/branchtest"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

// The server keeps the session of a statement that was given up, so that must count against the limit.
func TestStatementsThatWereGivenUpCount(t *testing.T) {
	t.Parallel()
	dsn, _ := newDatabase(t)
	user, _, _ := strings.Cut(dsn, ":")
	m := open(t, Options{DSN: dsn, MaxConnections: sqldb.MinMySQLConnections})

	for range 3 * sqldb.MinMySQLConnections {
		ctx, cancel := context.WithTimeout(t.Context(), 50*time.Millisecond)
		_ = execOn(ctx, m.control, "DO SLEEP(3)")
		cancel()

		var running int
		must(t, mariaDB.Admin().QueryRowContext(t.Context(), "SELECT COUNT(*) FROM information_schema.processlist WHERE user = ? AND info = 'DO SLEEP(3)'", user).Scan(&running))
		if running > sqldb.MinMySQLConnections {
			t.Fatalf("the server runs %d statements", running)
		}
	}

	eventually.NoError(t, func() error {
		_, err := m.Identity(t.Context())
		return err
	})
}

func TestServerEndsAPollAtItsDeadline(t *testing.T) {
	t.Parallel()
	dsn, _ := newDatabase(t)
	m := open(t, Options{DSN: dsn})

	deadline, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
	defer cancel()
	_, err := mapping[bool](branchtest.Context(t), m.control, m.server.selectWithin(deadline, "name, TRUE FROM concordat_participant WHERE SLEEP(600) = 0"))
	if n := errorNumber(err); n != errStatementTimeout && n != errQueryTimeout || !isTransient(err) {
		t.Errorf("got %v, want the server's timeout as a transient error", err)
	}
}

// A call may have minutes to wait for a server. That must end when another instance has replaced it.
func TestUseEndsTheWaitForAFormerInstance(t *testing.T) {
	t.Parallel()
	dsn, _ := newDatabase(t)
	m := open(t, Options{DSN: dsn})
	c, err := m.control.Conn(t.Context())
	must(t, err)
	defer c.Close()
	m.Use(rawConn(c).instance)

	ctx := branchtest.Context(t)
	ended := make(chan error, 1)
	go func() { ended <- execOn(ctx, c, "DO SLEEP(601)") }()
	eventually.True(t, "the statement runs", func() (runs bool) {
		must(t, mariaDB.Admin().QueryRowContext(ctx, "SELECT COUNT(*) FROM information_schema.processlist WHERE info = 'DO SLEEP(601)'").Scan(&runs))
		return runs
	})

	m.Use("another/instance")
	if err := <-ended; !isTransient(err) || ctx.Err() != nil {
		t.Errorf("got %v, want a transient error before the deadline", err)
	}
}
