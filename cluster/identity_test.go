package cluster

import (
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/cluster/datadir"
	"github.com/concordat-tx/concordat/cluster/logstore"
)

func exists(path string) bool { _, err := os.Lstat(path); return err == nil }

// wipe gives a stopped node an empty data directory.
func wipe(t *testing.T, node *testNode) {
	t.Helper()
	check(t, os.RemoveAll(node.dir))
}

func TestWipedNodeIsRefusedAtStart(t *testing.T) {
	c := startedCluster(t, 3)
	c.announce("x")
	c.waitHandshakes()
	node := c.nodes[1]
	c.kill(node)
	wipe(t, node)
	wantError(t, c.tryStart(node), "wiped or replaced", "must not", "concordat cluster replace")
	if path := filepath.Join(node.dir, datadir.LogFile); exists(path) {
		store, err := logstore.Open(path, 0, &logstore.Watchdog{Deadline: time.Minute}, newMetrics().sync)
		check(t, err)
		defer store.Close()
		if last, err := store.LastIndex(); err != nil || last != 0 {
			t.Errorf("the refused node bootstrapped: last index %d, %v", last, err)
		}
	}
	c.announce("the majority continues")
}

// A wiped node that starts while its peers are down is detected by the first handshake, before it can vote.
func TestWipedNodeThatStartsAlone(t *testing.T) {
	c := startedCluster(t, 3)
	c.announce("x")
	c.waitHandshakes()
	for _, node := range c.nodes {
		c.kill(node)
	}
	wiped := c.nodes[0]
	wipe(t, wiped)
	c.start(wiped)
	c.start(c.nodes[1])
	err := receive(t, wiped.fatal)
	wantError(t, err, `node "n1" must not run`, "wiped or replaced", "concordat cluster replace")
	c.kill(wiped)
	c.start(c.nodes[2])
	c.announce("y")
	c.converged()
	if !announced(c.nodes[1].replica)["x"] {
		t.Error("an acknowledged command is lost")
	}
}

// Two clusters used the same addresses, and one node restarts with the data of the first cluster.
func TestNodeOfAnotherCluster(t *testing.T) {
	c := startedCluster(t, 3)
	c.announce("first cluster")
	c.converged()
	first := map[string]string{}
	for _, node := range c.nodes {
		c.kill(node)
		first[node.id], node.dir = node.dir, t.TempDir()
	}
	for _, node := range c.nodes {
		c.start(node)
	}
	c.announce("second cluster")
	c.converged()
	for _, node := range c.nodes {
		eventually(t, "cluster id on disk", func() bool { return node.replica.dir.Identity().ClusterID != "" })
	}
	stray := c.nodes[0]
	c.kill(stray)
	stray.dir = first[stray.id]
	c.mustNotRun(stray, `node "n1" must not run`, "belongs to cluster", "correct --peers or --data-dir")
	c.announce("the majority continues")
	for _, node := range c.nodes[1:] {
		select {
		case err := <-node.fatal:
			t.Errorf("%s was stopped by a node of another cluster: %v", node.id, err)
		default:
		}
		if announced(node.replica)["first cluster"] {
			t.Errorf("%s has entries of the other cluster", node.id)
		}
	}
}

// waitHandshakes waits until every node has recorded the incarnations of all its peers.
func (c *testCluster) waitHandshakes() {
	c.t.Helper()
	eventually(c.t, "handshakes between all nodes", func() bool {
		for _, node := range c.nodes {
			for _, p := range c.peers {
				if p.ID != node.id && node.replica.dir.Peer(p.ID).Incarnation == "" {
					return false
				}
			}
		}
		return true
	})
}
