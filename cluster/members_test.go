package cluster

import (
	"errors"
	"fmt"
	"math"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/concordat-tx/concordat/cluster/datadir"
	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/fsm/fsmpb"
	"github.com/concordat-tx/concordat/test/support/eventually"
	"github.com/concordat-tx/concordat/test/support/testgroup"
)

// newNode adds a stopped node without Config.Peers to the test cluster.
func (c *testCluster) newNode(id string) *testNode {
	node := &testNode{id: id, dir: c.t.TempDir(), address: newAddress()}
	node.config = func(cfg *Config) { cfg.Peers, cfg.Address = nil, node.address }
	c.nodes = append(c.nodes, node)
	return node
}

// addLearner makes a stopped node a learner.
func (c *testCluster) addLearner(node *testNode) {
	c.t.Helper()
	eventually.Within(c.t, waitLimit, "addition of "+node.id, func() bool {
		return datadir.Reset(node.dir, func(string) (datadir.Identity, error) {
			leader := c.leader().replica
			joined, err := leader.AddLearner(limited(c.t), Peer{node.id, node.address}, datadir.RandomID(), true)
			return datadir.Identity{ID: node.id, Joined: joined, ClusterID: leader.Status().ClusterID, Timeline: leader.Timeline(), Revoked: leader.RevokedNodes()}, err
		}) == nil
	})
}

// join starts a node as a new member and waits until it votes.
func (c *testCluster) join(node *testNode) {
	c.t.Helper()
	c.addLearner(node)
	c.start(node)
	eventually.Within(c.t, waitLimit, "promotion of "+node.id, func() bool { return node.replica.Status().Voter })
}

// remove retries a removal until it has a definite result.
func (c *testCluster) remove(node *testNode, force bool) (err error) {
	c.t.Helper()
	eventually.Within(c.t, waitLimit, "removal of "+node.id, func() bool {
		leader := c.leader().replica
		if err = leader.RemoveMember(limited(c.t), node.id, math.MaxUint64, force); errors.Is(err, ErrRemovesLeader) {
			_ = leader.TransferLeadershipTo(limited(c.t), c.others(node)[0].id)
		}
		return err == nil || errors.Is(err, ErrChangeRefused) || errors.Is(err, ErrRemovalPending)
	})
	return err
}

func (c *testCluster) recoverFrom(node *testNode) {
	c.t.Helper()
	stored, err := ReadState(node.dir)
	check(c.t, err)
	check(c.t, StartGeneration(node.dir, node.id, stored.Machine, 0))
}

func TestFiveNodesSurviveTwoFailures(t *testing.T) {
	withCluster(t, 3, func(t *testing.T, c *testCluster) {
		c.join(c.newNode("n4"))
		c.join(c.newNode("n5"))
		for range 2 {
			c.kill(c.leader())
		}
		c.replicate("y")
	})
}

func TestLearnerDoesNotCount(t *testing.T) {
	withCluster(t, 2, func(t *testing.T, c *testCluster) {
		learner := c.newNode("n3")
		c.addLearner(learner)
		c.announce("a stopped learner is not needed")
		for _, node := range c.nodes[:2] {
			node.replica.changing <- struct{}{} // prevents the promotion
			defer func(r *Replica) { <-r.changing }(node.replica)
		}
		c.start(learner)
		c.converged()
		leader := c.leader()
		if err := leader.replica.TransferLeadershipTo(limited(t), learner.id); !errors.Is(err, ErrNotMember) {
			t.Errorf("transfer to the learner: %v", err)
		}
		other := c.nodes[1-slices.Index(c.nodes, leader)]
		c.isolate(other, true)
		if err := leader.replica.VerifyLeader(limited(t)); err == nil {
			t.Error("a learner confirmed the leadership")
		}
		eventually.Within(t, waitLimit, "the learner forgets the leader", func() bool { return learner.replica.LeaderID() == "" })
		if leader.replica.wouldElect(lostLeader{term: leader.term(), leader: other.id}) {
			t.Error("the pre-vote of a learner counts")
		}
	})
}

// A delayed copy of a request must not replace the learner that the first copy has added.
func TestRepeatedAddLearner(t *testing.T) {
	withCluster(t, 1, func(t *testing.T, c *testCluster) {
		leader := c.leader().replica
		p := Peer{"n2", newAddress()}
		var joined []uint64
		for _, request := range []string{"a", "a", "b"} {
			index, err := leader.AddLearner(limited(t), p, request, false)
			check(t, err)
			joined = append(joined, index)
		}
		if joined[0] != joined[1] || joined[1] >= joined[2] || len(leader.members()) != 2 {
			t.Errorf("joined at %v; members %v", joined, leader.members())
		}
	})
}

func TestRemovalKeepsTheQuorum(t *testing.T) {
	withCluster(t, 3, func(t *testing.T, c *testCluster) {
		down := c.follower()
		c.kill(down)
		victim := c.follower()
		wantError(t, c.remove(victim, false), "the quorum is 2 of 2 voters", "start or remove "+down.id, "--force")
		c.announce("x")
		if err := c.remove(victim, true); !errors.Is(err, ErrRemovalPending) {
			t.Fatalf("forced removal: %v", err)
		}
		c.kill(victim)
		c.start(down)
		c.replicate("y")
		c.mustNotRun(victim, "was removed", "concordat cluster replace")
		check(t, c.remove(down, false))
		eventually.Within(t, waitLimit, "the node learns of its removal", down.replica.IsRemoved)
		wantError(t, c.remove(c.leader(), true), "only voter")
	})
}

// n2 misses the replacement of n3 and a command. The empty successor of n3 must not elect it.
func TestSuccessorDoesNotVoteForItsPredecessor(t *testing.T) {
	withCluster(t, 3, func(t *testing.T, c *testCluster) {
		n1 := c.nodes[0]
		n2 := c.nodes[1]
		n3 := c.nodes[2]
		n4 := c.newNode("n4")
		c.replicate("x")
		c.kill(n2)
		c.join(n4)
		check(t, c.remove(n3, false))
		c.kill(n3)
		c.addLearner(n3)
		c.announce("missed")
		c.kill(n1, n4)
		c.start(n2, n3)
		if n2.replica.probe("n3") {
			t.Fatal("n2 takes the successor for the old n3")
		}
		c.start(n4) // only n4 can win, and n2 has never heard of it
		c.replicate("y")
		if !announced(n2.replica)["missed"] {
			t.Error("an acknowledged command is lost")
		}
	})
}

func TestAddressesChange(t *testing.T) {
	testgroup.NoRace(t)
	withCluster(t, 3, func(t *testing.T, c *testCluster) {
		logged := func() {
			t.Helper()
			eventually.Within(t, waitLimit, "the new addresses in the log", func() bool {
				return slices.EqualFunc(c.leader().replica.members(), c.nodes, func(m Member, n *testNode) bool { return m.Address == n.address })
			})
			c.replicate("x")
		}
		logged()
		fresh := []string{newAddress(), newAddress(), newAddress()}
		for _, addresses := range [][]string{fresh, {fresh[1], fresh[2], fresh[0]}} {
			c.kill(c.nodes...)
			for i, node := range c.nodes {
				node.address = addresses[i]
				c.peers[i].Address = addresses[i]
			}
			c.start(c.nodes...)
			logged()
		}
		// One node moves, and the others keep their outdated Peers.
		moved := c.nodes[0]
		c.kill(moved)
		moved.address = newAddress()
		moved.config = func(cfg *Config) { cfg.Peers, cfg.Address = nil, moved.address }
		c.start(moved)
		logged()
	})
}

// Recovery applies a decision only if a later entry proves that it was committed.
func TestUncertainDecisions(t *testing.T) {
	refuse := func(id string) *fsmpb.Command {
		return &fsmpb.Command{Kind: &fsmpb.Command_Refuse{Refuse: &fsmpb.Refuse{Id: id}}}
	}
	establish := &fsmpb.Command{Kind: &fsmpb.Command_Establish{Establish: &fsmpb.Establish{ClusterId: "c"}}}
	logs := raft.NewInmemStore()
	for i, step := range []struct {
		proposed, logged uint64
		command          *fsmpb.Command
		uncertain        []string
		finished         int
	}{
		{0, 2, establish, nil, 0},
		{2, 2, refuse("a"), []string{"a"}, 0},
		{2, 2, refuse("b"), []string{"b"}, 1},
		{0, 3, establish, []string{"b"}, 1},
		{2, 3, announcement("delayed"), []string{"b"}, 1},
		{3, 3, announcement("x"), nil, 2},
	} {
		data, err := fsm.EncodeBatch(step.proposed, []*fsmpb.Command{step.command})
		check(t, errors.Join(err, logs.StoreLog(&raft.Log{Index: uint64(i + 1), Term: step.logged, Data: data})))
		s := &StoredState{Machine: fsm.New()}
		check(t, s.readLog(logs, uint64(i+1)))
		if !slices.Equal(s.Uncertain, step.uncertain) || s.Machine.FinishedCount() != step.finished {
			t.Errorf("%d entries: %v uncertain and %d finished, want %v and %d", i+1, s.Uncertain, s.Machine.FinishedCount(), step.uncertain, step.finished)
		}
	}
}

// A new member under the id of a voter takes that voter's place, and has none of its entries.
func TestAddLearnerReplacesNoVoterUnasked(t *testing.T) {
	withCluster(t, 3, func(t *testing.T, c *testCluster) {
		leader, stopped := c.leader(), c.follower()
		c.kill(stopped)
		before := leader.replica.members()
		for _, tc := range []struct {
			node    *testNode
			replace bool
			want    error
		}{
			{leader, true, ErrChangeRefused},
			{c.follower(), true, ErrChangeRefused},
			{stopped, false, ErrIDInUse},
		} {
			_, err := leader.replica.AddLearner(limited(t), Peer{tc.node.id, newAddress()}, "request", tc.replace)
			if after := leader.replica.members(); !errors.Is(err, tc.want) || !slices.Equal(after, before) {
				t.Errorf("%s: %v, want %v; members %v", tc.node.id, err, tc.want, after)
			}
		}
	})
}

func TestMembersAreLimited(t *testing.T) {
	withCluster(t, 1, func(t *testing.T, c *testCluster) {
		for n := 2; n <= maxMembers+1; n++ {
			_, err := c.leader().replica.AddLearner(limited(t), Peer{fmt.Sprint("n", n), newAddress()}, "request", false)
			if refused := errors.Is(err, ErrChangeRefused); refused != (n > maxMembers) {
				t.Errorf("member %d: %v", n, err)
			}
		}
	})
}

// A delayed removal must not hit the node that has joined under the same id since.
func TestRemovalSparesALaterMember(t *testing.T) {
	withCluster(t, 1, func(t *testing.T, c *testCluster) {
		leader := c.leader().replica
		joined, err := leader.AddLearner(limited(t), Peer{"n2", newAddress()}, "request", false)
		check(t, err)
		wantError(t, leader.RemoveMember(limited(t), "n1", joined, true), "only voter") // a learner does not count

		for _, tc := range []struct {
			before  uint64
			members int
		}{{joined, 2}, {joined + 1, 1}} {
			check(t, leader.RemoveMember(limited(t), "n2", tc.before, false))
			if members := leader.members(); len(members) != tc.members {
				t.Errorf("n2 has joined at %d; after a removal before %d, the members are %v", joined, tc.before, members)
			}
		}
	})
}

// A removed node whose identity is not revoked could join again.
func TestNoRemovalWithoutTheRevocation(t *testing.T) {
	for name, hinder := range map[string]func(leader *Replica){
		"the proposal fails": func(leader *Replica) { leader.proposer.disable() }, // membership changes bypass it
		"another change of the policy comes first": func(leader *Replica) {
			var p *fsm.Policy
			leader.View(func(m *fsm.Machine) { p = m.Policy().Clone() })
			leader.ProposeThen(p.Command(), time.Hour, func(fsm.Result, error) {})
		},
	} {
		withRevocations(t, 3, func(t *testing.T, c *testCluster) {
			leader := c.leader().replica
			hinder(leader)
			err := leader.RemoveMember(limited(t), c.follower().id, math.MaxUint64, false)
			if members := leader.members(); err == nil || len(members) != 3 {
				t.Errorf("%s: got %v, and the members are %v", name, err, members)
			}
		})
	}
}

// As a voter, such a learner would be needed for every commit of this cluster.
func TestLearnerThatCannotVoteIsNotPromoted(t *testing.T) {
	for name, start := range map[string]func(c *testCluster, learner *testNode){
		"it lacks entries": func(c *testCluster, learner *testNode) {
			c.adjust = func(cfg *Config) {
				cfg.Disk = func(_, operation string, call func() error) error {
					if operation == "write log entries" {
						<-time.After(diskDeadline / 2)
					}
					return call()
				}
			}
			c.start(learner)
		},
		"it has stopped": func(c *testCluster, learner *testNode) {
			leader := c.leader().replica
			leader.changing <- struct{}{} // delays the promotion
			c.start(learner)
			c.converged()
			c.kill(learner)
			<-leader.changing
		},
	} {
		t.Run(name, func(t *testing.T) {
			withCluster(t, 1, func(t *testing.T, c *testCluster) {
				learner := c.newNode("n2")
				c.addLearner(learner)
				start(c, learner)
				<-time.After(3 * catchUpRound)
				if voters := c.nodes[0].replica.voters(); len(voters) != 1 {
					t.Errorf("the voters are %v", voters)
				}
			})
		})
	}
}

// P14. Participants and clients tell a recovered cluster from the lost one by its generation and its indexes.
func TestNewGenerationFollowsTheOld(t *testing.T) {
	withCluster(t, 1, func(t *testing.T, c *testCluster) {
		node := c.nodes[0]
		lost := node.replica.dir.Identity()
		c.kill(node)
		stored, err := ReadState(node.dir)
		check(t, err)
		wantError(t, StartGeneration(node.dir, node.id, stored.Machine, 1), "generation", "more than 1")
		wantError(t, StartGeneration(node.dir, "n1#7", stored.Machine, 0), "id")

		c.recoverFrom(node)
		c.start(node)
		if term := c.announce("y").Term; term <= stored.LastTerm {
			t.Errorf("term %d follows term %d", term, stored.LastTerm)
		}
		id := node.replica.dir.Identity()
		if index := c.announce("y").Index; index < stored.LastIndex+1<<32 || id.Incarnation == lost.Incarnation || id.Timeline == lost.Timeline {
			t.Errorf("the log has entry %d after %d, and the node is %+v after %+v", index, stored.LastIndex, id, lost)
		}
	})
}

// A node that does not lead, or whose members are outdated, must not report a change as done.
func TestChangeNeedsTheLeaderAndTheLatestMembers(t *testing.T) {
	withCluster(t, 3, func(t *testing.T, c *testCluster) {
		if err := c.follower().replica.RemoveMember(limited(t), "n9", math.MaxUint64, false); !errors.Is(err, raft.ErrNotLeader) {
			t.Errorf("on a follower: %v", err)
		}
		leader := c.leader().replica
		if err := leader.RemoveMember(limited(t), c.leader().id, math.MaxUint64, false); !errors.Is(err, ErrRemovesLeader) {
			t.Errorf("the leader's own removal: %v", err)
		}

		outdated := leader.committed()
		follower, _ := find(outdated.members, c.follower().id)
		c.addLearner(c.newNode("n4"))
		wantError(t, leader.remove(limited(t), outdated, follower), "configuration changed")
		wantError(t, leader.put(limited(t), outdated, follower), "configuration changed")
	})
}

// Until its log arrives, a new member knows the revoked nodes only from its join.
func TestJoiningNodeRefusesRevokedNodes(t *testing.T) {
	withRevocations(t, 2, func(t *testing.T, c *testCluster) {
		removed := c.follower()
		check(t, c.remove(removed, false))
		c.kill(removed)
		joining := c.newNode("n3")
		c.addLearner(joining)
		c.kill(c.leader())

		c.start(joining)
		check(t, datadir.Reset(removed.dir, func(string) (datadir.Identity, error) {
			return datadir.Identity{ID: removed.id, Joined: 999999, ClusterID: joining.replica.dir.Identity().ClusterID}, nil
		}))
		removed.withPeers(joining)
		c.start(removed)
		wantError(t, removed.replica.trans.Probe(joining.replica.self, transportTimeout), "no member names it")
	})
}

// Two members under one id would give one machine two votes.
func TestConcurrentAddLearners(t *testing.T) {
	withCluster(t, 3, func(t *testing.T, c *testCluster) {
		leader := c.leader().replica
		var calls sync.WaitGroup
		for _, request := range []string{"a", "b"} {
			calls.Go(func() { _, _ = leader.AddLearner(limited(t), Peer{"n4", newAddress()}, request, false) })
		}
		calls.Wait()
		if members := leader.members(); len(members) != 4 {
			t.Errorf("the members are %v", members)
		}
	})
}

// A recovery that skipped an entry would lose its decisions.
func TestRecoveryNeedsEveryEntry(t *testing.T) {
	barrier, err := fsm.EncodeBatch(0, []*fsmpb.Command{{Kind: &fsmpb.Command_Establish{Establish: &fsmpb.Establish{ClusterId: "c"}}}})
	check(t, err)
	for name, second := range map[string]*raft.Log{
		"missing": {Index: 3},
		"damaged": {Index: 2, Term: 1, Data: barrier[:len(barrier)-1]},
	} {
		logs := raft.NewInmemStore()
		check(t, logs.StoreLogs([]*raft.Log{{Index: 1, Term: 1, Data: barrier}, second}))
		if err := (&StoredState{Machine: fsm.New()}).readLog(logs, 2); err == nil || !strings.Contains(err.Error(), "entry 2") {
			t.Errorf("%s: %v", name, err)
		}
	}

	withNodes(t, 1, func(t *testing.T, c *testCluster) {
		c.form(func(cfg *Config) { cfg.TrailingLogs = 2 })
		node := c.nodes[0]
		snapshot(t, node)
		c.kill(node)
		check(t, os.RemoveAll(filepath.Join(node.dir, datadir.SnapshotsDir)))
		mustNotRecover(t, node, "entry 1")
	})
}

// A recovery that skipped such an entry would start a cluster whose state this release does not understand.
func TestRecoveryFailsAtAnEntryThatCannotBeApplied(t *testing.T) {
	logs := raft.NewInmemStore()
	for i, command := range []*fsmpb.Command{
		{Kind: &fsmpb.Command_Establish{Establish: &fsmpb.Establish{ClusterId: "c"}}},
		{Kind: &fsmpb.Command_RaiseVersion{RaiseVersion: &fsmpb.RaiseVersion{Version: math.MaxUint32}}},
		announcement("x"),
	} {
		last := uint64(i + 1)
		data, err := fsm.EncodeBatch(1, []*fsmpb.Command{command})
		check(t, errors.Join(err, logs.StoreLog(&raft.Log{Index: last, Term: 1, Data: data})))

		err = (&StoredState{Machine: fsm.New()}).readLog(logs, last)
		if refused := errors.Is(err, fsm.ErrUnsupportedVersion); refused != (last > 1) {
			t.Errorf("%d entries: %v", last, err)
		}
	}
}

// The removal commits, but the remaining voters commit nothing after it. The operator must learn that the cluster has stopped.
func TestForcedRemovalThatCommitsWithoutAQuorumIsPending(t *testing.T) {
	withNodes(t, 3, func(t *testing.T, c *testCluster) {
		var beforeWrite atomic.Value
		beforeWrite.Store(func(string) {})
		c.form(func(cfg *Config) {
			id := cfg.NodeID
			cfg.Disk = func(_, _ string, call func() error) error {
				beforeWrite.Load().(func(string))(id)
				return call()
			}
		})
		leader := c.leader()
		replica, victim, remaining := leader.replica, c.others(leader)[0], c.others(leader)[1]

		// The remaining follower answers no probe, but its open connections work until the removal has committed.
		c.mu.Lock()
		c.broken[link{leader.address, remaining.address}] = true
		c.mu.Unlock()
		beforeWrite.Store(func(id string) {
			if id == leader.id && len(replica.members()) == 2 {
				c.isolate(remaining, true)
			}
		})

		err := replica.RemoveMember(limited(t), victim.id, math.MaxUint64, true)
		if members := replica.committed().members; !errors.Is(err, ErrRemovalPending) || len(members) != 2 {
			t.Errorf("got %v, and the committed members are %v", err, members)
		}
	})
}

// A node that joined at an index before the latest configuration would count as removed.
func TestNoChangeAtAnIndexBeforeTheConfiguration(t *testing.T) {
	withCluster(t, 1, func(t *testing.T, c *testCluster) {
		leader := c.leader().replica
		leader.machine.StoreConfiguration(leader.applied()+100, leader.raft.Load().GetConfiguration().Configuration())

		err := leader.reconfigure(limited(t), func(configuration, uint64) error { return nil })
		wantError(t, err, "the members have just changed")
	})
}
