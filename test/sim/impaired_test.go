package sim

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/cluster"
)

// impairment keeps a leader from serving until the given time, while its heartbeats continue. It returns at that time.
type impairment func(sim *simulation, host string, until time.Time)

func impaired(impair impairment) func(*nemesis, string) bool {
	return func(n *nemesis, host string) bool {
		impair(n.simulation, host, time.Now().Add(3*time.Second+n.duration()/2)) // often ends during the handover
		return true
	}
}

func acceptNothing(sim *simulation, host string, until time.Time) {
	defer sim.net.Firewall(host)()
	_ = sleep(sim.ctx, time.Until(until))
}

func delaySyncs(sim *simulation, host string, until time.Time) {
	d := sim.processes[host].disk.Load()
	d.withLock(func() { d.stall = 2 * 400 * time.Millisecond }) // a write has two syncs
	_ = sleep(sim.ctx, time.Until(until))
	d.withLock(func() { d.stall = 0 })
}

func hangDisk(sim *simulation, host string, until time.Time) {
	d := sim.processes[host].disk.Load()
	d.withLock(func() { d.pausedUntil = until })
	_ = sleep(sim.ctx, time.Until(until))
}

// blockLog blocks the replica's warnings, and then gives Raft's main loop a reason to warn: a follower is silent.
func blockLog(sim *simulation, host string, until time.Time) {
	sim.processes[host].logBlockedUntil.Store(&until)
	follower := sim.nodeHosts[(slices.Index(sim.nodeHosts, host)+1)%len(sim.nodeHosts)]
	sim.net.Cut(follower, host)
	_ = sleep(sim.ctx, 1100*time.Millisecond)
	sim.net.Heal(follower, host)
	_ = sleep(sim.ctx, time.Until(until))
}

// blockingLogger is a logger without the program's buffer, whose reader can stall.
type blockingLogger struct {
	hclog.Logger
	process *process
}

func (l blockingLogger) Named(name string) hclog.Logger {
	return blockingLogger{l.Logger.Named(name), l.process}
}

func (l blockingLogger) Warn(message string, args ...any) {
	if until := l.process.logBlockedUntil.Load(); until != nil {
		_ = sleep(l.process.sim.ctx, time.Until(*until))
	}
	l.Logger.Warn(message, args...)
}

// Commits resume within 5 s of the fault and while it lasts, and the impaired node raises an alert.
func TestImpairedLeader(t *testing.T) {
	t.Parallel()
	const resumeWithin, window = 5 * time.Second, 4 * time.Second
	for name, impair := range map[string]impairment{"inbound": acceptNothing, "log": blockLog, "slow disk": delaySyncs, "hung disk": hangDisk} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			p := defaultProfile()
			p.participantDisk = 10 * time.Millisecond
			simulate(t, 1, p, func(sim *simulation, l *load) {
				before := sim.commitsDuring(window)
				old := sim.leader()
				healed := make(chan struct{})
				go func() {
					defer close(healed)
					impair(sim, old, time.Now().Add(resumeWithin+window))
				}()

				sim.commitsDuring(resumeWithin)
				if during := sim.commitsDuring(window); before == 0 || 10*during < 7*before {
					sim.fail("%d commits during the fault, and %d before", during, before)
				}
				<-healed

				sim.mustPoll(10*time.Second, "an alert names "+old, func() bool {
					status, _ := sim.client.Status(sim.within(time.Second), rpcAddress(old))
					return strings.Contains(strings.Join(status.GetAlerts(), "\n"), old+" has given way")
				})
				sim.run(l, nil, 0, counts{}) // only the audit
			})
		})
	}
}

// commitsDuring submits one transaction after the other for d, and returns how many have committed.
func (sim *simulation) commitsDuring(d time.Duration) (commits int) {
	for ctx := sim.within(d); sleep(ctx, 50*time.Millisecond) == nil; {
		put := cluster.Branch("p1", fmt.Sprintf(`{"op":"put","key":"progress/%d","value":1}`, time.Now().UnixNano()))
		if r, _ := sim.client.Submit(ctx, &pb.SubmitRequest{Branches: []*pb.Branch{put}}); r.GetOutcome() == pb.Outcome_COMMIT {
			commits++
		}
	}
	return commits
}
