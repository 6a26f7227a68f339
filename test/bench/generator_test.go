package main

import (
	"context"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

func TestClosedLoopPauses(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), 10500*time.Millisecond)
		defer cancel()

		var done atomic.Int64
		closedLoop(ctx, 3, func(operation) time.Duration {
			done.Add(1)
			return time.Second
		})
		if got := done.Load(); got != 33 {
			t.Errorf("3 callers with pauses of 1 s ran %d operations in 10.5 s, want 33", got)
		}
	})
}

// The system stalls for longer than the queue can absorb. Operations must stay due on schedule, and none may vanish.
func TestOpenLoopKeepsItsSchedule(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const gap, excess = time.Millisecond, 100
		const total = 1 + maxQueued + excess // one is in flight
		ctx, cancel := context.WithTimeout(t.Context(), total*gap-gap/2)
		defer cancel()

		start := time.Now()
		done := 0
		overflowed := 0
		stalled := func(op operation) {
			<-ctx.Done()
			if want := start.Add(time.Duration(done) * gap); op.number != uint64(done) || !op.due.Equal(want) {
				t.Errorf("operation %d is %+v, want it due at %v", done, op, want)
			}
			done++
		}
		openLoop(ctx, 1, float64(time.Second/gap), stalled, func(operation) { overflowed++ })

		if done != total-excess || overflowed != excess {
			t.Errorf("%d were run and %d overflowed, want %d and %d", done, overflowed, total-excess, excess)
		}
	})
}
