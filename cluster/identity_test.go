package cluster

import (
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/concordat-tx/concordat/cluster/datadir"
	"github.com/concordat-tx/concordat/cluster/internal/logstore"
	"github.com/concordat-tx/concordat/cluster/internal/transport"
)

func TestWipedNodeIsRefusedAtStart(t *testing.T) {
	withCluster(t, 3, func(t *testing.T, c *testCluster) {
		node := c.nodes[1]
		c.kill(node)
		check(t, os.RemoveAll(node.dir))
		wantError(t, c.tryStart(node), "wiped or replaced", "must not", "concordat cluster replace")
		store, err := logstore.Open(filepath.Join(node.dir, datadir.LogFile), 0, &logstore.Watchdog{Deadline: time.Minute}, nil)
		check(t, err)
		defer store.Close()
		if last, err := store.LastIndex(); err != nil || last != 0 {
			t.Errorf("the refused node bootstrapped: last index %d, %v", last, err)
		}
		c.announce("the majority continues")
	})
}

// A wiped node that starts while its peers are down is detected by the first handshake, before it can vote.
func TestWipedNodeThatStartsAlone(t *testing.T) {
	withCluster(t, 3, func(t *testing.T, c *testCluster) {
		c.kill(c.nodes...)
		wiped := c.nodes[0]
		check(t, os.RemoveAll(wiped.dir))
		c.start(wiped, c.nodes[1])
		err := receive(t, wiped.fatal)
		wantError(t, err, `node "n1" must not run`, "wiped or replaced", "concordat cluster replace")
		c.kill(wiped)
		c.start(c.nodes[2])
		c.replicate("y")
		if !announced(c.nodes[1].replica)["x"] {
			t.Error("an acknowledged command is lost")
		}
	})
}

// Two clusters used the same addresses, and one node restarts with the data of the first cluster.
func TestNodeOfAnotherCluster(t *testing.T) {
	withCluster(t, 3, func(t *testing.T, c *testCluster) {
		c.replicate("first cluster")
		first := map[string]string{}
		for _, node := range c.nodes {
			c.kill(node)
			first[node.id] = node.dir
			node.dir = t.TempDir()
		}
		c.form(nil)
		stray := c.nodes[0]
		c.kill(stray)
		stray.dir = first[stray.id]
		c.start(stray)
		for _, node := range c.nodes {
			c.reports(node, "belongs to cluster", "correct --peers or --data-dir")
		}
		c.announce("the majority continues")
		for _, node := range c.nodes[1:] {
			if len(node.fatal) > 0 {
				t.Errorf("%s was stopped by a node of another cluster: %v", node.id, <-node.fatal)
			}
			if announced(node.replica)["first cluster"] {
				t.Errorf("%s has entries of the other cluster", node.id)
			}
		}
	})
}

// Only a refusal that concerns this node's own data or program stops it.
func TestRefusalsThatStopANode(t *testing.T) {
	for code, stops := range map[transport.RefusalCode]bool{
		transport.OtherIncarnation: true, transport.OlderCopy: true, transport.AlreadyRunning: true, transport.OlderRelease: true, transport.Removed: true,
		transport.NotReady: false, transport.UnknownNode: false, transport.OtherCluster: false,
	} {
		r := &Replica{fail: newFailure(hclog.NewNullLogger(), nil)}
		refused := &RefusedError{}
		refused.Code = code
		r.onRefused(refused)
		if stopped := r.fail.error() != nil; stopped != stops {
			t.Errorf("%s: stopped is %t", code, stopped)
		}
	}
}
