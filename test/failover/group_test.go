package failover

import (
	"context"
	"database/sql"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"syscall"
	"testing"
	"time"

	_ "github.com/jackc/pgx/v5/stdlib" // the driver "pgx"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/test/support/database"
	"github.com/concordat-tx/concordat/test/support/dbserver"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

// group is a primary and its replica, with one database that is set up for Concordat. A group fails over only once.
type group interface {
	// kind is postgres or mysql.
	kind() string
	// dsn returns the connection string of the application and the agents, for a host and port.
	dsn(address string) string
	// entrance returns where clients should connect now: the primary, or a load balancer that follows it.
	entrance() string
	// primary returns the primary's own host and port.
	primary() string
	// admin returns a pool of the administrator on the primary.
	admin() *sql.DB

	// catchUp waits until the replica has applied what the primary has logged so far.
	catchUp()
	// switchover makes the replica the primary, once it has everything. The former primary takes no more writes.
	switchover()
	// promote makes the replica the primary, with what it has received. It leaves the former primary as it is.
	promote()
	// stall keeps the replica from receiving any more of the primary's log.
	stall()
	// crash kills the primary, and restart starts it again on its data.
	crash()
	restart()
	// snapshot copies the primary's disk. restore kills the primary, and starts it on that copy.
	snapshot() (restore func())
}

// plainGroup is a group that nothing but the test manages.
type plainGroup interface {
	group
	// detach makes the replica a writable copy of the primary, which stays the primary.
	detach() (address string, admin *sql.DB)
	// pause stops the primary's processes.
	pause()
}

// setup is a way to replicate a database.
type setup struct {
	name  string
	start func(t *testing.T, synchronous bool) group
	// synchronous means that the primary confirms a write only when the replica has it.
	synchronous bool
}

var setups = []setup{
	{"patroni", startPatroni, false}, // these take longest, so they start first
	{"patroni-sync", startPatroni, true},
	{"mysql", startMySQL, false},
	{"mysql-sync", startMySQL, true},
	{"mariadb", startMariaDB, false},
	{"mariadb-sync", startMariaDB, true},
	{"postgres", startPostgres, false},
	{"postgres-sync", startPostgres, true},
}

// drivers has the driver of database/sql for each kind of database.
var drivers = map[string]string{"postgres": "pgx", "mysql": "mysql"}

// open returns a pool that is closed with the test.
func open(t testing.TB, kind, dsn string) *sql.DB {
	db, err := sql.Open(drivers[kind], dsn)
	must(t, err)
	t.Cleanup(func() { _ = db.Close() })
	return db
}

func execute(t testing.TB, db *sql.DB, statements ...string) {
	t.Helper()
	for _, statement := range statements {
		if _, err := db.ExecContext(within(t), statement); err != nil {
			t.Fatalf("%.100s: %v", statement, err)
		}
	}
}

// query returns the rows of a query, by the names of their columns. It tries again after an error, which a pool returns
// for each connection that a failover has broken.
func query(t testing.TB, db *sql.DB, text string) (rows []map[string]string) {
	t.Helper()
	eventually.NoError(t, func() (err error) {
		if rows, err = tryQuery(within(t), db, text); err != nil {
			return fmt.Errorf("%s: %w", text, err)
		}
		return nil
	})
	return rows
}

func tryQuery(ctx context.Context, db *sql.DB, text string) (all []map[string]string, err error) {
	rows, err := db.QueryContext(ctx, text)
	if err != nil {
		return nil, err
	}
	defer rows.Close()
	columns, err := rows.Columns()
	if err != nil {
		return nil, err
	}

	values := make([]sql.NullString, len(columns))
	targets := make([]any, len(columns))
	for i := range values {
		targets[i] = &values[i]
	}
	for rows.Next() {
		if err := rows.Scan(targets...); err != nil {
			return nil, err
		}
		row := map[string]string{}
		for i, name := range columns {
			row[name] = values[i].String
		}
		all = append(all, row)
	}
	return all, rows.Err()
}

// value returns the result of an expression.
func value(t testing.TB, db *sql.DB, expression string) string {
	t.Helper()
	return query(t, db, "SELECT ("+expression+") AS v")[0]["v"]
}

// awaitRow waits until a query returns a row.
func awaitRow(t testing.TB, db *sql.DB, text string) (row map[string]string) {
	t.Helper()
	eventually.True(t, "there is a row in: "+text, func() bool {
		rows := query(t, db, text)
		if len(rows) > 0 {
			row = rows[0]
		}
		return row != nil
	})
	return row
}

// awaitReplay implements group.catchUp for PostgreSQL.
func awaitReplay(t testing.TB, admin *sql.DB) {
	t.Helper()
	awaitRow(t, admin, "SELECT 1 FROM pg_stat_replication WHERE replay_lsn >= '"+value(t, admin, "pg_current_wal_flush_lsn()")+"'")
}

// pauseSender stops the process with which a PostgreSQL primary sends its log. It stops it while it is idle, because at
// other times it may hold a lock that the whole server needs.
func pauseSender(t testing.TB, admin *sql.DB) {
	t.Helper()
	pid, err := strconv.Atoi(awaitRow(t, admin, "SELECT pid FROM pg_stat_replication WHERE state = 'streaming'")["pid"])
	must(t, err)

	eventually.True(t, "the WAL sender is paused in its main loop", func() bool {
		must(t, syscall.Kill(pid, syscall.SIGSTOP))
		eventually.True(t, "the WAL sender has stopped", func() bool { return localcluster.Stopped(pid) })

		ctx, cancel := context.WithTimeout(t.Context(), time.Second) // the query may need that lock too
		defer cancel()
		var idle bool
		query := fmt.Sprintf("SELECT wait_event IS NOT DISTINCT FROM 'WalSenderMain' FROM pg_stat_activity WHERE pid = %d", pid)
		if admin.QueryRowContext(ctx, query).Scan(&idle) == nil && idle {
			return true
		}

		must(t, syscall.Kill(pid, syscall.SIGCONT))
		return false
	})
}

// copyData copies the data directory of a paused server. restore puts the copy in its place.
func copyData(t testing.TB, dir string) (restore func()) {
	t.Helper()
	copied := filepath.Join(dbserver.OpenTemp(t), "data")
	if out, err := exec.Command("cp", "-Rp", dir, copied).CombinedOutput(); err != nil {
		t.Fatalf("copy %s: %v: %s", dir, err, out)
	}

	return func() {
		must(t, os.RemoveAll(dir))
		must(t, os.Rename(copied, dir))
	}
}

// snapshotOf implements group.snapshot. The replica would be ahead of the restored primary, so restore ends it.
func snapshotOf(t testing.TB, primary, replica *database.Server) (restore func()) {
	must(t, primary.Pause())
	restoreData := copyData(t, primary.Dir())
	must(t, primary.Resume())

	return func() {
		must(t, replica.Kill())
		must(t, primary.Kill())
		restoreData()
		must(t, primary.Restart(within(t)))
	}
}

// closeWithTest closes a server at the end of the test. A test that has failed prints the end of its log.
func closeWithTest(t testing.TB, server *database.Server, close func() error) {
	t.Cleanup(func() {
		if t.Failed() {
			t.Logf("---- %s at %s ----\n%s", server.Name, server.Address(), server.Tail(2000))
		}
		if err := close(); err != nil {
			t.Error(err)
		}
	})
}
