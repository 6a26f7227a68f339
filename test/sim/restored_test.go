package sim

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/appdb"
)

// TestNodesRestored restores all nodes, but no participant, from older backups under load. If one participant
// has committed a transaction, every other one must have committed it or still hold it prepared.
func TestNodesRestored(t *testing.T) { restoreSeeds(t, defaultProfile(), restoreUnderLoad) }

// TestNodesRestoredInteractive does the same with application branches (A7).
func TestNodesRestoredInteractive(t *testing.T) {
	restoreSeeds(t, defaultProfile().interactive(), restoreUnderLoad)
}

// TestNodesAndDatabaseRestored also restores one database. The cluster no longer knows the commits that this lacks (F7).
func TestNodesAndDatabaseRestored(t *testing.T) {
	restoreSeeds(t, defaultProfile().interactive(), restoreWithDatabase)
}

func restoreSeeds(all *testing.T, p profile, restore func(*simulation, *load)) {
	all.Parallel()
	for _, seed := range listSeeds() {
		all.Run(fmt.Sprint(seed), func(t *testing.T) {
			parallelSeed(all, t)
			simulate(t, seed, p, restore)
		})
	}
}

func restoreUnderLoad(sim *simulation, l *load) {
	random := sim.newRandom()
	sleepRandom := func(least, spread time.Duration) {
		time.Sleep(least + upTo(random, spread)) // paces the faults, in virtual time
	}
	copies := filepath.Join(sim.dir, "copies")
	sleepRandom(10*time.Second, 20*time.Second)
	sim.copyNodes(sim.dir, copies)
	sleepRandom(10*time.Second, 20*time.Second)
	hosts := sim.participantHosts
	if len(sim.profile.databases) > 0 {
		hosts = sim.profile.databases
	}
	down := sim.processes[hosts[random.IntN(len(hosts))]]
	down.crash(true) // leaves prepared branches
	sleepRandom(0, 3*time.Second)
	sim.copyNodes(copies, sim.dir)
	sim.check(down.start())
	sleepRandom(10*time.Second, 20*time.Second)
	l.stop()
	sim.mustPoll(time.Minute, "a new generation", func() bool {
		g := uint32(0)
		sim.viewLeader(func(m *fsm.Machine) { g = m.Generation() })
		return g == 2
	})
	sim.mustPoll(time.Minute, "only branches of the older generation are held", func() bool {
		return !sim.anyStore(func(s *store) bool {
			return slices.ContainsFunc(sim.held(s), func(b resource.PreparedBranch) bool { return b.Attempt.Generation != 1 })
		})
	})
	sim.awaitDatabases(1)
	l.auditRestored()
	l.auditRuns()
}

func restoreWithDatabase(sim *simulation, l *load) {
	random := sim.newRandom()
	work := func() { time.Sleep(3*time.Second + upTo(random, 3*time.Second)) } // paces the faults, in virtual time
	restored, untouched := sim.databases["d1"], sim.databases["d2"]
	copies := filepath.Join(sim.dir, "copies")

	work()
	sim.copyNodes(sim.dir, copies)
	work()
	backup := restored.primary().Copy(0)
	work()
	l.stop()

	restored.primary().Stop()
	restored.promote(backup)
	sim.copyNodes(copies, sim.dir)
	sim.mustPoll(time.Minute, "a new generation uses the database that has kept running", func() bool {
		var generation uint32
		sim.viewLeader(func(m *fsm.Machine) { generation = m.Generation() })
		return generation == 2 && untouched.inUse()
	})

	if poll(admissionTimeout, backup.Admitted) {
		sim.fail("silent loss: the cluster has admitted a backup of %s without an operator", restored.name)
	}
	if d := restored.record(); !d.Incomplete {
		sim.fail("the cluster does not say that it cannot tell what %s has lost: %+v", restored.name, d)
	}
}

// A participant that is slow to answer may be the only one that knows that the log is old. So a new leader waits for
// it before it tells others that an attempt never began. It waits only two seconds, because they hold locks.
func TestPresumedAbort(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		name             string
		down             []string
		earliest, latest time.Duration // after the new leader begins to serve
	}{
		{"all participants answer", nil, 0, 500 * time.Millisecond},
		{"one is down", []string{"p3"}, 1700 * time.Millisecond, 2100 * time.Millisecond}, // the 2 s include up to 250 ms before it serves
	} {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			p := defaultProfile()
			p.nodeDisk = 2 * time.Millisecond
			p.callFaultRate = 0
			simulate(t, 1, p, func(sim *simulation, _ *load) {
				for _, host := range c.down {
					sim.processes[host].crash(false)
				}
				sim.failover(true)
				took := sim.timeToPresumedAbort()
				if t.Log(took); took < c.earliest || took > c.latest {
					sim.fail("the leader answered ABORT after %v; want %v to %v", took, c.earliest, c.latest)
				}
			})
		})
	}
}

// timeToPresumedAbort asks the leader about an attempt of the first term that never began, until it answers ABORT.
func (sim *simulation) timeToPresumedAbort() time.Duration {
	notInLog := &pb.BranchRef{
		Id:          "never-began",
		Attempt:     &pb.Attempt{Generation: 1, Term: 1, Sequence: 1},
		Participant: "p1",
		Digest:      make([]byte, fsm.DigestBytes),
	}
	request := &pb.OutcomesRequest{Participant: "p1", Branches: []*pb.BranchRef{notInLog}}
	began := time.Now()
	sim.mustPoll(time.Minute, "the leader presumes an abort", func() bool {
		r, err := sim.client.Outcomes(sim.within(time.Second), rpcAddress(sim.leader()), request)
		return err == nil && r.GetOutcomes()[0].GetAnswer() == pb.BranchOutcome_ABORT
	})
	return time.Since(began)
}

// The same holds for runs: a new leader takes no receipt of a participant whose first probe is still running (A2), and
// refuses no run while it waits for a participant. Both end although the participant stays silent.
func TestNewLeaderWaitsForAnAgent(t *testing.T) {
	t.Parallel()
	p := defaultProfile().interactive()
	p.nodeDisk = 2 * time.Millisecond
	p.callFaultRate = 0
	simulate(t, 1, p, func(sim *simulation, l *load) {
		l.stop()
		status := must(sim.client.Status(sim.ctx, ""))
		prepare := func(host, id string, timeout time.Duration) (receipt string) {
			sim.mustPoll(time.Minute, host+" is bound", func() bool {
				receipt, _ = sim.databases[host].primary().PrepareBranch(id, "firstrun", timeout)
				return receipt != ""
			})
			return receipt
		}
		submit := &pb.SubmitRequest{Id: new("t"), Run: "firstrun", Since: &status.Index, Receipts: []string{prepare("d1", "t", time.Minute)}}
		sim.net.Freeze("d1")
		defer sim.net.Thaw("d1")
		sim.failover(true)
		orphan := prepare("d2", "orphan", time.Millisecond)
		conn := must(rpc.Dial(rpcAddress(sim.leader()), rpc.WithDialer(sim.net.Dialer("h")), rpc.WithCredentials(sim.issue(auth.Operator.Named("h")))))
		defer conn.Close()
		leader := pb.NewCoordinatorClient(conn)
		began := time.Now()
		var all sync.WaitGroup
		defer all.Wait()
		succeedsAfter := func(name string, earliest time.Duration, call func(context.Context) error) {
			all.Go(func() {
				sim.mustPoll(3*time.Second, "a "+name+" succeeds", func() bool { return call(sim.within(time.Second)) == nil })
				if took := time.Since(began); took < earliest {
					sim.fail("a %s succeeded after %v; want at least %v", name, took, earliest)
				}
			})
		}
		succeedsAfter("Submit", 500*time.Millisecond, func(ctx context.Context) error { // the probe fails after one second
			_, err := leader.Submit(ctx, submit)
			return err
		})
		succeedsAfter("Release", 1500*time.Millisecond, func(ctx context.Context) error {
			_, err := leader.Release(ctx, &pb.ReleaseRequest{Id: "released", Run: "firstrun"})
			return err
		})
		rolledBack := func() bool { return sim.databases["d2"].primary().State(orphan) == appdb.RolledBack }
		if poll(1500*time.Millisecond, rolledBack) {
			sim.fail("the orphan was refused while the leader waited for d1")
		}
		sim.mustPoll(3*time.Second, "the orphan is rolled back", rolledBack)
	})
}

// An unknown id may have committed for as long as an application branch of the lost history waits, even beyond the
// retention (A7).
func TestWaitingBranchKeepsIDsLost(t *testing.T) {
	t.Parallel()
	p := defaultProfile().interactive()
	simulate(t, 1, p, func(sim *simulation, l *load) {
		l.stop()
		copies := filepath.Join(sim.dir, "copies")
		sim.copyNodes(sim.dir, copies)
		time.Sleep(5 * time.Second) // paces the faults, in virtual time: the agents get the fence of a newer term
		sim.failover(true)
		time.Sleep(5 * time.Second) // paces the faults, in virtual time
		must(sim.databases["d1"].primary().PrepareBranch("t", "firstrun", time.Minute))
		sim.copyNodes(copies, sim.dir)
		is := func(want bool) func() bool {
			return func() (ok bool) {
				sim.viewLeader(func(m *fsm.Machine) { ok = m.IDsLost() == want })
				return ok
			}
		}
		sim.mustPoll(time.Minute, "ids are lost", is(true))
		if poll(3*p.retention, is(false)) {
			sim.fail("unknown ids count as new while a branch waits")
		}
		_, err := sim.client.Resolve(sim.within(time.Minute), &pb.ResolveRequest{Id: "t", Decision: pb.Outcome_ABORT})
		sim.check(err)
		sim.mustPoll(3*p.retention, "unknown ids count as new again", is(false))
	})
}

// copyNodes stops all nodes, copies their data directories, and starts them again.
func (sim *simulation) copyNodes(from, to string) {
	for _, host := range sim.nodeHosts {
		sim.processes[host].crash(false)
	}
	for _, host := range sim.nodeHosts {
		sim.check(os.RemoveAll(filepath.Join(to, host)))
		sim.check(os.CopyFS(filepath.Join(to, host), os.DirFS(filepath.Join(from, host))))
	}
	for _, host := range sim.nodeHosts {
		sim.check(sim.processes[host].start())
	}
}

// held returns a participant's prepared branches.
func (sim *simulation) held(s *store) []resource.PreparedBranch {
	held, err := s.kv.Held(context.Background())
	sim.check(err)
	return held
}

func (l *load) auditRestored() {
	for _, t := range l.txns {
		var committed, missing []string
		for _, host := range t.participants {
			s := l.sim.processes[host].store.Load()
			r, err := s.kv.Read(context.Background(), &pb.ReadRequest{Keys: []string{t.mark()}, Stale: true})
			if err != nil {
				l.sim.fail("read %s: %v", host, err)
				return
			}
			ofTxn := func(b resource.PreparedBranch) bool { return b.ID == t.id || b.ID == fmt.Sprintf("t-%d", t.n) }
			switch value := string(r.GetItems()[0].GetValueJson()); {
			case value == "1":
				committed = append(committed, host)
			case value != "":
				l.sim.fail("%s was executed %s times at %s", t.id, value, host)
			case !slices.ContainsFunc(l.sim.held(s), ofTxn):
				missing = append(missing, host)
			}
		}
		if len(committed) > 0 && len(missing) > 0 {
			l.sim.fail("%s is committed at %v and rolled back at %v", t.id, committed, missing)
		}
	}
}
