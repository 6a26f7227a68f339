package server

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/participant/internal/branchref"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// This file applies decisions to submitted branches. A decision arrives in a Commit, a Rollback or a SettleBatch of the
// leader, or as the answer to an inquiry. All of them end in settle. If that fails, the leader gets no acknowledgement
// and retries, and settleLater retries too, so that the branch releases its locks even if the leader is gone.

type decision bool

const (
	commit   decision = true
	rollback decision = false
)

func (d decision) String() string {
	if d == commit {
		return "commit"
	}
	return "rollback"
}

// Commit commits a prepared branch and acknowledges it once that is durable.
func (s *Server) Commit(ctx context.Context, req *pb.CommitRequest) (*pb.SettleResponse, error) {
	return s.settleRequest(ctx, req.GetFence(), req.GetBranch(), commit)
}

// Rollback undoes a branch, or makes sure that it can never be prepared.
func (s *Server) Rollback(ctx context.Context, req *pb.RollbackRequest) (*pb.SettleResponse, error) {
	return s.settleRequest(ctx, req.GetFence(), req.GetBranch(), rollback)
}

func (s *Server) settleRequest(ctx context.Context, f *pb.Fence, b *pb.BranchRef, d decision) (*pb.SettleResponse, error) {
	ref, err := s.parseRef(f, b)
	if err != nil {
		return nil, err
	}
	if err := s.fence.verify(ctx, f, false); err != nil {
		return nil, err
	}

	// If the database has failed over during the call, the result is that of a former server (F2).
	st, err := s.applyDecision(ctx, ref, d)
	if err = cmp.Or(err, s.fence.epoch.check(f)); err != nil {
		return nil, err
	}
	return &pb.SettleResponse{Branch: branchref.ToProto(ref, s.cfg.Name), Settled: st.Settled, Message: fsm.Truncate(st.Message, fsm.MaxReasonBytes)}, nil
}

// applyDecision applies a leader's decision, whose fence is verified. After a failure, settleLater keeps trying.
func (s *Server) applyDecision(ctx context.Context, ref resource.Ref, d decision) (st resource.Settlement, err error) {
	start := time.Now()
	s.activity.markCalled()

	// The leader may retry more calls at once than a slow database can finish within their timeout. Each would be cancelled
	// halfway, lose its connection, and slow settleLater down. So these retries share settleLater's concurrency limit.
	if s.isSettling(ref) {
		if !s.retrySlots.TryAcquire(1) {
			return st, rpc.Errorf(rpc.ReasonOutcomeUnknown, "the %s will be retried: the participant is busy with %d other retries", d, maxSettling)
		}
		defer s.retrySlots.Release(1)
	}

	if st, err = s.settle(ctx, ref, d); err != nil {
		if rpc.ReasonOf(err) != rpc.ReasonOtherHeld {
			s.settleLater(ref, d, firstSettleDelay)
		}
		return st, err
	}

	s.metrics.settling.Observe(time.Since(start).Seconds())
	s.reach.settledAt.Store(new(time.Now()))
	return st, nil
}

// settle applies a decision to a branch, whether it came in a request or from an inquiry. An error, including
// OTHER_HELD, means that the decision is not acknowledged.
func (s *Server) settle(ctx context.Context, ref resource.Ref, d decision) (resource.Settlement, error) {
	if d == rollback {
		s.locks.cancelPrepares(ref)
	}
	unlock, err := s.locks.lock(ctx, ref, nil)
	if err != nil {
		return resource.Settlement{}, fmt.Errorf("waiting for another request of transaction %s: %w", ref.ID, err)
	}
	defer unlock()

	st, err := s.callSettle(ctx, ref, d)
	if err != nil {
		s.warnUnlessDown("cannot settle a decided branch, retrying", "txn", ref.ID, "attempt", ref.Attempt,
			"decision", d.String(), "error", err)
		return resource.Settlement{}, rpc.Errorf(rpc.ReasonOutcomeUnknown, "the %s failed and will be retried: %w", d, err)
	}

	found := st.Settled.String()
	switch st.Settled {
	case pb.Settled_SETTLED_DONE:
	case pb.Settled_SETTLED_UNSPECIFIED: // another attempt of the id is prepared
		s.doubt.attemptConflict(ref)
		return resource.Settlement{}, rpc.Errorf(rpc.ReasonOtherHeld, "the %s of attempt %s of %s must wait: %s", d, ref.Attempt, ref.ID, st.Message)
	case pb.Settled_HEURISTIC_COMMIT, pb.Settled_HEURISTIC_ROLLBACK, pb.Settled_HEURISTIC_HAZARD:
		commitFoundNoBranch := d == commit && st.Settled == pb.Settled_HEURISTIC_HAZARD
		if commitFoundNoBranch && s.fence.mayBeForgotten(ctx, ref) {
			found = belowFloor
			st.Message = fsm.Truncate("the branch is below the floor, so it was either forgotten after finishing or lost: "+st.Message, fsm.MaxReasonBytes)
			s.log.Warn("commit for an unknown branch below the floor: a late duplicate, unless the cluster also reports the branch",
				"txn", ref.ID, "attempt", ref.Attempt)
			break
		}
		s.log.Error("a branch was settled against its decision: an operator must check the data",
			"txn", ref.ID, "attempt", ref.Attempt, "decision", d.String(), "found", st.Settled.String(), "message", st.Message)
	default:
		return resource.Settlement{}, rpc.Errorf(rpc.ReasonInternal, "the resource manager answered a %s with %v", d, st.Settled)
	}

	if s.doubt.remove(ref) {
		s.alerts.resolve(ref, branchAlerts...)
	}
	s.metrics.settlements.WithLabelValues(d.String(), found).Inc()
	if s.settledSince.Add(1) > forgetThreshold {
		wake(s.forgetNow)
	}
	return st, nil
}

// belowFloor labels a Commit for an unknown branch below the floor. Usually the branch was committed and
// forgotten (P8), but the floor does not prove that, so the response is HEURISTIC_HAZARD (P6). A leader that
// still waits for the branch raises an alert; any other leader ignores the response.
const belowFloor = "BELOW_FLOOR"

// callSettle calls the resource manager's Commit or Rollback and converts a panic to an error.
func (s *Server) callSettle(ctx context.Context, ref resource.Ref, d decision) (_ resource.Settlement, err error) {
	defer s.recoverPanic(d.String(), ref, &err)
	if d == commit {
		return s.rm.Commit(ctx, ref)
	}
	return s.rm.Rollback(ctx, ref)
}

const (
	firstSettleDelay = 20 * time.Millisecond
	lastSettleDelay  = 2 * time.Second
	// settleTimeout is the initial timeout of a long background call to the resource manager.
	settleTimeout = 10 * time.Second
	// maxRetried limits the branches in settleLater, to twice the number that the cluster can leave
	// unacknowledged here. Further branches rely on the leader's retries.
	maxRetried = 4096
	// maxSettling limits the concurrent retries, by settleLater and by the leader, and the concurrent decisions of a batch.
	maxSettling = 64
	// maxBatchWorkers limits the concurrent decisions of all batches, including those that outlive their requests.
	maxBatchWorkers = 4 * maxSettling
)

// batchWait is how long the response to a SettleBatch waits for slow branches.
const batchWait = 250 * time.Millisecond

// SettleBatch applies many decisions. It responds after batchWait at the latest, so that a slow branch does not hold up
// the others. The leader sends the unacknowledged ones again, each in its own request, and gets their errors and heuristic outcomes then.
func (s *Server) SettleBatch(ctx context.Context, req *pb.SettleBatchRequest) (*pb.SettleBatchResponse, error) {
	refs, err := s.parseBatch(req)
	if err != nil {
		return nil, err
	}
	if err := s.fence.verify(ctx, req.GetFence(), false); err != nil {
		return nil, err
	}

	waiting, respond := context.WithTimeout(ctx, batchWait)
	defer respond()
	decisions := req.GetDecisions()
	done := make([]atomic.Bool, len(refs))
	s.spawn(func(ctx context.Context) {
		defer respond()

		// A branch that has started outlives the request: cancelling it would cost a database its connection.
		ctx, cancel := context.WithTimeout(ctx, s.timeouts.settle.Get(settleTimeout))
		defer cancel()

		s.forEachInBatch(waiting, len(refs), func(i int) {
			st, err := s.applyDecision(ctx, refs[i], decisions[i].GetOutcome() == pb.Outcome_COMMIT)
			done[i].Store(err == nil && st.Settled == pb.Settled_SETTLED_DONE)
		})
	})
	<-waiting.Done()

	resp := &pb.SettleBatchResponse{Done: make([]bool, len(done))}
	for i := range done {
		resp.Done[i] = done[i].Load()
	}
	return resp, s.fence.epoch.check(req.GetFence())
}

// parseBatch validates the decisions of a batch, and returns their branches in the same order.
func (s *Server) parseBatch(req *pb.SettleBatchRequest) (refs []resource.Ref, err error) {
	decisions := req.GetDecisions()
	if len(decisions) > maxBatch {
		return nil, rpc.FieldErrorf("decisions", fmt.Sprint("at most ", maxBatch), "%d", len(decisions))
	}

	refs = make([]resource.Ref, len(decisions))
	for i, d := range decisions {
		if o := d.GetOutcome(); o != pb.Outcome_COMMIT && o != pb.Outcome_ABORT {
			return nil, rpc.FieldErrorf("decisions.outcome", "COMMIT or ABORT", "%s", o)
		}
		if refs[i], err = s.parseRef(req.GetFence(), d.GetBranch()); err != nil {
			return nil, err
		}
	}
	return refs, nil
}

// forEachInBatch calls apply concurrently for the indexes below n, and waits for those calls. It starts no further call
// once waiting is done.
func (s *Server) forEachInBatch(waiting context.Context, n int, apply func(i int)) {
	var taken atomic.Int64
	next := func() int { return int(taken.Add(1)) - 1 }

	var workers sync.WaitGroup
	for range min(n, maxSettling) {
		workers.Go(func() {
			if s.batchSlots.Acquire(waiting, 1) != nil {
				return
			}
			defer s.batchSlots.Release(1)

			for i := next(); i < n && waiting.Err() == nil; i = next() {
				apply(i)
			}
		})
	}
	workers.Wait()
}

// isSettling reports whether the decision about ref is known and not settled yet.
func (s *Server) isSettling(ref resource.Ref) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.settling[ref]
}

// settleLater applies a decision in the background until it succeeds, starting after delay. It follows a failed request
// or an inquiry.
func (s *Server) settleLater(ref resource.Ref, d decision, delay time.Duration) {
	s.mu.Lock()
	defer s.mu.Unlock()
	isClosed := s.lifetime.Err() != nil
	isFull := len(s.settling) >= maxRetried
	if s.settling[ref] || isClosed || isFull {
		return
	}

	s.settling[ref] = true
	s.tasks.Go(func() {
		s.keepSettling(ref, d, delay)
		s.mu.Lock()
		delete(s.settling, ref)
		s.mu.Unlock()
	})
}

// keepSettling retries a decision until it is applied, another attempt of the id is in its way, or the server closes.
func (s *Server) keepSettling(ref resource.Ref, d decision, delay time.Duration) {
	start := time.Now()
	s.alerts.resolve(ref, alertInDoubt) // its decision is known now
	delays := retry.Backoff(firstSettleDelay, lastSettleDelay)
	for failed := uint64(1); ; failed++ {
		if retry.Sleep(s.lifetime, delay) != nil || s.retrySlots.Acquire(s.lifetime, 1) != nil {
			return // the server is closing
		}

		ctx, done := s.timeouts.settle.Start(s.lifetime, settleTimeout)
		_, err := s.settle(ctx, ref, d)
		done()
		s.retrySlots.Release(1)
		if err == nil || rpc.ReasonOf(err) == rpc.ReasonOtherHeld {
			s.alerts.resolve(ref, alertSettle)
			return
		}

		err = cmp.Or(errors.Unwrap(err), err) // strip the wrapper that settle adds for the leader
		if time.Since(start) >= s.cfg.AlertAfter {
			s.alerts.raise(cannotSettle, ref, "decision", d.String(), "elapsed", time.Since(start), "error", err)
			s.alerts.recordFailures(alertSettle, ref, failed, err)
		}
		s.metrics.retries.WithLabelValues(d.String()).Inc()
		delay = delays.NextBackOff()
	}
}
