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

// Followers answer heartbeats while a write takes longer than the leader's lease, so the leader stays.
func TestHeartbeatsWhileFollowersSync(t *testing.T) {
	const lease = time.Second
	c := newTestCluster(t, 3)
	var slow atomic.Pointer[string] // the leader whose followers' disks are slow; nil: none
	release := make(chan struct{})
	unblock := sync.OnceFunc(func() { slow.Store(nil); close(release) })
	defer unblock()
	for _, node := range c.nodes {
		node.config = func(cfg *Config) {
			cfg.Heartbeat, cfg.Election, cfg.Lease = lease, lease, lease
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
	start := time.Now()
	slow.Store(&leader.id)
	leader.replica.ProposeThen(announcement("slow"), 0, func(fsm.Result, error) {})

	eventually(t, "heartbeats answered for two leases", func() bool {
		running := leader.replica.raft.Load()
		if running.State() != raft.Leader || running.CurrentTerm() != term {
			t.Fatalf("the leader stepped down after %v", time.Since(start))
		}
		for _, node := range c.others(leader) {
			if !leader.replica.trans.LastAck(raft.ServerID(node.id), term).After(start.Add(2 * lease)) {
				return false
			}
		}
		return true
	})
	unblock()
	if after := c.announce("after").Term; after != term {
		t.Errorf("term %d after term %d", after, term)
	}
}

// A follower that times out although its leader is running increases its timeouts.
func TestTimeoutsGrow(t *testing.T) {
	c := newTestCluster(t, 3)
	const short = 10 * time.Millisecond // shorter than the leader's heartbeat interval
	c.nodes[2].config = func(cfg *Config) { cfg.Heartbeat, cfg.Election, cfg.Lease = short, short, short }
	c.start(c.nodes[0])
	c.start(c.nodes[1])
	c.announce("a leader")
	c.start(c.nodes[2])
	running := c.nodes[2].replica.raft.Load()
	eventually(t, "longer timeouts", func() bool {
		now := running.ReloadableConfig()
		return now.HeartbeatTimeout >= 2*short && now.ElectionTimeout >= 2*short
	})
}
