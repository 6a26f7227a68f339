package e2e

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/dbserver"
	"github.com/concordat-tx/concordat/test/support/eventually"
	"github.com/concordat-tx/concordat/test/support/skip"
)

// Every command that connects to PostgreSQL is given the address of the application's pool.
func TestCommandsBehindPgbouncer(t *testing.T) {
	t.Parallel()
	server, err := dbserver.StartPostgres(nil)
	skip.IfMissing(t, err)
	t.Cleanup(func() { must(t, server.Close()) })
	name, err := server.NewEmptyDatabase(t.Context())
	must(t, err)
	execute(t, openDatabase(t, "pgx", server.DSN(name, name)), "CREATE TABLE orders (n int)")
	pooler := server.StartPgbouncer(t, name, name, "pool_mode = transaction")

	// Session pooling is allowed.
	sessions := server.StartPgbouncer(t, name, name, "pool_mode = session", "default_pool_size = 40")
	var hasMoved atomic.Bool
	movable := sessions.Balance(t, func(int) string {
		if hasMoved.Load() {
			return pooler.Address
		}
		return sessions.Address
	})
	d := startDev(t, t.TempDir(), "--postgres", "shop="+movable)
	operator := []string{"--nodes", d.Nodes, "--credentials", d.OperatorCredentials}
	point := filepath.Join(t.TempDir(), "point.json")
	eventually.True(t, "a restore point is created", func() bool {
		status, _, _ := command(t, "concordat", append([]string{"restore-point", "create", point, "--limit", "5s"}, operator...)...)
		return status == 0
	})
	d.operate("dump", filepath.Join(t.TempDir(), "dump"), "--databases-file", listDatabase(t, sessions.DSN()), "--limit", "5s")
	expectAll(t, d.check(1, []string{"true"}), "no table changed")

	dsn := pooler.DSN()
	file := listDatabase(t, dsn)
	application := openDatabase(t, "pgx", dsn+"&default_query_exec_mode=simple_protocol")
	expectNoHarm := func(t *testing.T) {
		t.Helper()
		pooler.ExpectClean(t)
		execute(t, application, "INSERT INTO orders VALUES (1)")
	}

	for title, args := range map[string][]string{
		"setup":          {"database", "setup", "--admin-dsn", dsn, "--agent-user", name},
		"print-sql":      {"database", "setup", "--admin-dsn", dsn, "--agent-user", name, "--print-sql"},
		"drain":          {"database", "drain", "--admin-dsn", dsn},
		"remove":         {"database", "remove", "--admin-dsn", dsn, "--wait", "0s"},
		"forced removal": {"database", "remove", "--admin-dsn", dsn, "--force"},
		"dev":            {"dev", "--data-dir", t.TempDir(), "--port", "0", "--postgres", "shop=" + dsn},
		"agent":          {"agent", "postgres", "--name", "shop", "--dsn", dsn, "--listen", "127.0.0.1:0", "--insecure"},
		"dump":           append([]string{"dump", filepath.Join(t.TempDir(), "dump"), "--databases-file", file}, operator...),
		"restore point":  {"restore-point", "restore", point, "--databases-file", file, "--id", "r1", "--data-dir", filepath.Join(t.TempDir(), "r1")},
	} {
		t.Run(title, func(t *testing.T) {
			expectFailure(t, 1, args, "direct address")
			expectNoHarm(t)
		})
	}

	t.Run("agent in a node", func(t *testing.T) {
		c := cluster.Start(t, localcluster.Config{Nodes: 1, ServerArgs: []string{"--databases-file", file}})
		eventually.True(t, "the node refuses the pooler", func() bool { return strings.Contains(c.Nodes[0].Tail(1<<20), "direct address") })
		expectNoHarm(t)
	})

	// check-rollback reads the tables with the DSN that dev has checked. So that address moves to the other pool.
	t.Run("check-rollback", func(t *testing.T) {
		d := *d
		d.t = t
		hasMoved.Store(true)
		expectAll(t, d.check(1, []string{"true"}), "direct address")
		expectNoHarm(t)
	})
}

// listDatabase returns a --databases-file for the participant shop.
func listDatabase(t *testing.T, dsn string) string {
	file := filepath.Join(t.TempDir(), "databases.yaml")
	must(t, os.WriteFile(file, fmt.Appendf(nil, "shop: {postgres: %q}", dsn), 0o600))
	return file
}
