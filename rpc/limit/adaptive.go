package limit

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"golang.org/x/time/rate"
)

const (
	// window is the time between two adjustments of an adaptiveRate.
	window = 100 * time.Millisecond
	// minRate is its lowest limit, in requests per second.
	minRate = 300
)

// adaptiveRate is a rate limit that falls under contention and rises without it. It starts unlimited.
type adaptiveRate struct {
	// turn is a lock that guards the fields below. Only its holder waits for limiter, so a new limit applies at once.
	turn      chan struct{}
	contended func() bool // called once per window
	limiter   *rate.Limiter
	start     time.Time // of the window
	count     int       // requests in the window
}

func newAdaptiveRate(contended func() bool) *adaptiveRate {
	return &adaptiveRate{turn: make(chan struct{}, 1), contended: contended, limiter: rate.NewLimiter(rate.Inf, 16), start: time.Now()}
}

func (a *adaptiveRate) wait(ctx context.Context) error {
	select {
	case a.turn <- struct{}{}:
		defer func() { <-a.turn }()
	case <-ctx.Done():
		return ctx.Err()
	}
	if elapsed := time.Since(a.start); elapsed >= window {
		switch limit, actual := a.limiter.Limit(), rate.Limit(float64(a.count)/elapsed.Seconds()); {
		case a.contended():
			a.limiter.SetLimit(max(minRate, min(limit, actual)/2))
		case elapsed > 10*window: // the heavy load has ended
			a.limiter.SetLimit(rate.Inf)
		default:
			a.limiter.SetLimit(min(rate.Inf, limit*1.25))
		}
		a.start, a.count = time.Now(), 0
	}
	a.count++
	time.Sleep(a.limiter.Reserve().Delay())
	return nil
}

// schedStat holds how long the threads of this process have run, and waited for a processor, in nanoseconds.
type schedStat struct{ ran, waited int64 }

// starved reports whether the threads have waited more than half as long as they have run since the previous call.
// It is always false on systems other than Linux.
func (s *schedStat) starved() bool {
	previous := *s
	*s = schedStat{}
	files, _ := filepath.Glob("/proc/self/task/*/schedstat")
	for _, file := range files {
		var thread schedStat
		text, _ := os.ReadFile(file) // fails if the thread has exited
		_, _ = fmt.Sscan(string(text), &thread.ran, &thread.waited)
		s.ran, s.waited = s.ran+thread.ran, s.waited+thread.waited
	}
	return 2*(s.waited-previous.waited) > s.ran-previous.ran
}
