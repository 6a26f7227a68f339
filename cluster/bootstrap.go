package cluster

import (
	"cmp"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"github.com/concordat-tx/concordat/cluster/datadir"
	"github.com/concordat-tx/concordat/cluster/transport"
)

// ErrMustJoin means that the data directory is empty and Config.Peers already form a cluster without this node.
// Open returns it together with the *transport.RefusedError of a member.
var ErrMustJoin = errors.New("the node must join its cluster")

// bootstrap writes the initial Raft configuration if the store is empty. All nodes write the same one.
func (r *Replica) bootstrap() error {
	exists, err := raft.HasExistingState(r.logs, r.store, r.snaps)
	if err != nil {
		return fmt.Errorf("check for existing state: %w", err)
	}
	switch self := r.dir.Identity(); {
	case self.Joined > 0:
		return nil // the leader sends the configuration
	case exists:
		return r.dir.SetBootstrapped()
	case self.Bootstrapped || self.ClusterID != "":
		return r.lostLog()
	case len(r.cfg.Peers) == 0:
		return fmt.Errorf("%s is empty: start a new cluster with --peers, or add this node to one with 'concordat cluster join'; "+
			"if the node is a member, %w", r.cfg.DataDir, datadir.ErrReplace)
	}
	if err := r.checkPeers(); err != nil {
		return err
	}
	var servers []raft.Server
	for _, m := range r.members() { // sorted
		servers = append(servers, m.server())
	}
	// The transport is used by older protocol versions only.
	err = raft.BootstrapCluster(r.cfg.raftConfig(r.self), r.logs, r.store, r.snaps, nil, raft.Configuration{Servers: servers})
	if err != nil {
		return fmt.Errorf("bootstrap: %w", err)
	}
	r.cfg.Logger.Info("bootstrapped", "node", r.cfg.NodeID, "peers", peerList(r.cfg.Peers))
	return r.dir.SetBootstrapped()
}

// checkPeers probes all peers before this empty node can vote. A peer that has recorded another incarnation of
// this node refuses it.
func (r *Replica) checkPeers() error {
	var first error
	peers := r.members()
	for i, err := range r.probeEach(peers) {
		switch refused, ok := errors.AsType[*transport.RefusedError](err); {
		case ok && refused.Code == transport.Removed:
			return fmt.Errorf("%w: %w", ErrMustJoin, refused)
		case ok && refused.Code != transport.NotReady:
			first = cmp.Or(first, fmt.Errorf("node %q with the empty data directory %s must not start: %w", r.cfg.NodeID, r.cfg.DataDir, withAdvice(refused)))
		case err != nil:
			r.cfg.Logger.Info("peer is not reachable yet", "peer", peers[i].ID, "error", err)
		}
	}
	return first
}

// probeInterval is how often nodes exchange their commit indexes.
const probeInterval = time.Minute

// probeLoop probes the other members until all have recorded this start. Without it, two followers might not
// connect for weeks, and could not detect each other's wiped or restored directory. It then keeps reporting this
// node's commit index, which lets peers detect an older copy. A node without a leader also probes, to learn
// whether it was removed.
func (r *Replica) probeLoop() {
	const first, last = 200 * time.Millisecond, time.Second
	reported, led := time.Now(), time.Now()
	for delay := first; !r.IsRemoved(); delay = min(2*delay, last) {
		if r.leader() != "" {
			led = time.Now()
		}
		force := time.Since(reported) > probeInterval || time.Since(led) >= 2*last || !r.isMember(r.self)
		if force {
			reported = time.Now()
		}
		if r.probeAll(force) {
			if err := r.dir.PruneStarts(); err != nil {
				r.fail.report(err)
			}
		}
		if !r.sleep(delay) {
			return
		}
	}
}

// probeAll probes the members that have not accepted this process yet, or all others if force is set. It reports
// whether all have accepted it.
func (r *Replica) probeAll(force bool) bool {
	members, all := r.members(), true
	for _, m := range members {
		if m.ID == r.cfg.NodeID {
			continue
		}
		_, accepted := r.accepted.Load(m.memberID())
		if force || !accepted {
			r.probe(m.memberID())
			_, accepted = r.accepted.Load(m.memberID())
		}
		all = all && accepted
	}
	for _, p := range r.cfg.Peers { // they may have joined while this node was down
		if _, known := find(members, p.ID); force && !known && r.leader() == "" {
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

// probeEach probes members concurrently and returns their errors. The error of this node is nil.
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

// onAccepted records that a peer has accepted this process and has therefore stored its start.
func (r *Replica) onAccepted(peer string) {
	if peer != r.self {
		r.accepted.Store(peer, true)
	}
}

func (r *Replica) isAccepted() (yes bool) {
	r.accepted.Range(func(any, any) bool { yes = true; return false })
	return yes
}

// onRefused stops this node if a peer's refusal shows that it must not run.
func (r *Replica) onRefused(e *transport.RefusedError) {
	switch _, last := r.logEnd(); {
	case e.Code == transport.Removed && r.isAccepted() && e.Joined < last:
		// This process was a member, and the peer is not of a later generation: an ordinary removal.
		r.removed.Store(true)
		return
	case e.Code == transport.Removed, e.Code == transport.OtherIncarnation, e.Code == transport.OlderCopy, e.Code == transport.AlreadyRunning:
	case e.Code == transport.OlderRelease:
	case e.Code == transport.OtherCluster && !r.isAccepted():
		// Once any peer has accepted this node, the refusing peer is more likely the one in the wrong cluster.
	default:
		return
	}
	r.fail.report(fmt.Errorf("node %q must not run: %w", r.cfg.NodeID, withAdvice(e)))
}

// withAdvice adds datadir.ErrReplace to a refusal of this node's data.
func withAdvice(e *transport.RefusedError) error {
	switch e.Code {
	case transport.OtherIncarnation, transport.OlderCopy, transport.Removed:
		return fmt.Errorf("%w; %w", e, datadir.ErrReplace)
	}
	return e
}
