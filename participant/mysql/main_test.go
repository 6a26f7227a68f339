package mysql

import (
	"cmp"
	"context"
	"database/sql"
	"database/sql/driver"
	"flag"
	"fmt"
	"os"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/internal/abort"
	"github.com/concordat-tx/concordat/participant/schema"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/branchtest"
	"github.com/concordat-tx/concordat/test/support/dbserver"
	"github.com/concordat-tx/concordat/test/support/ramdisk"
	"github.com/concordat-tx/concordat/test/support/skip"
)

// mariaDB is shared, with one database per test. Tests that kill or reconfigure it are not parallel.
var mariaDB *dbserver.MariaDB

var useMySQL = flag.Bool("mysql", false, "test with MySQL instead of MariaDB")

// Short names for the helpers.
var (
	must                             = branchtest.Must
	plain, work, sqlWork, next       = branchtest.SQL, branchtest.Raw, branchtest.Work, branchtest.Next
	mustPrepare, mustAbort, mustHold = branchtest.MustPrepare, branchtest.MustAbort, branchtest.MustHold
	mustSettle                       = branchtest.MustSettleSoon
)

const done = pb.Settled_SETTLED_DONE

func TestMain(m *testing.M) { os.Exit(run(m)) }

func run(m *testing.M) int {
	flag.Parse()
	_ = flag.Set("test.parallel", "9") // the tests mostly wait
	ramdisk.Use()
	start := dbserver.StartMariaDB
	if *useMySQL {
		start = dbserver.StartMySQL
	}
	var err error
	if mariaDB, err = start(context.Background()); err != nil {
		return skip.Status(err)
	}
	defer mariaDB.Close()
	return m.Run()
}

// either returns the value for the server under test.
func either[T any](forMariaDB, forMySQL T) T {
	if mariaDB.IsMySQL() {
		return forMySQL
	}
	return forMariaDB
}

func databaseOf(dsn string) string { return dsn[strings.LastIndex(dsn, "/")+1:] }

// newDatabase creates a database with an empty counts table.
func newDatabase(t testing.TB) (dsn string, db *sql.DB) {
	t.Helper()
	dsn, err := mariaDB.Create(context.Background())
	must(t, err)
	db, err = sql.Open("mysql", dsn)
	must(t, err)
	t.Cleanup(func() { _ = db.Close() })
	mustExec(t, db, "CREATE TABLE counts (k VARBINARY(200) PRIMARY KEY, n BIGINT NOT NULL) ENGINE=InnoDB")
	return dsn, db
}

// addParticipants does what 'concordat database setup --participant' does.
func addParticipants(t testing.TB, dsn string, names ...string) {
	t.Helper()
	must(t, mariaDB.Setup(t.Context(), databaseOf(dsn), schema.Options{AgentUser: databaseOf(dsn), Participants: names}))
}

// qualify adds the database to a call of one of Concordat's procedures, as a library does.
func qualify(db querier, statement string) string {
	procedure, isOurs := strings.CutPrefix(statement, "CALL concordat_")
	if !isOurs {
		return statement
	}
	var database string
	_ = db.QueryRowContext(context.Background(), "SELECT DATABASE() LIMIT 1").Scan(&database) // after an error, the call fails
	return "CALL concordat_" + database + ".concordat_" + procedure
}

func mustExec(t testing.TB, db querier, queries ...string) {
	t.Helper()
	for _, query := range queries {
		if _, err := db.ExecContext(context.Background(), qualify(db, query)); err != nil {
			t.Fatalf("%s: %v", query, err)
		}
	}
}

// count increments the key in the payload and returns the new value. With the prefix "refuse:" it then aborts.
func count(ctx context.Context, conn *sql.Conn, w participant.Work) ([]byte, error) {
	key, refused := strings.CutPrefix(string(w.Payload), "refuse:")
	if _, err := conn.ExecContext(ctx, "INSERT INTO counts VALUES (?, 1) ON DUPLICATE KEY UPDATE n = n + 1", key); err != nil {
		return nil, err
	}
	if refused {
		return nil, abort.Errorf(pb.Reason_CONDITION, "%s is refused", key)
	}
	var n int64
	if err := conn.QueryRowContext(ctx, "SELECT n FROM counts WHERE k = ?", key).Scan(&n); err != nil {
		return nil, err
	}
	return fmt.Appendf(nil, `{"n":%d}`, n), nil
}

func counted(ctx context.Context, db *sql.DB, key string) (n int64, err error) {
	err = db.QueryRowContext(ctx, "SELECT COALESCE(SUM(n), 0) FROM counts WHERE k = ?", key).Scan(&n)
	return n, err
}

func mustCount(t testing.TB, db *sql.DB, key string, want int64) {
	t.Helper()
	if n, err := counted(t.Context(), db, key); err != nil || n != want {
		t.Errorf("%s counts %d, %v; want %d", key, n, err, want)
	}
}

func newManager(ctx context.Context, options Options) (*manager, error) {
	opened, err := Open(ctx, options)
	m, _ := opened.(*manager)
	return m, err
}

// open opens a manager until the test ends and binds it to a cluster. The default name is p.
func open(t testing.TB, options Options) *manager {
	t.Helper()
	options.Name = cmp.Or(options.Name, "p")
	if options.Work == nil {
		options.Work = Statements
	}
	m, err := newManager(t.Context(), options)
	must(t, err)
	t.Cleanup(func() { _ = m.Close() })
	branchtest.Bind(t, m)
	return m
}

// tryOpen returns the error of Open.
func tryOpen(t testing.TB, options Options) error {
	if options.Work == nil {
		options.Work = Statements
	}
	m, err := newManager(t.Context(), options)
	if err != nil {
		return err
	}
	return m.Close()
}

// mustRun prepares and commits w, and returns its result.
func mustRun(t testing.TB, m *manager, w participant.Work) string {
	t.Helper()
	result := mustPrepare(t, m, w)
	mustSettle(t, m.Commit, w, done)
	return result
}

// discard closes a connection instead of returning it to its pool.
func discard(c *sql.Conn) { _ = c.Raw(func(any) error { return driver.ErrBadConn }) }
