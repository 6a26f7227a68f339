package caller

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/concordat-tx/concordat/sdk/go/internal/cluster"
	"github.com/concordat-tx/concordat/sdk/go/internal/request"
	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// This file executes one run of a transaction. It waits for a permit and for the cluster to have a leader, calls the
// application's function, prepares the caller's own branches, and asks the cluster to commit. Finally, it invokes the
// callbacks that match the outcome. The loop that starts another run after a conflict is in retry.go.

// run executes f once and tries to commit. If retry is true, the error is a *wire.Error and another run may succeed.
func (t *transaction) run(ctx context.Context, f func(context.Context) error) (_ cluster.Result, retry bool, _ error) {
	if t.test != nil {
		return t.runInTestMode(ctx, f)
	}

	permit, err := t.admit(ctx)
	if err != nil {
		return cluster.Result{ID: t.ID}, false, err
	}
	defer t.releasePermit(permit)

	st, err := t.awaitLeader(ctx) // the leader may have failed during the wait for the permit
	if err != nil {
		return cluster.Result{ID: t.ID}, false, err
	}

	// Each run normally gets a new id. An id from WithID is an idempotency key, so check that it is unused before
	// running f. Client.Submit needs no check, because repeating it simply returns the original outcome.
	runID := wire.Random(15)
	if !t.ChosenID {
		t.ID = st.IDPrefix + wire.Random(20)
	} else if !t.submitted {
		if err := t.cluster.CheckID(ctx, st, t.ID, runID, t.outwaits); err != nil {
			t.unlogged = nil // send no report, because the id may belong to another caller's transaction
			return cluster.Result{ID: t.ID}, false, err
		}
	}

	timeout := t.runTimeout(ctx)
	now := time.Now()
	run := wire.Run{ID: t.ID, Run: runID, Timeout: timeout, Expires: now.Add(timeout), Began: cmp.Or(t.firstRun, now), Hold: t.Hold}
	run.Waits = t.waitPolicy()
	run.LockWait = t.lockWait(run.Waits, min(timeout, cmp.Or(t.Timeout, defaultTimeout)))
	run.Serializable = t.isSerializable()

	// WithID rules out a one-phase commit, because only the cluster's log can detect a repeated id.
	onePhase := t.OnePhase && !t.ChosenID
	r := request.Start(ctx, request.Config{Run: run, Keys: t.keys, Isolation: t.Isolation, OnePhase: onePhase, NoReadWaits: t.NoReadWaits, InjectTrace: t.tracer.Inject})
	defer r.Close()
	t.noteRun(r, now)

	// The function literal runs only if f or the prepare fails. Its argument is the error that f returned, if any.
	var victim *wire.Error // the run's error, if an agent has ended its wait for a lock
	retry, err = t.work(ctx, r, f, func(own error) {
		failure, errorName := classify(ctx, r, own) // classify first, since the run could time out during the rollback
		if cause := t.abandon(ctx, st, r); cause != nil {
			victim = cause.AsError(t.ID).Because(own)
			failure, errorName = classify(ctx, r, own)
		}
		t.noteContention(run.Waits, r.Failures.Failure())
		t.noteFailure(st, r, failure, errorName)
		runCallbacks(r, false)
	})
	permit.exhausted = r.Failures.ExhaustedResource()
	if victim != nil {
		return cluster.Result{ID: t.ID}, true, victim
	}
	if err != nil {
		return cluster.Result{ID: t.ID}, retry, err
	}

	result, retry, err := t.commit(ctx, st, r)
	if err != nil {
		t.noteCommitFailure(ctx, st, err)
		if !errors.Is(err, wire.ErrUnknownOutcome) {
			runCallbacks(r, false)
		}
		return result, retry, err
	}

	permit.committed = true
	t.committed = true
	t.unlogged = nil // there is no rollback to report, even if an earlier run failed
	runCallbacks(r, true)
	return result, false, nil
}

// runTimeout returns the timeout of a run that begins now.
func (t *transaction) runTimeout(ctx context.Context) time.Duration {
	deadline, _ := ctx.Deadline()
	return min(cmp.Or(t.Timeout, defaultTimeout)+wire.DebugAllowance, time.Until(deadline))
}

func (t *transaction) awaitLeader(ctx context.Context) (*cluster.Status, error) {
	st, err := t.cluster.Ready(ctx, t.outwaits)
	if err != nil {
		err.ID = t.ID
		return nil, err
	}
	return st, nil
}

// admit waits until the cluster has a leader and the concurrency limit allows another run.
func (t *transaction) admit(ctx context.Context) (*permit, error) {
	arrived := time.Now()
	if _, err := t.awaitLeader(ctx); err != nil {
		return nil, err
	}

	limitName := t.Name
	if t.submitted { // they share one limit, whatever their names
		limitName = submittedName
	}
	permit, resource := t.limiter.acquire(ctx, limitName, time.Since(arrived), t.maxWait(ctx))
	switch {
	case permit != nil:
		return permit, nil
	case t.lastError != nil: // the function has already run, so this is not a rejection
		return nil, t.lastError.Because(cmp.Or(ctx.Err(), errRetryNotAdmitted))
	case canceled(ctx):
		return nil, (&wire.Error{ID: t.ID}).Because(ctx.Err())
	}

	t.rejections.add(cmp.Or(t.Name, limitName), 1)
	return nil, &wire.Error{ID: t.ID, Kind: wire.ErrOverloaded, Name: "overloaded", Message: "the transaction was not started, because its concurrency limit was reached; try again later. The cause: " + resource}
}

// maxWait returns how long a run may wait for its permit. A first run gives up early, which bounds the backlog after a
// spike, unless the application has allowed more time than usual. A retry has already been accepted, so it waits until
// only half of its timeout is left.
func (t *transaction) maxWait(ctx context.Context) time.Duration {
	deadline, _ := ctx.Deadline()
	remaining, halfOfRun := time.Until(deadline), t.runTimeout(ctx)/2
	if isRetry := t.lastError != nil; isRetry {
		return remaining - halfOfRun
	}
	return halfOfRun + max(remaining-t.deadlineByDefault(), 0)
}

func (t *transaction) releasePermit(p *permit) {
	if p.exhausted == "" && t.cluster.WasOverloadedSince(p.grantedAt) {
		p.exhausted = "the cluster reached one of its quotas"
	}
	t.limiter.release(p)
}

var errRetryNotAdmitted = errors.New("it was not retried, because its concurrency limit was reached")

// runCallbacks runs the request's AfterCommit or AfterRollback callbacks.
func runCallbacks(r *request.Request, committed bool) {
	defer request.LogPanic(r.ID) // if a panic propagated, the application would mistake it for a rollback

	r.Close() // free the connections, which the callbacks may need
	request.RunCallbacks(r.Effects.TakeCallbacks(), committed)
}

func (t *transaction) warnOfSubtransactions(r *request.Request) {
	if !r.Branches.HasManySubtransactions() {
		return
	}
	if _, warned := t.warned.LoadOrStore(t.Name, true); !warned {
		request.WarnOfSubtransactions("the transaction " + t.Name)
	}
}

// errPanicked stands for the error of a function that did not return.
var errPanicked = errors.New("it panicked")

// work calls f and prepares its work. After an error or panic, it calls rollback with the error that f returned, or with
// errPanicked.
func (t *transaction) work(ctx context.Context, r *request.Request, f func(context.Context) error, rollback func(own error)) (retry bool, err error) {
	own := errPanicked // replaced by any normal return
	prepared := false
	defer func() {
		if !prepared {
			rollback(own)
		}
	}()

	// Associate this goroutine with the run, to catch statements and calls in f that use the wrong context.
	release := r.ClaimGoroutine()
	defer release()

	own = f(r.Context())
	t.warnOfSubtransactions(r)
	if own == nil {
		// A one-phase commit may have taken effect despite an error, so it must not be treated as a rollback.
		if err = r.Prepare(); err == nil || r.Effects.Summary().OnePhase.MayHaveCommitted() {
			prepared = true
			return false, nil
		}
	}

	// A failure recorded by the library takes precedence over f's error, which is probably just a symptom of that
	// failure.
	if failure := r.Failures.Overriding(own); failure != nil {
		retry = failure.Kind == wire.ErrConflict

		// A run fails if it begins two branches in one database. That error is normally permanent, but a retry helps if
		// the second branch came from a call that a proxy duplicated.
		if t.repeatedCalls < maxRepeatedCall && looksRepeated(failure, r) {
			t.repeatedCalls = t.repeatedCalls + 1
			retry = true
		}
		return retry, failure.AsError(t.ID).Because(own)
	}

	if r.Remaining() <= 0 && !over(ctx) { // the run's own timeout expired, not the application's context
		message := fmt.Sprintf("the run took longer than its timeout of %v and was rolled back; raise it with WithTimeout, to at most 60s", cmp.Or(t.Timeout, defaultTimeout))
		message += r.Calls.Log.AdviceAfterTimeout(cmp.Or(t.Timeout, defaultTimeout))
		return false, (&wire.Error{Name: "transaction-timeout", ID: t.ID, Message: message}).Because(context.DeadlineExceeded).Because(own)
	}
	if own != nil {
		return false, own
	}
	return false, (&wire.Error{ID: t.ID}).Because(err)
}
