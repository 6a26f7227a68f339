package cluster

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/concordat-tx/concordat/cluster/datadir"
	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

func TestSnapshotAndRestartGiveTheSameState(t *testing.T) {
	withNodes(t, 1, func(t *testing.T, c *testCluster) {
		c.form(func(cfg *Config) { cfg.TrailingLogs = 2 })
		node := c.nodes[0]
		c.announceMany(20)
		snapshot(t, node)
		index, hash := node.replica.StateHash()
		closed := node.replica
		c.kill(node)
		if _, err := closed.Propose(limited(t), announcement("late")); !NotApplied(err) {
			t.Errorf("after Close: %v", err)
		}

		// No leadership runs this time, so nothing is added to the state.
		r, err := Open(c.config(node))
		check(t, err)
		defer r.Close(limited(t))
		check(t, r.WaitApplied(limited(t), index))
		gotIndex, gotHash := r.StateHash()
		if gotIndex != index || gotHash != hash {
			t.Errorf("state %d %s, was %d %s", gotIndex, gotHash, index, hash)
		}
		if s := r.Status(); s.SnapshotInstalls != 0 {
			t.Errorf("the node's own snapshot counts as installed: %+v", s)
		}
	})
}

func TestPeriodicSnapshot(t *testing.T) {
	withNodes(t, 1, func(t *testing.T, c *testCluster) {
		c.form(func(cfg *Config) { cfg.SnapshotThreshold, cfg.SnapshotInterval = 16, 5*time.Millisecond })
		node := c.nodes[0]
		eventually.Within(t, waitLimit, "snapshot", func() bool {
			c.announce("x")
			return node.replica.Status().SnapshotIndex >= 16
		})
	})
}

// Raft's snapshot timer would never fire on a node that restarts often.
func TestRestartedNodeTakesASnapshot(t *testing.T) {
	withNodes(t, 1, func(t *testing.T, c *testCluster) {
		c.form(func(cfg *Config) { cfg.SnapshotThreshold, cfg.SnapshotInterval = 16, 24*time.Hour })
		node := c.nodes[0]
		c.announceMany(10)
		c.kill(node)
		c.start(node)
		c.announceMany(10)
		eventually.Within(t, waitLimit, "snapshot", func() bool { return node.replica.Status().SnapshotIndex >= 16 })
	})
}

// A node skips a snapshot that would use the log's reserved disk space, and takes it once space is available.
func TestNoSnapshotOnFullDisk(t *testing.T) {
	withCluster(t, 1, func(t *testing.T, c *testCluster) {
		node := c.nodes[0]
		c.announceMany(20)
		disk := datadir.Space{Free: 2200, Total: 100_000} // 2,000 are reserved; the snapshot needs more than 200
		node.replica.machine.space = func() (datadir.Space, error) { return disk, nil }
		wantError(t, node.replica.raft.Load().Snapshot().Error(), "reserved for the log")
		c.announce("still running")
		if s := node.replica.Status(); s.SnapshotIndex != 0 {
			t.Errorf("status %+v", s)
		}
		disk.Free = 20_000
		snapshot(t, node)
	})
}

// A follower that installed a snapshot keeps replicating and can restart. Its log keeps none of its earlier
// entries, which may never have been committed.
func TestRestartAfterSnapshotInstall(t *testing.T) {
	withNodes(t, 3, func(t *testing.T, c *testCluster) {
		c.form(func(cfg *Config) { cfg.TrailingLogs = 4 })
		c.announceMany(10)
		lag := c.follower()
		c.kill(lag)
		c.announceMany(30)
		for _, node := range c.others(lag) {
			snapshot(t, node)
		}
		c.start(lag)
		eventually.Within(t, waitLimit, "install in the status", func() bool { return lag.replica.Status().SnapshotInstalls > 0 })
		// Raft empties the log only once the state is restored.
		eventually.Within(t, waitLimit, "removal of the old entries", func() bool {
			first, err := lag.replica.logs.FirstIndex()
			check(t, err)
			return first == 0 || first >= 30
		})
		c.replicate("after the snapshot")
		c.kill(lag)
		c.start(lag)
		c.replicate("after the restart")
	})
}

func TestStatus(t *testing.T) {
	withCluster(t, 3, func(t *testing.T, c *testCluster) {
		leader := c.leader()
		for _, node := range c.nodes {
			s := node.replica.Status()
			if s.LeaderID != leader.id || node.replica.LeaderID() != leader.id || (s.Leading != nil) != (node == leader) || s.LastContact < 0 {
				t.Errorf("%s does not report %s as the leader: %+v", node.id, leader.id, s)
			}
			if s.NodeID != node.id || s.Incarnation == "" || s.ClusterID == "" || len(s.Members) != 3 ||
				s.LastIndex < s.AppliedIndex || s.CommitIndex < s.AppliedIndex || s.Term == 0 {
				t.Errorf("%s: %+v", node.id, s)
			}
			space, err := node.replica.DiskSpace()
			if err != nil || space.Free == 0 || space.FreePercent() <= 0 || space.FreePercent() > 100 {
				t.Errorf("disk space %+v, %v", space, err)
			}
		}
	})
}

// Close does not close the log during a write, even if its context is done.
func TestCloseWaitsForTheDisk(t *testing.T) {
	withNodes(t, 1, func(t *testing.T, c *testCluster) {
		node := c.nodes[0]
		var slow atomic.Bool
		writing := make(chan struct{}, 1)
		release := make(chan struct{})
		node.config = func(cfg *Config) {
			cfg.Disk = func(_, operation string, call func() error) error {
				if strings.HasPrefix(operation, "write") && slow.CompareAndSwap(true, false) {
					writing <- struct{}{}
					<-release
				}
				return call()
			}
		}
		c.form(nil)
		slow.Store(true)
		node.replica.ProposeThen(announcement("y"), 0, func(fsm.Result, error) {})
		receive(t, writing)
		node.stop()
		canceled, cancel := context.WithCancel(limited(t))
		cancel()
		closed := make(chan error, 1)
		go func() { closed <- node.replica.Close(canceled) }()
		eventually.Within(t, waitLimit, "end of Raft", func() bool { return node.replica.raft.Load().State() == raft.Shutdown })
		close(release)
		check(t, receive(t, closed))
	})
}

// A concurrent transfer is rejected. It would look like a stuck transfer, which exits the process.
func TestOneTransferAtATime(t *testing.T) {
	withCluster(t, 3, func(t *testing.T, c *testCluster) {
		leader := c.leader()
		cutOff := c.others(leader)[0]
		c.isolate(cutOff, true)
		c.announce("y") // the transfer now waits an election timeout for its target to catch up
		first := make(chan error, 1)
		r := leader.replica
		go func() { first <- r.TransferLeadershipTo(context.Background(), cutOff.id) }()
		eventually.Within(t, waitLimit, "transfer", func() bool {
			return errors.Is(leader.replica.raft.Load().Barrier(0).Error(), raft.ErrLeadershipTransferInProgress)
		})
		err := leader.replica.TransferLeadershipTo(context.Background(), cutOff.id)
		if !errors.Is(err, raft.ErrLeadershipTransferInProgress) {
			t.Errorf("the second transfer: %v", err)
		}
		if len(first) > 0 {
			t.Error("the second transfer waited for the first one")
		}
		c.kill(leader)
		_ = receive(t, first)
	})
}

func TestDirectoryInUse(t *testing.T) {
	withCluster(t, 1, func(t *testing.T, c *testCluster) {
		_, err := Open(c.config(&testNode{id: "n1", dir: c.nodes[0].dir, address: newAddress()}))
		wantError(t, err, "in use by another process", c.nodes[0].dir)
	})
}

// A killed process may still hold the lock when its successor starts.
func TestOpenWaitsForTheLock(t *testing.T) {
	withCluster(t, 1, func(t *testing.T, c *testCluster) {
		n := c.nodes[0]
		c.kill(n)
		d, err := datadir.Open(n.dir, n.id)
		check(t, err)
		freed := make(chan error, 1)
		time.AfterFunc(50*time.Millisecond, func() { freed <- d.Close() })
		c.start(n)
		check(t, <-freed)
		c.announce("x")
	})
}

func TestDirectoryOfAnotherNode(t *testing.T) {
	withCluster(t, 3, func(t *testing.T, c *testCluster) {
		n1, n2 := c.nodes[0], c.nodes[1]
		c.kill(n1, n2)
		n1.dir, n2.dir = n2.dir, n1.dir
		wantError(t, c.tryStart(n1), `belongs to node "n2"`, "--id n2")
	})
}

func TestFileModes(t *testing.T) {
	withCluster(t, 3, func(t *testing.T, c *testCluster) {
		for _, name := range []string{datadir.NodeFile, datadir.PeersFile, datadir.LogFile, datadir.LockFile} {
			info, err := os.Stat(filepath.Join(c.nodes[0].dir, name))
			check(t, err)
			if info.Mode().Perm() != 0o600 {
				t.Errorf("%s has mode %v", name, info.Mode().Perm())
			}
		}
	})
}

func TestOtherPeersAtRestart(t *testing.T) {
	withCluster(t, 1, func(t *testing.T, c *testCluster) {
		node := c.nodes[0]
		c.kill(node)
		node.config = func(cfg *Config) {
			cfg.Peers = append([]Peer{{"n9", newAddress()}}, cfg.Peers...)
		}
		c.start(node) // the log's members take precedence, so the node leads alone
		c.announce("y")
		if members := node.replica.Status().Members; len(members) != 1 || members[0].ID != "n1" {
			t.Errorf("members %v", members)
		}
	})
}

func wantError(t *testing.T, err error, parts ...string) {
	t.Helper()
	if err == nil {
		t.Fatalf("got no error, want one containing %q", parts)
	}
	for _, part := range parts {
		if !strings.Contains(err.Error(), part) {
			t.Errorf("error %q does not contain %q", err, part)
		}
	}
}
