//go:build soak

package crash

import (
	"path/filepath"
	"slices"
	"testing"
	"time"

	raftboltdb "github.com/hashicorp/raft-boltdb/v2"
	"go.etcd.io/bbolt"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

// election arms both followers and kills the leader, so that one follower campaigns and the other votes.
func (h *harness) election(point string) []*tx {
	h.T.Helper()
	txs := h.workload()
	leader := h.MustLead()
	var others []*localcluster.Process
	for _, n := range h.others(leader) {
		h.arm(n.Process, point)
		others = append(others, n.Process)
	}
	h.Kill(leader.Process)
	h.awaitCrash(point, others...)
	h.disarm(others...)
	for _, p := range others {
		if at := h.crashedAt(p); at != "" && at != point {
			h.T.Errorf("%s died at %s, not at %s", p.Name, at, point)
		}
	}
	h.restartExited()
	return append(txs, h.workload()...)
}

// suspectLeader pauses a follower past its election timeout, so that it sends the leader a pre-vote request.
func (h *harness) suspectLeader(point string) []*tx {
	h.T.Helper()
	leader := h.MustLead()
	sleeper := h.others(leader)[0]
	asleep := time.Second // the election timeout, which grows with every false suspicion
	return h.crashAt(leader.Process, point, func() []*tx {
		asleep = min(2*asleep, 8*time.Second)
		_ = sleeper.Pause()
		time.Sleep(asleep + 100*time.Millisecond) // paces: exceeds the timeout plus jitter
		_ = sleeper.Resume()
		return h.workload()
	})
}

// transferLeadership moves the leadership back and forth. If takesPart is true, the victim is the old or the new
// leader; otherwise it only votes.
func (h *harness) transferLeadership(c testCase, takesPart bool) []*tx {
	h.T.Helper()
	victim := h.MustLead()
	if c.role != "leader" {
		victim = h.others(victim)[0]
	}
	takesPart = takesPart || c.role == "leader"
	return h.crashAt(victim.Process, c.point, func() []*tx {
		leader := h.leaderNow()
		for _, n := range h.others(leader) {
			if leader == victim || (n == victim) == takesPart {
				h.transfer(n.ID)
				break
			}
		}
		return h.workload()
	})
}

// handshake restarts a node to force new handshakes.
func (h *harness) handshake(c testCase) []*tx {
	h.T.Helper()
	leader := h.MustLead()
	dials := c.at("dialer.")
	other := h.others(leader)[0]
	h.Kill(other.Process)
	switch {
	case c.role == "leader" && dials:
		h.arm(leader.Process, c.point)
		h.Restart(other.Process)
		return h.untilCrash(leader.Process, c.point, h.keepRole(leader.Process, c.role, h.workload))
	case c.role == "follower" && !dials:
		h.Restart(other.Process, armedAt(c.point))
		return h.untilCrash(other.Process, c.point, h.workload)
	}
	// A candidate dials its peers to request their votes.
	h.Restart(other.Process)
	victim := other
	if c.role == "leader" {
		victim = leader
	}
	return h.crashAt(victim.Process, c.point, func() []*tx { h.transfer(other.ID); return h.workload() })
}

// A node and its peers record each of its starts. A crash of either side at that moment must not get the node
// rejected later.
func TestCrashWhileAStartIsRecorded(t *testing.T) {
	t.Parallel()
	h := startHarness(t)
	for _, step := range []string{"node.identity.write", "node.peers.write", "node.file.rename"} {
		for _, point := range []string{step + ".before", step + ".after"} {
			leader := h.MustLead()
			n := h.others(leader)[0].Process
			h.Kill(n)
			if step == "node.peers.write" {
				h.arm(leader.Process, point)
				h.Restart(n)
				h.awaitCrash(point, leader.Process)
			} else {
				for range 3 { // repeated crashes must be harmless too
					h.Restart(n, armedAt(point))
					h.awaitCrash(point, n)
				}
			}
			h.restartExited()
			h.audit(h.workload(), true)
		}
	}
}

// TestVoteIsNeverTorn kills a voter before and after each write of a vote. Its disk must never pair the new term
// with the candidate of the previous vote, because Raft would grant that vote without comparing logs.
func TestVoteIsNeverTorn(t *testing.T) {
	t.Parallel()
	h := startHarness(t)
	for _, point := range []string{
		"node.candidate.write.before", "node.candidate.write.after", "node.voteterm.write.before", "node.voteterm.write.after",
	} {
		voter := h.Follower()
		h.Kill(voter.Process)
		_, _, last := h.vote(voter)
		h.Restart(voter.Process)
		others := h.others(voter)
		if others[1].ID == last {
			slices.Reverse(others)
		}
		leader, candidate := others[0], others[1] // the voter's last vote was not for this candidate
		for deadline := time.Now().Add(cluster.Patience); voter.Running() && time.Now().Before(deadline); {
			_ = h.tryArm(voter.Process, "") // do not crash while voting for leader
			eventually.True(t, leader.ID+" leads", func() bool {
				now := h.MustLead()
				if now != leader {
					h.transfer(leader.ID)
				}
				return now == leader
			})
			// A voter that has caught up refuses a late vote request of leader.
			if _, err := h.StateHashes(cluster.Within(t, cluster.Patience)); err != nil && voter.Running() {
				t.Fatal(err)
			}
			_ = h.tryArm(voter.Process, point) // fails if the voter has just crashed
			h.transfer(candidate.ID)
		}
		h.awaitCrash(point, voter.Process)

		current, term, voted := h.vote(voter)
		t.Logf("%s: current term %d, vote of term %d for %s; %s stood for election", point, current, term, voted, candidate.ID)
		if term == current && voted != candidate.ID {
			t.Errorf("%s: %s has a vote of term %d for %s, which did not stand for election", point, voter.ID, term, voted)
		}
		h.Restart(voter.Process)
		h.audit(h.workload(), true)
	}
}

// vote reads Raft's current term and last vote from the log store of a stopped node.
func (h *harness) vote(n *localcluster.Node) (current, term uint64, candidate string) {
	h.T.Helper()
	store, err := raftboltdb.New(raftboltdb.Options{Path: filepath.Join(h.Dir, n.ID, "raft.db"), BoltOptions: &bbolt.Options{ReadOnly: true}})
	if err != nil {
		h.T.Fatal(err)
	}
	defer store.Close()
	current, err = store.GetUint64([]byte("CurrentTerm"))
	if err != nil {
		h.T.Fatal(err)
	}
	term, _ = store.GetUint64([]byte("LastVoteTerm")) // missing before the first vote
	b, _ := store.Get([]byte("LastVoteCand"))
	return current, term, string(b)
}
