//go:build soak

package databases

import (
	"strings"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/internal/receipt"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/testgroup"
)

// For warmFor after a transaction, the agent in use keeps the sessions for the next one.
const warmFor = 5 * time.Minute

var whileWarm = cost{requestsPerSecond: 7, connections: 6}

// After a burst, the agents slow down and close most connections. The next transaction needs no login. Some minutes
// later, they close the rest.
func TestNodesReturnToIdle(t *testing.T) {
	testgroup.Sparse(t)
	h := startHosting(t)
	for range 20 {
		h.commitBothKinds()
	}
	h.awaitIdle(whileWarm)

	time.Sleep(20 * time.Second) // paces the transactions; the pools close all unused sessions in this time
	h.setConnectTime(time.Hour, h.Nodes...)
	h.commit(h.prepare(receipt.MaxTimeout))
	if r := h.submit(h.Client, "sparse", sqlBranch(pg, marking(pg, "sparse"))).wait(t); r.GetOutcome() != pb.Outcome_COMMIT {
		t.Errorf("want COMMIT, got %v", r)
	}
	h.setConnectTime(0, h.Nodes...)

	if *sparseRounds > 0 { // too long for each of the soak's parts that run this package
		time.Sleep(warmFor) // paces the test
		h.awaitIdle(whileIdle)
	}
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
	h.awaitIdle(whileIdle)
	h.commitBothKinds()
	h.awaitIdle(whileWarm)
}
