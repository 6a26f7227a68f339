package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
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

// needOtherLanguages are the experiments that need Java, Python or Node, which take minutes to build for.
var needOtherLanguages = []string{"spring", "killed-application", "python", "typescript"}

// TestQuickRun briefly runs every other experiment. Each of their figures on the page must be measured.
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
		for _, e := range slices.Concat(experimentsNamed("cost"), experimentsNamed("cluster"), experimentsNamed("retention"), experimentsNamed("serializable")) {
			if slices.Contains(needOtherLanguages, e.name) {
				continue
			}
			t.Run(e.name, func(t *testing.T) {
				// Its transactions have 64 branches each. With a third of two processors, their votes take longer than the timeout.
				if e.name != "scale" {
					t.Parallel()
				}

				figures := filepath.Join(dir, e.name+".json")
				args := []string{
					"-binary", binary, "-dir", dir, "-json", figures, "-only", e.name, "-docs", filepath.Join(dir, e.name+".md"),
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

	otherLanguage := regexp.MustCompile(`(?i)spring|narayana|python|typescript`)
	page, group := all.comparison(), ""
	for _, p := range parts {
		page += all.render(p)
	}
	for line := range strings.Lines(page) {
		if !strings.HasPrefix(line, "| |") { // only the first row of a group names it
			group = line
		}
		if (strings.Contains(line, "NaN") || strings.Contains(line, "Inf ")) && !otherLanguage.MatchString(group) {
			t.Errorf("something was not measured: %s", line)
		}
	}
	for _, q := range all.quotients() {
		if len(q.values) == 0 && !otherLanguage.MatchString(q.what) {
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

// TestBaselineIsReplicatedAndSynced: every transaction has three commands on all nodes, and
// they are there after all nodes were killed.
func TestBaselineIsReplicatedAndSynced(t *testing.T) {
	b, ctx := &bench{settings: settings{Dir: t.TempDir()}}, t.Context()
	err := b.experiment(func() {
		f := b.newTestbed("baseline").startBaseline(ctx)
		const transactions = 100
		repeat(ctx, transactions, 16, func(caller, number int) error { return f.clients[f.leader].Call(ctx, "Submit", caller, uint64(number)) })
		replicated := func() {
			for _, c := range f.clients {
				until(ctx, "a node has applied every command", func(ctx context.Context) (bool, error) {
					state, err := c.State(ctx)
					return state.Commands == 3*transactions, err
				})
			}
		}
		replicated()
		for _, p := range f.nodes {
			check(p.Kill())
		}
		for _, p := range f.nodes {
			check(p.Start())
		}
		replicated()
	})
	if err != nil {
		t.Fatal(err)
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
	r.addRounds(here, "baseline", clients(64), perSecond, 50, 200, 10)
	r.addRounds(here, "concordat", clients(64), perSecond, 100, 300, 20)
	if want := "| concordat / baseline, 64 clients | 2 (1.50–2) |"; !strings.Contains(r.quotientTable(), want) {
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

// A run renews a part of the page only if it has figures for all of it, and leaves the other parts alone.
func TestPageKeepsWhatWasNotMeasured(t *testing.T) {
	path := filepath.Join(t.TempDir(), "performance.md")
	texts := make([]string, len(parts))
	for run, i := range []int{1, 3, 2, 0, 1, 0, 2, 3} {
		p := parts[i]
		whole, incomplete := measured(fmt.Sprint("in run ", run), p.experiments...), measured("in part", p.experiments[1:]...)
		check(errors.Join(whole.writePage(path), incomplete.writePage(path)))

		texts[i] = whole.render(p)
		if got := string(must(os.ReadFile(path))); got != strings.Join(texts, "") {
			t.Fatalf("after run %d, the page is:\n%s", run, got)
		}
	}
}

func TestPageNamesTheRunOfARepeatedExperiment(t *testing.T) {
	cluster := parts[1]
	r := measured("at commit a", cluster.experiments...)
	r.replace("failover", measured("at commit b", experimentsNamed("failover")...))

	if page := r.render(cluster); !strings.Contains(page, "at commit a (") || !strings.Contains(page, "at commit b (failover)") {
		t.Errorf("the page does not tell the runs apart:\n%s", page)
	}
}
