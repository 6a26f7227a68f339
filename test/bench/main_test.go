package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/concordat-tx/concordat/internal/localcluster"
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
	return string(must(os.ReadFile(filepath.Join("../..", page))))
}

// TestQuickRun briefly runs every experiment but those for Java, Python or Node, which take minutes to build for.
// Each of their figures on the pages must be measured.
// The base, for which this tree stands in, runs two experiments.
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
		for _, e := range experimentsNamed(published + ",targets") {
			if len(e.builds) > 0 {
				continue
			}
			t.Run(e.name, func(t *testing.T) {
				t.Parallel()

				figures := filepath.Join(dir, e.name+".json")
				args := []string{
					"-binary", binary, "-dir", dir, "-json", figures, "-only", e.name,
					"-rounds", "1", "-warmup", "10ms", "-duration", "20ms", "-outcomes", "500",
				}
				if slices.Contains([]string{"failover", "branch-postgres"}, e.name) {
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
	if left, err := filepath.Glob(filepath.Join(dir, "concordat-bench-*")); err != nil || len(left) > 0 {
		t.Errorf("left behind: %v, %v", left, err)
	}
}

func (r *results) addRounds(tree, system, condition, name string, values ...float64) {
	for _, v := range values {
		r.Figures = append(r.Figures, figure{"interactive", tree, system, condition, name, v})
	}
}

// Ratios are made within a round: a machine that is slow for a round slows both systems.
func TestRatiosCompareFiguresOfOneRound(t *testing.T) {
	var r results
	r.addRounds(here, byHand, clients(64), perSecond, 50, 200, 10)
	r.addRounds(here, ownDatabases, clients(64), perSecond, 100, 300, 20)
	if got := spread(r.rates(ownDatabases, byHand, clients(64))); got != "2 (1.50–2)" {
		t.Errorf("the ratio is %s", got)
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
		{untilCommit, "**worse**", []float64{2, 2, 2, 2, 2, 2}},
		{untilCommit, "better", []float64{.5, .5, .5, .5, .5, .5}},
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

// Otherwise a mistake in a block's first line would show only after the whole run.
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
	for _, e := range experimentsNamed(published) {
		if !slices.ContainsFunc(o.only, func(other experiment) bool { return other.name == e.name }) {
			t.Errorf("no page shows the experiment %s", e.name)
		}
	}
}

// TestQuickRun does not run the experiment services, so this checks the names in its templates and its chart.
func TestPagesShowEveryFigureOfServices(t *testing.T) {
	var r results
	for _, roundTrip := range serviceRoundTrips {
		r.addRounds(here, "echo", roundTrip.String(), roundTripTime, milliseconds(roundTrip))
		for system, rate := range map[string]float64{withServices: 300, withSeataXA: 200, withSeataAT: 400} {
			r.addRounds(here, system, throughServices(roundTrip), perSecond, rate)
		}
	}

	for text, want := range map[string]string{
		r.render("services-headline"):   "| 300 | 200 (1.50) | 400 (0.75) |",
		r.render("services-comparison"): "| 300 | 200 (1.50) | 400 (0.75) |",
		r.render("services"):            "| 1.50 (0.00–+Inf) | 0.75 (0.00–+Inf) |",
		charts[0].draw(&r):              `class="other" x="156"`,
	} {
		if strings.Count(text, want) < len(serviceRoundTrips) || strings.Contains(text, "NaN") || strings.Contains(text, "not measured") {
			t.Errorf("want %s for each condition:\n%s", want, text)
		}
	}
}

// measured returns results with a figure of each experiment.
func measured(from origin, experiments string) (all results) {
	for _, e := range experimentsNamed(experiments) {
		all.replace(e.name, results{
			Origins: map[string]origin{e.name: from},
			Figures: []figure{{e.name, here, "concordat", clients(1), perSecond, 123}},
		})
	}
	return all
}

func TestPagesDescribeOneProductOnOneMachine(t *testing.T) {
	const page = "<!-- generated: machine from spring -->outdated<!--end--> and <!-- generated: shapes -->kept<!--end-->"
	usual := origin{Product: "new", Machine: "this machine"}
	repeated := func(from origin) results {
		r := measured(usual, published)
		r.replace("failover", measured(from, "failover"))
		return r
	}

	for name, c := range map[string]struct {
		results results
		renewed bool
	}{
		"one run":               {measured(usual, published), true},
		"a repeated experiment": {repeated(usual), true},
		"a missing experiment":  {measured(usual, "narayana,cost"), false},
		"another product":       {repeated(origin{Product: "old", Machine: usual.Machine}), false},
		"another machine":       {repeated(origin{Product: usual.Product, Machine: "that machine"}), false},
	} {
		root := t.TempDir()
		for _, dir := range []string{"docs/images", "docs/reference", "docs/operate"} {
			check(os.MkdirAll(filepath.Join(root, dir), 0o700))
		}
		for _, path := range pages {
			check(os.WriteFile(filepath.Join(root, path), []byte(page), 0o600))
		}

		check(c.results.writePages(root))
		for _, path := range pages {
			got := string(must(os.ReadFile(filepath.Join(root, path))))
			if strings.Contains(got, usual.Machine) != c.renewed || !strings.Contains(got, "kept") {
				t.Errorf("%s: %s is %q", name, path, got)
			}
		}
	}
}

func TestAuditOfSeata(t *testing.T) {
	for log, fails := range map[string]bool{
		"WARN io.seata.server.Server experimental\nERROR com.alipay.sofa.jraft.core.Replicator no peer\n":  false,
		"WARN io.seata.server.Server experimental\nERROR io.seata.server.coordinator.DefaultCore failed\n": true,
	} {
		p := localcluster.NewProcess("seata", "java", t.TempDir(), nil, nil)
		check(os.WriteFile(p.Log, []byte(log), 0o600))
		if err := try(func() { auditSeata([]*localcluster.Process{p}) }); (err != nil) != fails {
			t.Errorf("%q: %v", log, err)
		}
	}
}

func TestAuditOfCheckouts(t *testing.T) {
	b := new(bench)
	b.Dir = t.TempDir()
	check(b.experiment(func() {
		ctx, db := t.Context(), b.postgres()
		pools := b.openShop(ctx, db, [2]string{db.createLedger(ctx, 1), db.createLedger(ctx, 1)})
		a := &application{system: &system{name: "shop"}, ledgers: pools, counts: map[transaction]*counts{checkout: {}}}

		expect := func(want string) {
			t.Helper()
			if got := fmt.Sprint(try(func() { auditCheckouts(ctx, a) })); !strings.Contains(got, want) {
				t.Errorf("got %s, want %s", got, want)
			}
		}
		must(pools[0].ExecContext(ctx, "INSERT INTO purchase (id, total) VALUES (gen_random_uuid(), 6)"))
		expect("do not match their lines")
		must(pools[0].ExecContext(ctx, "INSERT INTO line SELECT gen_random_uuid(), id, n, '', 1, 3 FROM purchase, generate_series(1, 2) AS n"))
		expect("0 of 0 requests")
		a.counts[checkout].tried.Add(1)
		a.counts[checkout].committed.Add(1)
		expect("the warehouse has sold")
		must(pools[1].ExecContext(ctx, "UPDATE stock SET sold = 1 WHERE product IN (1, 2)"))
		expect("<nil>")
	}))
}
