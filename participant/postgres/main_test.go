package postgres

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/concordat-tx/concordat/test/dbserver"
	"github.com/concordat-tx/concordat/test/ramdisk"
)

// server is shared, with one database per test. second is used by exclusiveServer.
var server, second *dbserver.Postgres

func TestMain(m *testing.M) {
	flag.Parse()
	if err := flag.Set("test.parallel", "5"); err != nil { // the tests mostly wait
		panic(err)
	}
	os.Exit(runAll(m))
}

// fast turns fsync off, which is safe because tests kill the server but not the machine.
var fast = map[string]string{"fsync": "off", "deadlock_timeout": "'200ms'"}

func runAll(m *testing.M) int {
	ramdisk.Use()
	var err error
	if server, err = dbserver.StartPostgres(fast); err != nil {
		fmt.Fprintln(os.Stderr, err)
		return 1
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
		if second, err = dbserver.StartPostgres(fast); err != nil {
			t.Fatal(err)
		}
	}
	admin := connect(t, second.AdminDSN("postgres"))
	do(t, admin, "ALTER SYSTEM RESET ALL")
	for name, value := range settings {
		do(t, admin, "ALTER SYSTEM SET "+name+" = "+value)
	}
	if err := errors.Join(second.Stop(), second.Restart(within(t, time.Minute))); err != nil {
		t.Fatal(err)
	}
	return second
}

func within(t testing.TB, d time.Duration) context.Context {
	ctx, cancel := context.WithTimeout(context.Background(), d)
	t.Cleanup(cancel)
	return ctx
}

// newDatabase creates an empty database in p.
func newDatabase(t testing.TB, p *dbserver.Postgres) (name, dsn string) {
	t.Helper()
	name, err := p.NewDatabase(within(t, 20*time.Second))
	if err != nil {
		t.Fatal(err)
	}
	return name, p.DSN(name, name)
}

// connect opens a connection that is closed when the test ends.
func connect(t testing.TB, dsn string) *pgx.Conn {
	t.Helper()
	conn, err := pgx.Connect(within(t, 20*time.Second), dsn)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = conn.Close(context.Background()) })
	return conn
}

// do executes the statements one by one.
func do(t testing.TB, conn *pgx.Conn, statements ...string) {
	t.Helper()
	for _, sql := range statements {
		if _, err := conn.Exec(within(t, 20*time.Second), sql); err != nil {
			t.Fatalf("%s: %v", sql, err)
		}
	}
}
