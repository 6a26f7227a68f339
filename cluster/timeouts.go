package cluster

import (
	"time"

	"github.com/hashicorp/raft"
)

const (
	// maxTimeoutFactor bounds how far the election timeout grows.
	maxTimeoutFactor = 4
	// timeoutDecay is the time without a false timeout after which the timeouts are halved.
	timeoutDecay = 10 * time.Minute
)

// adaptTimeouts doubles this node's heartbeat and election timeouts whenever they expire although the leader is
// reachable, which means that they are too short for the machine or its disk. See Chandra and Toueg, "Unreliable
// failure detectors for reliable distributed systems", 1996, on eventually perfect detectors.
func (r *Replica) adaptTimeouts() {
	running := r.raft.Load()
	events := make(chan raft.Observation, 64)
	observer := raft.NewObserver(events, false, func(o *raft.Observation) bool {
		switch data := o.Data.(type) {
		case raft.LeaderObservation:
			return data.LeaderID != ""
		case raft.RaftState:
			return data == raft.Candidate
		}
		return false
	})
	running.RegisterObserver(observer)
	defer running.DeregisterObserver(observer)
	decay := time.NewTicker(timeoutDecay)
	defer decay.Stop()
	leader, factor := raft.LeaderObservation{}, 1
	for {
		wanted := factor
		select {
		case e := <-events:
			if known, ok := e.Data.(raft.LeaderObservation); ok {
				leader = known
				continue
			}
			if r.timedOut(running) && r.isReachable(leader) {
				wanted = min(2*factor, maxTimeoutFactor)
				decay.Reset(timeoutDecay)
			}
		case <-decay.C:
			wanted = max(factor/2, 1)
		case <-r.closing:
			return
		case <-r.fail.dead:
			return
		}
		if wanted != factor && r.scaleTimeouts(running, wanted) {
			factor = wanted
		}
	}
}

// timedOut reports whether this node became a candidate by a timeout, not by a transfer or a fast election.
func (r *Replica) timedOut(running *raft.Raft) bool {
	return time.Since(running.LastContact()) >= running.ReloadableConfig().HeartbeatTimeout
}

// isReachable reports whether the process of a former leader answers a handshake.
func (r *Replica) isReachable(leader raft.LeaderObservation) bool {
	if leader.LeaderID == "" || string(leader.LeaderID) == r.cfg.NodeID {
		return false
	}
	return r.trans.Probe(string(leader.LeaderAddr), r.cfg.Heartbeat) == nil
}

func (r *Replica) scaleTimeouts(running *raft.Raft, factor int) bool {
	timeouts := running.ReloadableConfig()
	timeouts.HeartbeatTimeout = time.Duration(factor) * r.cfg.Heartbeat
	timeouts.ElectionTimeout = time.Duration(factor) * r.cfg.Election
	if err := running.ReloadConfig(timeouts); err != nil {
		r.cfg.Logger.Warn("cannot change the election timeout", "error", err)
		return false
	}
	r.cfg.Logger.Info("changed the election timeout: it doubles when a running leader times out, and halves after 10 minutes without that",
		"heartbeat", timeouts.HeartbeatTimeout, "election", timeouts.ElectionTimeout)
	return true
}
