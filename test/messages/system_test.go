//go:build soak

package messages

import (
	"database/sql"
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	_ "github.com/go-sql-driver/mysql"
	_ "github.com/jackc/pgx/v5/stdlib"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/dbserver"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

// The tests run at the top of the repository, because only the main module can build the program.
const root = "."

func TestMain(m *testing.M) {
	if err := os.Chdir("../.."); err != nil {
		panic(err)
	}
	os.Exit(cluster.Main(m, cluster.Build()))
}

// A system is a cluster of three nodes over a PostgreSQL and a MySQL database.
type system struct {
	cluster         *cluster.Cluster
	postgres, mysql database
}

type database struct {
	*sql.DB // as the administrator

	name, password string
	port           int
	dsn            string // of the application
}

func startSystem(t *testing.T) *system {
	var s system

	postgres, err := dbserver.StartPostgres(map[string]string{"wal_level": "logical"})
	must(t, err)
	t.Cleanup(func() { must(t, postgres.Close()) })
	name, err := postgres.NewDatabase(t.Context())
	must(t, err)
	s.postgres = database{
		DB: open(t, "pgx", postgres.AdminDSN(name)), dsn: postgres.DSN(name, name),
		name: name, password: postgres.Password(), port: postgres.Port(),
	}
	s.postgres.execute(t, "ALTER DEFAULT PRIVILEGES IN SCHEMA public GRANT ALL ON TABLES TO "+name)

	mysql, err := dbserver.StartMySQL(t.Context())
	must(t, err)
	t.Cleanup(func() { must(t, mysql.Close()) })
	name, err = mysql.NewDatabase(t.Context())
	must(t, err)
	s.mysql = database{
		DB: open(t, "mysql", mysql.AdminDSN(name)+"?multiStatements=true"), dsn: mysql.DSN(name, mysql.Password(), name),
		name: name, password: mysql.Password(), port: mysql.Port(),
	}

	s.cluster = cluster.Start(t, localcluster.Config{
		Participants: []string{"postgres", "mysql"},
		Databases: map[string]localcluster.Database{
			"postgres": {Kind: "postgres", DSN: s.postgres.dsn},
			"mysql":    {Kind: "mysql", DSN: s.mysql.dsn},
		},
		AgentsInNodes: true,
		Insecure:      true, // so that a proxy can read the requests
	})
	return &s
}

func (s *system) hasPreparedBranch(t *testing.T) bool {
	return s.postgres.hasRows(t, "SELECT 1 FROM pg_prepared_xacts") || s.mysql.hasRows(t, "XA RECOVER")
}

func (s *system) awaitSettled(t *testing.T) {
	t.Helper()
	eventually.True(t, "no branch is prepared", func() bool { return !s.hasPreparedBranch(t) })
}

func open(t *testing.T, driver, dsn string) *sql.DB {
	db, err := sql.Open(driver, dsn)
	must(t, err)
	t.Cleanup(func() { _ = db.Close() })
	return db
}

func (d database) execute(t *testing.T, statement string, args ...any) {
	t.Helper()
	_, err := d.Exec(statement, args...)
	must(t, err)
}

func (d database) hasRows(t *testing.T, query string, args ...any) bool {
	t.Helper()
	rows, err := d.Query(query, args...)
	must(t, err)
	defer rows.Close()

	found := rows.Next()
	must(t, rows.Err())
	return found
}

// counts returns the result of a query for a key and a number.
func (d database) counts(t *testing.T, query string) map[string]int {
	t.Helper()
	rows, err := d.Query(query)
	must(t, err)
	defer rows.Close()

	counts := map[string]int{}
	for rows.Next() {
		var key string
		var n int
		must(t, rows.Scan(&key, &n))
		counts[key] = n
	}
	must(t, rows.Err())
	return counts
}

// start runs a program until the test ends, and then kills it.
func start(t *testing.T, name, program string, args []string, env ...string) *localcluster.Process {
	p := localcluster.NewProcess(name, program, t.TempDir(), args, env)
	p.Configure = func(cmd *exec.Cmd) { localcluster.KillWithParent(cmd.SysProcAttr) }
	must(t, p.Start())

	t.Cleanup(func() {
		if err := p.Kill(); err != nil {
			t.Error(err)
		}
		if t.Failed() {
			t.Logf("---- %s ----\n%s", name, p.Tail(4000))
		}
	})
	return p
}

// run runs a program to its end, and returns its output.
func run(t *testing.T, program string, args ...string) string {
	t.Helper()
	out, err := exec.Command(program, args...).CombinedOutput()
	if err != nil {
		t.Fatalf("%s: %v\n%s", program, err, out)
	}
	return string(out)
}

func readFile(t *testing.T, path ...string) string {
	t.Helper()
	text, err := os.ReadFile(filepath.Join(path...))
	must(t, err)
	return string(text)
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
