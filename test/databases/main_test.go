package databases

import (
	"context"
	"flag"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/test/support/branchtest"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/dbserver"
	"github.com/concordat-tx/concordat/test/support/failpoint"
	"github.com/concordat-tx/concordat/test/support/ramdisk"
)

// The servers are shared. Tests run sequentially because some kill them.
var (
	postgres *dbserver.Postgres
	mariaDB  *dbserver.MariaDB
)

var (
	useMySQL    = flag.Bool("mysql", false, "test with MySQL instead of MariaDB")
	rounds      = flag.Int("rounds", 1, "how often each process is killed under load")
	settleLimit = flag.Duration("settle", 20*time.Second, "how long a branch may stay prepared once all processes run again; 10s on an idle machine")
)

var within, must = branchtest.Context, branchtest.Must

func TestMain(m *testing.M) { os.Exit(run(m)) }

func run(m *testing.M) int {
	flag.Parse() // for useMySQL
	defer func() {
		if postgres != nil {
			_ = postgres.Close()
		}
		if mariaDB != nil {
			_ = mariaDB.Close()
		}
	}()
	return cluster.Main(m, func(dir string) (err error) {
		if err = dbserver.Installed(); err != nil {
			return err
		}
		if err = failpoint.Build("../..", filepath.Join(dir, "concordat")); err != nil {
			return err
		}
		ramdisk.Use()
		if postgres, err = dbserver.StartPostgres(map[string]string{"max_connections": "300", "fsync": "off"}); err != nil {
			return err
		}
		start := dbserver.StartMariaDB
		if *useMySQL {
			start = dbserver.StartMySQL
		}
		mariaDB, err = start(context.Background())
		return err
	})
}

// either returns the value for the server under test.
func either[T any](forMariaDB, forMySQL T) T {
	if mariaDB.IsMySQL() {
		return forMySQL
	}
	return forMariaDB
}

// The participants' names.
const (
	pg    = "postgres"
	maria = "mariadb"
	kv    = "kv"
)

// databases names the SQL participants; dbs has a direct connection to each one's database.
var (
	databases = []string{pg, maria}
	dbs       map[string]*directDB
)

// fixture is the shared cluster, with the KV participant and an agent for each database.
type fixture struct{ *cluster.Cluster }

func newFixture(t *testing.T) *fixture {
	t.Helper()
	if dbs == nil {
		dbs = map[string]*directDB{pg: newDirectDB(t, pg, accounts), maria: newDirectDB(t, maria, accounts)}
	}
	w := &fixture{cluster.Shared(t, localcluster.Config{
		Participants: []string{kv, pg, maria},
		Databases:    map[string]localcluster.Database{pg: {Kind: "postgres", DSN: dbs[pg].dsn}, maria: {Kind: "mysql", DSN: dbs[maria].dsn}},
		Env:          []string{failpoint.DirVariable + "=" + cluster.Program("")},
	})}
	w.Reachable(3)
	return w
}

// changeLeader ensures that branches are prepared concurrently. A leader that has recently seen a conflict
// prepares them sequentially.
func (w *fixture) changeLeader() {
	w.T.Helper()
	leader := w.MustLead().Process
	w.Kill(leader)
	w.MustLead()
	w.Restart(leader)
}
