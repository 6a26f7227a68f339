package main

import (
	"context"
	"sync"
	"sync/atomic"
	"time"
)

// operation is one request of a load.
type operation struct {
	number uint64 // from 0
	caller int    // each has one operation in flight
	// due is when it should start. An open loop may start it later. Latency counts from due, so that a system
	// which stalls cannot hide the requests that had to wait (coordinated omission).
	due time.Time
}

// closedLoop lets each caller run one operation after another until ctx ends, and waits for those in flight.
// After each operation, its caller sleeps for the pause that do returns.
func closedLoop(ctx context.Context, callers int, do func(operation) (pause time.Duration)) {
	var started atomic.Uint64
	var running sync.WaitGroup
	for caller := range callers {
		running.Go(func() {
			for ctx.Err() == nil {
				if pause := do(operation{started.Add(1) - 1, caller, time.Now()}); pause > 0 {
					sleep(ctx, pause)
				}
			}
		})
	}
	running.Wait()
}

// maxQueued is how many due operations of an open loop can wait for a caller.
const maxQueued = 50_000

// openLoop makes rate operations a second due, at even gaps, however slowly the callers run them. It passes an operation
// that finds the queue full to overflow. When ctx ends, it waits until the callers have emptied the queue.
func openLoop(ctx context.Context, callers int, rate float64, do, overflow func(operation)) {
	queue := make(chan operation, maxQueued)
	var running sync.WaitGroup
	for caller := range callers {
		running.Go(func() {
			for op := range queue {
				op.caller = caller
				do(op)
			}
		})
	}

	gap := time.Duration(float64(time.Second) / rate)
	for op := (operation{due: time.Now()}); ctx.Err() == nil; {
		select {
		case queue <- op:
		default:
			overflow(op)
		}
		op.number++
		op.due = op.due.Add(gap)
		sleep(ctx, time.Until(op.due))
	}

	close(queue)
	running.Wait()
}
