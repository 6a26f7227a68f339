package sim

import (
	"slices"
	"testing"
	"time"
)

// TestFailoverTime measures, in virtual time, how long the cluster has no leader that serves. Each fault follows
// as soon as the previous leader has restarted and caught up.
func TestFailoverTime(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		name            string
		closes          bool // the leader's connections close
		median, longest time.Duration
	}{
		{"killed", true, 150 * time.Millisecond, 3 * time.Second},
		{"silent", false, 1200 * time.Millisecond, 3500 * time.Millisecond}, // the longest allows for a split vote
	} {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			p := defaultProfile()
			p.nodeDisk, p.latency, p.callFaultRate = 2*time.Millisecond, 200*time.Microsecond, 0
			simulate(t, 1, p, func(sim *simulation, _ *load) {
				took := make([]time.Duration, 11)
				for i := range took {
					took[i] = sim.failover(c.closes)
				}
				slices.Sort(took)
				t.Log(took)
				if took[len(took)/2] > c.median || took[len(took)-1] > c.longest {
					sim.fail("failovers took %v; want a median of at most %v and none above %v", took, c.median, c.longest)
				}
			})
		})
	}
}

// failover crashes the leader, returns the time until another node serves, and restarts the crashed node.
func (sim *simulation) failover(closes bool) time.Duration {
	sim.mustPoll(time.Minute, "all nodes follow a leader", func() bool { return sim.compareStates() == 1 && sim.leader() != "" })
	old, began := sim.processes[sim.leader()], time.Now()
	old.crash(closes)
	sim.mustPoll(time.Minute, "a new leader", func() bool { return sim.leader() != "" })
	took := time.Since(began)
	if !closes {
		time.Sleep(2 * time.Second) // paces the restart, in virtual time: a leader that returns sooner makes the timeouts grow
	}
	sim.check(old.start())
	return took
}
