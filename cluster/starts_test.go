package cluster

import (
	"encoding/json"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"github.com/concordat-tx/concordat/cluster/datadir"
)

// copyOf copies the data directory of a node that does not run.
func copyOf(t *testing.T, node *testNode) string {
	t.Helper()
	to := t.TempDir()
	if err := os.CopyFS(to, os.DirFS(node.dir)); err != nil {
		t.Fatal(err)
	}
	return to
}

// recorded waits until all other nodes have recorded the last start of a node.
func (c *testCluster) recorded(node *testNode) {
	c.t.Helper()
	eventually(c.t, "record of the start of "+node.id, func() bool {
		return !slices.ContainsFunc(c.nodes, func(other *testNode) bool {
			return other != node && other.replica.dir.Peer(node.id).Start != node.replica.dir.Identity().Starts.Count
		})
	})
}

// mustNotRun starts a node, which refuses to start or ends itself with an error that says parts.
func (c *testCluster) mustNotRun(node *testNode, parts ...string) {
	c.t.Helper()
	err := c.tryStart(node)
	if err == nil {
		err = <-node.fatal
		c.kill(node)
	}
	wantError(c.t, err, parts...)
}

// TestOlderCopyIsRefused: a node gets back the data directory that it had before its
// last start. The only other node that runs lacks what was acknowledged since.
func TestOlderCopyIsRefused(t *testing.T) {
	c := startedCluster(t, 3)
	c.announce("before the copy")
	c.converged()
	n1, n2, n3 := c.nodes[0], c.nodes[1], c.nodes[2]
	c.kill(n3)
	older := copyOf(t, n3)
	c.start(n3)
	c.recorded(n3)
	c.kill(n2)
	c.announce("after the copy")
	c.converged()
	c.kill(n1)
	c.kill(n3)

	current := n3.dir
	n3.dir = older
	c.start(n2)
	c.mustNotRun(n3, `node "n3" must not run`, "older copy", "the data directory that it used last")
	if announced(n2.replica)["after the copy"] {
		t.Fatal("n2 was not behind: the test proves nothing")
	}
	n3.dir = current // what the error advises
	c.start(n3)
	c.announce("later")
	c.converged()
	if !announced(n2.replica)["after the copy"] {
		t.Error("an acknowledged command is lost")
	}
}

// TestCopyOfARunningNodeIsRefused: the node was not started since the copy was made, but
// the others know that its log was longer.
func TestCopyOfARunningNodeIsRefused(t *testing.T) {
	c := startedCluster(t, 3)
	c.announce("before the copy")
	c.converged()
	for _, older := range []*testNode{c.follower(), c.leader()} {
		c.kill(older)
		copied := copyOf(t, older)
		c.start(older)
		c.converged()
		running, err := json.Marshal(older.replica.dir.Identity())
		if err != nil {
			t.Fatal(err)
		}
		c.announce("after the copy")
		c.converged()
		older.replica.meetAll(true) // it does so every minute
		c.kill(older)

		current := older.dir
		older.dir = copied
		// As if the copy had been made while the node ran.
		if err := os.WriteFile(filepath.Join(copied, datadir.NodeFile), running, 0o600); err != nil {
			t.Fatal(err)
		}
		c.mustNotRun(older, "older copy: its log ends with entry")
		older.dir = current
		c.start(older)
		c.announce("later")
		c.converged()
	}
}

// TestAllNodesFromCopies: the copies were made one after the other. Together they could use
// a term twice and diverge, so each node refuses those before it. One copy is kept, as the
// error advises.
func TestAllNodesFromCopies(t *testing.T) {
	c := startedCluster(t, 3)
	var copies []string
	for _, node := range c.nodes {
		c.announce("before the copy of " + node.id)
		c.converged()
		c.kill(node)
		copies = append(copies, copyOf(t, node))
		c.start(node)
		c.converged()
		c.recorded(node)
	}
	for i, node := range c.nodes {
		c.kill(node)
		node.dir = copies[i]
	}
	n1, n2, newest := c.nodes[0], c.nodes[1], c.nodes[2]
	c.start(newest)
	c.mustNotRun(n1, "older copy", "if no majority of the nodes has newer data")
	c.kill(newest)

	if err := os.Remove(filepath.Join(newest.dir, datadir.PeersFile)); err != nil {
		t.Fatal(err)
	}
	c.start(newest)
	for _, node := range []*testNode{n1, n2} {
		node.dir = t.TempDir()
		c.start(node)
		c.announce("after the return of " + node.id)
		c.converged()
	}
	if !announced(n2.replica)["before the copy of n3"] {
		t.Error("what the newest copy has is lost")
	}
}

// TestCloneIsRefused starts a copy of a node beside it.
func TestCloneIsRefused(t *testing.T) {
	c := startedCluster(t, 3)
	c.announce("x")
	c.converged()
	n3 := c.nodes[2]
	c.kill(n3)
	clone := &testNode{id: n3.id, dir: copyOf(t, n3), address: newAddress()}
	c.start(n3)
	wantError(t, c.tryStart(clone), `node "n3" must not run`, `another process runs as node "n3"`, c.peers[2].Address)
	c.announce("y")
	c.converged()
	c.kill(n3) // it is as it was
	c.start(n3)
	c.announce("z")
	c.converged()
}
