package localcluster

import (
	"context"
	"time"

	"github.com/concordat-tx/concordat/internal/retry"
)

// Poll calls done until it returns true. If ctx ends first, it returns the cause. It pauses for a tenth of the
// time waited so far, between 2 and 50 ms, so that a long wait uses little processor time.
func Poll(ctx context.Context, done func() bool) error {
	for began := time.Now(); !done(); {
		if err := retry.Sleep(ctx, min(max(time.Since(began)/10, 2*time.Millisecond), 50*time.Millisecond)); err != nil {
			return err
		}
	}
	return nil
}
