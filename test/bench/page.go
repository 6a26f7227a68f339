package main

import (
	_ "embed"
	"fmt"
	"maps"
	"math"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"text/template"
)

// clients is the condition of a closed loop.
func clients(n int) string {
	if n == 1 {
		return "1 client"
	}
	return fmt.Sprintf("%d clients", n)
}

// rates returns, for each round, the throughput of a system as a share of another's.
func (r *results) rates(system, reference, condition string) []float64 {
	return ratio(r.values(system, condition, perSecond), r.values(reference, condition, perSecond))
}

// summary is what is printed after an experiment.
func (r *results) summary() string {
	tables := []string{
		r.table(perSecond, p50, p99, applicationCPU, nodeCPU, otherCPU), r.servicesTable(), r.networkTable(), r.branchTable(), r.serializableTable(),
		r.table(untilCommit, longestCall, failedCalls), r.table(shareOfCapacity, capacityRate, untilRecovered, longest, unknownOutcomes),
		r.table(peakUnderLoad, peakAtRestart, untilRestarted), r.comparison(),
	}
	return strings.Join(slices.DeleteFunc(tables, func(t string) bool { return t == "" }), "\n")
}

//go:embed page.tmpl
var pageText string

// within returns the results of the named experiments, and whether each of them has some.
func (r *results) within(names string) (own *results, complete bool) {
	experiments := experimentsNamed(names)
	own = &results{Origins: map[string]origin{}, Programs: r.Programs}
	for _, f := range r.Figures {
		if f.Tree == here && slices.ContainsFunc(experiments, func(e experiment) bool { return e.name == f.Experiment }) {
			own.Figures = append(own.Figures, f)
			own.Origins[f.Experiment] = r.Origins[f.Experiment]
		}
	}
	return own, len(own.Origins) == len(experiments)
}

// commonOrigin returns the origin of the figures, and whether all of them have it.
func (r *results) commonOrigin() (common origin, ok bool) {
	origins := slices.Compact(slices.Collect(maps.Values(r.Origins)))
	if len(origins) != 1 {
		return origin{}, false
	}
	return origins[0], true
}

// render executes a template of page.tmpl.
func (r *results) render(name string) string {
	functions := template.FuncMap{
		// These return a value for each round,
		"of": r.values, "rates": r.rates, "speedups": r.speedups, "toUnvalidated": r.toUnvalidated,
		// which these turn into one number.
		"median":        func(values []float64) string { return number(median(values)) },
		"worst":         func(values []float64) string { return number(worst(values)) },
		"total":         func(values []float64) string { return number(sum(values)) },
		"medianSeconds": func(ms []float64) string { return fmt.Sprintf("%.2f", median(ms)/1000) },
		"worstSeconds":  func(ms []float64) string { return fmt.Sprintf("%.2f", worst(ms)/1000) },
		// perCore turns the microseconds of an operation into the operations of a second, in whole hundreds.
		"perCore": func(micros []float64) string { return number(100 * math.Floor(1e4/median(micros))) },

		"origin":   func() origin { common, _ := r.commonOrigin(); return common },
		"list":     func(items ...string) []string { return items },
		"compared": func() []string { return []string{withJava, withReplicatedLog, withDatabaseLog, withFileLog} },
		"join":     strings.Join, "table": r.table,
		"servicesTable": r.servicesTable, "networkTable": r.networkTable, "branchTable": r.branchTable, "serializableTable": r.serializableTable,
	}

	var text strings.Builder
	check(template.Must(template.New("page").Funcs(functions).Parse(pageText)).ExecuteTemplate(&text, name, r))
	return strings.TrimSpace(text.String())
}

// pages are written by hand, except for their generated blocks.
var pages = []string{"README.md", "docs/reference/performance.md", "docs/reference/benchmarks.md", "docs/operate/capacity.md"}

// generatedBlock matches a block of a page. Its first line names its template, and its experiments as -only does.
var generatedBlock = regexp.MustCompile(`(?s)(<!-- generated: (\S+) from (\S+) -->).*?(<!--end-->)`)

// renew replaces each block of a page for which all experiments have figures, and keeps the others.
func (r *results) renew(page string) string {
	return generatedBlock.ReplaceAllStringFunc(page, func(block string) string {
		match := generatedBlock.FindStringSubmatch(block)
		firstLine, name, experiments, lastLine := match[1], match[2], match[3], match[4]

		own, complete := r.within(experiments)
		if complete {
			return firstLine + "\n\n" + own.render(name) + "\n\n" + lastLine
		}
		return block
	})
}

// writePages renews the pages and charts in a tree. They describe one product on one machine, so it changes nothing unless
// all their experiments have figures of the same origin.
func (r *results) writePages(root string) error {
	own, complete := r.within(published)
	if _, common := own.commonOrigin(); !complete || !common {
		logf("the pages are not renewed: they need all of %s, from the same source, machine and flags", published)
		return nil
	}

	return try(func() {
		for _, page := range pages {
			path := filepath.Join(root, page)
			check(os.WriteFile(path, []byte(own.renew(string(must(os.ReadFile(path))))), 0o644))
		}
		for _, c := range charts {
			check(os.WriteFile(filepath.Join(root, c.file), []byte(c.draw(own)), 0o644))
		}
	})
}
