package api

import (
	"cmp"
	"context"
	"fmt"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/node/internal/coordinator"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

const (
	// maxWaits is the maximum number of waits in a report.
	maxWaits = 1000
	// maxSessionID leaves room for the name of a prepared transaction.
	maxSessionID = 256
)

// ReportWaits passes an agent's waits to the leader, and returns the victims among them. It does not wait for an
// election, because the report would be stale by then.
func (s *Server) ReportWaits(ctx context.Context, req *pb.ReportWaitsRequest) (*pb.ReportWaitsResponse, error) {
	name := req.GetParticipant()
	if err := cmp.Or(fsm.CheckParticipant("participant", name), checkWaits(req.GetWaits())); err != nil {
		return nil, err
	}

	return atLeaderOnce(ctx, s, pb.Coordinator_ReportWaits_FullMethodName, req, func(l *coordinator.Leadership) (*pb.ReportWaitsResponse, error) {
		if id := req.GetClusterId(); id != "" && id != l.State.ClusterID {
			return nil, rpc.Errorf(rpc.ReasonWrongCluster, "the branches are of cluster %.64q, this is %s", id, l.State.ClusterID)
		}
		if l.State.Participant(name) == nil {
			return nil, rpc.Errorf(rpc.ReasonParticipantUnknown, "participant %s is not registered", name)
		}
		return &pb.ReportWaitsResponse{Victims: l.Deadlocks.Report(name, req.GetWaits())}, nil
	})
}

// checkWaits returns an error for the first invalid field. The size of a request limits the number of holders.
func checkWaits(waits []*pb.LockWait) error {
	if len(waits) > maxWaits {
		return rpc.FieldErrorf("waits", fmt.Sprintf("at most %d", maxWaits), "%d", len(waits))
	}
	for i, w := range waits {
		if n := len(w.GetSession()); n == 0 || n > maxSessionID {
			return rpc.FieldErrorf(fmt.Sprintf("waits[%d].session", i), fmt.Sprintf("1 to %d bytes", maxSessionID), "%d bytes", n)
		}
	}
	return nil
}
