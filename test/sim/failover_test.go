package sim

import (
	"slices"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/cluster"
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
			p.nodeDisk = 2 * time.Millisecond
			p.latency = 200 * time.Microsecond
			p.callFaultRate = 0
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
	old := sim.processes[sim.leader()]
	began := time.Now()
	old.crash(closes)
	sim.mustPoll(time.Minute, "a new leader", func() bool { return sim.leader() != "" })
	took := time.Since(began)
	if !closes {
		time.Sleep(2 * time.Second) // paces the restart, in virtual time: a leader that returns sooner makes the timeouts grow
	}
	sim.check(old.start())
	return took
}

// The leader is killed while its Commit is on a slow link. The next one delivers the decision in a batch.
func TestCommitInTheBacklog(t *testing.T) {
	t.Parallel()
	p := defaultProfile()
	p.clients = 0
	p.callFaultRate = 0
	simulate(t, 1, p, func(sim *simulation, _ *load) {
		old := sim.leader()
		sim.net.SlowDown(old, "p1", 100*time.Millisecond)
		r, err := sim.client.Submit(sim.within(time.Minute), &pb.SubmitRequest{Branches: []*pb.Branch{cluster.Branch("p1", `{"op":"put","key":"k","value":1}`)}})
		sim.check(err)
		sim.processes[old].crash(true)
		sim.mustPoll(time.Minute, "a new leader", func() bool { return sim.leader() != "" })
		sim.check(sim.processes[old].start())
		sim.awaitQuiescence()
		if items, err := sim.client.ReadKV(sim.within(time.Minute), "p1", "k"); err != nil || string(items[0].GetValueJson()) != "1" {
			sim.fail("after %v, p1 has %v, %v", r.GetOutcome(), items, err)
		}
	})
}
