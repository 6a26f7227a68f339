package retry_test

import (
	"context"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/concordat-tx/concordat/internal/retry"
)

func TestTimeoutFollowsTheWork(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var timeout retry.Timeout
		try := func(needs time.Duration) bool {
			ctx, done := timeout.Start(t.Context(), time.Second)
			defer done()
			return retry.Sleep(ctx, needs) == nil
		}

		// Quick work in between does not take the time away again.
		var limits []time.Duration
		for succeeded := false; !succeeded && len(limits) < 10; try(time.Millisecond) {
			limits = append(limits, timeout.Get(time.Second)/time.Second)
			succeeded = try(5 * time.Second)
		}
		if want := []time.Duration{1, 2, 4, 8}; !slices.Equal(limits, want) {
			t.Errorf("limits of %d s, want %d", limits, want)
		}

		for range 10 {
			try(time.Hour)
		}
		if got := timeout.Get(time.Second); got != retry.MaxTimeout {
			t.Errorf("the limit has grown to %s", got)
		}

		time.Sleep(retry.MaxTimeout)
		try(time.Millisecond)
		if got := timeout.Get(time.Second); got != time.Second {
			t.Errorf("the limit is %s after quick work", got)
		}
	})
}

func TestOvertimeTellsSlowFromDead(t *testing.T) {
	for needs, want := range map[time.Duration]time.Duration{5 * time.Second: 5 * time.Second, 50 * time.Second: 50 * time.Second, time.Hour: 0} {
		synctest.Test(t, func(t *testing.T) {
			var overtime retry.Overtime
			running := make(chan struct{}, 2)
			work := func(ctx context.Context) (struct{}, error) {
				select {
				case running <- struct{}{}:
					defer func() { <-running }()
				default:
					t.Error("more than two calls are in flight")
				}
				return struct{}{}, retry.Sleep(ctx, needs)
			}

			for range 200 {
				start := time.Now()
				ctx, cancel := context.WithTimeout(t.Context(), time.Second)
				_, err := retry.WithOvertime(ctx, t.Context(), &overtime, work)
				cancel()
				if err == nil || time.Since(start) != time.Second {
					t.Fatalf("got %v after %s", err, time.Since(start))
				}
			}
			if took, again := overtime.Took(), overtime.Took(); took != want || again != 0 {
				t.Errorf("work that needs %s took %s, and then %s", needs, took, again)
			}
		})
	}
}

func TestCallToADeadServerDoesNotKeepTheOvertime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var overtime retry.Overtime
		needs := time.Hour // the first call reaches a server that is frozen, and the others its slow successor
		for start := time.Now(); overtime.Took() == 0; needs = 4 * time.Second {
			if time.Since(start) > 30*time.Second {
				t.Fatal("no call to the successor has finished")
			}
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			duration := needs
			_, _ = retry.WithOvertime(ctx, t.Context(), &overtime, func(ctx context.Context) (bool, error) { return true, retry.Sleep(ctx, duration) })
			cancel()
		}
	})
}
