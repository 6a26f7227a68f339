package postgres

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"testing"

	"github.com/jackc/pgx/v5"

	"github.com/concordat-tx/concordat/participant/schema"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/branchtest"
	"github.com/concordat-tx/concordat/test/support/dbserver"
	"github.com/concordat-tx/concordat/test/support/eventually"
	"github.com/concordat-tx/concordat/test/support/ramdisk"
	"github.com/concordat-tx/concordat/test/support/skip"
)

// server is shared, with one database per test. second is used by exclusiveServer.
var server, second *dbserver.Postgres

// Short names for the helpers.
var (
	within, must                       = branchtest.Context, branchtest.Must
	sql, rows, work, next              = branchtest.SQL, branchtest.Rows, branchtest.Work, branchtest.Next
	mustPrepare, mustAbort, mustSettle = branchtest.MustPrepare, branchtest.MustAbort, branchtest.MustSettle
	mustRun, mustHold                  = branchtest.MustRun, branchtest.MustHold
)

type statement = branchtest.Statement

const done = pb.Settled_SETTLED_DONE

func TestMain(m *testing.M) {
	flag.Parse()
	_ = flag.Set("test.parallel", "5") // the tests mostly wait
	os.Exit(runAll(m))
}

// fast turns fsync off, which is safe because tests kill the server but not the machine.
var fast = map[string]string{"fsync": "off", "deadlock_timeout": "'200ms'"}

func runAll(m *testing.M) int {
	ramdisk.Use()
	var err error
	if server, err = dbserver.StartPostgres(fast); err != nil {
		return skip.Status(err)
	}
	defer server.Close()
	defer func() {
		if second != nil {
			_ = second.Close()
		}
	}()
	return m.Run()
}

// exclusiveServer restarts the second server with the given settings. The test may kill it.
func exclusiveServer(t testing.TB, settings map[string]string) *dbserver.Postgres {
	t.Helper()
	var err error
	if second == nil {
		second, err = dbserver.StartPostgres(fast)
		must(t, err)
	}
	admin := connect(t, second.AdminDSN("postgres"))
	do(t, admin, "ALTER SYSTEM RESET ALL")
	for name, value := range settings {
		do(t, admin, "ALTER SYSTEM SET "+name+" = "+value)
	}
	must(t, errors.Join(second.Stop(), second.Restart(within(t))))
	return second
}

// newDatabase creates an empty database in p.
func newDatabase(t testing.TB, p *dbserver.Postgres) (name, dsn string) {
	t.Helper()
	name, err := p.NewDatabase(within(t))
	must(t, err)
	return name, p.DSN(name, name)
}

// addParticipants does what 'concordat database setup --participant' does.
func addParticipants(t testing.TB, database string, names ...string) {
	t.Helper()
	must(t, server.Setup(within(t), database, schema.Options{Participants: names}))
}

// connect opens a connection that is closed when the test ends.
func connect(t testing.TB, dsn string) *pgx.Conn {
	t.Helper()
	conn, err := pgx.Connect(within(t), dsn)
	must(t, err)
	t.Cleanup(func() { _ = conn.Close(context.Background()) })
	return conn
}

// do executes the statements one by one.
func do(t testing.TB, conn *pgx.Conn, statements ...string) {
	t.Helper()
	for _, sql := range statements {
		if _, err := conn.Exec(within(t), sql); err != nil {
			t.Fatalf("%s: %v", sql, err)
		}
	}
}

// number returns the integer that query selects.
func number(t testing.TB, conn *pgx.Conn, query string, args ...any) (n int) {
	t.Helper()
	must(t, conn.QueryRow(within(t), query, args...).Scan(&n))
	return n
}

// waitFor waits until exactly want other sessions of conn's database match a condition on pg_stat_activity.
func waitFor(t testing.TB, conn *pgx.Conn, want int, condition string) {
	t.Helper()
	eventually.NoError(t, func() error {
		if n := number(t, conn, "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid() AND "+condition); n != want {
			return fmt.Errorf("%d sessions with %s, want %d", n, condition, want)
		}
		return nil
	})
}
