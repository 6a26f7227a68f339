package cluster

import (
	"context"
	"errors"
	"fmt"
	"net"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/hashicorp/raft"
)

// longTimeout is much longer than a fast election. It is below waitLimit, because only a timeout resolves a
// split vote.
const longTimeout = 20 * time.Second

// stableLeader sets timeouts with which a loaded machine keeps its leader. Lease cannot be raised later.
func stableLeader(cfg *Config) {
	cfg.Heartbeat, cfg.Election, cfg.Lease = 2*time.Second, 2*time.Second, 2*time.Second
}

// raiseTimeouts raises the nodes' timeouts to longTimeout. The leader keeps its heartbeat timeout, from which
// Raft derives the interval of the heartbeats that renew the lease.
func (c *testCluster) raiseTimeouts() {
	c.t.Helper()
	for _, node := range c.nodes {
		running := node.replica.raft.Load()
		timeouts := running.ReloadableConfig()
		timeouts.ElectionTimeout = longTimeout
		if running.State() != raft.Leader {
			timeouts.HeartbeatTimeout = longTimeout
		}
		check(c.t, running.ReloadConfig(timeouts))
	}
	c.announce("long timeouts")
	c.converged()
}

// others returns all nodes except leader.
func (c *testCluster) others(leader *testNode) (list []*testNode) {
	for _, node := range c.nodes {
		if node != leader {
			list = append(list, node)
		}
	}
	return list
}

// Followers start an election as soon as the leader's connections close.
func TestKilledLeaderIsReplacedImmediately(t *testing.T) {
	for _, size := range []int{3, 5} {
		t.Run(fmt.Sprint(size, " nodes"), func(t *testing.T) {
			c := startedCluster(t, size, stableLeader)
			c.announce("first")
			c.raiseTimeouts()
			before := c.announce("before").Term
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
				t.Errorf("the first election started after %v, so a timeout triggered it", waited)
			}
			c.announce("after")
			c.converged()
		})
	}
}

// A follower that wrongly considers the leader dead cannot depose it: the other follower refuses the pre-vote.
func TestDisconnectedFollowerCannotDeposeLeader(t *testing.T) {
	c := newTestCluster(t, 3)
	var refuse atomic.Pointer[link]
	var refused atomic.Int64
	for _, node := range c.nodes {
		node.config = func(cfg *Config) {
			stableLeader(cfg)
			dial := cfg.Dial
			cfg.Dial = func(ctx context.Context, address string) (net.Conn, error) {
				if l := refuse.Load(); l != nil && l.from == node.id && c.idAt(address) == l.to {
					refused.Add(1)
					return nil, fmt.Errorf("injected: %w", syscall.ECONNREFUSED)
				}
				return dial(ctx, address)
			}
		}
		c.start(node)
	}
	before := c.announce("before").Term
	leader := c.leader()
	c.converged()
	follower := c.others(leader)[0]
	refuse.Store(&link{from: follower.id, to: leader.id})
	for range 2 { // each round requests pre-votes for a whole election timeout
		tried := refused.Load()
		eventually(t, "probe of a leader that seems to be gone", func() bool {
			c.reset(link{from: leader.id, to: follower.id})
			return refused.Load() > tried
		})
		eventually(t, "leader followed again", func() bool { return follower.replica.LeaderID() == leader.id })
	}
	if after := c.announce("after"); after.Term != before {
		t.Errorf("the term changed from %d to %d", before, after.Term)
	}
	c.converged()
	if term := follower.replica.raft.Load().CurrentTerm(); term != before {
		t.Errorf("term %d at the follower, %d at the leader", term, before)
	}
}

// A leader that still accepts connections is not replaced when its connections are reset.
func TestReachableLeaderIsNotReplaced(t *testing.T) {
	c := startedCluster(t, 3, stableLeader)
	before := c.announce("before").Term
	leader := c.leader()
	c.raiseTimeouts()
	for range 20 {
		for _, node := range c.others(leader) {
			c.reset(link{from: leader.id, to: node.id})
			if node.replica.replaceLeader(leader.id) {
				t.Errorf("%s considers a reachable leader gone", node.id)
			}
		}
	}
	if after := c.announce("after").Term; after != before {
		t.Errorf("the term changed from %d to %d", before, after)
	}
}

// A node refuses a pre-vote if it follows a leader or has a longer log.
func TestPreVotes(t *testing.T) {
	c := startedCluster(t, 3, stableLeader)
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
		t.Error("b granted its pre-vote while it has a leader")
	}
	// Retry, because the transport's pool may still hold connections that isolate has closed.
	eventually(t, "b's pre-vote for the longer log", func() bool {
		check(t, errors.Join(a.replica.trans.ForgetLeader(s.term), b.replica.trans.ForgetLeader(s.term)))
		return a.replica.LeaderID() == "" && b.replica.LeaderID() == "" && a.replica.wouldElect(s)
	})
	for range 10 { // more often than the pool has connections
		if b.replica.wouldElect(s) {
			t.Fatal("a granted its pre-vote to a shorter log")
		}
	}
	if term := a.replica.raft.Load().CurrentTerm(); term != s.term {
		t.Errorf("a pre-vote changed the term from %d to %d", s.term, term)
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

// With pre-vote, an isolated node does not raise its term, so it does not depose the leader when it returns.
func TestIsolatedFollowerKeepsItsTerm(t *testing.T) {
	c := startedCluster(t, 3)
	c.announce("x")
	c.waitHandshakes()
	isolated := c.follower()
	var tries atomic.Int64
	c.onDial = func(from string) {
		if from == isolated.id {
			tries.Add(1)
		}
	}
	c.isolate(isolated, true)
	eventually(t, "first campaign", func() bool { return tries.Load() > 0 })
	term := isolated.replica.Status().Term
	eventually(t, "several campaigns", func() bool { return tries.Load() >= 10 })
	if got := isolated.replica.Status().Term; got != term {
		t.Errorf("term %d, was %d", got, term)
	}
	c.isolate(isolated, false)
	c.announce("y")
	c.converged()
}
