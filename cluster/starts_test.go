package cluster

import (
	"encoding/json"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/cluster/datadir"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

// copyOf copies the data directory of a stopped node.
func copyOf(t *testing.T, node *testNode) string {
	t.Helper()
	to := t.TempDir()
	check(t, os.CopyFS(to, os.DirFS(node.dir)))
	return to
}

// recorded waits until all other nodes have recorded the last start of a node.
func (c *testCluster) recorded(node *testNode) {
	c.t.Helper()
	eventually.Within(c.t, waitLimit, "record of the start of "+node.id, func() bool {
		return !slices.ContainsFunc(c.nodes, func(other *testNode) bool {
			return other != node && other.replica.dir.Peer(node.id).Start != node.replica.dir.Identity().Starts.Count
		})
	})
}

// mustNotRun starts a node and expects it to fail, during or after Open, with an error that contains parts.
func (c *testCluster) mustNotRun(node *testNode, parts ...string) {
	c.t.Helper()
	err := c.tryStart(node)
	if err == nil {
		err = receive(c.t, node.fatal)
		c.kill(node)
	}
	wantError(c.t, err, parts...)
}

// A node is restored to a copy from before its last start. The only other running node lacks the commands
// acknowledged since then.
func TestOlderCopyIsRefused(t *testing.T) {
	withCluster(t, 3, func(t *testing.T, c *testCluster) {
		n1, n2, n3 := c.nodes[0], c.nodes[1], c.nodes[2]
		c.kill(n3)
		older := copyOf(t, n3)
		c.start(n3)
		c.recorded(n3)
		c.kill(n2)
		c.replicate("after the copy")
		c.kill(n1, n3)

		current := n3.dir
		n3.dir = older
		c.start(n2)
		c.mustNotRun(n3, `node "n3" must not run`, "older copy", "the data directory that it used last")
		if announced(n2.replica)["after the copy"] {
			t.Fatal("n2 was not behind: the test proves nothing")
		}
		n3.dir = current // as the error advises
		c.start(n3)
		c.replicate("later")
		if !announced(n2.replica)["after the copy"] {
			t.Error("an acknowledged command is lost")
		}
	})
}

// The node has not restarted since the copy was made, but its peers know that its log was longer.
func TestCopyOfARunningNodeIsRefused(t *testing.T) {
	withCluster(t, 3, func(t *testing.T, c *testCluster) {
		for _, older := range []*testNode{c.follower(), c.leader()} {
			c.kill(older)
			copied := copyOf(t, older)
			c.start(older)
			c.converged()
			running, err := json.Marshal(older.replica.dir.Identity())
			check(t, err)
			c.replicate("after the copy")
			older.replica.probeAll(true) // normally runs every minute
			c.kill(older)

			current := older.dir
			older.dir = copied
			// As if the copy had been made while the node ran.
			check(t, os.WriteFile(filepath.Join(copied, datadir.NodeFile), running, 0o600))
			c.mustNotRun(older, "older copy: its log ends with entry")
			older.dir = current
			c.start(older)
			c.replicate("later")
		}
	})
}

// All nodes are restored from copies made at different times. Together they could reuse a term and diverge, so
// the newest copy refuses the older ones. The test then recovers from the newest copy.
func TestAllNodesFromCopies(t *testing.T) {
	withCluster(t, 3, func(t *testing.T, c *testCluster) {
		var copies []string
		for _, node := range c.nodes {
			c.replicate("before the copy of " + node.id)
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
		c.mustNotRun(n1, "older copy", "concordat cluster replace")
		c.kill(newest)

		c.recoverFrom(newest)
		c.start(newest)
		for _, node := range []*testNode{n1, n2} {
			c.start(node)
			c.reports(node, "different timelines")
			c.kill(node)
			c.join(node)
			c.replicate("after the return of " + node.id)
		}
		if !announced(n2.replica)["@address-of-before the copy of n3"] {
			t.Error("a command in the newest copy was lost")
		}
	})
}

// TestCloneIsRefused starts a copy of a node while the original is running.
func TestCloneIsRefused(t *testing.T) {
	withCluster(t, 3, func(t *testing.T, c *testCluster) {
		n3 := c.nodes[2]
		c.kill(n3)
		clone := &testNode{id: n3.id, dir: copyOf(t, n3), address: newAddress()}
		c.start(n3)
		wantError(t, c.tryStart(clone), `node "n3" must not run`, `another process runs as node "n3"`, c.peers[2].Address)
		clone.config = func(cfg *Config) { cfg.Peers, cfg.Address = nil, clone.address } // as if the node had moved
		wantError(t, c.tryStart(clone), `another process runs as node "n3"`)
		c.replicate("y")
		c.kill(n3) // the original can still restart
		c.start(n3)
		c.replicate("z")
	})
}

// A peer that is down knows only an earlier start. Without its token, it could not tell this directory from a copy.
func TestStartsAreKeptForAPeerThatIsDown(t *testing.T) {
	withCluster(t, 3, func(t *testing.T, c *testCluster) {
		n1, n3 := c.nodes[0], c.nodes[2]
		known := n3.replica.dir.Peer(n1.id).StartID
		c.kill(n3, n1)
		c.start(n1)
		c.replicate("y")
		<-time.After(5 * time.Second)
		if starts := n1.replica.dir.Identity().Starts; !slices.Contains(starts.IDs, known) {
			t.Errorf("the starts %v lack %s", starts, known)
		}
	})
}
