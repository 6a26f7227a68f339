//go:build linux && soak

package chaos

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"slices"

	"github.com/concordat-tx/concordat/cluster/datadir"
	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/cluster"
)

// replaceNode kills a node, deletes its data and runs 'cluster replace'. Then the node restarts as usual.
func replaceNode(c *testbed, f *fault) {
	kill(c, f)
	c.wipe(f.target)
	other := c.Nodes[(slices.Index(nodes, f.target)+1)%len(nodes)]
	p := c.startNode(f.target, f.target, append([]string{"cluster", "replace", f.target, other.RPC}, c.process(f.target).Args()[1:]...))
	f.effect = "its data is lost"
	f.heal = func() {
		c.awaitVoters(f.target, len(nodes))
		c.Kill(p)
		c.restartExited(f.target)
	}
}

// removeNode removes a running node. It returns with an empty directory and joins by itself.
func removeNode(c *testbed, f *fault) {
	c.expectExit(f.target)
	c.removeMember(f.target)
	f.effect = "removed"
	f.heal = func() {
		must(c.T, c.process(f.target).Stop(stopGrace))
		c.wipe(f.target)
		c.restartExited(f.target)
		c.awaitVoters(f.target, len(nodes))
	}
}

// grow adds two nodes on the target's host, and removes them again.
func grow(c *testbed, f *fault) {
	var added []*localcluster.Process
	for i := len(nodes) + 1; i <= len(nodes)+2; i++ {
		id := fmt.Sprint("n", i)
		at := func(port int) string { return fmt.Sprint(c.network.Host(f.target), ":", port+i) }
		peers := id + "=" + at(7100)
		for _, n := range c.Nodes {
			peers += "," + n.ID + "=" + n.Raft
		}
		added = append(added, c.startNode(id, f.target, []string{
			"server", "--peers", peers, "--id", id, "--data-dir", filepath.Join(c.Dir, id),
			"--listen", at(7000), "--raft-listen", at(7100), "--http-listen", at(7200),
		}))
	}
	c.awaitVoters(f.target, len(nodes)+2)
	f.effect = "five nodes vote"
	f.heal = func() {
		for _, p := range added {
			c.removeMember(p.Name)
			must(c.T, p.Stop(stopGrace))
			c.wipe(p.Name)
		}
	}
}

// startNode starts an additional process in the network namespace of host.
func (c *testbed) startNode(name, host string, args []string) *localcluster.Process {
	return c.startExtra(name, slices.Concat(c.network.Prefix(host), []string{c.binary}, args))
}

func (c *testbed) wipe(id string) {
	for _, name := range []string{datadir.NodeFile, datadir.PeersFile, datadir.LogFile, datadir.SnapshotsDir} {
		must(c.T, os.RemoveAll(filepath.Join(c.Dir, id, name)))
	}
}

func (c *testbed) removeMember(id string) {
	c.await(id+" is removed", cluster.Patience, func(ctx context.Context) error { // refused while another node is still starting
		_, err := c.Client.RemoveMember(ctx, &pb.RemoveMemberRequest{Node: id})
		return err
	})
	c.await(id+" may return", cluster.Patience, func(ctx context.Context) error {
		if _, err := c.Client.Reinstate(ctx, &pb.Revocation{Identity: "node/" + id}); rpc.ReasonOf(err) != rpc.ReasonNotFound {
			return err
		}
		return nil // an earlier try has succeeded
	})
}

// awaitVoters waits until a node has caught up with its leader and knows the given number of voters.
func (c *testbed) awaitVoters(id string, want int) {
	var committed uint64 // by the leader, when the node first followed it
	c.await(id+" has caught up", cluster.Patience, func(ctx context.Context) error {
		st, err := c.Client.Status(ctx, c.Nodes[slices.Index(nodes, id)].RPC)
		if committed == 0 && st.GetLeaderRpcAddress() != "" {
			leader, _ := c.Client.Status(ctx, "")
			committed = leader.GetCommitIndex()
		}
		voters := slices.DeleteFunc(st.GetNodes(), func(n *pb.NodeInfo) bool { return !n.GetVoter() })
		if err == nil && (len(voters) != want || committed == 0 || st.GetCommitIndex() < committed) {
			err = fmt.Errorf("%s knows %d voters at index %d, want %d at %d", id, len(voters), st.GetCommitIndex(), want, committed)
		}
		return err
	})
}
