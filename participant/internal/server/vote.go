package server

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"runtime/debug"
	"slices"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/participant/internal/branchref"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

const (
	maxTries = 3
	// Retry delays are short because the transaction's other branches hold locks meanwhile.
	firstTryDelay = 20 * time.Millisecond
	lastTryDelay  = 200 * time.Millisecond
	// The last 1/voteShare of the prepare budget is reserved for sending the vote.
	voteShare = 10
	// cleanupTimeout limits resource manager calls that run outside a request's context. For those that are repeated,
	// it is the initial timeout.
	cleanupTimeout = 2 * time.Second
)

// Prepare executes a branch and returns its vote (P5). An error is not a vote.
func (s *Server) Prepare(ctx context.Context, req *pb.PrepareRequest) (*pb.PrepareResponse, error) {
	start := time.Now()
	work, err := s.parseWork(req)
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, budget(ctx, req.GetBudgetMs()))
	defer cancel()
	if err := s.fence.verify(ctx, req.GetFence(), true); err != nil {
		return nil, err
	}
	s.activity.markCalled()
	unlock, err := s.locks.lock(ctx, work.Ref, cancel)
	if err != nil {
		return nil, fmt.Errorf("waiting for another request of transaction %s: %w", work.ID, err)
	}
	defer unlock()
	if err := context.Cause(ctx); err != nil {
		return nil, fmt.Errorf("transaction %s is already decided: %w", work.ID, err)
	}
	if floor := *s.fence.floor.Load(); work.Attempt.Less(floor) { // no leader waits for this vote (P8)
		return nil, rpc.Errorf(rpc.ReasonBelowFloor,
			"attempt %s of %s is below the floor %s: it is decided or can never begin", work.Attempt, work.ID, floor)
	}
	vote, err := s.vote(ctx, work)
	if err = cmp.Or(err, s.fence.epoch.check(req.GetFence())); err != nil {
		return nil, err
	}
	s.metrics.observeVote(vote, start)
	resp := &pb.PrepareResponse{
		Branch: branchref.ToProto(work.Ref, s.cfg.Name), Vote: vote.Kind, Result: vote.Result, Incarnation: s.fence.identity.Incarnation, BlockedBy: vote.BlockedBy,
	}
	if vote.Kind == pb.Vote_VOTE_ABORTED {
		resp.Reason = &pb.Reason{Code: vote.Code, Participant: s.cfg.Name, Message: fsm.Truncate(vote.Message, fsm.MaxReasonBytes)}
	}
	return resp, nil
}

// parseWork validates a Prepare request.
func (s *Server) parseWork(req *pb.PrepareRequest) (resource.Work, error) {
	ref, err := s.parseRef(req.GetFence(), req.GetBranch())
	if err != nil {
		return resource.Work{}, err
	}
	payload := req.GetPayload()
	if len(payload) > fsm.MaxPayloadBytes {
		return resource.Work{}, rpc.FieldErrorf("payload", fmt.Sprintf("at most %d bytes", fsm.MaxPayloadBytes), "%d bytes", len(payload))
	}
	if fsm.DigestOf(payload) != ref.Digest {
		return resource.Work{}, rpc.FieldErrorf("branch.digest", "the first 16 bytes of SHA-256 of the payload", "another digest")
	}
	priority := rpc.AttemptFrom(req.GetPriority())
	switch {
	case priority.IsZero():
		priority = ref.Attempt
	case ref.Attempt.Less(priority):
		return resource.Work{}, rpc.FieldErrorf("priority", "an attempt not newer than the attempt "+ref.Attempt.String(), "%s", priority)
	}
	return resource.Work{Ref: ref, Priority: priority, Payload: payload}, nil
}

// budget returns how long a Prepare may take. If ms is 0, the call's own deadline applies;
// without a deadline it is 1 ms.
func budget(ctx context.Context, ms uint32) time.Duration {
	if ms > 0 {
		return min(time.Duration(ms)*time.Millisecond, fsm.MaxTimeout)
	}
	if _, bounded := ctx.Deadline(); bounded {
		return fsm.MaxTimeout
	}
	return time.Millisecond
}

// vote calls the resource manager's Prepare: at most maxTries times for Transient errors, and for as long as
// the budget allows for Unavailable errors. The caller holds the id's lock.
func (s *Server) vote(ctx context.Context, w resource.Work) (resource.Vote, error) {
	delays := retry.Backoff(firstTryDelay, lastTryDelay)
	deadline, _ := ctx.Deadline()
	lastRetry := deadline.Add(-time.Until(deadline) / voteShare)
	for tries := 1; ; {
		vote, err := s.callPrepare(ctx, w)
		if err == nil {
			return s.checkVote(ctx, w, vote)
		}
		delay := delays.NextBackOff()
		again := false
		if t, ok := errors.AsType[*TransientError](err); ok && t.Unavailable {
			again = time.Now().Add(delay).Before(lastRetry)
		} else {
			again = IsTransient(err) && tries < maxTries
			tries++
		}
		if !again || retry.Sleep(ctx, delay) != nil {
			return s.voteAfterError(ctx, w, err)
		}
		s.metrics.retries.WithLabelValues("prepare").Inc()
		s.log.Debug("the work of a branch failed, trying again", "txn", w.ID, "attempt", w.Attempt, "error", err)
	}
}

// callPrepare calls the resource manager's Prepare and converts a panic to an error.
func (s *Server) callPrepare(ctx context.Context, w resource.Work) (_ resource.Vote, err error) {
	defer s.recoverPanic("Prepare", w.Ref, &err)
	return s.rm.Prepare(ctx, w)
}

// checkVote validates the resource manager's vote and adds a prepared branch to the in-doubt set.
func (s *Server) checkVote(ctx context.Context, w resource.Work, v resource.Vote) (resource.Vote, error) {
	switch {
	case v.Kind == pb.Vote_VOTE_ABORTED:
		v.Result = nil
	case v.Kind != pb.Vote_VOTE_PREPARED && v.Kind != pb.Vote_VOTE_READ_ONLY:
		return s.voteAfterError(ctx, w, fmt.Errorf("the resource manager answered without a vote (%d)", v.Kind))
	case len(v.Result) > fsm.MaxResultBytes:
		return s.abortOversized(ctx, w, len(v.Result))
	case v.Kind == pb.Vote_VOTE_PREPARED:
		s.doubt.add(w.Ref, s.cfg.InquiryDelay)
	}
	return v, nil
}

// abortOversized rolls back a branch whose result is too large to send. This does not retract a vote (P5): every
// earlier Prepare had the same result, so PREPARED was never sent.
func (s *Server) abortOversized(ctx context.Context, w resource.Work, size int) (resource.Vote, error) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), cleanupTimeout)
	defer cancel()
	why := fmt.Sprintf("result: at most %d bytes, got %d", fsm.MaxResultBytes, size)
	if st, err := s.callSettle(ctx, w.Ref, rollback); err != nil || st.Settled != pb.Settled_SETTLED_DONE {
		s.doubt.stale.Store(true)
		return resource.Vote{}, rpc.Errorf(rpc.ReasonOutcomeUnknown, "%s, and its branch is not rolled back yet", why)
	}
	return resource.Aborted(pb.Reason_INVALID, why), nil
}

// voteAfterError handles a failed Prepare. The branch may still be prepared, because the database's response was
// lost or an earlier call voted for it. So it never rolls back, and votes ABORTED only if the id is not held.
func (s *Server) voteAfterError(ctx context.Context, w resource.Work, cause error) (resource.Vote, error) {
	if ctx.Err() != nil {
		s.doubt.stale.Store(true)
		return resource.Vote{}, fmt.Errorf("the prepare budget expired or the request was cancelled: %w", context.Cause(ctx))
	}
	heldCtx, cancel := context.WithTimeout(context.WithoutCancel(ctx), cleanupTimeout)
	defer cancel()
	held, err := s.rm.Held(heldCtx)
	if err != nil || slices.ContainsFunc(held, func(h resource.PreparedBranch) bool { return h.ID == w.ID }) {
		s.doubt.stale.Store(true)
		s.warnUnlessDown("cannot determine whether a branch is prepared, not voting", "txn", w.ID, "attempt", w.Attempt, "error", cause)
		return resource.Vote{}, rpc.Errorf(rpc.ReasonOutcomeUnknown, "cannot determine whether the branch is prepared, try again: %w", cause)
	}
	s.log.Warn("the work of a branch failed, voting ABORTED", "txn", w.ID, "attempt", w.Attempt, "error", cause)
	return resource.Aborted(pb.Reason_FAILED, cause.Error()), nil
}

// recoverPanic turns a panic of the resource manager into an error.
func (s *Server) recoverPanic(method string, ref resource.Ref, err *error) {
	if r := recover(); r != nil {
		s.log.Error("the resource manager panicked", "method", method,
			"txn", ref.ID, "attempt", ref.Attempt, "panic", r, "stack", string(debug.Stack()))
		*err = fmt.Errorf("the resource manager panicked: %v", r)
	}
}

// TransientError is an error of a resource manager after which a retry may succeed.
type TransientError struct {
	Err         error
	Unavailable bool // the backend accepts no requests, so the retries are not counted
}

func (e *TransientError) Error() string { return e.Err.Error() }
func (e *TransientError) Unwrap() error { return e.Err }

// IsTransient reports whether err wraps a TransientError.
func IsTransient(err error) bool {
	_, ok := errors.AsType[*TransientError](err)
	return ok
}
