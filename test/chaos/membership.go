//go:build linux

package chaos

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"

	"github.com/concordat-tx/concordat/cluster/datadir"
	"github.com/concordat-tx/concordat/node/local"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// replaceNode kills a node, deletes its data and runs 'cluster replace'. Then the node restarts as usual.
func replaceNode(ctx context.Context, c *testbed, f *Fault) error {
	if err := errors.Join(kill(ctx, c, f), c.wipe(f.Target)); err != nil {
		return err
	}
	other := c.Nodes[(slices.Index(c.nodeNames(), f.Target)+1)%nodes]
	p := c.nodeProcess(f.Target, f.Target, append([]string{"cluster", "replace", f.Target, other.RPC}, c.process(f.Target).Args()[1:]...))
	f.setEffect("its data is lost")
	f.heal = func(ctx context.Context) error {
		return errors.Join(c.awaitVoters(ctx, f.Target, nodes), p.Kill(), c.restartExited(f.targets))
	}
	return p.Start()
}

// removeNode removes a running node. It returns with an empty directory and joins by itself.
func removeNode(ctx context.Context, c *testbed, f *Fault) error {
	c.expectExit(f.Target)
	f.setEffect("removed")
	f.heal = func(ctx context.Context) error {
		return errors.Join(c.process(f.Target).Stop(stopGrace), c.wipe(f.Target), c.restartExited(f.targets), c.awaitVoters(ctx, f.Target, nodes))
	}
	return c.removeMember(ctx, f.Target)
}

// grow adds two nodes on the target's host, and removes them again.
func grow(ctx context.Context, c *testbed, f *Fault) (err error) {
	var added []*local.Process
	for i := nodes + 1; i <= nodes+2; i++ {
		id, at := fmt.Sprint("n", i), func(port int) string { return fmt.Sprint(c.network.Host(f.Target), ":", port+i) }
		p := c.nodeProcess(id, f.Target, []string{
			"cluster", "join", c.Nodes[0].RPC, "--id", id, "--data-dir", filepath.Join(c.dir, id),
			"--listen", at(7000), "--raft-listen", at(7100), "--http-listen", at(7200),
		})
		added, err = append(added, p), errors.Join(err, p.Start())
	}
	f.setEffect("five nodes vote")
	f.heal = func(ctx context.Context) (err error) {
		for _, p := range added {
			err = errors.Join(err, c.removeMember(ctx, p.Name), p.Stop(stopGrace), c.wipe(p.Name))
		}
		return err
	}
	return errors.Join(err, c.awaitVoters(ctx, f.Target, nodes+2))
}

// nodeProcess returns an additional process in the network namespace of host.
func (c *testbed) nodeProcess(name, host string, args []string) *local.Process {
	line := slices.Concat(c.network.Prefix(host), []string{c.Binary}, args)
	return local.NewProcess(name, line[0], c.dir, line[1:], nil)
}

func (c *testbed) wipe(id string) (err error) {
	for _, name := range []string{datadir.NodeFile, datadir.PeersFile, datadir.LogFile, datadir.SnapshotsDir} {
		err = errors.Join(err, os.RemoveAll(filepath.Join(c.dir, id, name)))
	}
	return err
}

func (c *testbed) removeMember(ctx context.Context, id string) error {
	return poll(ctx, readyTimeout, func(ctx context.Context) error { // refused while another node is still starting
		_, err := c.Client.RemoveMember(ctx, &pb.RemoveMemberRequest{Node: id})
		return err
	})
}

// awaitVoters waits until a node has caught up with its leader and knows the given number of voters.
func (c *testbed) awaitVoters(ctx context.Context, id string, want int) error {
	var committed uint64 // by the leader, when the node first followed it
	return poll(ctx, readyTimeout, func(ctx context.Context) error {
		st, err := c.Client.Status(ctx, c.Nodes[slices.Index(c.nodeNames(), id)].RPC)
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
