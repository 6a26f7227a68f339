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

const maxRepeatedCall = 3 // runs that are repeated because a proxy may have repeated a call

// repeat runs f until a run has an outcome that another run would not change.
func (t *transaction) repeat(ctx context.Context, f func(context.Context) error) (cluster.Result, error) {
	var cause *wire.Error // of the last run that ended by itself
	var causeReport cluster.FailureReport

	for ; ; t.retries++ {
		result, retry, err := t.run(ctx, f)
		if !retry {
			// If the deadline has cut this run short, the conflict before it says more about what went wrong.
			if cutShort := err != nil && cause != nil && over(ctx) && interrupted(err); !cutShort {
				return result, err
			}
			t.lastFailure = causeReport
			break
		}

		cause, causeReport = err.(*wire.Error), t.lastFailure
		if !t.mayRetry() {
			return result, cause.Because(t.adviceToRetry(cause))
		}

		// In test mode, ctx lacks the default deadline. That limits only the retries after the first, which may be forced.
		testIsOverdue := t.test != nil && t.retries > 0 && time.Since(t.begun) > defaultDeadline
		if testIsOverdue || !contexts.Sleep(ctx, t.backoff()) {
			break
		}
	}

	cause.ID = t.ID // the report has that of the last run
	return cluster.Result{ID: t.ID}, cause.Because(cmp.Or(ctx.Err(), context.DeadlineExceeded))
}

func (t *transaction) mayRetry() bool { return t.retries < t.MaxRetries }

// adviceToRetry returns what to add to an error for which no retry is left, or nil. A second call was retried only in case a
// proxy had repeated it. It usually happens in every run, and has advice of its own.
func (t *transaction) adviceToRetry(cause error) error {
	if errors.Is(cause, wire.ErrSecondCall) {
		return nil
	}
	return fmt.Errorf("a retry may succeed, but WithMaxRetries(%d) allows no more", t.MaxRetries)
}

// backoff returns the pause before the next retry.
func (t *transaction) backoff() time.Duration {
	if t.test != nil {
		return 0
	}
	return between(0, 250*time.Millisecond<<min(t.retries, 3))
}

func between(least, most time.Duration) time.Duration { return least + rand.N(max(most-least, 1)) }

// over reports whether ctx has ended, even if its timer has not fired yet.
func over(ctx context.Context) bool {
	deadline, _ := ctx.Deadline()
	return ctx.Err() != nil || !time.Now().Before(deadline)
}

// interrupted reports whether the end of the context may be all that err says.
func interrupted(err error) bool {
	return !slices.ContainsFunc([]error{wire.ErrUnknownOutcome, wire.ErrAlreadyCommitted, wire.ErrAborted, wire.ErrMissingReceipt}, func(kind error) bool { return errors.Is(err, kind) })
}

// looksRepeated reports whether a failure is a second call to a database of which the caller has seen no first call.
// A proxy has probably sent the call twice, and a retry may succeed.
func looksRepeated(failure *wire.Failure, r *request.Request) bool {
	known := slices.Concat(wire.Participants(r.Effects.Summary().Receipts), r.Calls.ProtectedReads())
	return failure.Kind == wire.ErrSecondCall && !slices.Contains(known, failure.Participant())
}
