package cluster

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"
)

// Raft keeps a leader for as long as it sends heartbeats, even if it cannot serve. Such a leader steps down ("gives way"),
// provided that the voters that are demonstrably healthier form a majority without it (ADR 0086). This affects only liveness.
//
// Any part of the leader may be stuck. So until the leader has given way, this code does not log, and waits for Raft's main
// loop, the disk and the state machine only with a timeout.

const (
	// slowerFactor is how many times slower than the healthy voters the leader must be before it gives way.
	slowerFactor = 4
	// confirmations is the number of consecutive comparisons that must find the leader impaired, because a single sync
	// can be slow by chance.
	confirmations = 2
)

// handover records that this node has given way.
type handover struct {
	at      time.Time
	reason  string
	backoff time.Duration // see health.backsOff
}

// watchOwnLeadership checks the followers whenever this node leads, and gives way if this node is impaired.
func (r *Replica) watchOwnLeadership() {
	h := r.health
	var comparePause time.Duration
	var compareAt time.Time
	for r.sleep(h.slow) {
		term := r.raft.Load().CurrentTerm()
		followers := r.followersIn(term)
		r.checkFollowers(term, followers)

		if !h.isSuspect(followers) {
			comparePause = 0
			compareAt = time.Time{}
			continue
		}
		if time.Now().Before(compareAt) || h.allBackOff() {
			continue
		}
		if reason := r.diagnose(term); reason != "" && r.leads(term) {
			r.giveWay(term, reason)
			continue
		}

		// All nodes may be slow, and each comparison costs them a sync.
		comparePause = min(max(2*comparePause, h.slow), h.maxComparePause)
		compareAt = time.Now().Add(comparePause)
	}
}

// followersIn returns the other voters if this node leads in term, and otherwise nil.
func (r *Replica) followersIn(term uint64) []Member {
	if !r.leads(term) {
		return nil
	}
	return slices.DeleteFunc(r.voters(), func(m Member) bool { return m.ID == r.cfg.NodeID })
}

// quorumWith returns the size of a majority of the leader and its followers.
func quorumWith(followers []Member) int { return (len(followers)+1)/2 + 1 }

// isSuspect reports whether the leader has a sustained symptom, and enough followers answer to replace it.
func (h *health) isSuspect(followers []Member) bool {
	quorum := quorumWith(followers)
	answering := h.countFollowers(func(f *followerHealth) bool { return f.checks.began.IsZero() })
	return answering >= quorum && (h.isSlow() || h.isUnreachableFor(quorum))
}

func (h *health) isSlow() bool {
	return max(h.commits.Read().SlowFor, h.verifications.Read().SlowFor) >= h.sustained
}

// isUnreachableFor reports whether at least n followers have been unable to reach this leader's API for a sustained time.
func (h *health) isUnreachableFor(n int) bool {
	return h.countFollowers(func(f *followerHealth) bool { return f.leaderUnreachable >= h.sustained }) >= n
}

// allBackOff reports whether this leader and all followers that answer have given way recently. The cause then probably
// moves with the leadership, as overload does, and another handover would not help.
func (h *health) allBackOff() bool {
	return h.backsOff() && h.countFollowers(func(f *followerHealth) bool { return f.checks.began.IsZero() && !f.backsOff }) == 0
}

// backsOff reports whether this node has given way recently. It then lets the other nodes campaign first.
func (h *health) backsOff() bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	return time.Since(h.handover.at) < h.handover.backoff
}

// diagnose returns why this node should give way as the leader of term, or "".
func (r *Replica) diagnose(term uint64) (reason string) {
	for range confirmations {
		if reason = r.compareWithFollowers(term); reason == "" {
			break
		}
	}
	return reason
}

// compareWithFollowers describes how this leader is worse than a majority of the voters. It returns "" if the leader is
// not worse.
func (r *Replica) compareWithFollowers(term uint64) (reason string) {
	h := r.health
	followers := r.followersIn(term)

	// A recent slow write on a follower is a reason to keep a slow leader, but not one that commits nothing.
	withEarlierWrites := h.stuckFor() < h.sustained
	theirTime, healthy := r.testFollowers(term, followers, withEarlierWrites)
	if !healthy {
		return ""
	}
	if h.isUnreachableFor(quorumWith(followers)) {
		return "the other nodes could not reach its API"
	}

	limit := max(h.slow, slowerFactor*theirTime)
	if withEarlierWrites && limit > h.sustained {
		return "" // a leader that slow counts as stuck in a later comparison, which a long self-test would only delay
	}
	isStuck := func() bool { return h.stuckFor() >= max(h.sustained, limit) }
	if isStuck() {
		r.sleep(h.slow) // space out the comparisons
		if !isStuck() {
			return ""
		}
	} else if timedOut := errors.Is(r.selfTest(limit), context.DeadlineExceeded); !timedOut && !isStuck() {
		return ""
	}

	// The followers are tested again, because a stall of all disks may have begun in between.
	if theirTime, healthy = r.testFollowers(term, followers, withEarlierWrites); !healthy || theirTime > limit {
		return ""
	}

	if write := h.writes.Read().LastSlow; write > limit {
		return fmt.Sprintf("its disk was much slower than those of the other nodes: a log write took at least %s", write.Round(time.Millisecond))
	}
	return "its log entries did not commit in time, although the other nodes were healthy"
}

// testFollowers reports whether a majority of the voters, not counting the leader, could take over. If so, it returns how
// long the slowest node of the fastest such majority needs for a write.
func (r *Replica) testFollowers(term uint64, followers []Member, withEarlierWrites bool) (_ time.Duration, healthy bool) {
	committed := r.raft.Load().CommitIndex()
	passed := make(chan time.Duration, len(followers))
	for _, m := range followers {
		r.tasks.Go(func() {
			start := time.Now()
			reply, err := r.trans.CheckHealth(m.memberID(), term, true)
			took := time.Since(start)
			if withEarlierWrites {
				took = max(took, reply.SlowWrite)
			}
			if err == nil && reply.LastIndex >= committed && r.reachAPI(m.memberID()) == nil {
				passed <- took
			}
		})
	}

	ctx, cancel := context.WithTimeout(r.alive, r.health.checkEvery)
	defer cancel()
	quorum := quorumWith(followers)
	var times []time.Duration
	hasFastMajority := func() bool { return len(times) >= quorum && times[quorum-1] <= r.health.slow }
	for len(times) < len(followers) && !hasFastMajority() && ctx.Err() == nil {
		select {
		case took := <-passed:
			times = append(times, took)
			slices.Sort(times)
		case <-ctx.Done():
		}
	}

	if len(times) < quorum {
		return 0, false
	}
	return times[quorum-1], true
}

// giveWay ends this node's leadership of term.
func (r *Replica) giveWay(term uint64, reason string) {
	h := r.health
	h.mu.Lock()
	backoff := h.minBackoff
	if repeated := time.Since(h.handover.at) < 2*h.maxBackoff; repeated {
		backoff = min(2*h.handover.backoff, h.maxBackoff)
	}
	h.handover = handover{at: time.Now(), reason: reason, backoff: backoff}
	h.mu.Unlock()

	r.trans.GiveWay(term, h.standAside)
	trySend(r.gaveWay, struct{}{})
	trySend(r.leaderChanged, struct{}{})
	r.cfg.Logger.Warn("this leader is impaired, and gives way to another node", "node", r.cfg.NodeID, "term", term, "reason", reason)
}

// succeed starts an election after the leader has given way. No timeout has expired, so the timeouts do not grow.
func (r *Replica) succeed(lost lostLeader) {
	if r.isCurrent(lost) {
		r.cfg.Logger.Warn("the leader is impaired, and gives way", "node", r.cfg.NodeID, "leader", lost.leader, "term", lost.term)
		r.elect(lost)
	}
}
