package postgres

import (
	"bytes"
	"context"
	"net"
	"sync/atomic"
	"testing"

	"github.com/jackc/pgx/v5"

	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/test/support/branchtest"
)

// windowsConn makes the server refuse client_connection_check_interval with the SQLSTATE that a server on Windows
// uses: it replaces the value with one that is out of range.
type windowsConn struct {
	net.Conn
	refusals *atomic.Int64
}

func (c windowsConn) Write(b []byte) (int, error) {
	const valid, invalid = "'client_connection_check_interval', '1s'", "'client_connection_check_interval', '-1'"
	c.refusals.Add(int64(bytes.Count(b, []byte(valid))))
	return c.Conn.Write(bytes.ReplaceAll(b, []byte(valid), []byte(invalid)))
}

func TestServerThatCannotCheckItsClients(t *testing.T) {
	t.Parallel()
	insert := func(ctx context.Context, tx pgx.Tx, _ participant.Work) ([]byte, error) {
		_, err := tx.Exec(ctx, addOneNoResult("k").SQL, "k")
		return nil, err
	}
	for name, o := range map[string]Options{"statements": {}, "function": {Work: insert}} {
		t.Run(name, func(t *testing.T) {
			b := newFixture(t, server)
			var refusals atomic.Int64
			o.DSN, o.MaxBranches = b.dsn, 1
			o.dial = func(ctx context.Context, network, address string) (net.Conn, error) {
				conn, err := (&net.Dialer{}).DialContext(ctx, network, address)
				return windowsConn{conn, &refusals}, err
			}
			s := mustOpen(t, o)
			branchtest.Bind(t, s)

			for range 3 { // the session is reset between them
				w := next(addOneNoResult("k"))
				mustPrepare(t, s, w)
				mustSettle(t, s.Commit, w, done)
			}
			b.mustCount("k", 3)
			if n := refusals.Load(); n != 1 {
				t.Errorf("the server has refused the setting %d times, want once", n)
			}
		})
	}
}

// Where the server accepts the setting, a session has it in its first branch and after a reset.
func TestServerChecksItsClients(t *testing.T) {
	t.Parallel()
	show := func(ctx context.Context, tx pgx.Tx, _ participant.Work) (interval []byte, err error) {
		err = tx.QueryRow(ctx, "SHOW client_connection_check_interval").Scan(&interval)
		return interval, err
	}
	_, s := openWith(t, "", Options{Work: show, MaxBranches: 1})
	for _, id := range []string{"new", "reused"} {
		if got := mustRun(t, s, branchtest.Raw(id, 1, "")); got != "1s" {
			t.Errorf("the %s session has the interval %q", id, got)
		}
	}
}
