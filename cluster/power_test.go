package cluster

import (
	"errors"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/fsm"
)

// stallingDisk stalls one write of log entries.
type stallingDisk struct {
	armed   atomic.Bool
	stalled chan struct{} // receives when the write has started
	result  chan error    // ends the write; with an error, nothing is written, as when the power fails
}

// stallingDisks gives each node a stallingDisk, and forms the cluster.
func (c *testCluster) stallingDisks() map[string]*stallingDisk {
	disks := map[string]*stallingDisk{}
	c.form(func(cfg *Config) {
		d := &stallingDisk{stalled: make(chan struct{}, 1), result: make(chan error, 1)}
		disks[cfg.NodeID] = d
		cfg.Disk = func(_, operation string, call func() error) error {
			if operation == "write log entries" && d.armed.CompareAndSwap(true, false) {
				d.stalled <- struct{}{}
				if err := <-d.result; err != nil {
					return err
				}
			}
			return call()
		}
	})
	return disks
}

// proposeStalled proposes a command whose write stalls at the leader, and gives the cluster time to commit it.
func (c *testCluster) proposeStalled(leader *testNode, d *stallingDisk, id string) (acknowledged *atomic.Bool) {
	acknowledged = new(atomic.Bool)
	d.armed.Store(true)
	leader.replica.ProposeThen(announcement(id), 0, func(_ fsm.Result, err error) { acknowledged.Store(err == nil) })
	receive(c.t, d.stalled)
	<-time.After(diskDeadline / 4)
	return acknowledged
}

// The leader loses power while it writes an entry, and the nodes that have received the entry stay down if a quorum
// remains without them. Nobody may have applied the entry.
func TestPowerFailsDuringTheLeadersWrite(t *testing.T) {
	for _, tc := range []struct {
		name     string
		nodes    int
		change   func(c *testCluster)
		received int // other nodes that get the entry during the leader's write
	}{
		{"one voter", 1, func(*testCluster) {}, 0},
		{"one voter and a learner", 1, func(c *testCluster) {
			learner := c.newNode("n2")
			c.addLearner(learner)
			c.nodes[0].replica.changing <- struct{}{} // prevents the promotion
			c.start(learner)
			go func(r *Replica) { <-r.alive.Done(); <-r.changing }(c.nodes[0].replica)
		}, 0},
		{"grown to two voters", 1, func(c *testCluster) { c.join(c.newNode("n2")) }, 1},
		{"shrunk to one voter", 2, func(c *testCluster) {
			removed := c.follower()
			check(c.t, c.remove(removed, false))
			c.kill(removed)
			c.nodes = c.others(nil)
		}, 0},
		{"three voters", 3, func(*testCluster) {}, 2},
		{"three voters, one down", 3, func(c *testCluster) { c.kill(c.follower()) }, 1},
	} {
		t.Run(tc.name, func(t *testing.T) {
			withNodes(t, tc.nodes, func(t *testing.T, c *testCluster) {
				disks := c.stallingDisks()
				tc.change(c)
				c.replicate("before")
				leader := c.leader()
				index := leader.replica.Status().LastIndex + 1
				voters := len(leader.replica.voters())
				acknowledged := c.proposeStalled(leader, disks[leader.id], "y")
				var holders []*testNode
				for _, node := range c.others(nil) {
					if announced(node.replica)["y"] {
						t.Errorf("%s has applied an entry that the leader has not written", node.id)
					}
					if node != leader && node.replica.Status().LastIndex == index {
						holders = append(holders, node)
					}
				}
				if len(holders) != tc.received {
					t.Errorf("%d nodes have received the entry during the leader's write, want %d", len(holders), tc.received)
				}

				disks[leader.id].result <- syscall.EIO
				if err := receive(t, leader.fatal); !errors.Is(err, syscall.EIO) {
					t.Errorf("the leader exits with %v", err)
				}
				<-time.After(time.Second) // a failed write must not release the followers' acknowledgements
				c.kill(c.nodes...)
				for _, node := range c.nodes {
					if voters < 3 || node != holders[0] {
						c.start(node)
					}
				}
				c.replicate("after")
				if state := announced(c.leader().replica); !state["before"] || acknowledged.Load() && !state["y"] {
					t.Errorf("an acknowledged entry is lost: the state has %v", state)
				}
			})
		})
	}
}

// The entry that leaves the leader as the only voter commits with the leader's copy alone.
func TestLastRemovalIsWrittenFirst(t *testing.T) {
	withNodes(t, 2, func(t *testing.T, c *testCluster) {
		disks := c.stallingDisks()
		leader := c.leader().replica
		d := disks[leader.cfg.NodeID]
		before := leader.committed()
		removed, _ := find(before.members, c.follower().id)
		d.armed.Store(true)
		done := make(chan error, 1)
		go func() { done <- leader.remove(limited(t), before, removed) }()
		receive(t, d.stalled)
		index := leader.Status().CommitIndex
		<-time.After(time.Second)
		if s := leader.Status(); s.CommitIndex != index || len(s.Members) != 2 {
			t.Errorf("the removal took effect before it was written: %+v", s)
		}
		d.result <- nil
		check(t, receive(t, done))
	})
}

// A leader is deposed while it writes an entry that no other node has. The write must not outlast its replacement.
func TestDeposedDuringTheWrite(t *testing.T) {
	withNodes(t, 3, func(t *testing.T, c *testCluster) {
		disks := c.stallingDisks()
		old := c.leader()
		c.isolate(old, true)
		c.proposeStalled(old, disks[old.id], "y")
		c.announce("z")
		c.isolate(old, false)
		<-time.After(time.Second)
		disks[old.id].result <- nil
		c.converged()
		c.kill(old)
		c.start(old)
		c.replicate("after")
		if announced(old.replica)["y"] {
			t.Error("the entry of the deposed leader was applied")
		}
	})
}
