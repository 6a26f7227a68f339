package api

import (
	"cmp"
	"context"
	"errors"
	"math"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/concordat-tx/concordat/cluster"
	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/node/internal/coordinator"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/rpc/retry"
)

const (
	// maxBootstrapNodes limits BootstrapRequest.Nodes to the addresses that a client can have.
	maxBootstrapNodes = 32
	// announceEvery is how often a node checks whether its addresses are known.
	announceEvery = time.Second
	// transferLag is how many entries the next leader may lag. It must catch up within one election timeout.
	transferLag = 2000
	// successorPause is how often awaitSuccessor looks at the status.
	successorPause = 50 * time.Millisecond
)

// Bootstrap creates the cluster, or completes its creation. The last step of a bootstrap is its audit record,
// which the access.Guard adds. So a cluster with any audit record is complete, and refuses all but a retry of the
// request that completed it.
func (s *Server) Bootstrap(ctx context.Context, req *pb.BootstrapRequest) (*pb.BootstrapResponse, error) {
	err := require(len(req.GetNodes()) <= maxBootstrapNodes, "nodes", "at most 32 ids", "%d", len(req.GetNodes()))
	for _, node := range req.GetNodes() {
		err = cmp.Or(err, fsm.CheckNodeID("nodes", node))
	}
	if err := cmp.Or(err, checkBytes("request_id", len(req.GetRequestId()), 64)); err != nil {
		return nil, err
	}
	isRetryOf := func(request string) bool {
		return req.GetRequestId() != "" && strings.Contains(request, strconv.Quote(req.GetRequestId()))
	}
	var records []*fsm.AuditRecord
	s.Replica.View(func(m *fsm.Machine) { records, _ = m.Audit(0, defaultList) })
	if len(records) > 0 && !slices.ContainsFunc(records, func(r *fsm.AuditRecord) bool { return isRetryOf(r.Request) }) {
		return nil, s.existsError()
	}
	if err := s.Replica.Bootstrap(req.GetNodes()); err != nil {
		return nil, bootstrapError(err)
	}
	// This node's state may be behind.
	switch log, err := s.ListAudit(ctx, &pb.ListAuditRequest{}); {
	case err != nil:
		return nil, rpc.Errorf(rpc.ReasonNotReady, "the cluster exists, but no leader answers yet: %s", rpc.FromError(err).Message)
	case len(log.GetRecords()) > 0 && !slices.ContainsFunc(log.GetRecords(), func(r *pb.AuditRecord) bool { return isRetryOf(r.GetRequest()) }):
		return nil, s.existsError()
	}
	return &pb.BootstrapResponse{ClusterId: s.Replica.Status().ClusterID, Members: s.Replica.MemberNodes()}, nil
}

func (s *Server) existsError() error {
	return rpc.Errorf(rpc.ReasonConflictingState, "node %s belongs to cluster %s, which exists already and needs no bootstrap: see 'concordat cluster status'",
		s.Cluster.NodeID, s.Replica.Status().ClusterID)
}

func bootstrapError(err error) error {
	if first, ok := errors.AsType[*cluster.NotFirstError](err); ok {
		e := rpc.Errorf(rpc.ReasonNotLeader, "%w", err)
		e.LeaderID, e.LeaderAddress = first.ID, first.RPCAddress
		return e
	}
	if errors.Is(err, cluster.ErrBootstrapRefused) {
		return rpc.Errorf(rpc.ReasonConflictingState, "%w", err)
	}
	return rpc.Errorf(rpc.ReasonNotReady, "%w", err)
}

// IsMember reports whether a node is a member, as far as this node knows.
func (s *Server) IsMember(node string) bool { return slices.Contains(s.Replica.MemberNodes(), node) }

// AddMember adds a node as a learner.
func (s *Server) AddMember(ctx context.Context, req *pb.AddMemberRequest) (*pb.AddMemberResponse, error) {
	node, old := cluster.Peer{ID: req.GetNode(), Address: req.GetRaftAddress()}, req.GetReplaces()
	if err := cmp.Or(
		checkBytes("raft_address", len(node.Address), fsm.MaxEndpointBytes), fsm.CheckNodeID("node", node.ID),
		rpc.CheckAddress("raft_address", node.Address), fsm.CheckID("request_id", req.GetRequestId()),
	); err != nil {
		return nil, err
	}
	return atLeader(ctx, s, pb.Membership_AddMember_FullMethodName, req, func(l *coordinator.Leadership) (*pb.AddMemberResponse, error) {
		if old != "" && old != node.ID && !s.IsMember(old) {
			return nil, rpc.FieldErrorf("replaces", "a node that 'concordat cluster members' lists", "%.64q", old)
		}
		if version := s.Replica.Version(); req.GetMaxClusterVersion() < version {
			return nil, rpc.Errorf(rpc.ReasonConflictingState, "the cluster version is %d, but node %s supports at most %d: run the release of the other nodes",
				version, node.ID, req.GetMaxClusterVersion())
		}
		joined, err := s.Replica.AddLearner(ctx, node, req.GetRequestId(), old == node.ID)
		return &pb.AddMemberResponse{
			ClusterId: l.ClusterID, Joined: joined, Timeline: s.Replica.Timeline(), Revoked: s.Replica.RevokedNodes(),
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
			return nil, coordinator.NotLeader(s.Replica) // atLeader continues at the new leader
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
		return nil, coordinator.NotLeader(s.Replica)
	}
	return &pb.AnnounceResponse{}, l.Announce(ctx, req)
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

// TransferLeadership transfers the leadership to another node, which resumes the unfinished transactions.
func (s *Server) TransferLeadership(ctx context.Context, req *pb.TransferLeadershipRequest) (*pb.TransferLeadershipResponse, error) {
	return atLeaderOnce(ctx, s, pb.Cluster_TransferLeadership_FullMethodName, req,
		func(*coordinator.Leadership) (*pb.TransferLeadershipResponse, error) {
			if self := s.Cluster.NodeID; req.GetFrom() != "" && req.GetFrom() != self {
				return &pb.TransferLeadershipResponse{Leader: self, Former: req.GetFrom()}, nil
			}
			return s.HandOver(ctx, req.GetNode())
		})
}

// HandOver transfers this node's leadership to node to or, if that is empty, to the healthy node with the longest
// log.
func (s *Server) HandOver(ctx context.Context, to string) (*pb.TransferLeadershipResponse, error) {
	self := s.Cluster.NodeID
	if to == self {
		return &pb.TransferLeadershipResponse{Leader: self, Former: self}, nil
	}
	to, err := s.successor(ctx, to)
	if err != nil {
		return nil, err
	}
	term := s.Replica.Status().Term
	err = s.Replica.TransferLeadershipTo(ctx, to)
	switch {
	case errors.Is(err, cluster.ErrNotLeading):
		return nil, coordinator.NotLeader(s.Replica)
	case errors.Is(err, cluster.ErrNotMember):
		return nil, rpc.FieldErrorf("node", "another node of this cluster", "%q", to)
	case err != nil:
		return nil, rpc.Errorf(rpc.ReasonNotReady, "the leadership was not handed over to %s and stays here: %w", to, err)
	}
	s.Log.Warn("the leadership was handed over", "node", to)
	return awaitSuccessor(ctx, s.Replica.Status, to, term)
}

// awaitSuccessor waits until another node leads, after this node stepped down in term. If this node is re-elected
// instead, it returns NOT_READY and the client may retry.
func awaitSuccessor(ctx context.Context, status func() cluster.Status, to string, term uint64) (*pb.TransferLeadershipResponse, error) {
	for ; ctx.Err() == nil; retry.Sleep(ctx, successorPause) {
		st := status()
		if st.LeaderID != "" && st.LeaderID != st.NodeID {
			return &pb.TransferLeadershipResponse{Leader: st.LeaderID, Former: st.NodeID}, nil
		}
		// Compare terms, because the status may briefly show the old leadership.
		if st.Leading != nil && st.Leading.Term > term {
			return nil, rpc.Errorf(rpc.ReasonNotReady, "this node stepped down for %s but was elected again", to)
		}
	}
	return nil, rpc.Errorf(rpc.ReasonNoLeader, "this node stepped down for %s, and the new leader is not known yet: %w", to, ctx.Err())
}

// successor checks that the named node can take over or, if name is empty, picks one. A transfer blocks all
// decisions, so it must not target an unresponsive node.
func (s *Server) successor(ctx context.Context, name string) (string, error) {
	own := s.Replica.Status()
	best, furthest := "", uint64(0)
	err := rpc.FieldErrorf("node", "another voting node of this cluster", "%q", name)
	for _, p := range own.Members {
		if p.ID == own.NodeID || !p.Voter || name != "" && p.ID != name {
			continue
		}
		switch st, failed := ask(ctx, s, p.ID, pb.ClusterClient.Status, &pb.StatusRequest{}); {
		case failed != nil:
			err = rpc.Errorf(rpc.ReasonNotReady, "node %s does not answer, so it cannot lead: %w", p.ID, failed)
		case st.GetDiskLow():
			err = rpc.Errorf(rpc.ReasonDiskReserve, "the disk of node %s is nearly full, so it should not lead: free disk space there", p.ID)
		case st.GetLastIndex()+transferLag < own.LastIndex:
			err = rpc.Errorf(rpc.ReasonNotReady, "node %s is %d entries behind: wait until it has caught up", p.ID, own.LastIndex-st.GetLastIndex())
		case best == "" || st.GetLastIndex() > furthest:
			best, furthest = p.ID, st.GetLastIndex()
		}
	}
	if best == "" {
		return "", err
	}
	return best, nil
}
