package dbserver

import (
	"context"
	"database/sql"
	"errors"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/go-sql-driver/mysql"
	_ "github.com/jackc/pgx/v5/stdlib" // the driver "pgx"

	"github.com/concordat-tx/concordat/test/support/branchtest"
	"github.com/concordat-tx/concordat/test/support/skip"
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
	branchtest.Must(t, err)
	pool, err := sql.Open("pgx", postgres.AdminDSN("postgres"))
	branchtest.Must(t, err)
	defer pool.Close()
	mariaDB, err := StartMariaDB(t.Context())
	branchtest.Must(t, err)
	t.Run("MariaDB asks for a password", func(t *testing.T) { checkPasswords(t, mariaDB) })
	for name, test := range map[string]struct {
		server
		db     *sql.DB
		schema string
	}{"PostgreSQL": {postgres, pool, "public"}, "MariaDB": {mariaDB, mariaDB.Admin(), "mysql"}} {
		t.Run(name, func(t *testing.T) {
			defer func() { branchtest.Must(t, test.Close()) }()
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
				branchtest.Must(t, test.Restart(t.Context()))
				var n int
				if err := test.db.QueryRowContext(t.Context(), "SELECT n FROM "+test.schema+".a").Scan(&n); err != nil || n != 7 {
					t.Errorf("%s: read %d, %v after the restart, want 7", how, n, err)
				}
			}
		})
	}
}

// Shared memory outlives a killed process, and a machine has only 4,096 System V segments by default.
func TestKilledPostgresLeavesNoSharedMemory(t *testing.T) {
	p, err := StartPostgres(nil)
	branchtest.Must(t, err)
	db, err := sql.Open("pgx", p.AdminDSN("postgres"))
	branchtest.Must(t, err)
	var mapped string
	err = db.QueryRowContext(t.Context(), "SELECT pg_read_file('/proc/self/maps')").Scan(&mapped)
	branchtest.Must(t, errors.Join(err, db.Close(), p.Close()))
	// The first group is the inode, which for a System V segment is its id.
	shared := regexp.MustCompile(`(?m) rw-s \S+ \S+ (\d+) +(\S+)`).FindAllStringSubmatch(mapped, -1)
	if len(shared) == 0 {
		t.Fatalf("no shared memory in %s", mapped)
	}
	segments, err := os.ReadFile("/proc/sysvipc/shm")
	branchtest.Must(t, err)
	for _, m := range shared {
		id, path := m[1], m[2]
		if _, err := os.Stat(path); err == nil && path != "/dev/zero" {
			t.Errorf("the file %s is left", path)
		}
		if strings.HasPrefix(path, "/SYSV") && regexp.MustCompile(`(?m)^ *\S+ +`+id+` `).Match(segments) {
			t.Errorf("the segment %s is left", id)
		}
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
func checkPasswords(t *testing.T, m *MariaDB) {
	for _, user := range []string{"root", "", "mysql", "mariadb.sys"} {
		for _, address := range []string{"tcp(" + m.Address() + ")", "unix(" + filepath.Join(m.Dir(), "socket") + ")"} {
			db, err := sql.Open("mysql", user+"@"+address+"/mysql")
			branchtest.Must(t, err)
			err = db.PingContext(t.Context())
			// Access denied, host not allowed, or account locked.
			if refused, _ := errors.AsType[*mysql.MySQLError](err); refused == nil || !slices.Contains([]uint16{1045, 1130, 1698, 4151}, refused.Number) {
				t.Errorf("%q at %s: %v", user, address, err)
			}
			_ = db.Close()
		}
	}
}

// MariaDB's mysqld is not MySQL. Without MySQL, the error says what to install.
func TestFindMySQL(t *testing.T) {
	var dirs []string
	for _, version := range []string{"10.11.14-MariaDB-0+deb12u2", "8.4.2"} {
		dir := t.TempDir()
		branchtest.Must(t, os.WriteFile(filepath.Join(dir, "mysqld"), []byte("#!/bin/sh\necho mysqld Ver "+version), 0o755))
		dirs = append(dirs, dir)
	}
	if found, err := findMySQL(t.Context(), dirs); err != nil || filepath.Dir(found) != dirs[1] {
		t.Errorf("found %q, %v; want the one in %s", found, err, dirs[1])
	}
	if _, err := findMySQL(t.Context(), dirs[:1]); err == nil || !strings.Contains(err.Error(), "install MySQL 8.4") {
		t.Errorf("with only MariaDB: %v", err)
	}
}

// On a machine whose MariaDB is too old or untested, `make test` skips its tests and says why.
func TestUnsupportedMariaDBCountsAsMissing(t *testing.T) {
	extendPath() // it changes $PATH only once, which t.Setenv would undo
	for _, version := range []string{"10.6", "99.1"} {
		dir := t.TempDir()
		script := "#!/bin/sh\necho mariadbd Ver " + version + ".2-MariaDB for Linux\n"
		for _, program := range []string{"mariadbd", "mariadb-install-db"} {
			if err := os.WriteFile(dir+"/"+program, []byte(script), 0o755); err != nil {
				t.Fatal(err)
			}
		}
		t.Setenv("PATH", dir+":"+os.Getenv("PATH"))

		_, err := StartMariaDB(t.Context())
		if missing, ok := errors.AsType[*skip.Missing](err); !ok || !strings.Contains(missing.What, "refuses the installed version "+version) {
			t.Errorf("MariaDB %s: %v", version, err)
		}
	}
}
