package participant

import (
	"context"
	"errors"
	"time"

	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/access"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Database is an optional interface for a ResourceManager whose data are in a shared database server.
type Database interface {
	// Census lists all prepared transactions, including those of other programs, oldest first. It is read-only.
	Census(ctx context.Context) (*pb.CensusResponse, error)
	// Diagnose checks version, settings and privileges. It is read-only. A check that cannot run is a finding.
	Diagnose(ctx context.Context) ([]*pb.Finding, error)
	// Instance returns, without I/O, the database instance last seen and the one that the data are bound to.
	// While they differ, the resource manager must not roll back, or treat a missing branch as settled.
	Instance() (now, bound string)
	// AcceptInstance durably binds the data to instance, which must be the current one.
	AcceptInstance(ctx context.Context, instance string) error
}

// ErrInstance is returned by AcceptInstance if the given instance is not the current one.
var ErrInstance = errors.New("not the current database instance")

// database returns the resource manager as a Database, or an UNIMPLEMENTED error.
func (s *Server) database() (Database, error) {
	db, ok := s.rm.(Database)
	if !ok {
		return nil, rpc.Errorf(rpc.ReasonUnimplemented, "participant %s (%s) does not use a database", s.cfg.Name, s.fence.identity.Kind)
	}
	return db, nil
}

// Census lists the database's prepared transactions.
func (s *Server) Census(ctx context.Context, _ *pb.CensusRequest) (*pb.CensusResponse, error) {
	db, err := s.database()
	if err != nil {
		return nil, err
	}
	return db.Census(ctx)
}

// Diagnose checks the database's version, settings and privileges.
func (s *Server) Diagnose(ctx context.Context, _ *pb.DiagnoseRequest) (*pb.DiagnoseResponse, error) {
	db, err := s.database()
	if err != nil {
		return nil, err
	}
	findings, err := db.Diagnose(ctx)
	return &pb.DiagnoseResponse{Findings: findings}, err
}

// AcceptInstance records that an operator has accepted a new database instance.
func (s *Server) AcceptInstance(ctx context.Context, req *pb.AcceptInstanceRequest) (*pb.AcceptInstanceResponse, error) {
	db, err := s.database()
	if err != nil {
		return nil, err
	}
	if req.GetInstance() == "" {
		return nil, rpc.FieldErrorf("instance", "the instance to accept", "nothing")
	}
	_, former := db.Instance()
	if err := db.AcceptInstance(ctx, req.GetInstance()); errors.Is(err, ErrInstance) {
		now, _ := db.Instance()
		return nil, rpc.FieldErrorf("instance", "the current instance, "+now, "%q", req.GetInstance())
	} else if err != nil {
		return nil, err
	}
	s.log.Warn("an operator accepted the database's instance", "instance", req.GetInstance(), "former", former, "operator", access.CallerOf(ctx))
	return &pb.AcceptInstanceResponse{Instance: req.GetInstance(), Former: former}, nil
}

// watchInstance keeps an alert active while the database instance differs from the bound one.
func (s *Server) watchInstance(ctx context.Context, db Database) {
	for {
		if now, bound := db.Instance(); now != bound {
			s.alerts.raise(alertInstance, Ref{}, "the database instance has changed: rollbacks are suspended until an operator accepts it",
				"instance", now, "bound", bound)
		} else {
			s.alerts.resolve(Ref{}, alertInstance)
		}
		if Sleep(ctx, 250*time.Millisecond) != nil {
			return
		}
	}
}
