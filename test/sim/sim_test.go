package sim

import (
	"cmp"
	"context"
	"flag"
	"fmt"
	"math/rand/v2"
	"os"
	"runtime/debug"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"
)

var (
	seeds   = flag.Int("seeds", 1, "number of seeds to run")
	first   = flag.Uint64("first", 0, "first seed (0: random)")
	oneSeed = flag.Uint64("seed", 0, "run only this seed")
	minutes = flag.Int("minutes", 2, "virtual minutes of faults per seed")
	swarm   = flag.Bool("swarm", false, "randomize the profile and the kinds of fault for each seed")
	only    = flag.String("faults", "", "inject only faults whose name contains this string")
	verbose = flag.Bool("sim.log", false, "include debug logs in the trace")
)

// quiescenceTimeout is the time after the last fault by which all transactions must have finished.
const quiescenceTimeout = 5 * time.Second

// counts holds a run's statistics: transactions by outcome, observed faults, failovers and virtual minutes.
type counts map[string]int

// TestSim injects every kind of fault.
func TestSim(t *testing.T) { runSeeds(t, time.Minute, faults) }

// TestSimCoordinators checks that faults of the coordinators abort no transaction (P9).
func TestSimCoordinators(t *testing.T) {
	runSeeds(t, time.Minute, slices.DeleteFunc(slices.Clone(faults), func(f fault) bool { return !f.nodesOnly }))
}

// TestSimCopies injects only the two faults that copy a data directory, which are rare in TestSim.
func TestSimCopies(t *testing.T) {
	runSeeds(t, time.Minute/4, slices.DeleteFunc(slices.Clone(faults), func(f fault) bool { return f.name != "node gets an older copy of its data" && f.name != "node cloned" }))
}

// listSeeds returns the seeds that the flags select.
func listSeeds() (list []uint64) {
	if *oneSeed != 0 {
		return []uint64{*oneSeed}
	}
	from := cmp.Or(*first, rand.Uint64()>>32)
	for i := range *seeds {
		list = append(list, from+uint64(i))
	}
	return list
}

// runSeeds injects faults into each seed's simulation for -minutes times minute.
func runSeeds(t *testing.T, minute time.Duration, kinds []fault) {
	// Trade memory for speed: most allocations are short-lived.
	defer debug.SetGCPercent(debug.SetGCPercent(400))
	kinds = slices.DeleteFunc(slices.Clone(kinds), func(f fault) bool { return !strings.Contains(f.name, *only) })
	var mu sync.Mutex // guards failed and total
	var failed bool
	total, began := counts{}, time.Now()
	t.Run("seeds", func(t *testing.T) {
		for _, seed := range listSeeds() {
			t.Run(fmt.Sprint(seed), func(t *testing.T) {
				t.Parallel()
				mu.Lock()
				over := failed && flag.Lookup("test.failfast").Value.String() == "true"
				mu.Unlock()
				if over {
					t.Skip("another seed has failed")
				}
				p, kinds := defaultProfile(), kinds
				if *swarm {
					p, kinds = randomProfile(seed), randomSubset(kinds, seed)
				}
				p.faults = time.Duration(*minutes) * minute
				seen := counts{}
				simulate(t, seed, p, func(sim *simulation) error { return sim.run(kinds, seen) })
				mu.Lock()
				defer mu.Unlock()
				failed = failed || t.Failed()
				for what, n := range seen {
					total[what] += n
				}
			})
		}
	})
	t.Logf("seen in %s: %v", time.Since(began).Round(time.Second), total)
	if total["COMMIT"]*10 < total["transactions"]*7 && !t.Failed() {
		t.Errorf("fewer than 70 %% of the transactions committed, too few for a meaningful run")
	}
}

// simulate runs f in a new simulation in virtual time and checks for leaked goroutines and files.
func simulate(t *testing.T, seed uint64, p profile, f func(sim *simulation) error) {
	parent := "/dev/shm" // prefer a RAM disk
	if _, err := os.Stat(parent); err != nil {
		parent = t.TempDir()
	}
	dir, err := os.MkdirTemp(parent, "concordat-sim-")
	if err != nil {
		t.Fatal(err)
	}
	defer os.RemoveAll(dir)
	var sim *simulation
	inBubble(t, func() {
		sim = newSimulation(dir, seed, p)
		defer sim.close()
		sim.check(f(sim))
	})
	sim.report(t)
	// A node that is killed while it writes a snapshot cannot close the file. The kernel would, for a real process.
	unfinishedSnapshot := func(file string) bool { return strings.Contains(file, ".tmp/state.bin") }
	if left := slices.DeleteFunc(openFiles(dir), unfinishedSnapshot); len(left) > 0 {
		t.Errorf("leaked files: %v", left)
	}
}

// startLoad starts the cluster and the clients. The clients run until stop is called.
func (sim *simulation) startLoad() (l *load, stop func(), err error) {
	l = &load{sim: sim}
	ctx, cancel := context.WithCancel(context.Background())
	stop = func() {
		cancel()
		l.all.Wait()
	}
	if err = sim.start(); err == nil {
		err = l.prepare(ctx)
	}
	for i := range sim.profile.clients {
		if random := rand.New(rand.NewPCG(sim.draw(), 5)); err == nil {
			l.all.Go(func() { l.client(ctx, fmt.Sprintf("c%d", i+1), random) })
		}
	}
	return l, stop, err
}

// run injects faults under load, waits for recovery and audits the result.
func (sim *simulation) run(kinds []fault, seen counts) error {
	began := time.Now()
	l, stopLoad, err := sim.startLoad()
	defer stopLoad()
	if err != nil {
		return err
	}
	coordinatorsOnly := !slices.ContainsFunc(kinds, func(f fault) bool { return !f.nodesOnly })
	if !coordinatorsOnly { // a lost call may cause a vote timeout
		sim.messages.set(sim.profile.callFaultRate)
	}
	n := &nemesis{simulation: sim, load: l, random: rand.New(rand.NewPCG(sim.draw(), 4)), done: seen}
	faultCtx, cancel := context.WithTimeout(context.Background(), sim.profile.faults)
	terms := map[uint64]bool{}
	var watching sync.WaitGroup
	watching.Go(func() { sim.watchTerms(faultCtx, terms) })
	n.run(faultCtx, kinds)
	cancel()
	watching.Wait()
	sim.messages.set(0)
	stopLoad()
	sim.awaitQuiescence()
	if sim.failed() {
		return nil // the audit needs a quiescent cluster
	}
	l.resolveUnknown()
	sim.awaitQuiescence() // resolveUnknown may have aborted transactions
	if all := sim.readAll(); all != nil {
		l.audit(all)
	}
	if coordinatorsOnly {
		l.auditAborts()
	}
	seen["virtual minutes"], seen["faults tried"] = int(time.Since(began).Minutes()), n.tried
	seen["failovers"], seen["transactions"] = max(len(terms)-1, 0), len(l.txns)
	for _, t := range l.txns {
		seen[t.outcome.String()]++ // unspecified if rejected
	}
	return nil
}

// watchTerms records the terms that had a leader and periodically compares the nodes' states.
func (sim *simulation) watchTerms(ctx context.Context, terms map[uint64]bool) {
	for round := 0; sleep(ctx, 100*time.Millisecond) == nil; round++ {
		for _, host := range sim.nodeHosts {
			if n, _, _ := sim.processes[host].current(); n != nil && n.Leads() {
				terms[n.Replica().Status().Term] = true
			}
		}
		if round%300 == 0 {
			sim.compareStates()
		}
	}
}
