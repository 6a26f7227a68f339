package cluster

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/concordat-tx/concordat/cluster/datadir"
	"github.com/concordat-tx/concordat/fsm"
)

func TestSnapshotAndRestartGiveTheSameState(t *testing.T) {
	c := newTestCluster(t, 1)
	node := c.nodes[0]
	node.config = func(cfg *Config) { cfg.TrailingLogs = 2 }
	c.start(node)
	for i := range 20 {
		c.announce(fmt.Sprintf("node-%d", i))
	}
	snapshot(t, node)
	if node.replica.Status().SnapshotIndex == 0 {
		t.Fatal("no snapshot")
	}
	index, hash := node.replica.StateHash()
	closed := node.replica
	c.kill(node)
	if _, err := closed.Propose(t.Context(), announcement("late")); ProposalStatusOf(err) != NotApplied {
		t.Errorf("after Close: %v (%v)", err, ProposalStatusOf(err))
	}

	// No leadership runs this time, so nothing is added to the state.
	r, err := Open(c.config(node))
	if err != nil {
		t.Fatal(err)
	}
	defer r.Close(t.Context())
	if err := r.WaitApplied(t.Context(), index); err != nil {
		t.Fatal(err)
	}
	gotIndex, gotHash := r.StateHash()
	if gotIndex != index || gotHash != hash {
		t.Errorf("state %d %s, was %d %s", gotIndex, gotHash, index, hash)
	}
	if s := r.Status(); s.SnapshotInstalls != 0 {
		t.Errorf("the node's own snapshot counts as installed: %+v", s)
	}
}

func TestSnapshotIsTakenInTime(t *testing.T) {
	c := newTestCluster(t, 1)
	node := c.nodes[0]
	node.config = func(cfg *Config) { cfg.SnapshotThreshold, cfg.SnapshotInterval = 16, 5*time.Millisecond }
	c.start(node)
	for i := 0; node.replica.Status().SnapshotIndex < 16; i++ {
		c.announce(fmt.Sprintf("node-%d", i))
	}
}

// Raft's own timer would never end in a node that is restarted again and again.
func TestRestartedNodeTakesASnapshot(t *testing.T) {
	c := newTestCluster(t, 1)
	node := c.nodes[0]
	node.config = func(cfg *Config) { cfg.SnapshotThreshold, cfg.SnapshotInterval = 16, 24*time.Hour }
	c.start(node)
	for i := range 10 {
		c.announce(fmt.Sprintf("node-%d", i))
	}
	c.kill(node)
	c.start(node)
	for i := range 10 {
		c.announce(fmt.Sprintf("more-%d", i))
	}
	eventually(t, "snapshot", func() bool { return node.replica.Status().SnapshotIndex > 16 })
}

// A snapshot for which there is no room is not begun, since it would take the
// log's: the node goes on, and takes one when there is.
func TestNoSnapshotWithoutRoom(t *testing.T) {
	c := startedCluster(t, 1)
	node := c.nodes[0]
	for i := range 20 {
		c.announce(fmt.Sprintf("node-%d", i))
	}
	disk := datadir.Space{Free: 2200, Total: 100_000} // the log keeps 2,000, and the snapshot has more than 200
	var mu sync.Mutex
	node.replica.machine.space = func() (datadir.Space, error) {
		mu.Lock()
		defer mu.Unlock()
		return disk, nil
	}
	if err := node.replica.raft.Load().Snapshot().Error(); err == nil || !strings.Contains(err.Error(), "are the log's") {
		t.Fatalf("a snapshot without room: %v", err)
	}
	c.announce("goes on")
	if s := node.replica.Status(); s.SnapshotIndex != 0 {
		t.Errorf("status %+v", s)
	}
	mu.Lock()
	disk.Free = 20_000
	mu.Unlock()
	snapshot(t, node)
	if node.replica.Status().SnapshotIndex == 0 {
		t.Error("no snapshot with room")
	}
}

// A follower that got a snapshot goes on behind it, and starts again. Nothing
// of what it had before is left in its log: a part of that may be what no
// majority ever had.
func TestLaggardRestartsAfterItGotASnapshot(t *testing.T) {
	c := newTestCluster(t, 3)
	for _, node := range c.nodes {
		node.config = func(cfg *Config) { cfg.TrailingLogs = 4 }
		c.start(node)
	}
	for i := range 10 {
		c.announce(fmt.Sprintf("before-%d", i))
	}
	lag := c.follower()
	c.kill(lag)
	for i := range 30 {
		c.announce(fmt.Sprintf("node-%d", i))
	}
	for _, node := range c.nodes {
		if node != lag {
			snapshot(t, node)
		}
	}
	c.start(lag)
	eventually(t, "install in the status", func() bool { return lag.replica.Status().SnapshotInstalls > 0 })
	// Raft empties the log only once the state is restored.
	eventually(t, "empty or younger log", func() bool {
		first, err := lag.replica.logs.FirstIndex()
		if err != nil {
			t.Fatal(err)
		}
		return first == 0 || first >= 30
	})
	c.announce("behind the snapshot")
	c.converged()
	c.kill(lag)
	if err := c.tryStart(lag); err != nil {
		t.Fatal(err)
	}
	c.announce("after the restart")
	c.converged()
}

func TestStatus(t *testing.T) {
	c := startedCluster(t, 3)
	c.announce("x")
	eventually(t, "agreement about the leader", func() bool {
		leader, agreed := c.leader(), true
		for _, node := range c.nodes {
			s := node.replica.Status()
			agreed = agreed && s.LeaderID == leader.id && s.LeaderAddress == leader.address &&
				node.replica.LeaderID() == leader.id && (s.Leading != nil) == (node == leader) && s.LastContact >= 0
		}
		return agreed
	})
	c.converged()
	for _, node := range c.nodes {
		s := node.replica.Status()
		if s.NodeID != node.id || s.Incarnation == "" || s.ClusterID == "" || len(s.Members) != 3 ||
			s.LastIndex < s.AppliedIndex || s.CommitIndex < s.AppliedIndex || s.Term == 0 {
			t.Errorf("%s: %+v", node.id, s)
		}
		space, err := node.replica.DiskSpace()
		if err != nil || space.Free == 0 || space.FreePercent() <= 0 || space.FreePercent() > 100 {
			t.Errorf("disk space %+v, %v", space, err)
		}
	}
}

func TestTransferAtShutdown(t *testing.T) {
	c := startedCluster(t, 3)
	c.announce("x")
	if err := c.follower().replica.TransferLeadership(t.Context()); err != nil {
		t.Errorf("a follower has nothing to transfer: %v", err)
	}
	eventually(t, "transfer", func() bool {
		old := c.leader()
		if err := old.replica.TransferLeadership(t.Context()); err != nil {
			t.Logf("transfer: %v", err)
			return false
		}
		return old.replica.Status().Role != raft.Leader.String()
	})
	c.announce("y")
}

// TestCloseWaitsForTheDisk: Raft is writing when the replica is closed and its time is up. The file
// is not closed before the write has ended.
func TestCloseWaitsForTheDisk(t *testing.T) {
	c := newTestCluster(t, 1)
	node := c.nodes[0]
	var slow atomic.Bool
	writing, release := make(chan struct{}, 1), make(chan struct{})
	node.config = func(cfg *Config) {
		cfg.Disk = func(_, operation string, call func() error) error {
			if strings.HasPrefix(operation, "write") && slow.CompareAndSwap(true, false) {
				writing <- struct{}{}
				<-release
			}
			return call()
		}
	}
	c.start(node)
	c.announce("x")
	slow.Store(true)
	node.replica.ProposeThen(announcement("y"), 0, func(fsm.Result, error) {})
	<-writing
	node.stop()
	late, cancel := context.WithCancel(t.Context())
	cancel()
	closed := make(chan error, 1)
	go func() { closed <- node.replica.Close(late) }()
	eventually(t, "end of Raft", func() bool { return node.replica.raft.Load().State() == raft.Shutdown })
	close(release)
	if err := <-closed; err != nil {
		t.Error(err)
	}
}

// A second transfer would look like one that is stuck, which ends the process.
func TestOneTransferAtATime(t *testing.T) {
	c := newTestCluster(t, 3)
	for _, node := range c.nodes {
		node.config = func(cfg *Config) { cfg.Election = 2 * time.Second } // a transfer to a node that is cut off takes as long
		c.start(node)
	}
	c.announce("x")
	leader := c.leader()
	cutOff := c.others(leader)[0]
	c.isolate(cutOff, true)
	first := make(chan error, 1)
	go func() { first <- leader.replica.TransferLeadershipTo(context.Background(), cutOff.id) }()
	eventually(t, "transfer", func() bool {
		return errors.Is(leader.replica.raft.Load().Barrier(0).Error(), raft.ErrLeadershipTransferInProgress)
	})
	err := leader.replica.TransferLeadershipTo(context.Background(), cutOff.id)
	if !errors.Is(err, raft.ErrLeadershipTransferInProgress) {
		t.Errorf("the second transfer: %v", err)
	}
	select {
	case <-first:
		t.Error("the second transfer waited for the first one")
	default:
		<-first
	}
}

func TestDirectoryInUse(t *testing.T) {
	c := startedCluster(t, 1)
	_, err := Open(c.config(&testNode{id: "n1", dir: c.nodes[0].dir, address: newAddress()}))
	wantError(t, err, "in use by another process", c.nodes[0].dir)
}

// TestDirectoryIsFreeSoon: what is left of a process that was killed may hold
// its lock a little longer than its next process needs to start.
func TestDirectoryIsFreeSoon(t *testing.T) {
	c := startedCluster(t, 1)
	n := c.nodes[0]
	c.kill(n)
	d, err := datadir.Open(n.dir, n.id)
	if err != nil {
		t.Fatal(err)
	}
	freed := make(chan error, 1)
	time.AfterFunc(50*time.Millisecond, func() { freed <- d.Close() })
	c.start(n)
	if err := <-freed; err != nil {
		t.Error(err)
	}
	c.announce("x")
}

func TestDirectoryOfAnotherNode(t *testing.T) {
	c := startedCluster(t, 3)
	c.announce("x")
	n1, n2 := c.nodes[0], c.nodes[1]
	c.kill(n1)
	c.kill(n2)
	n1.dir, n2.dir = n2.dir, n1.dir
	wantError(t, c.tryStart(n1), `belongs to node "n2"`, "--id n2")
}

func TestModesOfFiles(t *testing.T) {
	c := startedCluster(t, 3)
	c.announce("x")
	c.converged()
	for _, name := range []string{datadir.NodeFile, datadir.PeersFile, datadir.LogFile, datadir.LockFile} {
		eventually(t, name, func() bool { _, err := os.Stat(filepath.Join(c.nodes[0].dir, name)); return err == nil })
		info, err := os.Stat(filepath.Join(c.nodes[0].dir, name))
		if err != nil {
			t.Fatal(err)
		}
		if info.Mode().Perm() != 0o600 {
			t.Errorf("%s has mode %v", name, info.Mode().Perm())
		}
	}
}

func TestOtherPeersAtRestart(t *testing.T) {
	c := startedCluster(t, 1)
	c.announce("x")
	node := c.nodes[0]
	c.kill(node)
	node.config = func(cfg *Config) {
		cfg.Peers = append([]Peer{{"n9", newAddress()}}, cfg.Peers...)
	}
	c.start(node) // the log's members count, so it leads alone
	c.announce("y")
	if members := node.replica.Status().Members; len(members) != 1 || members[0].ID != "n1" {
		t.Errorf("members %v", members)
	}
}

func wantError(t *testing.T, err error, parts ...string) {
	t.Helper()
	if err == nil {
		t.Fatalf("no error; should say %q", parts)
	}
	for _, part := range parts {
		if !strings.Contains(err.Error(), part) {
			t.Errorf("error %q does not say %q", err, part)
		}
	}
}
