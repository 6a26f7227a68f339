package caller

import (
	"context"
	"fmt"
	"io"
	"log"
	"math/rand/v2"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"
)

// These tests run in virtual time, which needs a newer Go than the library does.

// traffic is a healthy application after one incident. Its runs take between shortest and longest, and a share of them
// fails for a reason other than overload.
type traffic struct {
	perSecond                  int
	shortest, longest, timeout time.Duration
	failing                    float64
	failure                    string // "early" or "late" for the application's own error, or "timeout"
	incident                   string // "outage" or "full pool"
}

const incidentLength = 5 * time.Second

func grid() (cells []traffic) {
	const ms, s = time.Millisecond, time.Second
	for _, c := range []traffic{
		{shortest: 100 * ms, longest: 300 * ms, timeout: 10 * s},
		{shortest: 1 * s, longest: 4 * s, timeout: 10 * s},
		{shortest: 5 * s, longest: 30 * s, timeout: 60 * s},
	} {
		for _, c.perSecond = range []int{5, 20, 100} {
			for _, c.failing = range []float64{0.1, 1} {
				for _, c.failure = range []string{"early", "late", "timeout"} {
					for _, c.incident = range []string{"outage", "full pool"} {
						cells = append(cells, c)
					}
				}
			}
		}
	}
	return cells
}

// lastDelay returns how long after the start of the traffic a run was last delayed or rejected.
func (c traffic) lastDelay() (last time.Duration) {
	var ls limiter
	var mu sync.Mutex
	var runs sync.WaitGroup
	random := rand.New(rand.NewPCG(1, 1))
	began := time.Now()

	for ; time.Since(began) < incidentLength+75*time.Second; time.Sleep(time.Second / time.Duration(c.perSecond)) {
		took, commits := c.shortest+time.Duration(random.Int64N(int64(c.longest-c.shortest))), random.Float64() >= c.failing
		if !commits {
			took = map[string]time.Duration{"early": 50 * time.Millisecond, "late": took, "timeout": c.timeout}[c.failure]
		}

		runs.Go(func() {
			var leaderWait time.Duration
			if c.incident == "outage" {
				leaderWait = max(incidentLength-time.Since(began), 0)
				time.Sleep(leaderWait)
			}

			arrived := time.Now()
			p, _ := ls.acquire(context.Background(), "name", leaderWait, c.timeout/2)
			if time.Since(arrived) > 0 {
				mu.Lock()
				last = time.Since(began)
				mu.Unlock()
			}
			if p == nil {
				return
			}

			if findsPoolFull := time.Since(began)+time.Second <= incidentLength; findsPoolFull {
				took, commits, p.exhausted = time.Second, false, "pool"
			}
			time.Sleep(took)
			p.committed = commits
			ls.release(p)
		})
	}
	runs.Wait()
	return last
}

func TestLimitLastsOnlyAsLongAsItsEvidence(t *testing.T) {
	redirectLog(t, io.Discard)
	for _, c := range grid() {
		synctest.Test(t, func(t *testing.T) {
			switch last := c.lastDelay(); {
			case last == 0:
				t.Errorf("%+v: the incident started no limit", c)
			case last > incidentLength+time.Minute:
				t.Errorf("%+v: a run was delayed %v after the incident", c, last-incidentLength)
			}
		})
	}
}

func TestWarningRepeatsEachMinute(t *testing.T) {
	var logged strings.Builder
	redirectLog(t, &logged)

	synctest.Test(t, func(t *testing.T) {
		var ls limiter
		for range minLimit + 150 { // each finds an outage, and all but the first few are rejected after a second
			ls.acquire(context.Background(), "checkout", time.Hour, time.Second)
		}
	})

	warnings := strings.Split(strings.TrimSpace(logged.String()), "\n")
	if len(warnings) != 3 {
		t.Fatalf("want three warnings in 150 s, got %q", warnings)
	}
	for minute, warning := range warnings {
		if want := fmt.Sprintf("checkout to 4 (this client has rejected %d runs", 60*minute); !strings.Contains(warning, want) {
			t.Errorf("want %q in %q", want, warning)
		}
	}
}

func redirectLog(t *testing.T, to io.Writer) {
	usual := log.Writer()
	log.SetOutput(to)
	t.Cleanup(func() { log.SetOutput(usual) })
}
