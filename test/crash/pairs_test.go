//go:build soak

package crash

import (
	"flag"
	"fmt"
	"maps"
	"slices"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/test/support/seed"
)

var (
	pairs    = flag.Bool("pairs", false, "repeatedly crash two processes at random points")
	duration = flag.Duration("duration", 30*time.Second, "how long -pairs runs")
)

// pairWait is how long a round waits for both armed processes to crash.
const pairWait = 2 * time.Second

// TestPairs repeatedly arms two processes at random points, runs a workload that reaches most points, restarts
// the crashed processes and audits the result.
func TestPairs(t *testing.T) {
	if !*pairs {
		t.Skip("only with -pairs")
	}
	cases := slices.DeleteFunc(allCases(), func(c testCase) bool { return c.role == "client" || c.firstStart() || c.needsSetup() })
	h := startHarness(t)
	rounds, deaths, double := 0, 0, 0
	for end := time.Now().Add(*duration); time.Now().Before(end) && !t.Failed(); rounds++ {
		died := h.pair(cases[seed.Rand.IntN(len(cases))], cases[seed.Rand.IntN(len(cases))])
		deaths += died
		if died == 2 {
			double++
		}
	}
	t.Logf("%d rounds, %d crashes, both crashed in %d rounds", rounds, deaths, double)
	if double == 0 {
		t.Error("no round crashed both processes")
	}
}

// needsSetup reports whether the point is reached only in a dedicated scenario.
func (c testCase) needsSetup() bool {
	return c.interactive() || c.at("node.snapshot.clear.", "leader.install.", "follower.install.", "dialer.", "listener.", "candidate.prevote.", "voter.prevote.",
		"leader.batch.", "participant.batch.", "participant.register.", "participant.store.open.", "participant.incarnation.")
}

// pair runs one round and returns the number of processes that crashed.
func (h *harness) pair(a, b testCase) (died int) {
	h.T.Helper()
	victims := map[*localcluster.Process]string{}
	for _, c := range []testCase{a, b} {
		p := h.victim(c.role)
		if c.role == "participant" && seed.Rand.IntN(2) == 0 {
			p = h.Participants[payments].Process
		}
		if victims[p] == "" {
			victims[p] = c.point
			h.arm(p, fmt.Sprintf("%s:%d", c.point, 1+seed.Rand.IntN(2)))
		}
	}
	done := make(chan []*tx, 1)
	go func() {
		txs := h.workload()
		// Reach the rare points with leadership transfers and calls to a follower, in either order.
		if first := seed.Rand.IntN(2) == 0; first {
			h.transfer(h.followerNow())
		}
		h.registerAt(h.followerNow())
		h.inquireAt(h.followerNow())
		h.transfer(h.followerNow())
		done <- append(txs, h.workload()...)
	}()
	restartExited := func() { // also removes them from victims
		for p, point := range victims {
			if at := h.crashedAt(p); at != "" {
				if at != point {
					h.T.Errorf("%s died at %s, not at %s", p.Name, at, point)
				}
				died++
				delete(victims, p)
				h.Restart(p)
			}
		}
	}
	var txs []*tx
	for deadline := time.Now().Add(pairWait); txs == nil || len(victims) > 0 && time.Now().Before(deadline); time.Sleep(pollInterval) {
		restartExited()
		select {
		case txs = <-done:
		default:
		}
	}
	h.disarm(slices.Collect(maps.Keys(victims))...)
	restartExited()
	h.audit(txs, false)
	if h.T.Failed() {
		h.T.Logf("the pair was %v and %v", a, b)
	}
	return died
}
