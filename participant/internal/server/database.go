package server

import (
	"context"
	"time"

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

	// This quick query comes first, so a database that does not answer at all causes an error.
	resp := &pb.DiagnoseResponse{}
	var err error
	if db, ok := s.rm.(sqldb.ConnectionLimiter); ok {
		if resp.ConnectionLimits, err = db.ConnectionLimits(ctx); err != nil {
			return nil, err
		}
	}

	// The checks end early, so that their findings reach the caller before it gives up.
	if deadline, ok := ctx.Deadline(); ok {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, time.Until(deadline)*3/4)
		defer cancel()
	}
	resp.Findings, err = s.db.Diagnose(ctx)

	// Findings quote names that other accounts have chosen, and a response with invalid UTF-8 cannot be sent.
	for _, f := range resp.Findings {
		f.Subject = sqldb.EscapeUnprintable(f.GetSubject())
		f.Message = sqldb.EscapeUnprintable(f.GetMessage())
		f.Mend = sqldb.EscapeUnprintable(f.GetMend())
	}
	return resp, err
}
