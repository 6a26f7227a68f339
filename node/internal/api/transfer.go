package api

import (
	"context"
	"errors"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/concordat-tx/concordat/cluster"
	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/node/internal/coordinator"
	"github.com/concordat-tx/concordat/node/internal/coordinator/replicated"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

const (
	// transferLag is how many entries the next leader may lag. It must catch up within one election timeout.
	transferLag = 2000
	// successorPause is how often awaitSuccessor looks at the status.
	successorPause = 50 * time.Millisecond
)

// TransferLeadership transfers the leadership to another node, which resumes the unfinished transactions.
func (s *Server) TransferLeadership(ctx context.Context, req *pb.TransferLeadershipRequest) (*pb.TransferLeadershipResponse, error) {
	former := s.Replica.LeaderID()
	resp, err := atLeaderOnce(ctx, s, pb.Cluster_TransferLeadership_FullMethodName, req,
		func(*coordinator.Leadership) (*pb.TransferLeadershipResponse, error) {
			if self := s.Cluster.NodeID; req.GetFrom() != "" && req.GetFrom() != self {
				return &pb.TransferLeadershipResponse{Leader: self, Former: req.GetFrom()}, nil
			}
			return s.HandOver(ctx, req.GetNode())
		})

	// A follower cancels its forwarded calls when it learns of a new leader, usually before the former one has answered.
	// That change is the result of this call. An error would make the client repeat it, and add a second audit record.
	leader := s.Replica.LeaderID()
	hasMoved := former != "" && leader != "" && leader != former
	if rpc.ReasonOf(err) == rpc.ReasonConnectionLost && hasMoved && (req.GetNode() == "" || req.GetNode() == leader) {
		return &pb.TransferLeadershipResponse{Leader: leader, Former: former}, nil
	}
	return resp, err
}

// HandOver transfers this node's leadership to node to or, if that is empty, to the healthy node with the longest
// log.
func (s *Server) HandOver(ctx context.Context, to string) (*pb.TransferLeadershipResponse, error) {
	self := s.Cluster.NodeID
	if to == self {
		return &pb.TransferLeadershipResponse{Leader: self, Former: self}, nil
	}
	term := s.Replica.Status().Term
	to, err := s.StepDown(ctx, to)
	if err != nil {
		return nil, err
	}
	s.Log.Warn("the leadership was handed over", "node", to)
	return awaitSuccessor(ctx, s.Replica.Status, to, term)
}

// StepDown is like HandOver, but does not wait until the successor leads. It returns the node's id.
func (s *Server) StepDown(ctx context.Context, to string) (string, error) {
	to, err := s.successor(ctx, to)
	if err != nil {
		return "", err
	}

	switch err := s.Replica.TransferLeadershipTo(ctx, to); {
	case errors.Is(err, cluster.ErrNotLeading):
		return "", replicated.NotLeader(s.Replica)
	case errors.Is(err, cluster.ErrNotMember):
		return "", rpc.FieldErrorf("node", "another node of this cluster", "%q", to)
	case err != nil:
		return "", rpc.Errorf(rpc.ReasonNotReady, "the leadership was not handed over to %s and stays here: %w", to, err)
	}
	return to, nil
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
	candidates := slices.DeleteFunc(slices.Clone(own.Members), func(m cluster.Member) bool {
		return m.ID == own.NodeID || !m.Voter || name != "" && m.ID != name
	})

	statuses := make([]*pb.StatusResponse, len(candidates))
	failures := make([]error, len(candidates))
	var calls sync.WaitGroup
	for i, m := range candidates {
		calls.Go(func() { statuses[i], failures[i] = ask(ctx, s, m.ID, pb.ClusterClient.Status, &pb.StatusRequest{}) })
	}
	calls.Wait()

	best := -1
	err := rpc.FieldErrorf("node", "another voting node of this cluster", "%q", name)
	for i, m := range candidates {
		switch st := statuses[i]; {
		case failures[i] != nil:
			err = rpc.Errorf(rpc.ReasonNotReady, "node %s does not answer, so it cannot lead: check that it is running, and that the leader can reach it", m.ID)
		case st.GetDiskLow():
			err = rpc.Errorf(rpc.ReasonDiskReserve, "the disk of node %s is nearly full, so it should not lead: free disk space there", m.ID)
		case st.GetLastIndex()+transferLag < own.LastIndex:
			err = rpc.Errorf(rpc.ReasonNotReady, "node %s is %d entries behind: wait until it has caught up", m.ID, own.LastIndex-st.GetLastIndex())
		case best < 0 || isBetterSuccessor(st, statuses[best]):
			best = i
		}
	}
	if best < 0 {
		return "", err
	}
	return candidates[best].ID, nil
}

// isBetterSuccessor prefers a node that does not report itself as impaired, and then the longer log.
func isBetterSuccessor(a, b *pb.StatusResponse) bool {
	isImpaired := func(st *pb.StatusResponse) bool {
		return slices.ContainsFunc(st.GetAlerts(), func(text string) bool { return strings.HasPrefix(text, "impaired ") })
	}
	if isImpaired(a) != isImpaired(b) {
		return isImpaired(b)
	}
	return a.GetLastIndex() > b.GetLastIndex()
}
