package main

import (
	_ "embed"
	"fmt"
	"maps"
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

func (r *results) at(system string, callers int, name string) []float64 {
	return r.values(system, clients(callers), name)
}

// quotient compares two measurements. It has a value for each round, because the machine's speed varies between rounds.
type quotient struct {
	what   string
	values []float64
}

func (r *results) rates(system, reference string, callers int) []float64 {
	return ratio(r.at(system, callers, perSecond), r.at(reference, callers, perSecond))
}

// quotients are the comparisons that the page shows.
func (r *results) quotients() []quotient {
	list := []quotient{
		{"submitted to a follower / to the leader, 64 clients", r.rates("concordat-follower", "concordat", 64)},
		{"with TLS / without TLS, 64 clients", r.rates(withTLS, withoutTLS, 64)},
	}

	for _, system := range []string{"postgres" + ownDatabases, "postgres-submitted"} {
		list = append(list, quotient{system + agentsInNodes + " / separate agents, 64 clients", r.rates(system+agentsInNodes, system+separateAgents, 64)})
	}

	for _, narayana := range []string{withFileStore, withJDBCStore} {
		what := withConcordat + " / " + narayana
		list = append(list,
			quotient{what + ", 1 client", r.rates(withConcordat, narayana, 1)},
			quotient{what + ", 16 clients", r.rates(withConcordat, narayana, usualCallers)},
			quotient{what + withReads, r.rates(withConcordat+withReads, narayana+withReads, usualCallers)})
	}

	for _, db := range []string{"postgres", "mariadb"} {
		list = append(list,
			quotient{"one phase / two phases on " + db + ", 16 clients", r.rates(db+onePhase, db+twoPhases, usualCallers)},
			quotient{"interactive on " + db + " / by hand, 64 clients", r.rates(db+ownDatabases, db+inSteps, 64)},
			quotient{"submitted on " + db + " / by hand, 64 clients", r.rates(db+"-submitted", db+"-by-hand", 64)})

		for _, load := range []string{"hot", "shared"} {
			toByHand := func(name string) []float64 {
				return ratio(r.values(db+ownDatabases, load, name), r.values(db+byHandInOrder, load, name))
			}
			what := load + " on " + db + " / by hand"
			list = append(list, quotient{what, toByHand(commitRate)}, quotient{what + ", p99 latency", toByHand(p99)})
		}

		for _, rows := range []int{manyRows, fewRows} {
			list = append(list, quotient{"serializable / without validation, " + among(db, rows), r.toUnvalidated(among(db, rows), commitRate)})
		}
	}
	list = append(list, quotient{"serializable / without validation, " + checkouts, r.toUnvalidated(checkouts, commitRate)})

	for _, l := range balancings {
		held := threeCalls + l.String()
		list = append(list, quotient{held + " / one merged call", r.rates(held, l.merged(), holdCallers)})
	}
	return list
}

// quotientTable leaves out what was not measured.
func (r *results) quotientTable() (table string) {
	for _, q := range r.quotients() {
		if len(q.values) > 0 {
			table += fmt.Sprintf("| %s | %s |\n", q.what, spread(q.values))
		}
	}
	if table == "" {
		return ""
	}
	return "| comparison | ratio |\n|---|---:|\n" + table
}

// summary is what is printed after an experiment.
func (r *results) summary() string {
	tables := []string{r.table(perSecond, p50, p99, nodeCPU, otherCPU, diskWritten, memory), r.networkTable(), r.floorTable(), r.branchTable(), r.serializableTable(), r.table(failedTransactions, commitRate, p99), r.table(requestsEach), r.table(idleCPU),
		r.table(openConnections, statementRate, writeRate, nodesShare, memory), r.table(untilAnswer), r.table(untilCommit, longestCall, failedCalls, newSessions), r.table(untilSettled), r.table(untilDrained),
		r.table(shareOfCapacity, capacityRate, commitRate, untilRecovered, longest, unknownOutcomes),
		r.table(commitsHeld, longestCall, failedCalls), r.table(syncs, p50), r.table(preparedAtKill, untilUnlocked, stillLocked), r.table(peakUnderLoad, peakAtRestart, untilRestarted), r.quotientTable(), r.comparison()}
	return strings.Join(slices.DeleteFunc(tables, func(t string) bool { return t == "" }), "\n")
}

//go:embed page.tmpl
var pageText string

// within returns the results of the named experiments, and whether each of them has some.
func (r *results) within(names string) (own *results, complete bool) {
	experiments := experimentsNamed(names)
	own = &results{Origins: map[string]string{}, Programs: r.Programs}
	for _, f := range r.Figures {
		if f.Tree == here && slices.ContainsFunc(experiments, func(e experiment) bool { return e.name == f.Experiment }) {
			own.Figures = append(own.Figures, f)
			own.Origins[f.Experiment] = r.Origins[f.Experiment]
		}
	}
	return own, len(own.Origins) == len(experiments)
}

// origin says where the figures come from. If they are from several runs, it names the experiments of each.
func (r *results) origin() string {
	experiments := map[string][]string{} // by origin
	for _, name := range slices.Sorted(maps.Keys(r.Origins)) {
		experiments[r.Origins[name]] = append(experiments[r.Origins[name]], name)
	}

	var runs []string
	for _, origin := range slices.Sorted(maps.Keys(experiments)) {
		if len(experiments) > 1 {
			origin += " (" + strings.Join(experiments[origin], ", ") + ")"
		}
		runs = append(runs, origin)
	}
	return strings.Join(runs, "; and ")
}

// render executes a template of page.tmpl.
func (r *results) render(name string) string {
	functions := template.FuncMap{
		// These return a value for each round,
		"at": r.at, "of": r.values, "rates": r.rates, "speedups": r.speedups, "speedupsOver": r.speedupsOver, "toUnvalidated": r.toUnvalidated,
		// which these turn into one number.
		"median": func(values []float64) string { return number(median(values)) },
		"worst":  func(values []float64) string { return number(worst(values)) },

		"origin": r.origin, "join": strings.Join, "table": r.table, "quotients": r.quotientTable,
		"networkTable": r.networkTable, "floorTable": r.floorTable, "branchTable": r.branchTable, "serializableTable": r.serializableTable,
	}

	var text strings.Builder
	check(template.Must(template.New("page").Funcs(functions).Parse(pageText)).ExecuteTemplate(&text, name, r))
	return strings.TrimSpace(text.String())
}

// pages are written by hand, except for their generated blocks.
var pages = []string{"reference/performance.md", "reference/benchmarks.md"}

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
		if len(own.Figures) > 0 {
			logf("the block %s is not renewed: it needs all of %s", name, experiments)
		}
		return block
	})
}

// writePages renews the pages and charts in the documentation directory.
func (r *results) writePages(docs string) error {
	return try(func() {
		for _, page := range pages {
			path := filepath.Join(docs, page)
			check(os.WriteFile(path, []byte(r.renew(string(must(os.ReadFile(path))))), 0o644))
		}

		if own, complete := r.within("overload-spring"); complete {
			check(os.WriteFile(filepath.Join(docs, overloadChart), []byte(drawOverload(own)), 0o644))
		}
		for _, c := range charts {
			if own, complete := r.within(c.experiments); complete {
				check(os.WriteFile(filepath.Join(docs, c.file), []byte(c.draw(own)), 0o644))
			}
		}
	})
}
