// The post-quantum key exchange takes a part of the time of each handshake, and no test depends on it.
//go:debug tlsmlkem=0

package sim

import (
	"context"
	"flag"
	"fmt"
	"os"
	"runtime/debug"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/test/support/bubble"
	"github.com/concordat-tx/concordat/test/support/seed"
	"github.com/concordat-tx/concordat/test/support/testgroup"
)

var (
	seeds   = flag.Int("seeds", 1, "number of seeds to run")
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

// TestMain trades memory for speed: most allocations are short-lived.
func TestMain(m *testing.M) {
	debug.SetGCPercent(400)
	m.Run()
}

// TestSim injects every kind of fault.
func TestSim(t *testing.T) {
	testgroup.Swarm(t)
	runSeeds(t, time.Minute, submitted, faults)
}

// TestSimInteractive injects every kind of fault into interactive transactions.
func TestSimInteractive(t *testing.T) {
	testgroup.Swarm(t)
	runSeeds(t, time.Minute/6, profile.interactive, faults)
}

// TestSimDatabases lets databases restart, fail over and lose the end of their logs (F1 to F6).
func TestSimDatabases(t *testing.T) {
	testgroup.Swarm(t)
	runSeeds(t, time.Minute/4, profile.withFailovers, databaseFaults)
}

// submitted returns p, whose clients submit payloads.
func submitted(p profile) profile { return p }

// TestSimCoordinators checks that faults of the coordinators abort no transaction (P9).
func TestSimCoordinators(t *testing.T) {
	testgroup.Swarm(t)
	runSeeds(t, time.Minute, submitted, selectFaults(faults, func(f fault) bool { return f.nodesOnly }))
}

// TestSimCopies injects only the two faults that copy a data directory, which are rare in TestSim.
func TestSimCopies(t *testing.T) {
	testgroup.Swarm(t)
	copies := func(f fault) bool { return f.name == "node gets an older copy of its data" || f.name == "node cloned" }
	runSeeds(t, time.Minute/4, submitted, selectFaults(faults, copies))
}

// listSeeds returns the seeds that the flags select.
func listSeeds() (list []uint64) {
	if *oneSeed != 0 {
		return []uint64{*oneSeed}
	}
	for i := range *seeds {
		list = append(list, seed.Value+uint64(i))
	}
	return list
}

// parallelSeed makes the test of a seed parallel. With -failfast, it skips the seed if another one of all has failed.
func parallelSeed(all, t *testing.T) {
	t.Parallel()
	if all.Failed() && flag.Lookup("test.failfast").Value.String() == "true" {
		t.Skip("another seed has failed")
	}
}

// runSeeds injects faults into each seed's simulation for -minutes times minute.
func runSeeds(t *testing.T, minute time.Duration, workload func(profile) profile, kinds []fault) {
	t.Parallel()
	kinds = selectFaults(kinds, func(f fault) bool { return strings.Contains(f.name, *only) })
	var mu sync.Mutex // guards total
	total := counts{}
	began := time.Now()
	t.Run("seeds", func(all *testing.T) {
		for _, seed := range listSeeds() {
			all.Run(fmt.Sprint(seed), func(t *testing.T) {
				parallelSeed(all, t)
				p := defaultProfile()
				kinds := kinds
				seen := counts{}
				if *swarm {
					p = randomProfile(seed)
					kinds = randomSubset(kinds, seed)
				}
				simulate(t, seed, workload(p), func(sim *simulation, l *load) { sim.run(l, kinds, time.Duration(*minutes)*minute, seen) })
				mu.Lock()
				defer mu.Unlock()
				for what, n := range seen {
					total[what] += n
				}
			})
		}
	})
	t.Logf("seen in %s: %v", time.Since(began).Round(time.Second), total)
	percent := 70
	if total["transactions"] < 2000 { // a few long faults can dominate a short run
		percent = 50
	}
	if total["COMMIT"]*100 < total["transactions"]*percent && !t.Failed() {
		t.Errorf("fewer than %d %% of the transactions committed, too few for a meaningful run", percent)
	}

	if total["refused pauses"] > 20 && total["snapshots"] == 0 && !t.Failed() {
		t.Error("no pause has succeeded")
	}

	percent = 20             // many callers fail or die on purpose
	if total["epochs"] > 0 { // and a database that fails over is often down, or waits for its operator
		percent = 5
	}
	if runs := total["runs"]; runs > 200 && total["run: COMMIT"]*100 < runs*percent && !t.Failed() {
		t.Errorf("fewer than %d %% of the interactive transactions committed, too few for a meaningful run", percent)
	}
}

// simulate runs f on a new cluster under load, in virtual time, and checks for leaked goroutines and files.
func simulate(t *testing.T, seed uint64, p profile, f func(*simulation, *load)) {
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
	bubble.Run(t, func(*testing.T) {
		sim = newSimulation(dir, seed, p)
		defer sim.close()
		l := &load{sim: sim}
		if sim.start(); !sim.failed() {
			sim.check(l.start())
		}
		if !sim.failed() {
			defer l.stop()
			f(sim, l)
		}
	})
	sim.report(t)
	// A node that is killed while it writes a snapshot cannot close the file. The kernel would, for a real process.
	unfinishedSnapshot := func(file string) bool { return strings.Contains(file, ".tmp/state.bin") }
	if left := slices.DeleteFunc(openFiles(dir), unfinishedSnapshot); len(left) > 0 {
		t.Errorf("leaked files: %v", left)
	}
}

// run injects faults for some time, waits for recovery and audits the result.
func (sim *simulation) run(l *load, kinds []fault, duration time.Duration, seen counts) {
	coordinatorsOnly := !slices.ContainsFunc(kinds, func(f fault) bool { return !f.nodesOnly })
	if !coordinatorsOnly { // a lost call may cause a vote timeout
		sim.messages.set(sim.profile.callFaultRate)
	}
	n := &nemesis{simulation: sim, load: l, random: sim.newRandom(), done: seen}
	faultCtx, cancel := context.WithTimeout(sim.ctx, duration)
	failovers := 0
	var watching sync.WaitGroup
	watching.Go(func() { failovers = sim.watch(faultCtx) })
	endFailovers := sim.startOperators(l, seen)
	n.run(faultCtx, kinds)
	cancel()
	watching.Wait()
	sim.messages.set(0)
	l.stop()
	endFailovers()
	sim.awaitDatabases(0)
	sim.awaitQuiescence()
	if sim.failed() {
		return // the audit needs a quiescent cluster
	}
	l.resolveUnknown()
	sim.awaitQuiescence() // resolveUnknown may have aborted transactions
	if all := sim.readAll(); all != nil {
		l.audit(all)
	}
	l.auditRuns()
	sim.auditHeuristics()
	if coordinatorsOnly {
		l.auditAborts()
	}
	seen["virtual minutes"] = int(time.Since(sim.began).Minutes())
	seen["faults tried"] = n.tried
	seen["failovers"] = failovers
	seen["transactions"] = len(l.txns)
	for _, t := range l.txns {
		seen[t.outcome.String()]++ // unspecified if rejected
	}
	for _, what := range l.moments {
		seen[what]++
	}
	for _, r := range l.runs {
		seen["runs"]++
		seen["run: "+r.end]++
	}
}

// watch periodically compares the nodes' states, and returns how often a node began to lead.
func (sim *simulation) watch(ctx context.Context) (failovers int) {
	last := sim.leader()
	for round := 0; sleep(ctx, 100*time.Millisecond) == nil; round++ {
		leader := sim.leader()
		if leader != last && leader != "" {
			failovers++
		}
		if last = leader; round%300 == 0 {
			sim.compareStates()
		}
	}
	return failovers
}
