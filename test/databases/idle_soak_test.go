//go:build soak

package databases

import (
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/test/support/cluster"
)

// After their last transaction, the agents slow down again and close the connections that they have opened.
func TestNodesReturnToIdle(t *testing.T) {
	h := startHosting(t)
	for range 20 {
		h.commitBothKinds()
	}
	h.awaitIdle()
}

// Separate agents cost no more than those inside the nodes.
func TestSeparateAgentsLeaveIdleDatabasesAlone(t *testing.T) {
	h := planHosting(t)
	for _, n := range h.Nodes {
		h.list(n, "")
	}
	h.StartAll()

	// Each agent uses the links that were meant for one node.
	for _, n := range h.Nodes {
		for kind, command := range map[string]string{pg: "postgres", maria: "mysql"} {
			via := h.links[n][kind].Addr().String()
			dsn := strings.NewReplacer(postgres.Address(), via, mariaDB.Address(), via).Replace(dbs[kind].dsn)
			args := []string{"agent", command, "--name", kind, "--allow-sql", "--listen", "127.0.0.1:0", "--nodes", n.RPC}
			cluster.Run(t, kind+"-"+n.ID, cluster.Program("concordat"), args, "CONCORDAT_DSN="+dsn)
		}
	}
	h.awaitAll()
	h.awaitIdle()
	h.commitBothKinds()
	h.awaitIdle()
}
