package api

import (
	"context"

	"github.com/concordat-tx/concordat/rpc/pb"
)

// HasCaughtUp reports whether this node has, at some time since its start, been a voter and applied everything that the
// leader had applied. Until then, a call asks the leader and waits up to askTimeout for those entries.
//
// The result never changes back, because a node that lags under load still serves requests.
func (s *Server) HasCaughtUp(ctx context.Context) bool {
	if s.caughtUp.Load() {
		return true
	}
	if s.Coordinator.Leadership() == nil {
		ctx, cancel := context.WithTimeout(ctx, askTimeout)
		defer cancel()
		leader, err := ask(ctx, s, s.Replica.LeaderID(), pb.ClusterClient.Status, &pb.StatusRequest{})
		if err != nil || !leader.GetReady() || s.Replica.WaitApplied(ctx, leader.GetAppliedIndex()) != nil || !s.Replica.Status().Voter {
			return false
		}
	}
	s.caughtUp.Store(true)
	return true
}
