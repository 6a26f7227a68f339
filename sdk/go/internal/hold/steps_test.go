package hold

import (
	"context"
	"errors"
	"testing"

	"github.com/concordat-tx/concordat/sdk/go/internal/branch"
	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// busyHold returns a hold with two steps that is locked by a request, and checks at the end that nobody has touched it.
func busyHold(t *testing.T) *Hold {
	h := &Hold{holder: &Holder{rolledBack: func(string, []Callback) {}}, mutex: make(chan struct{}, 1), steps: []step{{id: "1"}, {id: "2"}}}
	h.ctx, h.cancel = context.WithCancel(context.Background())
	h.lock(h.ctx)

	t.Cleanup(func() {
		if locked := len(h.mutex) == 1; !locked || len(h.steps) != 2 {
			t.Errorf("the request that has the hold is left with %d steps; locked: %t", len(h.steps), locked)
		}
	})
	return h
}

func TestRequestThatStopsWaitingLeavesTheHoldAlone(t *testing.T) {
	t.Run("the request ends", func(t *testing.T) {
		ctx, cancel := context.WithCancel(context.Background())
		cancel()
		scope := &branch.Scope{Ctx: ctx, Failures: wire.NewFailures()}
		if err := busyHold(t).resume(scope, cancel, "1"); !errors.Is(err, context.Canceled) {
			t.Errorf("got the error %v", err)
		}
	})
	t.Run("the hold ends", func(t *testing.T) {
		h := busyHold(t)
		h.cancel()
		scope := &branch.Scope{Ctx: context.Background(), Failures: wire.NewFailures()}
		if err := h.resume(scope, func() {}, "1"); err == nil || scope.Failures.Failure() == nil {
			t.Errorf("got the error %v, and the run has not failed", err)
		}
	})
}

// The request that has the lock may still be using the connections, so only supervise rolls back a hold that has ended.
func TestWithdrawalLeavesAnEndedHoldAlone(t *testing.T) {
	h := busyHold(t)
	h.cancel()
	h.withdraw("2")
}
