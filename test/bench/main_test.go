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

// TestQuickRun briefly runs every experiment but narayana, which needs Java and takes minutes. Each figure of
// the page must be measured. The base, for which this tree stands in, runs three experiments.
func TestQuickRun(t *testing.T) {
	dir := t.TempDir()
	base := filepath.Join(dir, "base")
	check(errors.Join(os.Mkdir(base, 0o700), os.Symlink(binary, filepath.Join(base, "concordat")), os.Symlink(must(os.Executable()), filepath.Join(base, "bench"))))
	var all results
	var mu sync.Mutex
	t.Run("experiment", func(t *testing.T) {
		for _, e := range experiments {
			if e.name == "narayana" {
				continue
			}
			t.Run(e.name, func(t *testing.T) {
				t.Parallel()
				figures := filepath.Join(dir, e.name+".json")
				args := []string{
					"-binary", binary, "-dir", dir, "-json", figures, "-only", e.name, "-docs", filepath.Join(dir, e.name+".md"),
					"-rounds", "1", "-warmup", "10ms", "-duration", "20ms", "-in-doubt", "200", "-outcomes", "500", "-databases", "2",
				}
				if slices.Contains([]string{"submit", "idle", "backlog"}, e.name) {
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
	for line := range strings.Lines(all.render("page") + all.render("retention") + all.comparison()) {
		if (strings.Contains(line, "NaN") || strings.Contains(line, "Inf ")) && !strings.Contains(line, "Spring") {
			t.Errorf("something was not measured: %s", line)
		}
	}
	for _, q := range all.quotients() {
		if len(q.values) == 0 && !strings.Contains(q.what, "Spring") {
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
	if want := "| concordat / baseline, 64 clients | 2 (1.50–2) |"; !strings.Contains(r.render("page"), want) {
		t.Errorf("the page lacks %q:\n%s", want, r.render("page"))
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

// make bench and make bench-retention each leave the other's part of the page alone.
func TestPageKeepsWhatWasNotMeasured(t *testing.T) {
	path := filepath.Join(t.TempDir(), "performance.md")
	var submit, retention results
	submit.addRounds(here, "concordat", clients(1), perSecond, 123)
	retention.Figures = []figure{{"retention", here, "concordat", "kept", untilRestarted, 4.56}}
	for i, r := range []results{submit, retention, submit, retention} {
		check(r.writePage(path))
		if got, want := string(must(os.ReadFile(path))), submit.render("page")+retention.render("retention"); i > 0 && got != want {
			t.Fatalf("after %d runs, the page is:\n%s", i+1, got)
		}
	}
}
