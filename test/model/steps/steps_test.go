package steps

import (
	"bytes"
	"cmp"
	"flag"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"runtime/debug"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/test/seed"
)

var (
	seedFlag    = flag.Uint64("seed", 0, "run this seed only")
	profileFlag = flag.Int("profile", -1, "run this profile only: 0 standard, 1 calm, 2 rough, 3 quiet")
	stepsFlag   = flag.Int("steps", 60_000, "number of steps with faults per run")
	runsFlag    = flag.Int("runs", 8, "number of runs")
	traceFlag   = flag.Bool("trace", false, "write the whole trace of -seed")
)

// TestMain reduces GC work: the live heap is small and most allocations are short-lived.
func TestMain(m *testing.M) {
	debug.SetGCPercent(800)
	os.Exit(m.Run())
}

// check runs a simulation and fails t with a trace if it violates an invariant.
func check(t *testing.T, cfg Config) Report {
	t.Helper()
	r := Run(cfg)
	if r.Violation != nil {
		t.Error(explain(cfg))
	}
	return r
}

// explain repeats a run with tracing and returns a failure message.
func explain(cfg Config) string {
	var trace bytes.Buffer
	cfg.Trace = &trace
	r := Run(cfg)
	path := filepath.Join(os.TempDir(), fmt.Sprintf("steps-%s-%d.trace", cfg.Profile, cfg.Seed))
	if err := os.WriteFile(path, trace.Bytes(), 0o644); err != nil {
		path = err.Error()
	}
	lines := strings.Split(strings.TrimRight(trace.String(), "\n"), "\n")
	return fmt.Sprintf("seed %d, profile %s: %v\nthe last of %d events (all of them: %s):\n%s\nagain: go test ./test/model/steps -run TestSeeds -seed=%d -profile=%d -steps=%d",
		cfg.Seed, cfg.Profile, r.Violation, len(lines), path, strings.Join(lines[max(0, len(lines)-120):], "\n"), cfg.Seed, cfg.Profile, cfg.Steps)
}

// TestSeeds runs consecutive seeds with every profile, or the seeds that the flags select.
func TestSeeds(t *testing.T) {
	seen := [profiles]counts{{}, {}, {}, {}}
	first := cmp.Or(*seedFlag, seed.Value)
	for i := range *runsFlag {
		cfg := Config{Seed: first + uint64(i), Steps: *stepsFlag, Profile: Profile(i % int(profiles))}
		if *profileFlag >= 0 {
			cfg.Profile = Profile(*profileFlag)
		}
		if *traceFlag {
			cfg.Trace = os.Stdout
		}
		r := check(t, cfg)
		seen[cfg.Profile].add(r.Seen)
		if *seedFlag != 0 || r.Violation != nil {
			break
		}
	}
	for p, s := range seen {
		t.Logf("%s: %v", Profile(p), s)
	}
	if s := seen[Standard]; s["begun"] > 2000 && s["committed"]*100 < s["begun"]*70 {
		t.Errorf("%d of %d transactions committed with the standard profile, want at least 70 %%", s["committed"], s["begun"])
	}
}

type counts map[string]int

func (total counts) add(seen map[string]int) {
	for name, n := range seen {
		total[name] += n
	}
}

// A seed must always produce the same run, with or without tracing.
func TestDeterministic(t *testing.T) {
	for p := range profiles {
		cfg := Config{Seed: seed.Value, Steps: 15_000, Profile: p}
		untraced := Run(cfg)
		var a, b bytes.Buffer
		cfg.Trace = &a
		traced := Run(cfg)
		cfg.Trace = &b
		Run(cfg)
		if untraced.Steps != traced.Steps || untraced.Virtual != traced.Virtual || !maps.Equal(untraced.Seen, traced.Seen) {
			t.Errorf("seed %d, %s: %+v, and traced %+v", cfg.Seed, p, untraced, traced)
		}
		if a.Len() == 0 || !bytes.Equal(a.Bytes(), b.Bytes()) {
			t.Errorf("seed %d, %s: two traces differ", cfg.Seed, p)
		}
	}
}

// requiredEvents must each occur within twelve runs. Rarer events ("taken over", "other content", "inquiry
// FORGOTTEN") are covered by replay_test.go.
var requiredEvents = []string{
	"node crashes", "leaders deposed", "leaderships reestablished", "entries dropped", "entries refused", "participant crashes", "writes lost",
	"links cut", "one-way cuts", "messages lost", "doubled", "delayed", "clock jumps", "wall clock jumps", "disk errors",
	"clients died", "client aborts", "settled by hand", "given up", "participants removed", "ids reused", "resumed",
	"outcomes unknown", "prepared again", "late prepares refused", "conflicts", "restarted", "tombstones", "below the floor",
	"stale terms", "inquiry COMMIT", "inquiry ABORT", "inquiry WAIT", "finished according to a fence", "heuristics", "forgotten",
	"waits for a lock", "expired", "id reused", "prepared ahead of its begin",
}

// TestEventCoverage checks that the runs exercise the situations that the invariants are about.
func TestEventCoverage(t *testing.T) {
	total := counts{}
	for seed := range uint64(12) {
		total.add(check(t, Config{Seed: seed + 1, Steps: 30_000, Profile: Profile(seed % uint64(profiles))}).Seen)
	}
	for _, name := range requiredEvents {
		if total[name] == 0 {
			t.Errorf("none in 12 runs: %s", name)
		}
	}
}

// bugBudgets gives the profile that exposes each bug soonest and the maximum number of seeds it may take.
var bugBudgets = map[Bug]struct {
	profile Profile
	within  uint64
}{
	CommitBeforeDecide:  {Standard, 3},
	VoteBeforeSync:      {Calm, 20},
	AckBeforeSync:       {Calm, 3},
	NoBarrier:           {Standard, 6},
	OwnDecisionUsed:     {Rough, 6},
	HigherTermAnswered:  {Calm, 20},
	ResumeAborts:        {Calm, 3},
	FinishAfterFirstAck: {Standard, 3},
	VoteOfOther:         {Standard, 3},
	ReadOnlyAsPrepared:  {Standard, 3},
	UnknownIsSuccess:    {Rough, 20},
	LostIsAbort:         {Standard, 3},
	DecidesAlone:        {Calm, 3},
	LocksForgotten:      {Rough, 20},
	StaleAnswer:         {Rough, 20},
	SinceIgnored:        {Standard, 20},
	AttemptTwice:        {Standard, 20},
}

const bugSteps = 20_000

// Each bug must violate an invariant within its budget, on a seed that passes without the bug.
func TestBugsAreFound(t *testing.T) {
	for b, f := range bugBudgets {
		t.Run(string(b), func(t *testing.T) {
			for seed := uint64(1); seed <= f.within; seed++ {
				cfg := Config{Seed: seed, Steps: bugSteps, Profile: f.profile, Bug: b}
				r := Run(cfg)
				if r.Violation == nil {
					continue
				}
				t.Logf("seed %d, %s: %v", seed, f.profile, r.Violation)
				cfg.Bug = ""
				check(t, cfg)
				return
			}
			t.Errorf("not found in %d seeds of %s", f.within, f.profile)
		})
	}
}
