package main

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/concordat-tx/concordat/test/support/ramdisk"
)

// binary is the concordat program, built once.
var binary string

func TestMain(m *testing.M) {
	if len(os.Args) > 1 && roles[os.Args[1]] != nil {
		main()
		return
	}
	dir := must(os.MkdirTemp("", "concordat-bench-test-"))
	defer os.RemoveAll(dir)
	binary = filepath.Join(dir, "concordat")
	must(output(context.Background(), "../..", "go", "build", "-ldflags=-w", "-o", binary, "./cmd/concordat"))
	ramdisk.Use() // the tests check that there are figures, not their values
	m.Run()
}

func readPage(page string) string {
	return string(must(os.ReadFile(filepath.Join("../../docs", page))))
}

// emptyDocs returns a documentation directory with empty pages.
func emptyDocs(t *testing.T) string {
	t.Helper()
	docs := t.TempDir()
	check(errors.Join(os.Mkdir(filepath.Join(docs, "images"), 0o700), os.Mkdir(filepath.Join(docs, "reference"), 0o700)))
	for _, page := range pages {
		check(os.WriteFile(filepath.Join(docs, page), nil, 0o600))
	}
	return docs
}

// TestQuickRun briefly runs every experiment but those for Java, Python or Node, which take minutes to build for.
// Each of their figures on the pages must be measured.
// The base, for which this tree stands in, runs four experiments.
func TestQuickRun(t *testing.T) {
	dir := must(os.MkdirTemp("", "concordat-quick-run-"))
	t.Cleanup(func() {
		if !t.Failed() { // a failed experiment names its logs in dir
			check(os.RemoveAll(dir))
		}
	})

	base := filepath.Join(dir, "base")
	check(errors.Join(os.Mkdir(base, 0o700), os.Symlink(binary, filepath.Join(base, "concordat")), os.Symlink(must(os.Executable()), filepath.Join(base, "bench"))))
	var all results
	var mu sync.Mutex
	t.Run("experiment", func(t *testing.T) {
		for _, e := range experimentsNamed(usualParts + ",retention") {
			if len(e.builds) > 0 {
				continue
			}
			t.Run(e.name, func(t *testing.T) {
				// Its transactions have 64 branches each. With a third of two processors, their votes take longer than the timeout.
				if e.name != "scale" {
					t.Parallel()
				}

				figures := filepath.Join(dir, e.name+".json")
				args := []string{
					"-binary", binary, "-dir", dir, "-json", figures, "-only", e.name, "-docs", emptyDocs(t),
					"-rounds", "1", "-warmup", "10ms", "-duration", "20ms", "-in-doubt", "200", "-outcomes", "500", "-databases", "2",
				}
				if slices.Contains([]string{"submit", "idle", "backlog", "branch-postgres"}, e.name) {
					args = append(args, "-base", base)
				}
				var r results
				if err := errors.Join(run(t.Context(), args), r.read(figures)); err != nil {
					t.Fatal(err)
				}
				mu.Lock()
				defer mu.Unlock()
				all.replace(e.name, r)
			})
		}
	})

	text := all.comparison()
	for _, page := range pages {
		text += all.renew(readPage(page))
	}
	for line := range strings.Lines(text) {
		if strings.Contains(line, "NaN") || strings.Contains(line, "Inf ") {
			t.Errorf("something was not measured: %s", line)
		}
	}
	for _, q := range all.quotients() {
		if len(q.values) == 0 && !strings.HasPrefix(q.what, withConcordat) {
			t.Errorf("not measured: %s", q.what)
		}
	}
	if left, err := filepath.Glob(filepath.Join(dir, "concordat-bench-*")); err != nil || len(left) > 0 {
		t.Errorf("left behind: %v, %v", left, err)
	}
}

// Comparisons divide by the processor time of idle nodes, so it must not be zero, however short the round.
func TestShortIdleRounds(t *testing.T) {
	dir := t.TempDir()
	figures := filepath.Join(dir, "idle.json")
	args := []string{"-binary", binary, "-dir", dir, "-json", figures, "-only", "idle", "-rounds", "30", "-warmup", "10ms", "-duration", "1ms"}
	var r results
	if err := errors.Join(run(t.Context(), args), r.read(figures)); err != nil {
		t.Fatal(err)
	}
	if values := r.values("concordat", "idle", idleCPU); slices.Min(values) <= 0 {
		t.Errorf("a round measured nothing: %v", values)
	}
}

func (r *results) addRounds(tree, system, condition, name string, values ...float64) {
	for _, v := range values {
		r.Figures = append(r.Figures, figure{"submit", tree, system, condition, name, v})
	}
}

// Ratios are made within a round: a machine that is slow for a round slows both systems.
func TestRatiosCompareFiguresOfOneRound(t *testing.T) {
	var r results
	r.addRounds(here, withoutTLS, clients(64), perSecond, 50, 200, 10)
	r.addRounds(here, withTLS, clients(64), perSecond, 100, 300, 20)
	if want := "| with TLS / without TLS, 64 clients | 2 (1.50–2) |"; !strings.Contains(r.quotientTable(), want) {
		t.Errorf("the table lacks %q:\n%s", want, r.quotientTable())
	}
}

func TestComparisonTellsDifferencesFromNoise(t *testing.T) {
	for _, c := range []struct {
		name, want string
		ratios     []float64
	}{
		{perSecond, "**worse**", []float64{.9, .9, .9, .9, .9, .9, .9, .9, 1.1}},
		{perSecond, "within noise", []float64{.9, .9, .9, .9, .9, .9, .9, 1.1, 1.1}},
		{perSecond, "within noise", []float64{.5, .5, .5, .5, .5}},
		{perSecond, "worse by less than 5 %", []float64{.97, .97, .97, .97, .97, .97}},
		{perSecond, "better", []float64{2, 2, 2, 2, 2, 2}},
		{untilAnswer, "**worse**", []float64{2, 2, 2, 2, 2, 2}},
		{untilAnswer, "better", []float64{.5, .5, .5, .5, .5, .5}},
	} {
		var r results
		for round, ratio := range c.ratios { // the machine's speed differs more than the trees do
			r.addRounds("base", "concordat", clients(1), c.name, float64(1+round))
			r.addRounds(here, "concordat", clients(1), c.name, float64(1+round)*ratio)
		}
		if !strings.HasSuffix(r.comparison(), "| "+c.want+" |\n") {
			t.Errorf("%v, want %q:%s", c.ratios, c.want, r.comparison())
		}
	}
}

// measured returns results with a figure of each experiment.
func measured(origin string, experiments ...experiment) (all results) {
	for _, e := range experiments {
		all.replace(e.name, results{
			Origins: map[string]string{e.name: origin},
			Figures: []figure{{e.name, here, "concordat", clients(1), perSecond, 123}},
		})
	}
	return all
}

// A run renews a block only if it has figures for all of it, and leaves the rest of the page alone.
func TestPageKeepsWhatWasNotMeasured(t *testing.T) {
	const page = `before
<!-- generated: origin from tls,scale -->incomplete<!--end-->
<!-- generated: origin from tls -->outdated<!--end-->
between
<!-- generated: origin from idle -->not measured<!--end-->
`
	r := measured("today", experimentsNamed("tls")...)
	if got, want := r.renew(page), strings.Replace(page, "outdated", "\n\n*Measured today.*\n\n", 1); got != want {
		t.Errorf("the page is:\n%s", got)
	}
}

// Otherwise a mistake in a block's first line would show only after an hour of measuring.
func TestPagesNameTemplatesAndExperimentsThatExist(t *testing.T) {
	var shown []string
	for _, page := range pages {
		for _, match := range generatedBlock.FindAllStringSubmatch(readPage(page), -1) {
			if err := try(func() { new(results).render(match[2]) }); err != nil {
				t.Error(err)
			}
			shown = append(shown, match[3])
		}
	}

	o, err := parse([]string{"-only", strings.Join(shown, ",")})
	if err != nil {
		t.Fatal(err)
	}
	for _, e := range experimentsNamed(usualParts) {
		if !slices.ContainsFunc(o.only, func(other experiment) bool { return other.name == e.name }) {
			t.Errorf("no page shows the experiment %s", e.name)
		}
	}
}

func TestPageNamesTheRunOfARepeatedExperiment(t *testing.T) {
	r := measured("at commit a", experimentsNamed("failover,backlog")...)
	r.replace("failover", measured("at commit b", experimentsNamed("failover")...))

	if block := r.render("failover"); !strings.Contains(block, "at commit a (backlog)") || !strings.Contains(block, "at commit b (failover)") {
		t.Errorf("the block does not tell the runs apart:\n%s", block)
	}
}
