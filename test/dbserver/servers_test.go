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

// Committed data survives a kill, a stop, and a stop while paused. A paused server responds only after Resume.
func TestCommittedDataSurvivesRestart(t *testing.T) {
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
				t.Errorf("the paused server responds, or Pause failed: %v", err)
			}
			if err := test.Resume(); err != nil || !answers(time.Minute) {
				t.Errorf("no response after Resume: %v", err)
			}
			for how, end := range map[string]func() error{
				"kill": test.Kill, "stop": test.Stop, "paused": func() error { return errors.Join(test.Pause(), test.Stop()) },
			} {
				if err := end(); err != nil || test.Running() || answers(time.Second) {
					t.Fatalf("%s: the server is still running, %v", how, err)
				}
				if err := test.Restart(t.Context()); err != nil {
					t.Fatal(err)
				}
				var n int
				if err := test.db.QueryRowContext(t.Context(), "SELECT n FROM "+test.schema+".a").Scan(&n); err != nil || n != 7 {
					t.Errorf("%s: read %d, %v after the restart, want 7", how, n, err)
				}
			}
		})
	}
}

func TestCanceledStartLeavesNoFiles(t *testing.T) {
	t.Setenv("TMPDIR", OpenTemp(t))
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	if m, err := StartMariaDB(ctx); err == nil {
		t.Error("the server started despite a canceled context")
		_ = m.Close()
	}
	if left, err := os.ReadDir(os.TempDir()); err != nil || len(left) > 0 {
		t.Errorf("leftover files: %v, %v", left, err)
	}
}

// Any local user can reach MariaDB's port and socket, so every account needs a password.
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
			// Access denied, host not allowed, or account locked.
			if refused, _ := errors.AsType[*mysql.MySQLError](err); refused == nil || !slices.Contains([]uint16{1045, 1130, 1698, 4151}, refused.Number) {
				t.Errorf("%q at %s: %v", user, address, err)
			}
			_ = db.Close()
		}
	}
}
