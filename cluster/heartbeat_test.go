package cluster

import (
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/concordat-tx/concordat/fsm"
)

// TestHeartbeatsWhileFollowersSync: followers whose disks take longer than the
// leader's lease for a write still answer heartbeats, so the leader stays.
func TestHeartbeatsWhileFollowersSync(t *testing.T) {
	const lease = time.Second
	c := newTestCluster(t, 3)
	var slow atomic.Pointer[string] // the leader whose followers' disks are slow; nil: none
	release := make(chan struct{})
	end := sync.OnceFunc(func() { slow.Store(nil); close(release) })
	defer end()
	for _, node := range c.nodes {
		node.config = func(cfg *Config) {
			cfg.Heartbeat, cfg.Election, cfg.Lease = lease, lease, lease
			cfg.TransportTimeout = time.Minute
			cfg.Disk = func(_, operation string, call func() error) error {
				if leader := slow.Load(); leader != nil && *leader != node.id && strings.HasPrefix(operation, "write") {
					<-release
				}
				return call()
			}
		}
		c.start(node)
	}
	c.announce("before")
	c.converged()
	leader := c.leader()
	term := leader.replica.raft.Load().CurrentTerm()
	began := time.Now()
	slow.Store(&leader.id)
	leader.replica.ProposeThen(announcement("slow"), 0, func(fsm.Result, error) {})

	eventually(t, "heartbeats answered for two leases", func() bool {
		running := leader.replica.raft.Load()
		if running.State() != raft.Leader || running.CurrentTerm() != term {
			t.Fatalf("the leader stepped down after %v", time.Since(began))
		}
		for _, node := range c.others(leader) {
			if !leader.replica.trans.LastAck(raft.ServerID(node.id), term).After(began.Add(2 * lease)) {
				return false
			}
		}
		return true
	})
	end()
	if after := c.announce("after").Term; after != term {
		t.Errorf("term %d after term %d", after, term)
	}
}

// TestTimeoutsGrow: a follower that stands for election although its leader runs
// waits longer the next time.
func TestTimeoutsGrow(t *testing.T) {
	c := newTestCluster(t, 3)
	const hasty = 10 * time.Millisecond // less than the pause between two heartbeats of the others
	c.nodes[2].config = func(cfg *Config) { cfg.Heartbeat, cfg.Election, cfg.Lease = hasty, hasty, hasty }
	c.start(c.nodes[0])
	c.start(c.nodes[1])
	c.announce("a leader")
	c.start(c.nodes[2])
	running := c.nodes[2].replica.raft.Load()
	eventually(t, "longer timeouts", func() bool {
		now := running.ReloadableConfig()
		return now.HeartbeatTimeout >= 2*hasty && now.ElectionTimeout >= 2*hasty
	})
}
