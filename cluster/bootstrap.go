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

// bootstrap gives an empty store its first configuration. Every node of a new
// cluster does so with the same list; a node that restarts has its state and
// does nothing.
func (r *Replica) bootstrap() error {
	exists, err := raft.HasExistingState(r.logs, r.store, r.snaps)
	if err != nil {
		return fmt.Errorf("look for existing state: %w", err)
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

// checkPeers makes a handshake with every peer that can be reached, before this
// empty node can vote. A peer that knows another incarnation of this node refuses it.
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
			r.cfg.Logger.Info("a peer cannot be reached yet", "peer", r.cfg.Peers[i].ID, "error", err)
		}
	}
	return nil
}

// meetInterval is how often nodes tell each other how far their logs are committed.
const meetInterval = time.Minute

// meetPeers makes a handshake with every other member, so that all of them record this start
// early. Followers may otherwise not connect for weeks, and would not recognize a node that
// starts with an empty directory or an older copy of it. Then it keeps telling them how far
// its log is committed, by which they recognize an older copy.
func (r *Replica) meetPeers() {
	const first, last = 200 * time.Millisecond, 5 * time.Second
	for pause := first; !r.meetAll(false); pause = min(2*pause, last) {
		if !r.sleep(pause) {
			return
		}
	}
	if err := r.dir.PruneStarts(); err != nil {
		r.fail.report(err)
		return
	}
	for r.sleep(meetInterval) {
		r.meetAll(true)
	}
}

// meetAll makes a handshake with the other members, or only with those that have not accepted this
// process yet. It reports whether all have.
func (r *Replica) meetAll(again bool) bool {
	all := true
	for _, p := range r.members() {
		if p.ID == r.cfg.NodeID {
			continue
		}
		_, accepted := r.accepted.Load(p.ID)
		if again || !accepted {
			r.meetPeer(p)
			_, accepted = r.accepted.Load(p.ID)
		}
		all = all && accepted
	}
	return all
}

func (r *Replica) meetPeer(p Peer) {
	if err := r.trans.Probe(p.Address, r.cfg.TransportTimeout); err != nil {
		r.cfg.Logger.Debug("no handshake with a peer yet", "peer", p.ID, "error", err)
	}
}

// members are the nodes of the cluster by id: Raft's latest configuration, or
// the peers given as long as there is none.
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

// accept notes that another node has accepted this process, and with that recorded its start.
func (r *Replica) accept(by string) {
	if by != r.cfg.NodeID {
		r.accepted.Store(by, true)
	}
}

func (r *Replica) isAccepted() (yes bool) {
	r.accepted.Range(func(any, any) bool { yes = true; return false })
	return yes
}

// wasRefused stops a node that learns from another that it must not run.
func (r *Replica) wasRefused(e *transport.RefusedError) {
	switch {
	case e.Code == transport.OtherIncarnation, e.Code == transport.OlderCopy, e.Code == transport.AlreadyRunning:
	case e.Code == transport.OtherCluster && !r.isAccepted():
		// If another peer accepts this node, the refusing peer is probably of another
		// cluster. It must not stop this node.
	default:
		return
	}
	r.fail.report(fmt.Errorf("node %q must not run: %w%s", r.cfg.NodeID, e, e.Advice(r.cfg.address())))
}
