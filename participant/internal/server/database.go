package server

import (
	"context"

	"github.com/concordat-tx/concordat/participant/internal/sqldb"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// errNoDatabase is the response to the requests that need s.db.
func (s *Server) errNoDatabase() error {
	return rpc.Errorf(rpc.ReasonUnimplemented, "participant %s (%s) does not use a database", s.cfg.Name, s.fence.identity.Kind)
}

// Census lists the database's prepared transactions.
func (s *Server) Census(ctx context.Context, _ *pb.CensusRequest) (*pb.CensusResponse, error) {
	if s.db == nil {
		return nil, s.errNoDatabase()
	}
	return s.db.Census(ctx)
}

// Diagnose checks the database's version, settings and privileges.
func (s *Server) Diagnose(ctx context.Context, _ *pb.DiagnoseRequest) (*pb.DiagnoseResponse, error) {
	if s.db == nil {
		return nil, s.errNoDatabase()
	}
	findings, err := s.db.Diagnose(ctx)
	resp := &pb.DiagnoseResponse{Findings: findings}
	if db, ok := s.rm.(sqldb.ConnectionLimiter); ok && err == nil {
		resp.ConnectionLimits, err = db.ConnectionLimits(ctx)
	}
	return resp, err
}
