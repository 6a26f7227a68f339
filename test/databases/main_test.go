package databases

import (
	"context"
	"flag"
	"os"
	"path/filepath"
	"testing"

	"github.com/concordat-tx/concordat/node/local"
	"github.com/concordat-tx/concordat/test/cluster"
	"github.com/concordat-tx/concordat/test/dbserver"
	"github.com/concordat-tx/concordat/test/failpoint"
	"github.com/concordat-tx/concordat/test/ramdisk"
)

// The servers are one for all tests, which run one after the other: some kill them.
var (
	postgres *dbserver.Postgres
	mariaDB  *dbserver.MariaDB
)

var rounds = flag.Int("rounds", 1, "how often each process is killed under load")

func TestMain(m *testing.M) { os.Exit(run(m)) }

func run(m *testing.M) int {
	defer func() {
		if postgres != nil {
			_ = postgres.Close()
		}
		if mariaDB != nil {
			_ = mariaDB.Close()
		}
	}()
	return cluster.Main(m, func(dir string) (err error) {
		if err = failpoint.Build("../..", filepath.Join(dir, "concordat")); err != nil {
			return err
		}
		ramdisk.Use()
		if postgres, err = dbserver.StartPostgres(map[string]string{"max_connections": "300", "fsync": "off"}); err != nil {
			return err
		}
		mariaDB, err = dbserver.StartMariaDB(context.Background())
		return err
	})
}

// The participants, by what is under them.
const (
	pg    = "postgres"
	maria = "mariadb"
	kv    = "kv"
)

// databases are the participants with a database; vaults are these databases.
var (
	databases = []string{pg, maria}
	vaults    map[string]*vault
)

// world is the cluster of all tests, with the KV participant and an agent over each database.
type world struct{ *cluster.Cluster }

func newWorld(t *testing.T) *world {
	t.Helper()
	if vaults == nil {
		vaults = map[string]*vault{pg: newVault(t, pg, accounts), maria: newVault(t, maria, accounts)}
	}
	w := &world{cluster.Shared(t, local.Config{
		Participants: []string{kv, pg, maria},
		Databases:    map[string]local.Database{pg: {Kind: "postgres", DSN: vaults[pg].dsn}, maria: {Kind: "mysql", DSN: vaults[maria].dsn}},
		Env:          []string{failpoint.DirVariable + "=" + cluster.Program("")},
	})}
	w.Reachable(3)
	return w
}

// changeLeader is for tests whose branches must be prepared at the same time. A leader that has
// seen a conflict prepares branches one after the other for a while; a new one has seen none.
func (w *world) changeLeader() {
	w.T.Helper()
	leader := w.MustLead().Process
	w.Kill(leader)
	w.MustLead()
	w.Restart(leader)
}
