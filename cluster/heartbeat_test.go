package cluster

import (
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

// Followers answer heartbeats while a write takes longer than the leader's lease, so the leader stays.
func TestHeartbeatsWhileFollowersSync(t *testing.T) {
	withNodes(t, 3, func(t *testing.T, c *testCluster) {
		lease := DefaultConfig().Heartbeat
		var fast atomic.Pointer[string] // if set, the disks of all other nodes are slow
		c.form(func(cfg *Config) {
			cfg.Disk = func(_, operation string, call func() error) error {
				if id := fast.Load(); id != nil && *id != cfg.NodeID && strings.HasPrefix(operation, "write") {
					<-time.After(4 * lease)
				}
				return call()
			}
		})
		leader := c.leader()
		start := time.Now()
		term := leader.term()
		fast.Store(&leader.id)
		leader.replica.ProposeThen(announcement("slow"), 0, func(fsm.Result, error) {})
		<-time.After(3 * lease)
		fast.Store(nil)
		for _, node := range c.others(leader) {
			if !leader.replica.trans.Progress(node.id, term).Sent.After(start.Add(2 * lease)) {
				t.Errorf("%s has not answered heartbeats for two leases", node.id)
			}
		}
		if after := c.announce("after").Term; after != term {
			t.Errorf("term %d after term %d", after, term)
		}
	})
}

// A follower that times out although its leader is running increases its timeouts.
func TestTimeoutsGrow(t *testing.T) {
	withNodes(t, 3, func(t *testing.T, c *testCluster) {
		const short = 10 * time.Millisecond // shorter than the leader's heartbeat interval
		c.form(nil)
		c.kill(c.nodes[2])
		c.nodes[2].config = func(cfg *Config) { cfg.Heartbeat, cfg.Election = short, short }
		c.announce("a leader")
		c.start(c.nodes[2])
		running := c.nodes[2].replica.raft.Load()
		eventually.Within(t, waitLimit, "longer timeouts", func() bool {
			now := running.ReloadableConfig()
			return now.HeartbeatTimeout >= 2*short && now.ElectionTimeout >= 2*short
		})
	})
}
