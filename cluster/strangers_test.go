package cluster

import (
	"errors"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"

	"github.com/concordat-tx/concordat/cluster/datadir"
	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

// reports waits until a node reports a refusal that contains parts.
func (c *testCluster) reports(node *testNode, parts ...string) {
	c.t.Helper()
	eventually.Within(c.t, waitLimit, node.id+" reports "+parts[0], func() bool {
		text := strings.Join(node.replica.Refusals(), "\n")
		return !slices.ContainsFunc(parts, func(part string) bool { return !strings.Contains(text, part) })
	})
}

// undisturbed lets a minute pass, and checks that the nodes still run in the term that they had.
func (c *testCluster) undisturbed(term uint64, nodes ...*testNode) {
	c.t.Helper()
	time.Sleep(time.Minute)
	synctest.Wait()
	for _, node := range nodes {
		if len(node.fatal) > 0 || node.replica.IsRemoved() || node.term() != term {
			c.t.Errorf("%s: term %d, was %d; removed: %v; %v", node.id, node.term(), term, node.replica.IsRemoved(), node.replica.fail.error())
		}
	}
}

// withRevocations is like withCluster, but removals revoke as they do with TLS.
func withRevocations(t *testing.T, n int, test func(t *testing.T, c *testCluster)) {
	t.Helper()
	withNodes(t, n, func(t *testing.T, c *testCluster) {
		c.form(func(cfg *Config) { cfg.TrustDomain = "test" })
		test(t, c)
	})
}

// The copy has the Peers of the original, and probes them while it has no leader.
func TestRestoredCopyDoesNotStopTheOriginal(t *testing.T) {
	withCluster(t, 3, func(t *testing.T, c *testCluster) {
		original := slices.Clone(c.nodes)
		n1 := c.nodes[0]
		c.kill(n1)
		restored := &testNode{id: n1.id, dir: copyOf(t, n1), address: newAddress()}
		restored.config = func(cfg *Config) { cfg.Heartbeat, cfg.Election = 10*time.Second, 10*time.Second }
		c.start(n1)
		c.replicate("y")
		term := c.leader().term()
		c.recoverFrom(restored)
		c.start(restored)
		defer c.kill(restored)
		c.undisturbed(term, original...)
		for _, node := range append(original, restored) {
			c.reports(node, "different timelines")
		}
		if len(restored.fatal) > 0 {
			t.Errorf("the original has stopped the copy: %v", <-restored.fatal)
		}
	})
}

// A removed node claims to have joined again, in a part of the log that the others have yet to receive.
func TestRemovedNodeCannotReturnOnItsOwnWord(t *testing.T) {
	withRevocations(t, 3, func(t *testing.T, c *testCluster) {
		n1, n2, n3 := c.nodes[0], c.nodes[1], c.nodes[2]
		clusterID := n1.replica.Status().ClusterID
		check(t, c.remove(n3, false))
		eventually.Within(t, waitLimit, "n3 learns of its removal", n3.replica.IsRemoved)
		c.kill(n3)
		c.replicate("y")
		c.undisturbed(c.leader().term(), n1, n2)
		if got := append(n1.replica.Refusals(), n2.replica.Refusals()...); len(got) > 0 {
			t.Errorf("a planned removal is reported: %q", got)
		}
		if _, err := c.leader().replica.AddLearner(limited(t), Peer{n3.id, n3.address}, "r", true); !errors.Is(err, ErrChangeRefused) {
			t.Errorf("the removed node joins: %v", err)
		}

		c.kill(n1, n2)
		c.start(n1) // it has no leader, and knows only what is on its disk
		check(t, datadir.Reset(n3.dir, func(string) (datadir.Identity, error) {
			return datadir.Identity{ID: n3.id, Joined: 999999, ClusterID: clusterID}, nil
		}))
		c.start(n3)
		term := n1.term()
		vote := &raft.RequestVoteRequest{RPCHeader: raft.RPCHeader{ProtocolVersion: raft.ProtocolVersionMax}, Term: 1000, LeadershipTransfer: true}
		wantError(t, n3.replica.trans.RequestVote("n1", "", vote, &raft.RequestVoteResponse{}), "no member names it")
		c.undisturbed(term, n1)
		c.reports(n1, "n3#999999")
	})
}

// A follower that knows of the revocation, but not of the reinstatement, must accept the node as its leader.
func TestReinstatedNodeLeadsALaggingFollower(t *testing.T) {
	withRevocations(t, 4, func(t *testing.T, c *testCluster) {
		lagging, returning := c.nodes[2], c.nodes[3]
		check(t, c.remove(returning, false))
		c.kill(returning)
		c.replicate("removed")
		c.kill(lagging)
		var p *fsm.Policy
		c.leader().replica.View(func(m *fsm.Machine) { p = m.Policy().Clone() })
		p.Revoked = nil
		_, err := c.leader().replica.Propose(limited(t), p.Command())
		check(t, err)
		c.join(returning)
		check(t, c.leader().replica.TransferLeadershipTo(limited(t), returning.id))
		eventually.Within(t, waitLimit, "the reinstated node leads", func() bool { return c.leader() == returning })
		c.start(lagging)
		c.replicate("y")
		c.join(c.newNode("n5")) // it replays the revocation of its leader
		c.undisturbed(returning.term(), c.nodes...)
	})
}

// The node checks its callers with the published policy. After a restart, it does so long before it hears from a leader.
func TestRevocationsArePublished(t *testing.T) {
	withRevocations(t, 3, func(t *testing.T, c *testCluster) {
		n1, n3 := c.nodes[0], c.nodes[2]
		var published atomic.Pointer[fsm.Policy]
		wantRevoked := func(when string) {
			if p := published.Swap(nil); p == nil || !p.IsRevoked("node/n3") {
				t.Errorf("%s, the policy is %+v", when, p)
			}
		}
		c.kill(n1)
		n1.config = func(cfg *Config) { cfg.OnPolicy = published.Store }
		c.start(n1)

		check(t, c.remove(n3, false))
		c.kill(n3)
		c.replicate("y")
		c.undisturbed(n1.term(), n1)
		wantRevoked("after the removal")

		c.kill(c.nodes...)
		c.start(n1)
		wantRevoked("after a restart")
	})
}

// The periodic check of the connections would leave a removed node up to a second.
func TestRemovalClosesConnectionsAtOnce(t *testing.T) {
	withCluster(t, 3, func(t *testing.T, c *testCluster) {
		n1, n3 := c.nodes[0].replica, c.nodes[2].replica
		request := func() error {
			vote := &raft.RequestVoteRequest{RPCHeader: raft.RPCHeader{ProtocolVersion: raft.ProtocolVersionMax}}
			return n3.trans.RequestVote("n1", "", vote, &raft.RequestVoteResponse{})
		}
		check(t, request())

		withoutN3 := raft.Configuration{Servers: []raft.Server{n1.members()[0].server(), n1.members()[1].server()}}
		n1.machine.StoreConfiguration(n1.applied(), withoutN3)
		if request() == nil {
			t.Error("Raft has answered the removed node")
		}
	})
}
