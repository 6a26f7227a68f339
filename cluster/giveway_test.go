package cluster

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"

	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/test/support/eventually"
	"github.com/concordat-tx/concordat/test/support/seed"
)

// slowWrite is a write of the log with two syncs of 400 ms.
const slowWrite = 800 * time.Millisecond

// impairable is a cluster under load, whose nodes a test can impair.
type impairable struct {
	*testCluster
	faults  context.Context // ends with the test
	delays  sync.Map        // by node id: a func() time.Duration that delays each write
	commits atomic.Int64
}

func withImpairable(t *testing.T, n int, adjust func(*Config), test func(t *testing.T, c *impairable)) {
	t.Helper()
	withNodes(t, n, func(t *testing.T, nodes *testCluster) {
		ctx, end := context.WithCancel(t.Context())
		defer end()
		c := &impairable{testCluster: nodes, faults: ctx}
		c.form(func(cfg *Config) {
			if adjust != nil {
				adjust(cfg)
			}
			cfg.Disk = func(_, operation string, call func() error) error {
				if delay, ok := c.delays.Load(cfg.NodeID); ok && strings.HasPrefix(operation, "write") {
					_ = retry.Sleep(ctx, delay.(func() time.Duration)())
				}
				return call()
			}
		})

		for _, node := range c.nodes {
			go func(r *Replica) {
				for retry.Sleep(ctx, 100*time.Millisecond) == nil {
					if _, err := r.Propose(ctx, announcement("load")); err == nil {
						c.commits.Add(1)
					}
				}
			}(node.replica)
		}
		test(t, c)
	})
}

func (c *impairable) delayWrites(by time.Duration, nodes ...*testNode) {
	for _, node := range nodes {
		c.delays.Store(node.id, func() time.Duration { return by })
	}
}

func (c *impairable) slowDisk(node *testNode) { c.delayWrites(slowWrite, node) }
func (c *impairable) hungDisk(node *testNode) { c.delayWrites(time.Hour, node) }

func (c *impairable) blockAPI(node *testNode) {
	for _, from := range c.others(node) {
		c.blockedAPIs.Store([2]string{from.id, node.id}, true)
	}
}

// blockMainLoop blocks Raft in an observer, which it calls for a pre-vote request.
func (c *impairable) blockMainLoop(node *testNode) {
	blocked := make(chan struct{}, 1)
	node.replica.raft.Load().RegisterObserver(raft.NewObserver(nil, false, func(o *raft.Observation) bool {
		if _, ok := o.Data.(raft.RequestPreVoteRequest); ok {
			trySend(blocked, struct{}{})
			<-c.faults.Done()
		}
		return false
	}))

	req := &raft.RequestPreVoteRequest{RPCHeader: raft.RPCHeader{ProtocolVersion: raft.ProtocolVersionMax}}
	go c.others(node)[0].replica.trans.RequestPreVote(raft.ServerID(node.id), "", req, new(raft.RequestPreVoteResponse))
	receive(c.t, blocked)
}

func (c *impairable) awaitHandover(leader *testNode, limit time.Duration) {
	c.t.Helper()
	term := leader.term()
	eventually.Within(c.t, limit, leader.id+" gives way", func() bool {
		return leader.replica.trans.GaveWay(term) && leader.replica.leading.Load() == nil
	})
}

func (c *impairable) commitsDuring(d time.Duration) int64 {
	before := c.commits.Load()
	<-time.After(d)
	return c.commits.Load() - before
}

func (c *impairable) impairments() string {
	var all []string
	for _, node := range c.others(nil) {
		all = slices.Concat(all, node.replica.Impairments(), node.replica.ImpairedFollowers())
	}
	return strings.Join(all, "; ")
}

func (c *impairable) awaitImpairment(text string) {
	c.t.Helper()
	eventually.Within(c.t, waitLimit, "the report: "+text, func() bool { return strings.Contains(c.impairments(), text) })
}

func TestImpairedLeaderGivesWay(t *testing.T) {
	for _, fault := range []struct {
		name, reason string
		inject       func(*impairable, *testNode)
	}{
		{"slow disk", "its disk", (*impairable).slowDisk},
		{"hung disk", "its disk", (*impairable).hungDisk},
		{"stuck main loop", "its log entries did not commit", (*impairable).blockMainLoop},
		{"unreachable API", "the other nodes could not reach its API", (*impairable).blockAPI},
	} {
		for _, size := range []int{3, 5} {
			t.Run(fmt.Sprint(fault.name, "/", size), func(t *testing.T) {
				withImpairable(t, size, nil, func(t *testing.T, c *impairable) {
					if size == 5 {
						c.kill(c.follower()) // three healthy voters remain
					}
					before := c.commitsDuring(2 * time.Second)
					old := c.leader()
					fault.inject(c, old)

					<-time.After(4 * time.Second)
					if after := c.commitsDuring(2 * time.Second); c.leader() == old || 10*after < 7*before {
						t.Fatalf("%s leads, and %d entries commit instead of %d", c.leader().id, after, before)
					}
					if old.replica.leading.Load() != nil || old.replica.LeaderID() == old.id {
						t.Error("the impaired node still claims to lead")
					}
					c.awaitImpairment(old.id + " has given way as leader, because " + fault.reason)
					for _, node := range c.others(old) {
						if timeout := node.replica.raft.Load().ReloadableConfig().HeartbeatTimeout; timeout != time.Second {
							t.Errorf("the timeout of %s has grown to %v", node.id, timeout)
						}
					}
				})
			})
		}
	}
}

func TestLeaderStaysUnlessAMajorityIsHealthier(t *testing.T) {
	for _, fault := range []struct {
		name   string
		size   int
		inject func(c *impairable, leader *testNode, followers []*testNode)
	}{
		{"all disks are slow", 3, func(c *impairable, _ *testNode, _ []*testNode) { c.delayWrites(slowWrite, c.nodes...) }},
		{"all disks are erratic", 3, func(c *impairable, _ *testNode, _ []*testNode) {
			for _, node := range c.nodes {
				c.delays.Store(node.id, func() time.Duration { return time.Duration(seed.Rand.Int64N(int64(slowWrite))) })
			}
		}},
		{"a follower is down", 3, func(c *impairable, leader *testNode, followers []*testNode) {
			c.kill(followers[0])
			c.slowDisk(leader)
		}},
		{"a follower answers only heartbeats in time", 3, func(c *impairable, leader *testNode, followers []*testNode) {
			c.delayWrites(5*time.Second, followers[0])
			c.slowDisk(leader)
		}},
		{"the followers cannot reach each other", 3, func(c *impairable, leader *testNode, followers []*testNode) {
			c.separate(followers[0], followers[1])
			c.slowDisk(leader)
		}},
		{"only two of five are healthy", 5, func(c *impairable, leader *testNode, followers []*testNode) {
			c.delayWrites(slowWrite, leader, followers[0], followers[1])
		}},
		{"the delay is below the floor", 3, func(c *impairable, leader *testNode, _ []*testNode) { c.delayWrites(200*time.Millisecond, leader) }},
		{"one follower cannot reach the API", 3, func(c *impairable, leader *testNode, followers []*testNode) {
			c.blockedAPIs.Store([2]string{followers[0].id, leader.id}, true)
		}},
		{"no API can be reached", 3, func(c *impairable, _ *testNode, _ []*testNode) {
			for _, node := range c.nodes {
				c.blockAPI(node)
			}
		}},
	} {
		t.Run(fault.name, func(t *testing.T) {
			withImpairable(t, fault.size, nil, func(t *testing.T, c *impairable) {
				leader := c.leader()
				term := leader.term()
				fault.inject(c, leader, c.others(leader))
				if commits := c.commitsDuring(time.Minute); commits < 30 || !leader.replica.leads(term) {
					t.Errorf("%d commits, and term %d after term %d: %s", commits, leader.term(), term, c.impairments())
				}
			})
		})
	}
}

func TestThresholdsScaleWithTheTimeouts(t *testing.T) {
	withImpairable(t, 3, (*Config).WideArea, func(t *testing.T, c *impairable) {
		leader := c.leader()
		c.delayWrites(600*time.Millisecond, leader)
		if c.commitsDuring(20 * time.Second); c.leader() != leader {
			t.Fatal("the leader has given way below the floor")
		}
		c.delayWrites(3*slowWrite, leader)
		c.awaitHandover(leader, 15*time.Second)
	})
}

// If a successor fails during the handover, the cluster needs the vote of the node that has given way. If no other node
// can win, the cluster needs it as the leader again.
func TestFailedHandover(t *testing.T) {
	for _, othersCampaign := range []bool{true, false} {
		t.Run(fmt.Sprint("others campaign: ", othersCampaign), func(t *testing.T) {
			withImpairable(t, 3, nil, func(t *testing.T, c *impairable) {
				old := c.leader()
				followers := c.others(old)
				for _, node := range followers {
					node.replica.trans.GiveWay(0, time.Hour) // only keeps the node from campaigning
				}
				c.blockAPI(old)
				c.awaitHandover(old, waitLimit)
				start := time.Now()
				c.kill(followers[0])

				if othersCampaign {
					followers[1].replica.trans.GiveWay(0, 0)
				}
				c.announce("after")
				took := time.Since(start)
				standAside := old.replica.health.standAside
				if tooEarly := c.leader() == old && took < standAside-time.Second; tooEarly || took > 3*standAside {
					t.Errorf("%s leads after %v", c.leader().id, took)
				}
			})
		})
	}
}

func TestImpairedNodeGivesWayWheneverItLeads(t *testing.T) {
	withImpairable(t, 3, nil, func(t *testing.T, c *impairable) {
		impaired := c.leader()
		c.blockAPI(impaired)
		c.awaitHandover(impaired, waitLimit)

		for range 3 {
			c.replicate("successor")
			check(t, c.leader().replica.TransferLeadershipTo(limited(t), impaired.id))
			eventually.Within(t, waitLimit, "the impaired node leads", func() bool { return c.leader() == impaired })
			c.awaitHandover(impaired, 5*time.Second)
		}
	})
}

// Whichever node leads is slow, so no handover helps.
func TestFutileHandoversBackOff(t *testing.T) {
	withImpairable(t, 3, nil, func(t *testing.T, c *impairable) {
		for _, node := range c.nodes {
			running := node.replica.raft.Load()
			c.delays.Store(node.id, func() time.Duration {
				if running.State() == raft.Leader {
					return slowWrite
				}
				return 0
			})
		}

		c.commitsDuring(4 * time.Minute)
		before := c.leader().term()
		c.commitsDuring(4 * time.Minute)
		if handovers := c.leader().term() - before; before < 4 || handovers > 6 {
			t.Errorf("%d terms in the first four minutes, and %d in the next", before, handovers)
		}
	})
}

func TestHungLeaderGivesWayAfterAFollowersSlowWrite(t *testing.T) {
	for _, beforeHanging := range []time.Duration{0, slowWrite} {
		withImpairable(t, 3, nil, func(t *testing.T, c *impairable) {
			leader := c.leader()
			c.delayWrites(3*time.Second, c.follower())
			c.commitsDuring(time.Second)
			c.delays.Clear()
			c.commitsDuring(3 * time.Second)

			c.delayWrites(beforeHanging, leader)
			c.commitsDuring(beforeHanging)
			c.hungDisk(leader)
			c.awaitHandover(leader, 4*time.Second)
		})
	}
}

// Late acknowledgments are all that a leader sees of its own slow link.
func TestLeaderWithSlowCommitsIsNamedAndStays(t *testing.T) {
	withImpairable(t, 3, nil, func(t *testing.T, c *impairable) {
		leader := c.leader()
		term := leader.term()
		c.delayWrites(300*time.Millisecond, c.others(leader)...)
		c.awaitImpairment("the commits of the leader " + leader.id + " are slow")

		c.delays.Clear()
		eventually.Within(t, waitLimit/2, "no report", func() bool { return c.impairments() == "" })
		if !leader.replica.leads(term) {
			t.Error("the leader has given way")
		}
	})
}

func TestImpairedFollowerIsNamed(t *testing.T) {
	for text, inject := range map[string]func(*impairable, *testNode){
		"the disk of %s is slow":        (*impairable).slowDisk,
		"%s does not answer the leader": (*impairable).blockMainLoop,
		"cannot reach the API of %s":    (*impairable).blockAPI,
	} {
		withImpairable(t, 3, nil, func(t *testing.T, c *impairable) {
			if c.commitsDuring(10 * time.Second); c.impairments() != "" {
				t.Errorf("a healthy cluster reports: %s", c.impairments())
			}
			follower := c.follower()
			inject(c, follower)
			c.awaitImpairment(fmt.Sprintf(text, follower.id))
		})
	}
}

func TestStuckLeaderIsNamedUntilItRecovers(t *testing.T) {
	withImpairable(t, 3, nil, func(t *testing.T, c *impairable) {
		leader := c.leader()
		c.delayWrites(6*time.Second, c.nodes...)
		c.awaitImpairment("the log of the leader " + leader.id + " has been stuck")
		c.delays.Clear()
		eventually.Within(t, waitLimit/2, "no report", func() bool { return c.impairments() == "" })
	})
}

// A delayed notice of an earlier term, or one from a node that does not lead, must not start an election.
func TestOnlyTheCurrentLeaderCanGiveWay(t *testing.T) {
	withImpairable(t, 3, nil, func(t *testing.T, c *impairable) {
		leader := c.leader()
		term := leader.term()
		for sender, noticeTerm := range map[*testNode]uint64{leader: term - 1, c.follower(): term} {
			sender.replica.trans.GiveWay(noticeTerm, 0)
			for _, to := range c.others(sender) {
				req := &raft.AppendEntriesRequest{Term: noticeTerm} // the transport sends the notice in its place
				_ = sender.replica.trans.AppendEntries(raft.ServerID(to.id), raft.ServerAddress(to.id), req, new(raft.AppendEntriesResponse))
			}
		}

		if c.commitsDuring(5 * time.Second); !leader.replica.leads(term) {
			t.Errorf("the leader of term %d was replaced", term)
		}
	})
}

// A stalled reader of the log can delay the exit after a fatal error. The node must not count towards a majority then.
func TestFailedNodeAcknowledgesNothing(t *testing.T) {
	delayExit := func(cfg *Config) { cfg.Fatal = func(error) {} }
	withImpairable(t, 3, delayExit, func(t *testing.T, c *impairable) {
		leader := c.leader()
		failed := c.follower().replica
		failed.fail.report(errors.New("the data directory is an older copy"))
		synctest.Wait()

		before := failed.raft.Load().LastIndex()
		if c.commitsDuring(time.Second) == 0 || failed.raft.Load().LastIndex() != before {
			t.Errorf("after entry %d, the log ends at %d on the failed node, and at %d on the leader",
				before, failed.raft.Load().LastIndex(), leader.replica.raft.Load().LastIndex())
		}
	})
}
