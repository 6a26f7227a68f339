package cluster

import (
	"context"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/fsm/fsmpb"
)

// negotiateEvery is how often a leader asks the members for their versions during an upgrade.
const negotiateEvery = time.Second

// Version returns the cluster version that this node has applied. All members support it.
func (r *Replica) Version() (version uint32) {
	r.View(func(m *fsm.Machine) { version = m.Version() })
	return version
}

// negotiateVersion raises the cluster version whenever this node leads and all members support a higher one
// (ADR 0041). It returns when the cluster has reached this program's version.
func (r *Replica) negotiateVersion() {
	var logged string
	for r.Version() < fsm.MaxVersion {
		select {
		case <-r.beganLeading: // a new cluster reaches its version at once
		case <-time.After(negotiateEvery):
		case <-r.alive.Done():
			return
		}
		if r.leading.Load() == nil || r.Version() == fsm.MaxVersion {
			continue
		}
		version, waitingFor := r.commonVersion()
		if waitingFor != "" {
			if waitingFor != logged {
				logged = waitingFor
				r.cfg.Logger.Info("keeping the cluster version: a member is down or runs an older release", "version", version, "waiting_for", waitingFor)
			}
			continue
		}
		raise := func() (c *fsmpb.Command) {
			r.View(func(m *fsm.Machine) { c = m.RaiseVersionCommand(version) })
			return c
		}
		if result, err := r.proposer.proposeFromState(context.Background(), raise); err == nil && result.Rejection == nil {
			r.cfg.Logger.Info("raised the cluster version: older releases can no longer run", "version", version)
		}
	}
}

// commonVersion returns the highest version that all members support. If that is the current one, it also names a member that
// blocks the upgrade. Each member must answer now, because one that is down may restart with an older release.
func (r *Replica) commonVersion() (version uint32, waitingFor string) {
	current := r.Version()
	version = uint32(fsm.MaxVersion)
	for _, m := range r.others() {
		answered := r.probe(m.memberID())
		if version = min(version, r.trans.MaxVersionOf(m.memberID())); !answered || version <= current {
			return current, m.ID
		}
	}
	return version, ""
}
