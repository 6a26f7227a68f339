package participant

import (
	"context"
	"time"

	"github.com/cenkalti/backoff/v5"
)

// newBackOff returns delays that double from first to last, with ±25 % jitter.
func newBackOff(first, last time.Duration) *backoff.ExponentialBackOff {
	b := &backoff.ExponentialBackOff{
		InitialInterval: first, RandomizationFactor: 0.25, Multiplier: 2, MaxInterval: last,
	}
	b.Reset()
	return b
}

// Sleep waits for d. If ctx ends first, it returns the cause.
func Sleep(ctx context.Context, d time.Duration) error {
	t := time.NewTimer(d)
	defer t.Stop()
	select {
	case <-t.C:
		return nil
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

// retryTransient calls f until it succeeds, fails permanently or ctx ends.
func retryTransient(ctx context.Context, f func() error) error {
	delays := newBackOff(20*time.Millisecond, 2*time.Second)
	for {
		err := f()
		if !IsTransient(err) || Sleep(ctx, delays.NextBackOff()) != nil {
			return err
		}
	}
}
