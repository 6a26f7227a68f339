package cluster

import (
	"context"
	"errors"
	"net"
	"slices"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/concordat-tx/concordat/test/support/eventually"
)

// Followers start an election as soon as the leader's connections close.
func TestKilledLeaderIsReplacedImmediately(t *testing.T) {
	for _, size := range []int{3, 5} {
		withCluster(t, size, func(t *testing.T, c *testCluster) {
			leader := c.leader()
			term := leader.term()
			timeout := leader.replica.cfg.Heartbeat
			c.kill(leader)
			<-time.After(timeout / 2)
			if c.others(nil)[0].term() == term {
				t.Errorf("%d nodes wait for the heartbeat timeout", size)
			}
			c.replicate("after")
		})
	}
}

// However late one follower notices the loss of the leader, the first election succeeds.
func TestLateFollowerDoesNotSplitTheVote(t *testing.T) {
	type slowProbe struct {
		link
		delay time.Duration
	}

	withNodes(t, 3, func(t *testing.T, c *testCluster) {
		var slow atomic.Pointer[slowProbe]
		c.form(func(cfg *Config) {
			dial := cfg.Dial
			from := cfg.RaftAddress()
			cfg.Dial = func(ctx context.Context, to string) (net.Conn, error) {
				if probe := slow.Load(); probe != nil && probe.link == (link{from, to}) {
					<-time.After(probe.delay)
				}
				return dial(ctx, to)
			}
		})

		for rank := range 2 {
			for delay := time.Duration(0); delay <= 50*time.Millisecond; delay += requestTime {
				leader := c.leader()
				late := c.others(leader)[rank]
				term := leader.term()
				slow.Store(&slowProbe{link{late.address, leader.address}, delay})
				c.kill(leader)
				if elections := c.leader().term() - term; elections != 1 {
					t.Errorf("%d elections with follower %d late by %v", elections, rank, delay)
				}

				slow.Store(nil)
				c.start(leader)
				c.replicate("after") // with equal logs, either follower can win
			}
		}
	})
}

// The next leader knows when the previous one fell silent, to within the interval of an idle leader's messages.
func TestPreviousHeard(t *testing.T) {
	for name, fail := range map[string]func(*testCluster, *testNode){
		"killed":      func(c *testCluster, leader *testNode) { c.kill(leader) },
		"partitioned": func(c *testCluster, leader *testNode) { c.isolate(leader, true) },
	} {
		withCluster(t, 3, func(t *testing.T, c *testCluster) {
			old := c.leader()
			<-time.After(time.Minute)
			failed := time.Now()
			fail(c, old)
			eventually.Within(t, waitLimit, "another node leads", func() bool {
				return slices.ContainsFunc(c.others(old), func(n *testNode) bool { return n.replica.Status().Leading != nil })
			})
			for _, n := range c.others(old) {
				if l := n.replica.Status().Leading; l != nil && failed.Sub(l.PreviousHeard).Abs() > DefaultConfig().Heartbeat/4 {
					t.Errorf("the leader was %s at %v, and last heard at %v", name, failed, l.PreviousHeard)
				}
			}
		})
	}
}

// After the loss of the quorum, either node may win. The former leader must not count from its own predecessor, nor
// the follower from a request that was delayed until the end of the outage.
func TestPreviousHeardAfterOutage(t *testing.T) {
	for range 4 {
		withCluster(t, 3, func(t *testing.T, c *testCluster) {
			c.kill(c.leader())
			old := c.leader()
			follower := c.others(old)[0]
			failed := time.Now()
			c.isolate(follower, true)
			eventually.Within(t, waitLimit, "it steps down", func() bool { return old.replica.Status().Leading == nil })
			<-time.After(10 * time.Millisecond)
			c.isolate(follower, false)
			next := c.leader()
			if heard := next.replica.Status().Leading.PreviousHeard; heard.IsZero() != (next == old) || heard.Sub(failed) > 20*time.Millisecond {
				t.Errorf("%s failed at %v; %s last heard it at %v", old.id, failed, next.id, heard)
			}
		})
	}
}

// A follower that wrongly considers the leader dead cannot depose it: the other follower refuses the pre-vote.
func TestDisconnectedFollowerCannotDeposeLeader(t *testing.T) {
	withNodes(t, 3, func(t *testing.T, c *testCluster) {
		var refuse atomic.Pointer[link]
		var refused atomic.Int64
		c.form(func(cfg *Config) {
			dial := cfg.Dial
			from := cfg.RaftAddress()
			cfg.Dial = func(ctx context.Context, to string) (net.Conn, error) {
				if l := refuse.Load(); l != nil && *l == (link{from, to}) {
					refused.Add(1)
					return nil, syscall.ECONNREFUSED
				}
				return dial(ctx, to)
			}
		})
		leader := c.leader()
		follower := c.follower()
		before := leader.term()
		refuse.Store(&link{follower.address, leader.address})
		for range 2 { // each round requests pre-votes for a whole election timeout
			tried := refused.Load()
			eventually.Within(t, waitLimit, "probe of a leader that seems to be gone", func() bool {
				c.reset(leader, follower)
				return refused.Load() > tried
			})
			<-time.After(follower.replica.cfg.Election)
			eventually.Within(t, waitLimit, "leader followed again", func() bool { return follower.replica.LeaderID() == leader.id })
		}
		c.replicate("after")
		if leader.term() != before || follower.term() != before {
			t.Errorf("the term changed from %d to %d at the leader and %d at the follower", before, leader.term(), follower.term())
		}
	})
}

// A leader that still accepts connections is not replaced when its connections are reset.
func TestReachableLeaderIsNotReplaced(t *testing.T) {
	withCluster(t, 3, func(t *testing.T, c *testCluster) {
		leader := c.leader()
		before := leader.term()
		for range 20 {
			for _, node := range c.others(leader) {
				c.reset(leader, node)
				if node.replica.replaceLeader(leader.id) {
					t.Errorf("%s considers a reachable leader gone", node.id)
				}
			}
		}
		if after := c.announce("after").Term; after != before {
			t.Errorf("the term changed from %d to %d", before, after)
		}
	})
}

// A node refuses a pre-vote if it follows a leader or has a longer log.
func TestPreVotes(t *testing.T) {
	withCluster(t, 3, func(t *testing.T, c *testCluster) {
		leader := c.leader()
		a, b := c.others(leader)[0], c.others(leader)[1]
		c.isolate(b, true)
		c.announce("b does not have it")
		c.isolate(leader, true)
		c.isolate(b, false)
		s := lostLeader{term: a.term(), leader: leader.id}
		if a.replica.wouldElect(s) {
			t.Error("b granted its pre-vote while it has a leader")
		}
		// Retry, because the transport's pool may still hold connections that isolate has closed.
		eventually.Within(t, waitLimit, "b's pre-vote for the longer log", func() bool {
			check(t, errors.Join(a.replica.trans.ForgetLeader(s.term), b.replica.trans.ForgetLeader(s.term)))
			return a.replica.LeaderID() == "" && b.replica.LeaderID() == "" && a.replica.wouldElect(s)
		})
		for range 10 { // more often than the pool has connections
			if b.replica.wouldElect(s) {
				t.Fatal("a granted its pre-vote to a shorter log")
			}
		}
		if a.term() != s.term {
			t.Errorf("a pre-vote changed the term from %d to %d", s.term, a.term())
		}
	})
}

// Raft lets a learner lead if it is told to campaign, and no other node would then promote it.
func TestSuccessorDoesNotCampaignForItsPredecessor(t *testing.T) {
	predecessor := Member{Peer: Peer{ID: "n3"}, Voter: true}
	successor := Member{Peer: Peer{ID: "n3"}, Joined: 482}
	candidates := []Member{{Peer: Peer{ID: "n2"}, Voter: true}, predecessor}
	if rank := rankAmong(candidates, successor.memberID()); rank != -1 {
		t.Errorf("the learner has the rank %d", rank)
	}
	if rank := rankAmong(candidates, predecessor.memberID()); rank != 1 {
		t.Errorf("the voter has the rank %d", rank)
	}
}

// With pre-vote, an isolated node does not raise its term, so it does not depose the leader when it returns.
func TestIsolatedFollowerKeepsItsTerm(t *testing.T) {
	withCluster(t, 3, func(t *testing.T, c *testCluster) {
		isolated := c.follower()
		term := isolated.term()
		c.isolate(isolated, true)
		<-time.After(15 * isolated.replica.cfg.Election) // several campaigns
		if s := isolated.replica.Status(); s.Term != term || s.Role != raft.Candidate.String() {
			t.Errorf("%s in term %d, want a candidate in term %d", s.Role, s.Term, term)
		}
		c.isolate(isolated, false)
		c.replicate("y")
	})
}
