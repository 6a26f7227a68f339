package server

import (
	"context"
	"errors"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/rpc/retry"
)

const (
	maxBatch       = 1000 // branches per inquiry or batch of decisions
	inquiryTimeout = 500 * time.Millisecond
	// inquireEvery is the longest interval between checks for due inquiries.
	inquireEvery = 100 * time.Millisecond
	// rescanEvery is how often Held is called, to find branches that another process prepared or settled.
	rescanEvery = 5 * time.Second

	// Delays until the next inquiry about a branch, by the last answer.
	unansweredDelay = 500 * time.Millisecond  // none: the partition may heal at any time
	waitDelay       = 1500 * time.Millisecond // WAIT: the leader will send the decision anyway
	operatorDelay   = 30 * time.Second        // only an operator can settle the branch
)

// inquireLoop asks the cluster about branches in doubt until ctx ends (P7).
func (s *Server) inquireLoop(ctx context.Context) {
	pause := min(max(s.cfg.InquiryDelay/4, time.Millisecond), inquireEvery)
	next := time.Now().Add(rescanEvery)
	for retry.Sleep(ctx, pause) == nil {
		if s.doubt.rescanRequested() || time.Now().After(next) {
			next = time.Now().Add(rescanEvery)
			s.rescan(ctx)
		}
		s.inquire(ctx)
		s.alertOverdue()
	}
}

// rescan synchronises the in-doubt set with the resource manager's prepared branches.
func (s *Server) rescan(ctx context.Context) {
	start := time.Now()
	s.doubt.startRescan()
	ctx, cancel := context.WithTimeout(ctx, cleanupTimeout)
	defer cancel()
	held, err := s.rm.Held(ctx)
	if err != nil {
		s.log.Warn("cannot list the prepared branches, trying again later", "error", err)
		return
	}
	for _, ref := range s.doubt.finishRescan(held, start, time.Now()) {
		s.alerts.resolve(ref, branchAlerts...)
	}
}

// inquire sends inquiries for all due branches, in batches. After an unanswered batch it skips the rest, so
// that hanging nodes do not delay rescans and alerts.
func (s *Server) inquire(ctx context.Context) {
	refs := s.filterGeneration(s.doubt.due(time.Now()), s.fence.binding.Load().Generation)
	reached := true
	for batch := range slices.Chunk(refs, maxBatch) {
		var answers map[resource.Ref]pb.BranchOutcome_Answer
		if reached {
			answers = s.queryOutcomes(ctx, batch)
			reached = len(answers) > 0
		}
		if ctx.Err() != nil {
			return
		}
		for _, ref := range batch {
			s.handleAnswer(ref, answers[ref])
		}
	}
}

// filterGeneration returns refs without the branches of older generations, and alerts on those. The restored log may
// lack their transactions, so the cluster's answer is unreliable and an operator must settle them (P14).
func (s *Server) filterGeneration(refs []resource.Ref, generation uint32) []resource.Ref {
	return slices.DeleteFunc(refs, func(ref resource.Ref) bool {
		if ref.Attempt.Generation >= generation {
			return false
		}
		s.doubt.postpone(ref, operatorDelay)
		s.alerts.resolve(ref, alertInDoubt, alertForgotten) // superseded by the alert below
		s.alerts.raise(alertGeneration, ref,
			"a prepared branch belongs to an older generation of the cluster: it stays prepared until an operator settles it")
		return true
	})
}

// handleAnswer acts on the cluster's answer for one branch. Only COMMIT and ABORT settle it (P7).
func (s *Server) handleAnswer(ref resource.Ref, answer pb.BranchOutcome_Answer) {
	s.metrics.inquiries.WithLabelValues(answerLabel(answer)).Inc()
	delay := waitDelay
	switch answer {
	case pb.BranchOutcome_ANSWER_UNSPECIFIED:
		delay = unansweredDelay
	case pb.BranchOutcome_COMMIT:
		s.settler.enqueue(ref, commit, 0)
	case pb.BranchOutcome_ABORT:
		s.settler.enqueue(ref, rollback, 0)
	case pb.BranchOutcome_FORGOTTEN:
		delay = operatorDelay
		s.alerts.resolve(ref, alertInDoubt)
		s.alerts.raise(alertForgotten, ref,
			"a prepared branch belongs to a transaction that the cluster has forgotten: it stays prepared until an operator settles it")
	case pb.BranchOutcome_MISMATCH:
		delay = operatorDelay
		s.alerts.resolve(ref, alertInDoubt)
		s.alerts.raise(alertMismatch, ref,
			"the content of a prepared branch differs from the cluster's record: it stays prepared until an operator settles it")
	}
	s.doubt.postpone(ref, delay-rand.N(delay/4)) // jitter only shortens the delay
}

func answerLabel(a pb.BranchOutcome_Answer) string {
	if a == pb.BranchOutcome_ANSWER_UNSPECIFIED {
		return "NONE"
	}
	return a.String()
}

func (s *Server) alertOverdue() {
	for ref, age := range s.doubt.overdue(time.Now(), s.cfg.AlertAfter, s.settler.isSettling) {
		if s.alerts.needsOperator(ref) {
			continue // the cause is known, and it is not the connection
		}
		s.alerts.raise(alertInDoubt, ref,
			"a prepared branch has received no decision: check that the cluster has a leader that this process can reach",
			"elapsed", age)
	}
}

// queryNodes sends an inquiry about refs to all nodes concurrently, so that a hanging node does not delay it.
// It passes each response to handle until handle returns true.
func (s *Server) queryNodes(ctx context.Context, refs []resource.Ref, finished bool, handle func(*pb.OutcomesResponse) (done bool)) error {
	req := &pb.OutcomesRequest{ClusterId: s.fence.binding.Load().ClusterID, Participant: s.cfg.Name, Finished: finished}
	for _, r := range refs {
		req.Branches = append(req.Branches, r.Proto(s.cfg.Name))
	}
	type answer struct {
		resp *pb.OutcomesResponse
		err  error
	}
	nodes := s.cfg.Cluster.Nodes()
	answers := make(chan answer, len(nodes))
	var calls sync.WaitGroup
	defer calls.Wait()
	ctx, cancel := context.WithTimeout(ctx, inquiryTimeout)
	defer cancel()
	for _, node := range nodes {
		calls.Go(func() {
			resp, err := s.cfg.Cluster.Outcomes(ctx, node, req)
			answers <- answer{resp, err}
		})
	}
	errs := []error{errors.New("no node has answered")}
	for range nodes {
		a := <-answers
		if a.err == nil && handle(a.resp) {
			return nil
		}
		errs = append(errs, a.err)
	}
	return errors.Join(errs...)
}

// queryOutcomes returns the cluster's answers for refs. Unanswered branches are missing from the map.
func (s *Server) queryOutcomes(ctx context.Context, refs []resource.Ref) map[resource.Ref]pb.BranchOutcome_Answer {
	answers := make(map[resource.Ref]pb.BranchOutcome_Answer, len(refs))
	// The caller sees an error as missing answers.
	_ = s.queryNodes(ctx, refs, false, func(resp *pb.OutcomesResponse) bool {
		for _, o := range resp.GetOutcomes() {
			ref := resource.RefFrom(o.GetBranch())
			// A decision is final: another node's WAIT must not replace it.
			if a := answers[ref]; a != pb.BranchOutcome_COMMIT && a != pb.BranchOutcome_ABORT && o.GetAnswer() != pb.BranchOutcome_ANSWER_UNSPECIFIED {
				answers[ref] = o.GetAnswer()
			}
		}
		return len(answers) >= len(refs)
	})
	return answers
}

// queryFinished returns the leader's floor and the subset of refs that may be forgotten.
func (s *Server) queryFinished(ctx context.Context, refs []resource.Ref) (floor rpc.Attempt, drop []resource.Ref, err error) {
	requested := make(map[resource.Ref]bool, len(refs))
	for _, r := range refs {
		requested[r] = true
	}
	err = s.queryNodes(ctx, refs, true, func(resp *pb.OutcomesResponse) bool {
		if !resp.GetLeader() {
			return false
		}
		floor = rpc.AttemptFrom(resp.GetFloor())
		for _, o := range resp.GetOutcomes() {
			if ref := resource.RefFrom(o.GetBranch()); requested[ref] && o.GetFinished() && ref.Attempt.Less(floor) {
				drop = append(drop, ref)
			}
		}
		return true
	})
	return floor, drop, err
}
