package cluster

import (
	"fmt"
	"sync"
	"time"

	"github.com/concordat-tx/concordat/cluster/datadir"
	"github.com/concordat-tx/concordat/cluster/internal/transport"
	"github.com/concordat-tx/concordat/internal/retry"
)

// probeInterval is how often nodes exchange their commit indexes.
const probeInterval = time.Minute

// probeLoop probes the other members until all have recorded this start. Without it, two followers might not
// connect for weeks, and could not detect each other's wiped or restored directory. It then keeps reporting this
// node's commit index, which lets peers detect an older copy. A node without a leader also probes, to learn
// whether it was removed.
func (r *Replica) probeLoop() {
	const first, last = 200 * time.Millisecond, time.Second
	reported, led := time.Now(), time.Now()
	for range retry.Tries(r.alive, first, last) {
		if r.IsRemoved() {
			return
		}
		if r.leader() != "" {
			led = time.Now()
		}
		force := time.Since(reported) > probeInterval || time.Since(led) >= 2*last || !r.isMember(r.self)
		if force {
			reported = time.Now()
		}
		r.trans.CloseUnauthorized()
		if r.probeAll(force) {
			if err := r.dir.PruneStarts(); err != nil {
				r.fail.report(err)
			}
		}
	}
}

// probeAll probes the members that have not accepted this process yet, or all others if force is set. It reports
// whether all have accepted it.
func (r *Replica) probeAll(force bool) bool {
	all := true
	for _, m := range r.others() {
		_, accepted := r.accepted.Load(m.memberID())
		if force || !accepted {
			r.probe(m.memberID())
			_, accepted = r.accepted.Load(m.memberID())
		}
		all = all && accepted
	}
	for _, p := range r.cfg.Peers { // they may have joined while this node was down
		if _, known := find(r.members(), p.ID); force && !known && r.leader() == "" {
			r.probe(p.ID)
		}
	}
	return all
}

// probe reports whether a handshake with a member succeeds.
func (r *Replica) probe(id string) bool {
	err := r.trans.Probe(id, transportTimeout)
	if err != nil {
		r.cfg.Logger.Debug("no handshake with a peer", "peer", id, "error", err)
	}
	return err == nil
}

// probeEach probes members concurrently and returns their errors. The entry for this node is nil.
func (r *Replica) probeEach(members []Member) []error {
	errs := make([]error, len(members))
	var probes sync.WaitGroup
	for i, m := range members {
		if m.ID != r.cfg.NodeID {
			probes.Go(func() { errs[i] = r.trans.Probe(m.memberID(), transportTimeout) })
		}
	}
	probes.Wait()
	return errs
}

// RefusedError is the error of a handshake in which either node refused the other.
type RefusedError = transport.RefusedError

// onRefused stops this node if a member's refusal shows that it must not run.
func (r *Replica) onRefused(e *transport.RefusedError) {
	wasMember := false
	r.accepted.Range(func(any, any) bool { wasMember = true; return false })
	switch {
	case e.Code == transport.Removed && wasMember:
		r.removed.Store(true) // an ordinary removal
	case e.Code == transport.Removed, e.Code == transport.OtherIncarnation, e.Code == transport.OlderCopy:
		r.fail.report(fmt.Errorf("node %q must not run: %w; %w", r.cfg.NodeID, e, datadir.ErrReplace))
	case e.Code == transport.AlreadyRunning, e.Code == transport.OlderRelease:
		r.fail.report(fmt.Errorf("node %q must not run: %w", r.cfg.NodeID, e))
	}
}

// Refusals describes the recent handshakes in which this node refused a peer, or was refused.
func (r *Replica) Refusals() []string { return r.trans.Refusals() }
