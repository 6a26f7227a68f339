package retry

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"
)

func TestTriesBackOffUntilContextEnds(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		delays := []time.Duration{0, 4 * time.Second, 8 * time.Second, 12 * time.Second, 12 * time.Second}
		last := time.Now()
		tries := 0
		for tries = range Tries(ctx, 4*time.Second, 12*time.Second) {
			if got, want := time.Since(last), delays[tries-1]; (got - want).Abs() > want/4 {
				t.Errorf("try %d came after %s, want about %s", tries, got, want)
			}
			if last = time.Now(); tries == len(delays) {
				cancel()
			}
		}
		if tries != len(delays) || time.Since(last) != 0 {
			t.Errorf("stopped after %d tries, %s after the context ended", tries, time.Since(last))
		}
	})
}

func TestEndedContext(t *testing.T) {
	cause := errors.New("stopping")
	ctx, cancel := context.WithCancelCause(t.Context())
	cancel(cause)
	for _, d := range []time.Duration{0, time.Nanosecond, time.Hour} {
		if err := Sleep(ctx, d); err != cause {
			t.Errorf("Sleep for %s: %v", d, err)
		}
	}
	tries := 0
	for tries = range Tries(ctx, 0, 0) {
	}
	if tries != 1 {
		t.Errorf("%d tries, want 1", tries)
	}
}
