package cluster

import (
	"errors"
	"fmt"
	"maps"
	"math"
	"math/rand/v2"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/concordat-tx/concordat/cluster/datadir"
	"github.com/concordat-tx/concordat/cluster/internal/transport"
	"github.com/concordat-tx/concordat/test/support/eventually"
	"github.com/concordat-tx/concordat/test/support/seed"
)

// withPeers makes a node's next starts list only itself and the given nodes.
func (n *testNode) withPeers(others ...*testNode) {
	peers := []Peer{{n.id, n.address}}
	for _, other := range others {
		if other != n {
			peers = append(peers, Peer{other.id, other.address})
		}
	}
	n.config = func(cfg *Config) { cfg.Peers = peers }
}

// wipe stops nodes and empties their data directories.
func (c *testCluster) wipe(nodes ...*testNode) {
	c.t.Helper()
	c.kill(nodes...)
	for _, node := range nodes {
		check(c.t, os.RemoveAll(node.dir))
	}
}

// clusters returns the ids of the clusters to which the data directories belong.
func (c *testCluster) clusters() []string {
	c.t.Helper()
	ids := map[string]bool{}
	for _, node := range c.nodes {
		if node.replica != nil {
			ids[node.replica.Status().ClusterID] = true
			continue
		}
		dir, err := datadir.Open(node.dir, node.id)
		check(c.t, err)
		ids[dir.Identity().ClusterID] = true
		check(c.t, dir.Close())
	}
	delete(ids, "")
	return slices.Sorted(maps.Keys(ids))
}

// stillWait lets many election timeouts pass, and expects the nodes to wait with the given advice.
func (c *testCluster) stillWait(advice string, nodes ...*testNode) {
	c.t.Helper()
	time.Sleep(20 * time.Second)
	synctest.Wait()
	for _, node := range nodes {
		st := node.replica.Status()
		waiting := node.replica.Waiting()
		if !strings.Contains(waiting, advice) || st.ClusterID != "" || st.Term != 0 || len(node.fatal) > 0 {
			c.t.Fatalf("%s waits for %q, want %q: %+v", node.id, waiting, advice, st)
		}
	}
}

func wantRefusal(t *testing.T, err error, parts ...string) {
	t.Helper()
	if wantError(t, err, parts...); !errors.Is(err, ErrBootstrapRefused) {
		t.Errorf("%v is not a refusal", err)
	}
}

func TestBootstrapChecksEveryPeer(t *testing.T) {
	withNodes(t, 3, func(t *testing.T, c *testCluster) {
		n1, n2, n3 := c.nodes[0], c.nodes[1], c.nodes[2]
		c.start(n1, n2)
		wantError(t, n1.replica.Bootstrap(nil), "no answer from n3")
		wantRefusal(t, n1.replica.Bootstrap([]string{"n4"}), "lack n4")
		n3.withPeers(n1)
		c.start(n3)
		wantRefusal(t, n1.replica.Bootstrap(nil), "those of n3 are [n1,n3]")
		c.stillWait("concordat cluster bootstrap", c.nodes...)

		c.kill(n3)
		n3.withPeers()
		c.start(n3)
		check(t, n3.replica.Bootstrap(nil))
		wantRefusal(t, n3.replica.Bootstrap([]string{"n1"}), "n1 is not a member")
		wantRefusal(t, n1.replica.Bootstrap(nil), "node n3 belongs to cluster")
	})
}

func TestConcurrentBootstraps(t *testing.T) {
	withNodes(t, 5, func(t *testing.T, c *testCluster) {
		c.start(c.nodes...)
		if first, ok := errors.AsType[*NotFirstError](c.nodes[3].replica.Bootstrap(nil)); !ok || first.RPCAddress != "n1.test:1" {
			t.Fatalf("n4 refers to %+v", first)
		}
		var calls sync.WaitGroup
		for _, node := range slices.Concat(c.nodes, c.nodes) {
			calls.Go(func() { _ = node.replica.Bootstrap(nil) })
		}
		calls.Wait()
		c.bootstrap()
		c.replicate("x")
		if ids := c.clusters(); len(ids) != 1 {
			t.Errorf("clusters %v", ids)
		}
	})
}

// interrupt starts all nodes and a bootstrap, and stops them when the victim fails at a write to its log. That
// write takes effect if after is set.
func (c *testCluster) interrupt(victim *testNode, write string, after bool) {
	c.t.Helper()
	var armed atomic.Bool
	victim.config = func(cfg *Config) {
		cfg.Disk = func(_, operation string, call func() error) error {
			if !armed.Load() || operation != write {
				return call()
			}
			if after {
				check(c.t, call())
			}
			return errors.New("power loss")
		}
	}
	c.start(c.nodes...)
	armed.Store(true)
	_ = c.nodes[0].replica.Bootstrap(nil)
	wantError(c.t, receive(c.t, victim.fatal), "power loss")
	c.kill(c.nodes...)
	victim.config = nil
}

func TestInterruptedBootstrapCompletes(t *testing.T) {
	for victim := range 2 { // the node that creates the cluster, and another
		for _, write := range []string{"write CurrentTerm", "write log entries"} {
			for _, after := range []bool{false, true} {
				t.Run(fmt.Sprint("n", victim+1, "/", write, "/", after), func(t *testing.T) {
					withNodes(t, 3, func(t *testing.T, c *testCluster) {
						c.interrupt(c.nodes[victim], write, after)
						before := c.clusters()
						c.form(nil)
						if ids := c.clusters(); len(ids) != 1 || !slices.Equal(ids, before) {
							t.Errorf("clusters %v, before %v", ids, before)
						}
					})
				})
			}
		}
	}
}

func TestDiskLostDuringABootstrap(t *testing.T) {
	t.Run("the only disk with the cluster", func(t *testing.T) {
		withNodes(t, 3, func(t *testing.T, c *testCluster) {
			c.interrupt(c.nodes[0], "write CurrentTerm", false)
			c.wipe(c.nodes[0])
			c.form(nil)
		})
	})
	t.Run("another disk", func(t *testing.T) {
		withNodes(t, 3, func(t *testing.T, c *testCluster) {
			n1, n2, n3 := c.nodes[0], c.nodes[1], c.nodes[2]
			c.interrupt(n1, "write CurrentTerm", false)
			c.wipe(n3) // for all that n1 knows, it has voted
			c.start(n1, n2)
			c.mustNotRun(n3, "wiped or replaced", "concordat cluster replace")
			wantError(t, n1.replica.Bootstrap(nil), "lacks node n3")
			c.join(n3)
			c.bootstrap()
		})
	})
}

func TestTwoDisksLost(t *testing.T) {
	withCluster(t, 3, func(t *testing.T, c *testCluster) {
		n1, n2, n3 := c.nodes[0], c.nodes[1], c.nodes[2]
		c.wipe(n2, n3)
		c.mustNotRun(n2, "wiped or replaced")
		c.kill(n1)
		c.start(n2, n3)
		wantError(t, n2.replica.Bootstrap(nil), "no answer from n1")
		c.stillWait("start a member", n2, n3)
		c.recoverFrom(n1)
		c.start(n1)
		for _, node := range []*testNode{n2, n3} {
			eventually.Within(t, waitLimit, node.id+" wants to join", func() bool { return errors.Is(node.replica.MustJoin(), ErrMustJoin) })
		}
	})
}

// A cluster has grown from one node. That node loses its disk, and still lists only itself.
func TestPeersOutOfDate(t *testing.T) {
	withCluster(t, 1, func(t *testing.T, c *testCluster) {
		n1 := c.nodes[0]
		c.join(c.newNode("n2"))
		c.join(c.newNode("n3"))
		c.replicate("y")
		c.wipe(n1)
		c.start(n1)
		c.stillWait("'concordat cluster replace n1 n", n1) // with the address of n2 or n3
		wantRefusal(t, n1.replica.Bootstrap(nil), `knows "n1" as a member`)
		check(t, c.remove(n1, false))
		c.stillWait("--peers that list itself and a running member", n1)
	})
}

// Nodes restart, lose their disks, are removed, cut off, and started with any peers. An operator keeps running the
// bootstrap for all nodes. A new cluster may appear only in that call, and only if no disk holds another.
func TestNoSequenceGivesTwoClusters(t *testing.T) {
	for sequence := range uint64(5) {
		t.Run(fmt.Sprint(sequence), func(t *testing.T) {
			withCluster(t, 3, func(t *testing.T, c *testCluster) {
				random := rand.New(rand.NewPCG(seed.Value, sequence))
				known := c.clusters()
				for range 50 {
					node := c.nodes[random.IntN(len(c.nodes))]
					bootstrap := false
					switch step := random.IntN(10); step {
					case 0, 1, 2:
						c.wipe(node)
					case 3:
						c.kill(node)
					case 4:
						c.kill(node)
						node.withPeers(slices.DeleteFunc(slices.Clone(c.nodes), func(*testNode) bool { return random.IntN(3) == 0 })...)
					case 5:
						c.isolate(node, random.IntN(3) == 0)
					case 6:
						for _, leader := range c.others(node) {
							_ = leader.replica.RemoveMember(limited(t), node.id, math.MaxUint64, false)
						}
					default:
						bootstrap = true
					}
					c.supervise(random)
					time.Sleep(time.Duration(random.IntN(3000)) * time.Millisecond)
					synctest.Wait()
					ids := c.clusters()
					if len(ids) > 0 && !slices.Equal(ids, known) {
						t.Fatalf("the disks hold %v, and the operator has created %v", ids, known)
					}
					if n1 := c.nodes[0].replica; bootstrap && n1 != nil {
						_ = n1.Bootstrap([]string{"n1", "n2", "n3"})
						if after := c.clusters(); len(ids) == 0 && len(after) > 0 {
							known = after
						}
					}
				}
			})
		})
	}
}

// supervise closes the nodes that would have exited, and starts most of the stopped ones.
func (c *testCluster) supervise(random *rand.Rand) {
	for _, node := range c.nodes {
		if r := node.replica; r != nil && (len(node.fatal) > 0 || r.IsRemoved() || r.MustJoin() != nil) {
			c.kill(node)
		}
		if start := random.IntN(4) > 0; start && node.replica == nil {
			_ = c.tryStart(node)
		}
	}
}

// The handshake of a correct peer rules these answers out, but the node does not rely on that.
func TestWaitingNodeChecksTheAnswers(t *testing.T) {
	withNodes(t, 2, func(t *testing.T, c *testCluster) {
		c.start(c.nodes[0])
		r := c.nodes[0].replica
		answerWith := func(code transport.RefusalCode, named datadir.InitialMember) []answer {
			a := answer{Peer: c.peers[1]}
			a.Refusal = &RefusedError{}
			a.Refusal.Code = code
			a.Peers = []string{"n1", "n2"}
			a.InitialMembers = []datadir.InitialMember{named}
			return []answer{a}
		}

		self := datadir.InitialMember{ID: "n1", Incarnation: r.dir.Identity().Incarnation}
		for name, answers := range map[string][]answer{
			"a bootstrap of an earlier disk": answerWith(transport.Waiting, datadir.InitialMember{ID: "n1", Incarnation: "earlier"}),
			"a bootstrap of another node":    answerWith(transport.Waiting, datadir.InitialMember{ID: "n3", Incarnation: self.Incarnation}),
			"an objection":                   answerWith(transport.OtherIncarnation, self),
		} {
			if entered, err := r.enterIfNamed(answers); entered {
				t.Errorf("the node has entered a cluster after %s: %v", name, err)
			}
		}

		check(t, r.checkBootstrap(nil, answerWith(transport.Waiting, self)))
		wantRefusal(t, r.checkBootstrap(nil, answerWith(transport.OtherVersion, self)))
	})
}

// A node that was meant to join a cluster has no peers. It must not become a cluster of its own.
func TestBootstrapNeedsPeers(t *testing.T) {
	withNodes(t, 0, func(t *testing.T, c *testCluster) {
		node := c.newNode("n1")
		c.start(node)
		wantRefusal(t, node.replica.Bootstrap(nil), "has no --peers")
	})
}
