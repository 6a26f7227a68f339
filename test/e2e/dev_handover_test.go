package e2e

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

// These are the steps of docs/operate/databases.md.
func TestDevHandsADatabaseOverToACluster(t *testing.T) {
	eachShop(t, func(t *testing.T, s shop) {
		kind := strings.TrimPrefix(s.flag, "--")
		devDSN := map[string]string{"postgres": s.dsn, "mysql": s.adminDSN}[kind] // as in the guides
		dir := t.TempDir()
		tools := &dev{t: t}
		asAdministrator := []string{"CONCORDAT_ADMIN_DSN=" + s.adminDSN, "DIR=" + dir, "APP=" + s.name}
		tools.shell("concordat database remove", asAdministrator...) // a shop starts out set up

		d := startDev(t, t.TempDir(), s.flag, "shop="+devDSN)
		d.shell(`leaky $DRIVER "$DSN" transaction 'SELECT 1'`, "DRIVER="+s.driver, "DSN="+s.dsn)
		d.awaitFinished()
		must(t, d.Stop(cluster.Patience))

		tools.shell("concordat database remove --force", "CONCORDAT_ADMIN_DSN="+devDSN)
		tools.shell(`concordat database setup --app-user "$APP" --agent-password-file "$DIR/agent.password" --allow-experimental-mariadb`, asAdministrator...)

		file := filepath.Join(dir, "databases.yaml")
		agentDSN := strings.Replace(s.dsn, s.name, "concordat_agent", 1)
		must(t, os.WriteFile(file, fmt.Appendf(nil, "shop: {%s: %q, password-file: agent.password}", kind, agentDSN), 0o600))
		c := cluster.Start(t, localcluster.Config{Nodes: 1, ServerArgs: []string{"--databases-file", file}})
		eventually.True(t, "the cluster has accepted the database", func() bool {
			list, _ := c.Client.ListParticipants(t.Context())
			return len(list) == 1 && list[0].GetState() == "active"
		})

		var orders int
		must(t, s.admin.QueryRow("SELECT count(*) FROM orders").Scan(&orders))
		if orders != 1 {
			t.Errorf("%d orders are left, want 1", orders)
		}
	})
}
