package cluster

import (
	"errors"
	"io"
	"slices"
	"strconv"
	"syscall"
	"time"

	"github.com/hashicorp/raft"
)

// Fast election (ADR 0017). When a leader's process is killed, its connections close.
// A follower then does not wait for the heartbeat timeout. It checks that the
// leader's address refuses connections, makes Raft forget the leader, so that this
// node may vote for another one, and asks the other nodes for their pre-votes. If a
// majority grants them, it starts the election.
//
// This is not needed for safety: an election is safe at any time. It does not
// disturb a running leader, since followers that hear from it refuse the pre-vote.
// A leader that closes no connection is detected by the heartbeat timeout.

const (
	// firstAsk and askPause pace the questions to the others, who may learn of the
	// loss a little later.
	firstAsk, askPause = 2 * time.Millisecond, 20 * time.Millisecond
	// turnPause is how much later than the one before it, by name, a node asks.
	turnPause = 20 * time.Millisecond
	// losses is the capacity of the queue of lost peers.
	losses = 4
)

// lostPeer is called when the last connection from a peer has ended.
func (r *Replica) lostPeer(id string) {
	select {
	case r.lost <- id:
	default: // the heartbeat timeout detects it
	}
}

// watchLostPeers replaces a lost peer if it was the leader.
func (r *Replica) watchLostPeers() {
	for {
		select {
		case id := <-r.lost:
			if r.replaceLeader(id) {
				// A leader that restarts all the time is not replaced more often than
				// by the election timeout.
				r.sleep(r.cfg.Election)
			}
		case <-r.closing:
			return
		case <-r.fail.dead:
			return
		}
	}
}

// lostLeader is a leader that may be gone, and its term.
type lostLeader struct {
	term            uint64
	leader, address string
}

// isCurrent reports whether this node still follows the lost leader, or none, in
// the same term.
func (r *Replica) isCurrent(s lostLeader) bool {
	running := r.raft.Load()
	_, leader := running.LeaderWithID()
	return running.State() == raft.Follower && (leader == "" || string(leader) == s.leader) && running.CurrentTerm() == s.term
}

// replaceLeader starts an election if the peer was the leader and is gone. It reports whether it was.
func (r *Replica) replaceLeader(id string) bool {
	running := r.raft.Load()
	term := running.CurrentTerm()
	address, leader := running.LeaderWithID()
	s := lostLeader{term: term, leader: id, address: string(address)}
	if string(leader) != id || !r.isCurrent(s) || !r.isGone(s) {
		return false
	}
	others := slices.DeleteFunc(r.members(), func(p Peer) bool { return p.ID == id })
	rank := slices.IndexFunc(others, func(p Peer) bool { return p.ID == r.cfg.NodeID })
	r.cfg.Logger.Info("the leader is gone: no connection from it is left, and its address refuses them", "node", r.cfg.NodeID, "leader", id, "term", term)
	if err := r.trans.ForgetLeader(term); err != nil {
		r.cfg.Logger.Debug("cannot make Raft forget the lost leader", "leader", id, "error", err)
		return true
	}
	// Two candidates at the same time would each vote for themselves. So the nodes ask one after the other.
	r.sleep(time.Duration(rank) * turnPause)
	for began, pause := time.Now(), firstAsk; time.Since(began) < r.cfg.Election && r.isCurrent(s); pause = min(2*pause, askPause) {
		if r.wouldElect(s) {
			r.beginElection(s)
			break
		}
		if !r.sleep(pause) {
			break
		}
	}
	return true
}

// isGone reports whether the leader's address refuses connections. A machine that does not
// answer at all may only be cut off from this one.
func (r *Replica) isGone(s lostLeader) bool {
	err := r.trans.Probe(s.address, r.cfg.Heartbeat)
	return errors.Is(err, syscall.ECONNREFUSED) || errors.Is(err, syscall.ECONNRESET) || errors.Is(err, io.EOF)
}

// wouldElect asks the other nodes for their pre-votes and reports whether a majority grants them.
// It asks in the lost leader's term, so a node that takes part in a newer election refuses.
func (r *Replica) wouldElect(s lostLeader) bool {
	stats := r.raft.Load().Stats()
	last, err1 := strconv.ParseUint(stats["last_log_index"], 10, 64)
	lastTerm, err2 := strconv.ParseUint(stats["last_log_term"], 10, 64)
	if err1 != nil || err2 != nil {
		return false
	}
	members := r.members()
	granted := make(chan bool, len(members))
	asked := 0
	for _, p := range members {
		if p.ID == r.cfg.NodeID || p.ID == s.leader {
			continue
		}
		asked++
		r.tasks.Go(func() {
			var resp raft.RequestPreVoteResponse
			err := r.trans.RequestPreVote(raft.ServerID(p.ID), raft.ServerAddress(p.Address), &raft.RequestPreVoteRequest{
				RPCHeader: raft.RPCHeader{ProtocolVersion: raft.ProtocolVersionMax, ID: []byte(r.cfg.NodeID), Addr: []byte(r.trans.LocalAddr())},
				Term:      s.term, LastLogIndex: last, LastLogTerm: lastTerm,
			}, &resp)
			granted <- err == nil && resp.Granted
		})
	}
	patience := time.NewTimer(r.cfg.Election)
	defer patience.Stop()
	enough := len(members)/2 + 1
	votes := 1
	for ; asked > 0 && votes < enough; asked-- {
		select {
		case yes := <-granted:
			if yes {
				votes++
			}
		case <-patience.C:
			return false
		case <-r.closing:
			return false
		}
	}
	return votes >= enough
}

// beginElection makes this node a candidate, by Raft's message for a leadership transfer.
// In a transfer, voters leave the leader that they follow; RequestVote clears that flag
// for this election.
func (r *Replica) beginElection(s lostLeader) {
	if !r.isCurrent(s) {
		return
	}
	r.cfg.Logger.Info("the others would vote for this node: it begins an election", "node", r.cfg.NodeID, "term", s.term+1)
	if err := r.trans.Campaign(s.term + 1); err != nil {
		r.cfg.Logger.Debug("no election was begun", "term", s.term+1, "error", err)
	}
}

// sleep waits for d, or reports false if the replica ends.
func (r *Replica) sleep(d time.Duration) bool {
	t := time.NewTimer(d)
	defer t.Stop()
	select {
	case <-t.C:
		return true
	case <-r.closing:
	case <-r.fail.dead:
	}
	return false
}
