package cluster

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"github.com/concordat-tx/concordat/cluster/transport"
)

// bootstrap writes the initial Raft configuration if the store is empty. All nodes write the same one.
func (r *Replica) bootstrap() error {
	exists, err := raft.HasExistingState(r.logs, r.store, r.snaps)
	if err != nil {
		return fmt.Errorf("check for existing state: %w", err)
	}
	switch self := r.dir.Identity(); {
	case exists:
		return r.dir.SetBootstrapped()
	case self.Bootstrapped || self.ClusterID != "":
		return r.lostLog()
	}
	if err := r.checkPeers(); err != nil {
		return err
	}
	var servers []raft.Server
	for _, p := range r.members() { // sorted
		servers = append(servers, raft.Server{Suffrage: raft.Voter, ID: raft.ServerID(p.ID), Address: raft.ServerAddress(p.Address)})
	}
	// The transport is used by older protocol versions only.
	err = raft.BootstrapCluster(r.cfg.raftConfig(), r.logs, r.store, r.snaps, nil, raft.Configuration{Servers: servers})
	if err != nil {
		return fmt.Errorf("bootstrap: %w", err)
	}
	r.cfg.Logger.Info("bootstrapped", "node", r.cfg.NodeID, "peers", peerList(r.cfg.Peers))
	return r.dir.SetBootstrapped()
}

// checkPeers probes all peers before this empty node can vote. A peer that has recorded another incarnation of
// this node refuses it.
func (r *Replica) checkPeers() error {
	errs := make([]error, len(r.cfg.Peers))
	var probes sync.WaitGroup
	for i, p := range r.cfg.Peers {
		if p.ID != r.cfg.NodeID {
			probes.Go(func() { errs[i] = r.trans.Probe(p.Address, r.cfg.TransportTimeout) })
		}
	}
	probes.Wait()
	for i, err := range errs {
		var refused *transport.RefusedError
		if errors.As(err, &refused) && refused.Code != transport.NotReady {
			return fmt.Errorf("node %q with the empty data directory %s must not start: %w%s",
				r.cfg.NodeID, r.cfg.DataDir, refused, refused.Advice(r.cfg.address()))
		}
		if err != nil {
			r.cfg.Logger.Info("peer is not reachable yet", "peer", r.cfg.Peers[i].ID, "error", err)
		}
	}
	return nil
}

// probeInterval is how often nodes exchange their commit indexes.
const probeInterval = time.Minute

// probeLoop probes the other members until all have recorded this start. Without it, two followers might not
// connect for weeks, and could not detect each other's wiped or restored directory. It then keeps reporting this
// node's commit index, which lets peers detect an older copy.
func (r *Replica) probeLoop() {
	const first, last = 200 * time.Millisecond, 5 * time.Second
	for delay := first; !r.probeAll(false); delay = min(2*delay, last) {
		if !r.sleep(delay) {
			return
		}
	}
	if err := r.dir.PruneStarts(); err != nil {
		r.fail.report(err)
		return
	}
	for r.sleep(probeInterval) {
		r.probeAll(true)
	}
}

// probeAll probes the members that have not accepted this process yet, or all others if force is set. It reports
// whether all have accepted it.
func (r *Replica) probeAll(force bool) bool {
	all := true
	for _, p := range r.members() {
		if p.ID == r.cfg.NodeID {
			continue
		}
		_, accepted := r.accepted.Load(p.ID)
		if force || !accepted {
			r.probe(p)
			_, accepted = r.accepted.Load(p.ID)
		}
		all = all && accepted
	}
	return all
}

func (r *Replica) probe(p Peer) {
	if err := r.trans.Probe(p.Address, r.cfg.TransportTimeout); err != nil {
		r.cfg.Logger.Debug("no handshake with a peer yet", "peer", p.ID, "error", err)
	}
}

// members returns the nodes of Raft's latest configuration, or else Config.Peers, sorted by id.
func (r *Replica) members() []Peer {
	peers := slices.Clone(r.cfg.Peers)
	if running := r.raft.Load(); running != nil {
		if servers := running.GetConfiguration().Configuration().Servers; len(servers) > 0 {
			peers = peers[:0]
			for _, s := range servers {
				peers = append(peers, Peer{ID: string(s.ID), Address: string(s.Address)})
			}
		}
	}
	sortPeers(peers)
	return peers
}

func sortPeers(peers []Peer) {
	slices.SortFunc(peers, func(a, b Peer) int { return cmp.Compare(a.ID, b.ID) })
}

func (r *Replica) isMember(id string) bool {
	return slices.ContainsFunc(r.members(), func(p Peer) bool { return p.ID == id })
}

func (r *Replica) memberAt(address string) string {
	for _, p := range r.members() {
		if p.Address == address {
			return p.ID
		}
	}
	return ""
}

// onAccepted records that a peer has accepted this process and has therefore stored its start.
func (r *Replica) onAccepted(peer string) {
	if peer != r.cfg.NodeID {
		r.accepted.Store(peer, true)
	}
}

func (r *Replica) isAccepted() (yes bool) {
	r.accepted.Range(func(any, any) bool { yes = true; return false })
	return yes
}

// onRefused stops this node if a peer's refusal shows that it must not run.
func (r *Replica) onRefused(e *transport.RefusedError) {
	switch {
	case e.Code == transport.OtherIncarnation, e.Code == transport.OlderCopy, e.Code == transport.AlreadyRunning:
	case e.Code == transport.OtherCluster && !r.isAccepted():
		// Once any peer has accepted this node, the refusing peer is more likely the one in the wrong cluster.
	default:
		return
	}
	r.fail.report(fmt.Errorf("node %q must not run: %w%s", r.cfg.NodeID, e, e.Advice(r.cfg.address())))
}
