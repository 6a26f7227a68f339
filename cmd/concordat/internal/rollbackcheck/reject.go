package rollbackcheck

import (
	"context"
	"errors"
	"slices"
	"strings"
	"sync"

	"google.golang.org/grpc"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// maxNameBytes limits a transaction's name, which its caller chooses.
const maxNameBytes = 200

// rejectCommits makes Intercept reject new transactions until resumeCommits, and returns the record of them.
func (s *Server) rejectCommits() (*recorder, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.recorder != nil {
		return nil, errors.New("another check is running against this 'concordat dev': wait until it has ended")
	}
	s.recorder = &recorder{}
	return s.recorder, nil
}

func (s *Server) resumeCommits() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.recorder = nil
}

// Intercept rejects the Submits of new transactions during a check, and records them and the Reports of failures.
func (s *Server) Intercept(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
	switch req := req.(type) {
	case *pb.SubmitRequest:
		s.mu.RLock()
		defer s.mu.RUnlock()
		if s.recorder != nil {
			if err := s.rejectIfNew(ctx, req); err != nil {
				return nil, err
			}
		}

	case *pb.ReportRequest:
		s.mu.RLock()
		defer s.mu.RUnlock()
		if s.recorder != nil {
			s.noteReport(req)
		}
	}
	return next(ctx, req)
}

// rejectIfNew returns nil if the log has the id: that transaction may have committed before the check, and a repeated
// Submit must learn so.
//
// The rejection has the action FAIL, so the caller releases its run and does not retry. Unlike a logged ABORT, that
// leaves the id free (A3).
func (s *Server) rejectIfNew(ctx context.Context, req *pb.SubmitRequest) error {
	if req.Id != nil {
		if _, err := s.Cluster.Get(ctx, &pb.GetRequest{Id: req.GetId()}); rpc.ReasonOf(err) != rpc.ReasonNotFound {
			return err
		}
	}

	s.recorder.addRejected(req)
	return rpc.Errorf(rpc.ReasonConflictingState, "'concordat dev check-rollback' is running, and rolls back every transaction on purpose; commits resume when it ends")
}

// noteReport records a rollback that the check has not caused. Callers report the others as errors of the cluster,
// which would raise the alert outage, so those reports become cancellations.
func (s *Server) noteReport(req *pb.ReportRequest) {
	wasRejected := s.recorder.rejectedSoFar()
	if !wasRejected(req.GetId()) {
		s.recorder.addFailed(req)
	} else if req.Report != nil {
		req.Report.Failure = pb.Report_CANCELED
	}
}

// recorder collects the transactions that end during a check. It is safe for concurrent use.
type recorder struct {
	mu               sync.Mutex
	rejected, failed []*pb.CheckedTransaction
	databases        []string // the participants at which an application has prepared a rejected branch
}

func (r *recorder) reset() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.rejected, r.failed, r.databases = nil, nil, nil
}

func (r *recorder) addRejected(req *pb.SubmitRequest) {
	r.mu.Lock()
	defer r.mu.Unlock()

	var participants []string
	for _, receipt := range slices.Concat(req.GetReceipts(), req.GetOwnReceipts()) {
		name, _, _ := strings.Cut(receipt, "=")
		participants = append(participants, name)
		if !slices.Contains(r.databases, name) {
			r.databases = append(r.databases, name)
		}
	}
	for _, branch := range req.GetBranches() {
		participants = append(participants, branch.GetParticipant())
	}
	slices.Sort(participants)

	// A request without any branch is invalid, and must not let the check pass.
	if len(participants) > 0 {
		name := fsm.Truncate(req.GetReport().GetName(), maxNameBytes)
		r.rejected = append(r.rejected, &pb.CheckedTransaction{Id: req.GetId(), Name: name, Participants: slices.Compact(participants)})
	}
}

func (r *recorder) addFailed(req *pb.ReportRequest) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.failed = append(r.failed, &pb.CheckedTransaction{Id: req.GetId(), Name: fsm.Truncate(req.GetReport().GetName(), maxNameBytes)})
}

// rejectedSoFar returns a predicate that later rejections do not affect, so that a wait for them ends even under load.
func (r *recorder) rejectedSoFar() func(id string) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	rejected := r.rejected
	return func(id string) bool {
		return slices.ContainsFunc(rejected, func(t *pb.CheckedTransaction) bool { return t.GetId() == id })
	}
}

// summarize returns a result with the transactions, given the participants whose databases are checked.
func (r *recorder) summarize(checked []string) *pb.RollbackCheck {
	r.mu.Lock()
	defer r.mu.Unlock()
	isChecked := func(name string) bool { return slices.Contains(checked, name) }
	return &pb.RollbackCheck{RolledBack: r.rejected, Failed: r.failed, Unchecked: slices.DeleteFunc(slices.Clone(r.databases), isChecked)}
}
