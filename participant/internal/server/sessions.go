package server

import (
	"context"
	"slices"

	"github.com/concordat-tx/concordat/participant/internal/sqldb"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// ListSessions returns the database's open branches, the sessions that wait for a lock, and their blockers.
func (s *Server) ListSessions(ctx context.Context, _ *pb.ListSessionsRequest) (*pb.ListSessionsResponse, error) {
	db, ok := s.rm.(sqldb.SessionLister)
	if !ok {
		return nil, rpc.Errorf(rpc.ReasonUnimplemented, "participant %s (%s) does not list sessions", s.cfg.Name, s.fence.identity.Kind)
	}
	sessions, err := db.ListSessions(ctx)
	if err != nil {
		return nil, rpc.Errorf(rpc.ReasonParticipantUnavailable, "cannot list the sessions now: %w", err)
	}
	if len(sessions) <= rpc.MaxSessions {
		return &pb.ListSessionsResponse{Sessions: sessions}, nil
	}

	blocks := map[string]bool{}
	for _, session := range sessions {
		for _, id := range session.GetBlockers() {
			blocks[id] = true
		}
	}
	sessions = slices.SortedFunc(slices.Values(sessions), func(a, b *pb.Session) int {
		return rpc.CompareSessions(a, b, blocks[a.GetId()], blocks[b.GetId()])
	})
	return &pb.ListSessionsResponse{Sessions: sessions[:rpc.MaxSessions], More: true}, nil
}
