package bench

import (
	"fmt"
	"sync"
	"time"
)

// reportProgress passes a line to cfg.Stage once a second until stop is called.
func (r *run) reportProgress() (stop func()) {
	ended := make(chan struct{})
	var reporter sync.WaitGroup
	reporter.Go(func() {
		tick := time.NewTicker(time.Second)
		defer tick.Stop()
		for last := time.Now(); ; last = time.Now() {
			select {
			case <-ended:
				return
			case <-tick.C:
				r.stage(r.progress(time.Since(last)))
			}
		}
	})
	return func() {
		close(ended)
		reporter.Wait()
	}
}

// progress returns a line about the operations that completed since the previous line.
func (r *run) progress(sinceLast time.Duration) string {
	elapsed, phase := time.Since(r.start), ""
	switch {
	case int64(elapsed) > r.end.Load():
		phase = " (ending)"
	case elapsed < r.cfg.Warmup:
		phase = " (warm-up)"
	}
	recent := r.stats.resetRecent()
	text := fmt.Sprintf("%s of %s%s: %.0f commits/s", elapsed.Round(time.Second), (r.cfg.Warmup + r.cfg.Duration).Round(time.Second), phase,
		float64(recent.ended[committed])/sinceLast.Seconds())
	if n := recent.ended[wasRead]; n > 0 {
		text += fmt.Sprintf(", %.0f reads/s", float64(n)/sinceLast.Seconds())
	}
	if recent.latency.TotalCount() > 0 {
		text += fmt.Sprintf(", p50 %s, p99 %s", micros(recent.latency.ValueAtQuantile(50)), micros(recent.latency.ValueAtQuantile(99)))
	}
	text += fmt.Sprintf(", %d in flight", r.inFlight.Load())
	for _, count := range []struct {
		n    int64
		what string
	}{
		{r.load.waiting.Load(), "in the backlog"}, {r.overflow.Load(), "not sent so far"}, {recent.ended[aborted], "aborts"},
		{recent.ended[failed] - recent.unknown, "refused"}, {recent.unknown, "unknown"},
	} {
		if count.n > 0 {
			text += fmt.Sprintf(", %d %s", count.n, count.what)
		}
	}
	return text
}
