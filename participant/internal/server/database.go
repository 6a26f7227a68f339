package server

import (
	"context"
	"errors"
	"time"

	"github.com/concordat-tx/concordat/participant/internal/sqldb"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/access"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/rpc/retry"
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

// AcceptInstance records that an operator has accepted a new database instance.
func (s *Server) AcceptInstance(ctx context.Context, req *pb.AcceptInstanceRequest) (*pb.AcceptInstanceResponse, error) {
	if s.db == nil {
		return nil, s.errNoDatabase()
	}
	if req.GetInstance() == "" {
		return nil, rpc.FieldErrorf("instance", "the instance to accept", "nothing")
	}
	_, former := s.db.Instance()
	if err := s.db.AcceptInstance(ctx, req.GetInstance()); errors.Is(err, sqldb.ErrInstance) {
		now, _ := s.db.Instance()
		return nil, rpc.FieldErrorf("instance", "the current instance, "+now, "%q", req.GetInstance())
	} else if err != nil {
		return nil, err
	}
	s.log.Warn("an operator accepted the database's instance", "instance", req.GetInstance(), "former", former, "operator", access.CallerOf(ctx))
	return &pb.AcceptInstanceResponse{Instance: req.GetInstance(), Former: former}, nil
}

// watchInstance keeps an alert active while the database instance differs from the bound one.
func (s *Server) watchInstance(ctx context.Context) {
	for pause := time.Duration(0); retry.Sleep(ctx, pause) == nil; pause = 250 * time.Millisecond {
		if now, bound := s.db.Instance(); now != bound {
			s.alerts.raise(alertInstance, resource.Ref{}, "the database instance has changed: rollbacks are suspended until an operator accepts it",
				"instance", now, "bound", bound)
		} else {
			s.alerts.resolve(resource.Ref{}, alertInstance)
		}
	}
}
