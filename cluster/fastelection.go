package cluster

import (
	"errors"
	"io"
	"slices"
	"strconv"
	"syscall"
	"time"

	"github.com/hashicorp/raft"

	"github.com/concordat-tx/concordat/internal/retry"
)

// Fast election (ADR 0017). When a leader's process is killed, its connections close.
// A follower then does not wait for the heartbeat timeout. It checks that the
// leader's address refuses connections, makes Raft forget the leader, so that this
// node may vote for another one, and asks the other nodes for their pre-votes. If a
// majority grants them, it starts the election.
//
// This is not needed for safety: an election is safe at any time. It does not
// disturb a running leader, since followers that hear from it refuse the pre-vote.
// A leader that closes no connection is detected by watchHeartbeats.

const (
	// Pre-vote requests are retried with backoff, because other nodes may notice the loss slightly later.
	minPreVoteDelay, maxPreVoteDelay = 2 * time.Millisecond, 20 * time.Millisecond
	// staggerDelay separates the campaigns of successive nodes, ordered by id. It must outlast the backoff of a
	// node whose pre-vote has just been refused.
	staggerDelay = 2 * maxPreVoteDelay
	// lostPeerQueue is the capacity of Replica.lost.
	lostPeerQueue = 4
)

// lostLeader is a leader that may be gone, and its term.
type lostLeader struct {
	term   uint64
	leader string // member id
}

// isCurrent reports whether this node is still a follower in the lost leader's term and has no other leader.
func (r *Replica) isCurrent(lost lostLeader) bool {
	running := r.raft.Load()
	leader := r.leader()
	return running.State() == raft.Follower && (leader == "" || leader == lost.leader) && running.CurrentTerm() == lost.term
}

// followedLeader returns the leader that this node follows, if any.
func (r *Replica) followedLeader() (lostLeader, bool) {
	lost := lostLeader{term: r.raft.Load().CurrentTerm(), leader: r.leader()}
	return lost, lost.leader != "" && r.isCurrent(lost)
}

// replaceLeader reports whether the peer is the leader and has exited. If so, it tries to start an election.
func (r *Replica) replaceLeader(id string) bool {
	lost, ok := r.followedLeader()
	if !ok || lost.leader != id || !r.isGone(lost) {
		return false
	}
	r.cfg.Logger.Info("the leader is gone: its connections closed and its address refuses new ones", "node", r.cfg.NodeID, "leader", id, "term", lost.term)
	r.elect(lost)
	return true
}

// elect makes Raft forget the lost leader, and campaigns if a majority agrees.
func (r *Replica) elect(lost lostLeader) {
	others := slices.DeleteFunc(r.voters(), func(m Member) bool { return m.memberID() == lost.leader })
	rank := rankAmong(others, r.self)
	if err := r.trans.ForgetLeader(lost.term); err != nil {
		r.cfg.Logger.Debug("cannot make Raft forget the lost leader", "leader", lost.leader, "error", err)
		return
	}
	if rank < 0 {
		return // a learner never campaigns
	}
	if r.health.backsOff() {
		rank += len(others) // it may still be impaired
	}
	if !r.awaitPreVote(lost) {
		return
	}

	// Simultaneous candidates would split the vote, so the nodes take turns. They notice the loss at different times,
	// but no pre-vote succeeds until a majority has noticed it. That gives the turns a common starting point.
	if rank > 0 {
		r.sleep(time.Duration(rank) * staggerDelay)
		if !r.awaitPreVote(lost) {
			return
		}
	}

	r.cfg.Logger.Info("won the pre-vote; starting an election", "node", r.cfg.NodeID, "term", lost.term+1)
	if err := r.trans.Campaign(lost.term + 1); err != nil {
		r.cfg.Logger.Debug("cannot start an election", "term", lost.term+1, "error", err)
	}
}

// rankAmong returns the position of a member among the candidates, or -1. A node that joins again replays configurations
// in which its predecessor votes under the same node id, so only the member id identifies it.
func rankAmong(candidates []Member, memberID string) int {
	return slices.IndexFunc(candidates, func(m Member) bool { return m.memberID() == memberID })
}

// awaitPreVote reports whether this node wins a pre-vote within one election timeout, and before another election starts.
func (r *Replica) awaitPreVote(lost lostLeader) bool {
	start := time.Now()
	for range retry.Tries(r.alive, minPreVoteDelay, maxPreVoteDelay) {
		if time.Since(start) >= r.cfg.Election || !r.isCurrent(lost) {
			return false
		}
		if r.wouldElect(lost) {
			return r.isCurrent(lost)
		}
	}
	return false
}

// isGone reports whether the leader's address refuses connections. A timeout may be only a partition.
func (r *Replica) isGone(lost lostLeader) bool {
	err := r.trans.Probe(lost.leader, r.cfg.Heartbeat)
	return errors.Is(err, syscall.ECONNREFUSED) || errors.Is(err, syscall.ECONNRESET) || errors.Is(err, io.EOF)
}

// wouldElect asks the other voters for their pre-votes and reports whether a majority grants them.
// It asks in the lost leader's term, so a node that takes part in a newer election refuses.
func (r *Replica) wouldElect(lost lostLeader) bool {
	stats := r.raft.Load().Stats()
	last, err1 := strconv.ParseUint(stats["last_log_index"], 10, 64)
	lastTerm, err2 := strconv.ParseUint(stats["last_log_term"], 10, 64)
	if err1 != nil || err2 != nil {
		return false
	}
	voters := r.voters()
	quorum := len(voters)/2 + 1
	others := slices.DeleteFunc(voters, func(m Member) bool { return m.ID == r.cfg.NodeID || m.memberID() == lost.leader })
	granted := make(chan bool, len(others))
	for _, p := range others {
		r.tasks.Go(func() {
			var resp raft.RequestPreVoteResponse
			err := r.trans.RequestPreVote(p.server().ID, p.server().Address, &raft.RequestPreVoteRequest{
				RPCHeader: raft.RPCHeader{ProtocolVersion: raft.ProtocolVersionMax, ID: []byte(r.self), Addr: []byte(r.self)},
				Term:      lost.term, LastLogIndex: last, LastLogTerm: lastTerm,
			}, &resp)
			granted <- err == nil && resp.Granted
		})
	}
	timeout := time.After(r.cfg.Election)
	votes := 1
	for pending := len(others); pending > 0 && votes < quorum; pending-- {
		select {
		case yes := <-granted:
			if yes {
				votes++
			}
		case <-timeout:
			return false
		case <-r.alive.Done():
			return false
		}
	}
	return votes >= quorum
}
