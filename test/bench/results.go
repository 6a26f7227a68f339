package main

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"math"
	"os"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"time"
)

// Names of figures and conditions. page.tmpl uses them too.
const (
	perSecond      = "per second"
	p50, p99       = "p50 ms", "p99 ms"
	longest        = "longest ms"
	longestGap     = "longest gap ms"
	applicationCPU = "application CPU µs"
	nodeCPU        = "node CPU µs"
	leaderCPU      = "leader CPU µs"
	otherCPU       = "database CPU µs"
	timesReference = "times the reference"
	untilCommit    = "ms until a commit"
	longestCall    = "ms of the longest call"
	failedCalls    = "failed calls"
	untilRestarted = "s until a killed node has caught up"
	peakUnderLoad  = "MiB at most, under load"
	peakAtRestart  = "MiB at most, at a restart"
	roundTripTime  = "ms for a round trip"
	commitRate     = "commits per second" // under contention

	withoutCluster = "no cluster"
)

// figure is one measured value. The rounds of a figure follow each other.
type figure struct {
	Experiment string  `json:"experiment"`
	Tree       string  `json:"tree"`
	System     string  `json:"system"`
	Condition  string  `json:"condition"`
	Name       string  `json:"name"`
	Value      float64 `json:"value"`
}

// origin says what an experiment has measured, where and how. The pages show only figures that have the same one.
type origin struct {
	Product  string        `json:"product"` // identifies the source of the program and the libraries
	Machine  string        `json:"machine"`
	Rounds   int           `json:"rounds"`
	Duration time.Duration `json:"duration"`
}

// results are all figures of a run, in the order in which they were measured.
type results struct {
	Origins  map[string]origin `json:"origins"` // by experiment
	Programs []string          `json:"programs"`
	Figures  []figure          `json:"figures"`
}

// replace replaces the figures of an experiment.
func (r *results) replace(experiment string, with results) {
	with.Figures = append(slices.DeleteFunc(r.Figures, func(f figure) bool { return f.Experiment == experiment }), with.Figures...)
	for other, origin := range r.Origins {
		if other != experiment {
			with.Origins[other] = origin
		}
	}
	if slices.Contains(slices.Collect(maps.Values(r.Origins)), with.Origins[experiment]) {
		with.Programs = append(with.Programs, r.Programs...)
	}
	with.Programs = slices.Compact(slices.Sorted(slices.Values(with.Programs)))
	*r = with
}

// valuesOf returns a figure's values in a tree, one for each round.
func (r *results) valuesOf(tree, system, condition, name string) (list []float64) {
	for _, f := range r.Figures {
		if f.Tree == tree && f.System == system && f.Condition == condition && f.Name == name {
			list = append(list, f.Value)
		}
	}
	return list
}

func (r *results) values(system, condition, name string) []float64 {
	return r.valuesOf(here, system, condition, name)
}

// conditions lists the trees, systems and conditions for which one of the named figures was measured.
func (r *results) conditions(names ...string) (list []figure) {
	for _, f := range r.Figures {
		if f.Value = 0; slices.Contains(names, f.Name) && !slices.Contains(list, f) {
			list = append(list, f)
		}
	}
	return list
}

// read reads the figures of earlier runs, if there are any.
func (r *results) read(path string) error {
	text, err := os.ReadFile(path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	return cmp.Or(err, json.Unmarshal(text, r))
}

func (r *results) write(path string) error {
	text, err := json.Marshal(r)
	if err != nil || path == "" {
		return err
	}
	return os.WriteFile(path, text, 0o644)
}

// describe fills in the origin of an experiment's figures.
func (r *results) describe(ctx context.Context, experiment string, s settings) {
	cpu := "an unknown processor"
	kernel := runtime.GOOS
	info, _ := os.ReadFile("/proc/cpuinfo") // only shown
	for line := range strings.Lines(string(info)) {
		if name, value, _ := strings.Cut(line, ":"); strings.TrimSpace(name) == "model name" {
			cpu = strings.TrimSpace(value)
		}
	}
	if release, err := os.ReadFile("/proc/sys/kernel/osrelease"); err == nil {
		version, _, _ := strings.Cut(strings.TrimSpace(string(release)), "-")
		kernel = "Linux " + version
	}
	machine := fmt.Sprintf("%d CPUs (%s) with %s", runtime.NumCPU(), cpu, kernel)

	// The last commit of the product, and any changes since. Tests and pages do not count.
	const product = `set -- . ':!test' ':!docs' ':!.ci' ':!*.md'; { git log -1 --format=%H -- "$@"; git diff HEAD -- "$@"; } | git hash-object --stdin`
	r.Origins = map[string]origin{experiment: {must(output(ctx, repository(ctx), "sh", "-c", product)), machine, s.Rounds, s.Duration}}
	r.Programs = []string{"Go " + strings.TrimPrefix(runtime.Version(), "go")}
}

// withoutSpread are the figures of which a table shows only the median. They vary with the throughput beside them.
var withoutSpread = []string{p50, p99, applicationCPU, nodeCPU, leaderCPU, otherCPU}

// table has a row for each system and condition under which the first figure was measured in this tree.
func (r *results) table(names ...string) string {
	if len(r.conditions(names[0])) == 0 {
		return ""
	}
	var b strings.Builder
	fmt.Fprintf(&b, "| system | condition | %s |\n|---|---|%s\n", strings.Join(names, " | "), strings.Repeat("---:|", len(names)))
	for _, f := range r.conditions(names[0]) {
		if f.Tree != here {
			continue
		}
		fmt.Fprintf(&b, "| %s | %s |", f.System, f.Condition)
		for _, name := range names {
			values := r.values(f.System, f.Condition, name)
			if len(values) > 0 && slices.Contains(withoutSpread, name) {
				values = []float64{median(values)}
			}
			fmt.Fprintf(&b, " %s |", spread(values))
		}
		b.WriteByte('\n')
	}
	return b.String()
}

// comparison returns a table of each base beside this tree. It marks what is worse by more than 5 %, beyond noise.
func (r *results) comparison() (table string) {
	for _, f := range r.conditions(perSecond, commitRate, p50, applicationCPU, nodeCPU, otherCPU, timesReference, untilCommit, longestCall) {
		if f.Tree == here || slices.Max(r.valuesOf(f.Tree, f.System, f.Condition, f.Name)) == 0 { // a process that the system lacks
			continue
		}
		base := r.valuesOf(f.Tree, f.System, f.Condition, f.Name)
		now := r.values(f.System, f.Condition, f.Name)
		ratios := ratio(now, base)
		low, high := confidence(ratios)
		gain := median(ratios)
		if f.Name != perSecond && f.Name != commitRate {
			gain = 1 / gain
		}
		verdict := "within noise"
		switch {
		case low <= 1 && high >= 1:
		case gain > 1:
			verdict = "better"
		case gain < 0.95:
			verdict = "**worse**"
		default:
			verdict = "worse by less than 5 %"
		}
		table += fmt.Sprintf("| %s, %s | %s | %s | %s | %s | %s | %s |\n",
			f.System, f.Condition, f.Name, f.Tree, number(median(base)), number(median(now)), withConfidence(ratios), verdict)
	}
	if table == "" {
		return ""
	}
	return "\n| | | base | there | here | here/there (95 % confidence) | |\n|---|---|---|---:|---:|---:|---|\n" + table
}

// confidence returns an interval that holds the true median with a probability of at least 95 %, by the sign test:
// of 9 values, from the second to the eighth. With fewer than 6 values there is no bound.
func confidence(values []float64) (low, high float64) {
	sorted := slices.Sorted(slices.Values(values))
	n := len(values)
	low = 0
	high = math.Inf(1)
	exactly := math.Pow(0.5, float64(n)) // the probability that k values lie below the median
	for k, atMost := 0, exactly; atMost <= 0.025; k++ {
		low = sorted[k]
		high = sorted[n-1-k]
		exactly *= float64(n-k) / float64(k+1)
		atMost += exactly
	}
	return low, high
}

// median returns NaN if there are no values.
func median(values []float64) float64 {
	if len(values) == 0 {
		return math.NaN()
	}
	sorted := slices.Sorted(slices.Values(values))
	return (sorted[(len(sorted)-1)/2] + sorted[len(sorted)/2]) / 2
}

// worst returns the greatest value, or NaN if there are none.
func worst(values []float64) float64 {
	if len(values) == 0 {
		return math.NaN()
	}
	return slices.Max(values)
}

func sum(values []float64) (total float64) {
	for _, v := range values {
		total += v
	}
	return total
}

// withConfidence shows the median of ratios, and its confidence interval.
func withConfidence(ratios []float64) string {
	low, high := confidence(ratios)
	return fmt.Sprintf("%.2f (%.2f–%.2f)", median(ratios), low, high)
}

// spread shows the median, the least and the greatest value.
func spread(values []float64) string {
	switch {
	case len(values) == 0:
		return ""
	case slices.Min(values) == slices.Max(values):
		return number(values[0])
	}
	return fmt.Sprintf("%s (%s–%s)", number(median(values)), number(slices.Min(values)), number(slices.Max(values)))
}

// each combines the values of each round.
func each(combine func(a, b float64) float64, a, b []float64) (out []float64) {
	for i := range min(len(a), len(b)) {
		out = append(out, combine(a[i], b[i]))
	}
	return out
}

func ratio(a, b []float64) []float64 {
	return each(func(a, b float64) float64 { return a / b }, a, b)
}

// number formats a value with about three significant digits.
func number(v float64) string {
	switch size := math.Abs(v); {
	case size >= 100 || v == math.Trunc(v):
		return strconv.FormatFloat(v, 'f', 0, 64)
	case size >= 10:
		return strconv.FormatFloat(v, 'f', 1, 64)
	}
	return strconv.FormatFloat(v, 'f', 2, 64)
}
