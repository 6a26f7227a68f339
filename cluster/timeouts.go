package cluster

import (
	"time"

	"github.com/hashicorp/raft"
)

const (
	// maxTimeoutFactor bounds how far the election timeout grows.
	maxTimeoutFactor = 4
	// timeoutCalm is how long no leader must have been suspected wrongly before
	// the timeout shrinks by half.
	timeoutCalm = 10 * time.Minute
)

// adaptTimeouts doubles this node's heartbeat and election timeouts each time that
// they ended the leadership of a node that runs and can be reached: the machine or
// its disk is slower than they allow. It is the rule by which an eventually
// perfect failure detector learns its time-out (Chandra and Toueg, "Unreliable
// failure detectors for reliable distributed systems", 1996, section 6).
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
	calm := time.NewTicker(timeoutCalm)
	defer calm.Stop()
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
				calm.Reset(timeoutCalm)
			}
		case <-calm.C:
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

// timedOut reports whether this node stands for election because it has not heard
// from its leader, and not because that one handed over or was killed.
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
		r.cfg.Logger.Warn("the election timeout was not changed", "error", err)
		return false
	}
	r.cfg.Logger.Info("the election timeout was changed: it doubles when a leader that still runs was not heard from in time, and shrinks after 10 quiet minutes",
		"heartbeat", timeouts.HeartbeatTimeout, "election", timeouts.ElectionTimeout)
	return true
}
