package postgres

import (
	"context"
	"errors"
	"fmt"
	"net"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/branchtest"
)

const (
	sessionMode     = "pool_mode = session"
	transactionMode = "pool_mode = transaction"
)

// Session mode needs no further pgbouncer settings.
func TestPgbouncerInSessionMode(t *testing.T) {
	name, _ := newDatabase(t, server)
	dsn := server.StartPgbouncer(t, name, name, sessionMode, "default_pool_size = 40").DSN()
	s := mustOpen(t, Options{Name: "a", DSN: dsn})
	if err := tryOpen(t, Options{Name: "a", DSN: strings.Replace(dsn, "?", "none?", 1)}); err == nil || participant.IsTransient(err) {
		t.Errorf("a database that pgbouncer does not know: %v", err)
	}
	branchtest.Bind(t, s)
	for range 5 {
		if result := mustRun(t, s, next(sql("SELECT $1::bytea", `\x00ff`))); !strings.Contains(result, `"AP8="`) {
			t.Error(result)
		}
	}
}

// Open rejects transaction mode before it changes a session, in whichever order the pooler reuses them.
func TestPgbouncerInTransactionMode(t *testing.T) {
	name, _ := newDatabase(t, server)
	for _, order := range []string{"server_round_robin = 0", "server_round_robin = 1"} {
		pooler := server.StartPgbouncer(t, name, name, transactionMode, order)
		for _, sessions := range []string{"one session", "several sessions"} { // ExpectClean fills the pool
			err := tryOpen(t, Options{Name: "a", DSN: pooler.DSN() + "&target_session_attrs=primary"})
			if err == nil || !strings.Contains(err.Error(), "direct address") || participant.IsTransient(err) {
				t.Errorf("%s, %s: %v", order, sessions, err)
			}
			pooler.ExpectClean(t)
		}
	}
}

// Open checks only the host that it reaches. The agent's later connections may lead to another.
func TestPgbouncerAsALaterHost(t *testing.T) {
	name, dsn := newDatabase(t, server)
	pooler := server.StartPgbouncer(t, name, name, transactionMode)
	direct := fmt.Sprint("127.0.0.1:", server.Port())

	var directIsDown atomic.Bool
	dial := func(ctx context.Context, network, address string) (net.Conn, error) {
		if address == direct && directIsDown.Load() {
			return nil, errors.New("the host is down")
		}
		return new(net.Dialer).DialContext(ctx, network, address)
	}
	s := mustOpen(t, Options{Name: "a", DSN: strings.Replace(dsn, direct, direct+","+pooler.Address, 1), dial: dial})

	_, err := s.ListInstances(within(t), &pb.ListInstancesRequest{Reconnect: true}) // it connects to every host
	must(t, err)
	pooler.ExpectClean(t)

	directIsDown.Store(true)
	s.hosts.Store(nil)
	s.control.Reset()
	if _, err := s.Identity(within(t)); err == nil || !strings.Contains(err.Error(), "direct address") {
		t.Errorf("a new connection of a pool: %v", err)
	}
	pooler.ExpectClean(t)
}

// Applications work in transaction mode. Two clients share one session, and each finds nothing of the other's branch.
func TestFunctionsThroughPgbouncer(t *testing.T) {
	b, s := openStore(t, Options{})
	dsn := server.StartPgbouncer(t, b.name, b.name, transactionMode, "max_db_connections = 1").DSN()
	x := app{t, connect(t, dsn)}
	y := app{t, connect(t, dsn)}
	const session = `SELECT concat_ws(' ', pg_backend_pid(), current_setting('lock_timeout'), current_setting('idle_in_transaction_session_timeout'),
		(SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()))`
	before := y.text(session)
	run := newRun()
	x.do("BEGIN", sqlBegin(run, false), sqlAdd("k"))
	branch := x.prepare()
	y.want(session, before)
	y.fails(sqlName, "YC003")
	y.fails(sqlBegin(run, false), "YC001")
	y.do("COMMIT PREPARED '" + branch.Name + "'")
	x.want(sqlOutcome(branch), "committed")
	mustDecide(t, s, commitOf(branch), done)
}
