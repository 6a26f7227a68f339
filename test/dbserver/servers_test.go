package dbserver

import (
	"context"
	"database/sql"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/go-sql-driver/mysql"
	_ "github.com/jackc/pgx/v5/stdlib" // the driver "pgx"
)

// What was committed is there after a kill, a stop and a stop while it was paused. A
// paused server does not answer; one that goes on does.
func TestServersKeepWhatWasCommitted(t *testing.T) {
	type server interface {
		Kill() error
		Stop() error
		Pause() error
		Resume() error
		Restart(context.Context) error
		Running() bool
		Close() error
	}
	postgres, err := StartPostgres(nil)
	if err != nil {
		t.Fatal(err)
	}
	pool, err := sql.Open("pgx", postgres.AdminDSN("postgres"))
	if err != nil {
		t.Fatal(err)
	}
	defer pool.Close()
	mariaDB, err := StartMariaDB(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	for name, test := range map[string]struct {
		server
		db     *sql.DB
		schema string
	}{"PostgreSQL": {postgres, pool, "public"}, "MariaDB": {mariaDB, mariaDB.Admin(), "mysql"}} {
		t.Run(name, func(t *testing.T) {
			defer func() {
				if err := test.Close(); err != nil {
					t.Error(err)
				}
			}()
			answers := func(within time.Duration) bool {
				ctx, cancel := context.WithTimeout(t.Context(), within)
				defer cancel()
				return test.db.PingContext(ctx) == nil
			}
			if _, err := test.db.ExecContext(t.Context(), "CREATE TABLE "+test.schema+".a AS SELECT 7 AS n"); err != nil {
				t.Fatal(err)
			}
			if err := test.Pause(); err != nil || answers(300*time.Millisecond) {
				t.Errorf("it answers while it is paused, %v", err)
			}
			if err := test.Resume(); err != nil || !answers(time.Minute) {
				t.Errorf("it does not go on: %v", err)
			}
			for how, end := range map[string]func() error{
				"kill": test.Kill, "stop": test.Stop, "paused": func() error { return errors.Join(test.Pause(), test.Stop()) },
			} {
				if err := end(); err != nil || test.Running() || answers(time.Second) {
					t.Fatalf("%s: it still runs, %v", how, err)
				}
				if err := test.Restart(t.Context()); err != nil {
					t.Fatal(err)
				}
				var n int
				if err := test.db.QueryRowContext(t.Context(), "SELECT n FROM "+test.schema+".a").Scan(&n); err != nil || n != 7 {
					t.Errorf("%s: what was committed is %d, %v after the restart", how, n, err)
				}
			}
		})
	}
}

// A server whose start is given up leaves nothing behind.
func TestStartGivenUp(t *testing.T) {
	t.Setenv("TMPDIR", OpenTemp(t))
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	if m, err := StartMariaDB(ctx); err == nil {
		t.Error("it started")
		_ = m.Close()
	}
	if left, err := os.ReadDir(os.TempDir()); err != nil || len(left) > 0 {
		t.Errorf("left %v, %v", left, err)
	}
}

// MariaDB's port and socket are open to every user of the machine: each needs a password.
func TestMariaDBAsksForAPassword(t *testing.T) {
	m, err := StartMariaDB(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	defer m.Close()
	for _, user := range []string{"root", "", "mysql", "mariadb.sys"} {
		for _, address := range []string{"tcp(" + m.Address() + ")", "unix(" + filepath.Join(m.Dir(), "socket") + ")"} {
			db, err := sql.Open("mysql", user+"@"+address+"/mysql")
			if err != nil {
				t.Fatal(err)
			}
			err = db.PingContext(t.Context())
			// Denied, from a host that no account is for, or locked.
			if refused, _ := errors.AsType[*mysql.MySQLError](err); refused == nil || !slices.Contains([]uint16{1045, 1130, 1698, 4151}, refused.Number) {
				t.Errorf("%q at %s: %v", user, address, err)
			}
			_ = db.Close()
		}
	}
}
