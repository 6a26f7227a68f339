package caller

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/concordat-tx/concordat/sdk/go/internal/cluster"
	"github.com/concordat-tx/concordat/sdk/go/internal/contexts"
	"github.com/concordat-tx/concordat/sdk/go/internal/request"
	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// After a conflict, such as a deadlock, the transaction function is executed again as a new run. This file contains the
// retry loop, which uses exponential backoff with jitter.

// maxRepeatedCall limits the retries when a proxy appears to have sent a call twice; see looksRepeated.
const maxRepeatedCall = 3

// repeat runs f until a run commits, fails permanently, or exhausts the retry limit or deadline.
func (t *transaction) repeat(ctx context.Context, f func(context.Context) error) (cluster.Result, error) {
	var causeReport cluster.FailureReport // t.lastError, as it is reported to the console

	for ; ; t.retries++ {
		result, retry, err := t.run(ctx, f)
		if !retry {
			// If the deadline cut this run short, the preceding conflict is the more informative error.
			if cutShort := err != nil && t.lastError != nil && over(ctx) && interrupted(err); !cutShort {
				return result, err
			}
			t.lastFailure = causeReport
			break
		}

		t.lastError = err.(*wire.Error)
		causeReport = t.lastFailure
		if !t.mayRetry() {
			return result, t.lastError.Because(t.adviceToRetry(t.lastError))
		}

		// In test mode, ctx does not expire after defaultDeadline, so enforce that limit here. The first retry is
		// exempt, because it may come from the ForceRetry option.
		testIsOverdue := t.test != nil && t.retries > 0 && time.Since(t.begun) > defaultDeadline
		if testIsOverdue || !contexts.Sleep(ctx, t.backoff()) {
			break
		}
	}

	// Time ran out while retrying. Return the last conflict together with the context's error, and use the last run's
	// id, under which the console lists the transaction.
	t.lastError.ID = t.ID
	return cluster.Result{ID: t.ID}, t.lastError.Because(cmp.Or(ctx.Err(), context.DeadlineExceeded))
}

func (t *transaction) mayRetry() bool { return t.retries < t.MaxRetries }

// adviceToRetry returns the advice to append when no retries remain. It returns nil for ErrSecondCall, which usually
// recurs in every run and comes with its own advice.
func (t *transaction) adviceToRetry(cause error) error {
	if errors.Is(cause, wire.ErrSecondCall) {
		return nil
	}
	return fmt.Errorf("a retry may succeed, but WithMaxRetries(%d) allows no more retries; raise it if the function can safely run again. "+
		"A retry repeats the side effects of the function and of the handlers that it calls", t.MaxRetries)
}

// backoff returns the pause before the next retry.
func (t *transaction) backoff() time.Duration {
	if t.test != nil {
		return 0
	}
	return between(0, 250*time.Millisecond<<min(t.retries, 3))
}

// between returns a random duration in the range [least, most).
func between(least, most time.Duration) time.Duration { return least + rand.N(max(most-least, 1)) }

// over reports whether ctx is done or past its deadline, even if its timer has not fired yet.
func over(ctx context.Context) bool {
	deadline, _ := ctx.Deadline()
	return ctx.Err() != nil || !time.Now().Before(deadline)
}

// interrupted reports whether err may be merely a consequence of the context ending. The errors listed here say
// something about what has committed, so they must never be replaced with an earlier conflict.
func interrupted(err error) bool {
	return !slices.ContainsFunc([]error{wire.ErrUnknownOutcome, wire.ErrAlreadyCommitted, wire.ErrAborted, wire.ErrMissingReceipt}, func(kind error) bool { return errors.Is(err, kind) })
}

// looksRepeated reports whether a proxy seems to have sent a call twice, in which case a retry may succeed.
//
// A service returns ErrSecondCall when it finds that the run has already used its database. If the caller knows of no
// earlier call to that database, the service probably received two copies of the same call.
func looksRepeated(failure *wire.Failure, r *request.Request) bool {
	known := slices.Concat(wire.Participants(r.Effects.Summary().Receipts), r.Calls.ProtectedReads())
	return failure.Kind == wire.ErrSecondCall && !slices.Contains(known, failure.Participant())
}
