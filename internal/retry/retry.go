// Package retry paces loops: it sleeps with a context, backs off exponentially, and lets time limits grow.
package retry

import (
	"context"
	"iter"
	"time"

	"github.com/cenkalti/backoff/v7"
)

// Sleep waits for d or until ctx ends. It returns nil, or the cause if ctx has ended.
func Sleep(ctx context.Context, d time.Duration) error {
	if d > 0 {
		select {
		case <-time.After(d):
		case <-ctx.Done():
		}
	}
	return context.Cause(ctx)
}

// Backoff returns delays that double from first to last. Each varies by ±25 %, so that callers who failed together
// do not retry together. Most loops need only Tries.
func Backoff(first, last time.Duration) backoff.ExponentialBackOff {
	return backoff.ExponentialBackOff{InitialInterval: first, RandomizationFactor: 0.25, Multiplier: 2, MaxInterval: last}
}

// ElectionBackoff is Backoff for a caller that may be waiting for an election. Its delays grow by only a quarter, because
// delays that double could double the pause that the caller sees.
func ElectionBackoff(first, last time.Duration) backoff.ExponentialBackOff {
	delays := Backoff(first, last)
	delays.Multiplier = 1.25
	return delays
}

// Tries yields the number of each try, from 1: the first at once, even if ctx has ended, and the others after the
// delays of Backoff. It stops when ctx ends.
func Tries(ctx context.Context, first, last time.Duration) iter.Seq[int] {
	return func(yield func(int) bool) {
		delays := Backoff(first, last)
		for try := 1; yield(try) && Sleep(ctx, delays.NextBackOff()) == nil; try++ {
		}
	}
}
