package cluster

import (
	"cmp"
	"errors"
	"fmt"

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
