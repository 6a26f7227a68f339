package api

import (
	"context"
	"errors"
	"slices"
	"strconv"
	"strings"

	"github.com/concordat-tx/concordat/cluster"
	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// maxBootstrapNodes limits BootstrapRequest.Nodes to the addresses that a client can have.
const maxBootstrapNodes = 32

// Bootstrap creates the cluster, or completes its creation. The last step of a bootstrap is its audit record,
// which the access.Guard adds. So a cluster with any audit record is complete, and refuses all but a retry of the
// request that completed it.
func (s *Server) Bootstrap(ctx context.Context, req *pb.BootstrapRequest) (*pb.BootstrapResponse, error) {
	if n := len(req.GetNodes()); n > maxBootstrapNodes {
		return nil, rpc.FieldErrorf("nodes", "at most 32 ids", "%d", n)
	}
	for _, node := range req.GetNodes() {
		if err := fsm.CheckNodeID("nodes", node); err != nil {
			return nil, err
		}
	}
	if err := checkBytes("request_id", len(req.GetRequestId()), 64); err != nil {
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
		e.LeaderID = first.ID
		e.LeaderAddress = first.RPCAddress
		return e
	}
	if errors.Is(err, cluster.ErrBootstrapRefused) {
		return rpc.Errorf(rpc.ReasonConflictingState, "%w", err)
	}
	return rpc.Errorf(rpc.ReasonNotReady, "%w", err)
}
