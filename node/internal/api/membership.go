package api

import (
	"cmp"
	"context"
	"errors"
	"math"
	"slices"
	"time"

	"github.com/concordat-tx/concordat/cluster"
	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/fsm/fsmpb"
	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/node/internal/coordinator"
	"github.com/concordat-tx/concordat/node/internal/coordinator/replicated"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// announceEvery is how often a node checks whether its addresses are known.
const announceEvery = time.Second

// IsMember reports whether a node is a member, as far as this node knows.
func (s *Server) IsMember(node string) bool { return slices.Contains(s.Replica.MemberNodes(), node) }

// AddMember adds a node as a learner.
func (s *Server) AddMember(ctx context.Context, req *pb.AddMemberRequest) (*pb.AddMemberResponse, error) {
	node := cluster.Peer{ID: req.GetNode(), Address: req.GetRaftAddress()}
	old := req.GetReplaces()
	if err := cmp.Or(
		checkBytes("raft_address", len(node.Address), fsm.MaxEndpointBytes), fsm.CheckNodeID("node", node.ID),
		rpc.CheckAddress("raft_address", node.Address), fsm.CheckID("request_id", req.GetRequestId()),
	); err != nil {
		return nil, err
	}
	return atLeader(ctx, s, pb.Membership_AddMember_FullMethodName, req, func(l *coordinator.Leadership) (*pb.AddMemberResponse, error) {
		if old != "" && old != node.ID && !s.IsMember(old) {
			return nil, rpc.FieldErrorf("replaces", "a node that 'concordat cluster status' lists", "%.64q", old)
		}
		if version := s.Replica.Version(); req.GetMaxClusterVersion() < version {
			return nil, rpc.Errorf(rpc.ReasonConflictingState, "the cluster version is %d, but node %s supports at most %d: run the release of the other nodes",
				version, node.ID, req.GetMaxClusterVersion())
		}
		joined, err := s.Replica.AddLearner(ctx, node, req.GetRequestId(), old == node.ID)
		return &pb.AddMemberResponse{
			ClusterId: l.State.ClusterID, Joined: joined, Timeline: s.Replica.Timeline(), Revoked: s.Replica.RevokedNodes(),
		}, membershipError(err)
	})
}

// RemoveMember removes a node and revokes its identity. If that node leads, it first transfers the leadership.
func (s *Server) RemoveMember(ctx context.Context, req *pb.RemoveMemberRequest) (*pb.RemoveMemberResponse, error) {
	if err := fsm.CheckNodeID("node", req.GetNode()); err != nil {
		return nil, err
	}
	return atLeader(ctx, s, pb.Membership_RemoveMember_FullMethodName, req, func(*coordinator.Leadership) (*pb.RemoveMemberResponse, error) {
		switch err := s.Replica.RemoveMember(ctx, req.GetNode(), cmp.Or(req.GetJoinedBefore(), math.MaxUint64), req.GetForce()); {
		case errors.Is(err, cluster.ErrRemovalPending):
			return &pb.RemoveMemberResponse{Pending: true}, nil
		case errors.Is(err, cluster.ErrRemovesLeader):
			if _, err := s.HandOver(ctx, ""); err != nil {
				return nil, err
			}
			return nil, replicated.NotLeader(s.Replica) // atLeader continues at the new leader
		default:
			return &pb.RemoveMemberResponse{}, membershipError(err)
		}
	})
}

func membershipError(err error) error {
	switch {
	case err == nil:
		return nil
	case errors.Is(err, cluster.ErrIDInUse):
		return rpc.Errorf(rpc.ReasonIDReused, "%w", err)
	case errors.Is(err, cluster.ErrChangeRefused):
		return rpc.Errorf(rpc.ReasonConflictingState, "%w", err)
	}
	return rpc.Errorf(rpc.ReasonOutcomeUnknown, "it is not known whether the members have changed; run the command again: %w", err)
}

// Announce logs the addresses of another node, so that clients can discover them.
func (s *Server) Announce(ctx context.Context, req *pb.AnnounceRequest) (*pb.AnnounceResponse, error) {
	l := s.Coordinator.Leadership()
	if l == nil {
		return nil, replicated.NotLeader(s.Replica)
	}
	return &pb.AnnounceResponse{}, logAddresses(ctx, l.State, req)
}

// logAddresses logs the addresses of another node.
func logAddresses(ctx context.Context, state *replicated.State, req *pb.AnnounceRequest) error {
	node := req.GetNode()
	switch {
	case req.GetClusterId() != state.ClusterID:
		return rpc.Errorf(rpc.ReasonWrongCluster, "this is cluster %s", state.ClusterID)
	case !slices.ContainsFunc(state.Replica.Status().Members, func(p cluster.Member) bool { return p.ID == node.GetId() }):
		return rpc.FieldErrorf("node.id", "a node of this cluster", "%q", node.GetId())
	}
	_, err := state.Propose(ctx, "", &fsmpb.Command{Kind: &fsmpb.Command_AnnounceNode{AnnounceNode: &fsmpb.AnnounceNode{
		Node: &fsmpb.NodeAddress{Id: node.GetId(), RpcAddress: node.GetRpcAddress(), HttpAddress: node.GetHttpAddress()},
	}}})
	return err
}

// announce sends this node's addresses to the leader whenever the replicated state lacks them.
func (s *Server) announce(ctx context.Context) {
	self := fsm.NodeAddress{ID: s.Cluster.NodeID, RPCAddress: s.Cluster.RPCAddress, HTTPAddress: s.Cluster.HTTPAddress}
	req := &pb.AnnounceRequest{Node: &pb.NodeInfo{Id: self.ID, RpcAddress: self.RPCAddress, HttpAddress: self.HTTPAddress}}
	for ; ctx.Err() == nil; retry.Sleep(ctx, announceEvery) {
		leader := s.Replica.LeaderID()
		if leader == "" || leader == self.ID || slices.Contains(view(s, (*fsm.Machine).Nodes), self) {
			continue
		}
		req.ClusterId = s.ClusterID()
		if _, err := ask(ctx, s, leader, pb.ClusterClient.Announce, req); err != nil {
			s.Log.Debug("could not announce this node's addresses; retrying", "error", err)
		}
	}
}
