package rollbackcheck

import (
	"context"
	"errors"
	"time"

	"google.golang.org/grpc"

	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// lookupTimeout bounds the search for an id in the log.
const lookupTimeout = 5 * time.Second

// rejectCommits makes Intercept reject new transactions, and show them to c, until resumeCommits.
func (s *Server) rejectCommits(c *check) error {
	if !s.running.CompareAndSwap(nil, c) {
		return errors.New("another check is running against this 'concordat dev': wait for it to finish")
	}

	s.submits.Lock() // waits for the Submits that have not seen c
	defer s.submits.Unlock()
	return nil
}

func (s *Server) resumeCommits() { s.running.Store(nil) }

// Intercept rejects the Submits of new transactions during a check, and records how each transaction ends.
func (s *Server) Intercept(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
	if _, isSubmit := req.(*pb.SubmitRequest); isSubmit {
		s.submits.RLock()
		defer s.submits.RUnlock()
	}
	c := s.running.Load()
	if c == nil {
		return next(ctx, req)
	}

	switch req := req.(type) {
	case *pb.SubmitRequest:
		if err := c.rejectIfNew(ctx, req); err != nil {
			return nil, err
		}
	case *pb.ReleaseRequest:
		c.recorder.addRelease(req)
	case *pb.ReportRequest:
		// Callers report a rejection as an error of the cluster, which would raise the outage alert.
		if wasSubmitted := c.recorder.addReport(req); wasSubmitted && req.Report != nil {
			req.Report.Failure = pb.Report_CANCELED
		}
	}
	return next(ctx, req)
}

// rejectIfNew returns nil if the log has the id: that transaction may have committed before the check, and a repeated
// Submit must learn so.
//
// The rejection has the action FAIL, so the caller releases its run and does not retry. Unlike a logged ABORT, that
// leaves the id free (A3).
func (c *check) rejectIfNew(ctx context.Context, req *pb.SubmitRequest) error {
	received := time.Now()
	if req.Id != nil {
		// A transaction must be recorded even if its caller has already given up, so this does not end with ctx.
		lookup, cancel := context.WithTimeout(context.WithoutCancel(ctx), lookupTimeout)
		defer cancel()
		if _, err := c.Cluster.Get(lookup, &pb.GetRequest{Id: req.GetId()}); rpc.ReasonOf(err) != rpc.ReasonNotFound {
			return err
		}
	}

	ctx, giveUp := context.WithCancel(ctx)
	defer giveUp()
	if commit := c.recorder.addSubmit(req, received, giveUp); commit.counts {
		c.checkAtCommit(ctx, commit)
	}
	return rpc.Errorf(rpc.ReasonConflictingState, "'concordat dev check-rollback' is running, and rolls back every transaction on purpose; commits resume when it ends")
}
