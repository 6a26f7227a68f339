package cluster

import (
	"context"
	"fmt"
	"net"
	"sync/atomic"
	"syscall"
	"testing"
	"time"
)

// longTimeout is longer than what a test waits for, unless several nodes stood for
// election at once and none was elected: then only this timeout ends the term.
const longTimeout = 20 * time.Second

// unhurried is for a busy machine: the leader steps down if it is not answered for Lease, which
// cannot be changed later, and it is probed for Heartbeat.
func unhurried(cfg *Config) {
	cfg.Heartbeat, cfg.Election, cfg.Lease = 2*time.Second, 2*time.Second, 2*time.Second
}

// raiseTimeouts raises those of the running nodes to longTimeout.
func (c *testCluster) raiseTimeouts() {
	c.t.Helper()
	for _, node := range c.nodes {
		running := node.replica.raft.Load()
		now := running.ReloadableConfig()
		now.HeartbeatTimeout, now.ElectionTimeout = longTimeout, longTimeout
		if err := running.ReloadConfig(now); err != nil {
			c.t.Fatal(err)
		}
	}
	c.announce("long timeouts")
	c.converged()
}

// others are the nodes that do not lead.
func (c *testCluster) others(leader *testNode) (list []*testNode) {
	for _, node := range c.nodes {
		if node != leader {
			list = append(list, node)
		}
	}
	return list
}

// TestKilledLeaderIsSucceededAtOnce, since its connections closed.
func TestKilledLeaderIsSucceededAtOnce(t *testing.T) {
	for _, size := range []int{3, 5} {
		t.Run(fmt.Sprint(size, " nodes"), func(t *testing.T) {
			c := newTestCluster(t, size)
			for _, node := range c.nodes {
				node.config = unhurried
				c.start(node)
			}
			before := c.announce("before").Term
			c.raiseTimeouts()
			c.kill(c.leader())
			killed := time.Now()
			eventually(t, "an election", func() bool {
				for _, node := range c.nodes {
					if node.replica != nil && node.replica.raft.Load().CurrentTerm() > before {
						return true
					}
				}
				return false
			})
			if waited := time.Since(killed); waited >= longTimeout {
				t.Errorf("the first election began after %v, by a timeout", waited)
			}
			c.announce("after")
			c.converged()
		})
	}
}

// TestFollowerThatLostItsConnectionsDisturbsNobody, even if it takes the leader
// for dead: the other follower knows better.
func TestFollowerThatLostItsConnectionsDisturbsNobody(t *testing.T) {
	c := newTestCluster(t, 3)
	var refuse atomic.Pointer[link]
	var refused atomic.Int64
	for _, node := range c.nodes {
		node.config = func(cfg *Config) {
			dial := cfg.Dial
			cfg.Dial = func(ctx context.Context, address string) (net.Conn, error) {
				if l := refuse.Load(); l != nil && l.from == node.id && c.idAt(address) == l.to {
					refused.Add(1)
					return nil, fmt.Errorf("the test: %w", syscall.ECONNREFUSED)
				}
				return dial(ctx, address)
			}
		}
		c.start(node)
	}
	led := c.announce("before").Term
	leader := c.leader()
	c.converged()
	follower := c.others(leader)[0]
	refuse.Store(&link{from: follower.id, to: leader.id})
	for range 6 {
		tried := refused.Load()
		eventually(t, "probe of a leader that seems to be gone", func() bool {
			c.reset(link{from: leader.id, to: follower.id})
			return refused.Load() > tried
		})
		eventually(t, "leader followed again", func() bool { return follower.replica.LeaderID() == leader.id })
	}
	if after := c.announce("after"); after.Term != led {
		t.Errorf("term %d has become %d", led, after.Term)
	}
	c.converged()
	if term := follower.replica.raft.Load().CurrentTerm(); term != led {
		t.Errorf("term %d at the follower, %d at the leader", term, led)
	}
}

// TestLeaderThatListensIsNotSucceeded, though no connection from it is left.
func TestLeaderThatListensIsNotSucceeded(t *testing.T) {
	c := newTestCluster(t, 3)
	for _, node := range c.nodes {
		node.config = unhurried
		c.start(node)
	}
	led := c.announce("before").Term
	leader := c.leader()
	c.raiseTimeouts()
	for range 20 {
		for _, node := range c.others(leader) {
			c.reset(link{from: leader.id, to: node.id})
			if node.replica.replaceLeader(leader.id) {
				t.Errorf("%s takes a leader for gone that listens", node.id)
			}
		}
	}
	if after := c.announce("after").Term; after != led {
		t.Errorf("term %d has become %d", led, after)
	}
}

// TestPreVotes: a node that follows a leader refuses, and so does one with a longer log.
func TestPreVotes(t *testing.T) {
	c := newTestCluster(t, 3)
	for _, node := range c.nodes {
		node.config = unhurried
		c.start(node)
	}
	c.announce("before")
	c.raiseTimeouts()
	leader := c.leader()
	a, b := c.others(leader)[0], c.others(leader)[1]
	c.isolate(b, true)
	c.announce("b does not have it")
	c.isolate(leader, true)
	c.isolate(b, false)
	s := lostLeader{term: a.replica.raft.Load().CurrentTerm(), leader: leader.id}
	if a.replica.wouldElect(s) {
		t.Error("b votes while it has a leader")
	}
	for _, node := range []*testNode{a, b} {
		if node.replica.trans.ForgetLeader(s.term) != nil || node.replica.LeaderID() != "" {
			t.Fatalf("%s follows %q", node.id, node.replica.LeaderID())
		}
	}
	if !a.replica.wouldElect(s) || b.replica.wouldElect(s) {
		t.Error("the longer log must win")
	}
	if term := a.replica.raft.Load().CurrentTerm(); term != s.term {
		t.Errorf("term %d has become %d: to ask is not to elect", s.term, term)
	}
}

// reset closes the connections of one link.
func (c *testCluster) reset(l link) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for conn, ends := range c.links {
		if ends == l {
			conn.Close()
			delete(c.links, conn)
		}
	}
}

// TestIsolatedFollowerKeepsItsTerm: with pre-vote a node that cannot win does not
// raise its term, so the leader stays when it returns.
func TestIsolatedFollowerKeepsItsTerm(t *testing.T) {
	c := startedCluster(t, 3)
	c.announce("x")
	c.allMet()
	alone := c.follower()
	var tries atomic.Int64
	c.onDial = func(from string) {
		if from == alone.id {
			tries.Add(1)
		}
	}
	c.isolate(alone, true)
	eventually(t, "first campaign", func() bool { return tries.Load() > 0 })
	term := alone.replica.Status().Term
	eventually(t, "several campaigns", func() bool { return tries.Load() >= 10 })
	if got := alone.replica.Status().Term; got != term {
		t.Errorf("term %d, was %d", got, term)
	}
	c.isolate(alone, false)
	c.announce("y")
	c.converged()
}
