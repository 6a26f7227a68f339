package cluster

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

// When leadership is lost, the entry in flight has status Unknown and later proposals have NotApplied.
func TestLostLeadership(t *testing.T) {
	withCluster(t, 3, func(t *testing.T, c *testCluster) {
		old := c.leader()
		term := old.term()
		c.isolate(old, true)
		if _, err := old.replica.Propose(limited(t), announcement("cut off")); err == nil || NotApplied(err) {
			t.Errorf("in flight when leadership was lost: %v", err)
		}
		eventually.Within(t, waitLimit, "end of the leadership", func() bool { return old.replica.leading.Load() == nil })
		if _, err := old.replica.Propose(limited(t), announcement("late")); !NotApplied(err) || !errors.Is(err, ErrNotLeading) {
			t.Errorf("after leadership was lost: %v", err)
		}
		if r := c.announce("elsewhere"); r.Term <= term {
			t.Errorf("term %d is not above %d", r.Term, term)
		}
		c.isolate(old, false)
		c.replicate("healed")
		if ids := announced(old.replica); ids["late"] || !ids["elsewhere"] {
			t.Errorf("the old leader's state: %v", ids)
		}
	})
}

// Leaderships do not overlap, even if the old one is slow to return.
func TestLeadershipsNeverOverlap(t *testing.T) {
	withNodes(t, 1, func(t *testing.T, c *testCluster) {
		node := c.nodes[0]
		r, err := Open(c.config(node))
		check(t, err)
		defer r.Close(limited(t))
		check(t, r.Bootstrap(nil))
		changes := make(chan bool, 1)
		go func() { changes <- <-r.raft.Load().LeaderCh() }()
		r.changes = changes

		var running atomic.Int32
		led := make(chan Leadership)
		release := make(chan struct{})
		ctx, cancel := context.WithCancel(context.Background())
		done := make(chan error, 1)
		go func() {
			done <- r.RunLeadership(ctx, func(ctx context.Context, l Leadership) {
				if running.Add(1) > 1 {
					t.Error("two leaderships overlap")
				}
				led <- l
				<-ctx.Done()
				<-release
				running.Add(-1)
			})
		}()
		first := receive(t, led)
		if first.Continued || first.Term == 0 || first.Index == 0 {
			t.Errorf("first leadership: %+v", first)
		}
		_, err = r.Propose(limited(t), announcement("first"))
		check(t, err)
		changes <- true // a loss and a reelection reported together, with an unchanged term
		eventually.Within(t, waitLimit, "refusal", func() bool {
			_, err := r.Propose(limited(t), announcement("between"))
			return errors.Is(err, ErrNotLeading)
		})
		release <- struct{}{}
		second := receive(t, led)
		if !second.Continued || second.Term != first.Term || second.Index <= first.Index {
			t.Errorf("second leadership: %+v after %+v", second, first)
		}
		_, err = r.Propose(limited(t), announcement("second"))
		check(t, err)
		check(t, r.VerifyLeader(limited(t)))
		cancel()
		close(release)
		if err := receive(t, done); !errors.Is(err, context.Canceled) {
			t.Errorf("RunLeadership: %v", err)
		}
	})
}

// When lead is called, the node has applied every acknowledged command.
func TestBarrier(t *testing.T) {
	withCluster(t, 3, func(t *testing.T, c *testCluster) {
		for i := range 3 {
			id := fmt.Sprint("round-", i)
			c.announce(id)
			old := c.leader()
			c.kill(old)
			now := c.leader()
			if !announced(now.replica)[id] {
				t.Errorf("round %d: the new leader has not applied %q", i, id)
			}
			c.start(old)
		}
	})
}

func TestVerifyLeader(t *testing.T) {
	withCluster(t, 3, func(t *testing.T, c *testCluster) {
		leader := c.leader()
		var callers sync.WaitGroup
		for range 50 {
			callers.Go(func() {
				if err := leader.replica.VerifyLeader(limited(t)); err != nil {
					t.Error(err)
				}
			})
		}
		callers.Wait()
		c.isolate(leader, true)
		if err := leader.replica.VerifyLeader(limited(t)); err == nil {
			t.Error("a leader without a quorum verified itself")
		}
		eventually.Within(t, waitLimit, "end of the leadership", func() bool {
			return errors.Is(leader.replica.VerifyLeader(limited(t)), ErrNotLeading)
		})
	})
}

// A node that has lost the leadership and regained it may not have applied the entries of the leader in between.
func TestVerifyLeaderOfAnEarlierTerm(t *testing.T) {
	withCluster(t, 3, func(t *testing.T, c *testCluster) {
		leader := c.leader().replica
		leader.leading.Store(&Leadership{Term: c.leader().term() - 1}) // RunLeadership has yet to notice

		for name, verified := range map[string]time.Time{"its own round": {}, "the round of another caller": time.Now().Add(time.Hour)} {
			leader.verified = verified
			if err := leader.VerifyLeader(limited(t)); !errors.Is(err, ErrNotLeading) {
				t.Errorf("after %s: %v", name, err)
			}
		}
	})
}

// The callbacks of an entry act on the state of its leadership, so the next one must not begin before they have run.
func TestLeadershipOutlastsItsLastEntry(t *testing.T) {
	withNodes(t, 1, func(t *testing.T, c *testCluster) {
		r, err := Open(c.config(c.nodes[0]))
		check(t, err)
		defer r.Close(limited(t))

		leading, end := context.WithCancel(t.Context())
		var completed atomic.Bool
		r.leadOnce(leading, &Leadership{Term: 1}, func(context.Context, Leadership) {
			r.ProposeThen(announcement("last"), 0, func(fsm.Result, error) {
				end()
				<-time.After(time.Second)
				completed.Store(true)
			})
		})
		if !completed.Load() {
			t.Error("the leadership has ended first")
		}
	})
}

// The transport acknowledges heartbeats and sends commit notices on the word of these two.
func TestRolesHoldOnlyForTheirTerm(t *testing.T) {
	withCluster(t, 3, func(t *testing.T, c *testCluster) {
		leader, follower, term := c.leader().replica, c.follower().replica, c.leader().term()
		id := raft.ServerID(leader.self)
		if !leader.leads(term) || !follower.follows(id, term) {
			t.Error("the nodes deny their roles")
		}
		for claim, holds := range map[string]bool{
			"the leader leads an earlier term":   leader.leads(term - 1),
			"a follower leads":                   follower.leads(term),
			"a follower is in an earlier term":   follower.follows(id, term-1),
			"a follower follows another node":    follower.follows("n9", term),
			"the leader is a follower of itself": leader.follows(id, term),
		} {
			if holds {
				t.Error(claim)
			}
		}
	})
}
