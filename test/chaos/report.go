//go:build linux

package chaos

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/concordat-tx/concordat/test/history"
)

// Tally counts the faults of one kind. A fault is effective if it had an effect and a transaction was open.
type Tally struct {
	Injected, Effective int
}

// Report is the result of a run.
type Report struct {
	Seed    uint64
	Seconds float64
	Kinds   map[string]Tally
	Faults  []*Fault
	// Transaction counts by final outcome.
	Transactions, Committed, Aborted, Rejected, Unknown int

	AbortReasons, RejectReasons map[string]int
	// Recovery is the longest time from the end of a fault until transactions committed again. Quiescence is the
	// time from the end of the load until nothing was unfinished. Both are in seconds.
	Recovery, Quiescence float64

	Checks    map[string]int
	Resources map[string]resources
	Problems  []string
	Anomalies map[history.Kind]int

	began         time.Time
	journalsRead  map[string]int64
	lostDecisions int // responses that contradict the nodes' records
}

func newReport(cfg Config) *Report {
	return &Report{
		Seed: cfg.Seed, Kinds: map[string]Tally{}, AbortReasons: map[string]int{}, RejectReasons: map[string]int{},
		Checks: map[string]int{}, Problems: []string{}, began: time.Now(), journalsRead: map[string]int64{},
	}
}

func (r *Report) problem(format string, args ...any) {
	text := fmt.Sprintf(format, args...)
	r.Problems = append(r.Problems, text[:min(len(text), 4000)])
}

// last names the last fault.
func (r *Report) last() string {
	if len(r.Faults) == 0 {
		return "the start"
	}
	f := r.Faults[len(r.Faults)-1]
	return f.Kind + " of " + f.Target
}

// seen reports whether any fault of the kind had an effect.
func (r *Report) seen(kind string) bool {
	return slices.ContainsFunc(r.Faults, func(f *Fault) bool { return f.Kind == kind && f.Effect != "" })
}

func (r *Report) String() string {
	var b strings.Builder
	fmt.Fprintf(&b, "%.0f s, %d faults; {injected effective} by kind: %v\n", r.Seconds, len(r.Faults), r.Kinds)
	share := func(n int) float64 { return 100 * float64(n) / float64(max(1, r.Transactions)) }
	fmt.Fprintf(&b, "%d transactions: %.1f %% committed, %.1f %% aborted %v, %.1f %% rejected %v, %.1f %% unknown\n",
		r.Transactions, share(r.Committed), share(r.Aborted), r.AbortReasons, share(r.Rejected), r.RejectReasons, share(r.Unknown))
	fmt.Fprintf(&b, "transactions committed within %.1f s after every fault, and nothing was unfinished %.1f s after the load\n", r.Recovery, r.Quiescence)
	fmt.Fprintf(&b, "checks: %v\nresources: %v\nproblems: %d", r.Checks, r.Resources, len(r.Problems))
	for _, p := range r.Problems {
		fmt.Fprintf(&b, "\n- %s", p)
	}
	return b.String()
}
