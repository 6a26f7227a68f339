package main

import (
	_ "embed"
	"errors"
	"fmt"
	"maps"
	"os"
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
		{"concordat / baseline, 64 clients", r.rates("concordat", "baseline", 64)},
		{"concordat / baseline, 256 clients", r.rates("concordat", "baseline", 256)},
		{"submitted to a follower / to the leader, 64 clients", r.rates("concordat-follower", "concordat", 64)},
		{"with TLS / without TLS, 64 clients", r.rates(withTLS, withoutTLS, 64)},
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

		for _, system := range []string{db + ownDatabases, db + "-submitted"} {
			list = append(list, quotient{system + agentsInNodes + " / separate agents, 64 clients", r.rates(system+agentsInNodes, system+separateAgents, 64)})
		}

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

func (r *results) loops() string {
	return r.table(perSecond, p50, p99, nodeCPU, otherCPU, diskWritten, memory)
}

// summary is what is printed after an experiment.
func (r *results) summary() string {
	tables := []string{r.loops(), r.branchTable(), r.serializableTable(), r.table(commitRate, p99, failedTransactions), r.table(requestsEach), r.table(idleCPU),
		r.table(openConnections, statementRate, writeRate, nodesShare, memory), r.table(untilAnswer), r.table(untilCommit, longestCall, failedCalls), r.table(untilSettled), r.table(untilDrained),
		r.table(commitsHeld, longestCall, failedCalls), r.table(roundTrips, syncs, p50), r.table(preparedAtKill, untilUnlocked, stillLocked), r.table(peakUnderLoad, peakAtRestart, untilRestarted), r.quotientTable(), r.comparison()}
	return strings.Join(slices.DeleteFunc(tables, func(t string) bool { return t == "" }), "\n")
}

//go:embed page.tmpl
var pageText string

// within returns the results of a part's experiments.
func (r *results) within(p part) *results {
	own := &results{Origins: map[string]string{}, Programs: r.Programs}
	for _, f := range r.Figures {
		if slices.ContainsFunc(p.experiments, func(e experiment) bool { return e.name == f.Experiment }) {
			own.Figures, own.Origins[f.Experiment] = append(own.Figures, f), r.Origins[f.Experiment]
		}
	}
	return own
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

// beside shows the median of a system's figure and, unless it is the reference itself, its ratio to that of the reference.
func (r *results) beside(system, reference string, callers int, name string) string {
	values := r.at(system, callers, name)
	if system == reference {
		return number(median(values))
	}
	return fmt.Sprintf("%s (%.2f)", number(median(values)), median(ratio(values, r.at(reference, callers, name))))
}

// render returns a part of the page.
func (r *results) render(p part) string {
	r = r.within(p)
	var text strings.Builder
	check(template.Must(template.New("page").Funcs(template.FuncMap{
		"at": func(system string, callers int, name string) string {
			return number(median(r.at(system, callers, name)))
		},
		"of":    func(system, condition, name string) string { return number(median(r.values(system, condition, name))) },
		"share": func(a, b string) string { return number(median(r.rates(a, b, 64))) },
		// These two return two cells of a row each.
		"latency": func(system, reference string) string {
			return r.beside(system, reference, 1, p50) + " | " + number(median(r.at(system, 1, p99)))
		},
		"load": func(system, reference string) string {
			return r.beside(system, reference, usualCallers, perSecond) + " | " + r.beside(system, reference, usualCallers, otherCPU)
		},
		"condition": func(name string) string { return append(r.conditions(name), figure{})[0].Condition },
		"origin":    r.origin, "quotients": r.quotientTable, "table": r.table, "loops": r.loops, "branches": r.branchTable, "join": strings.Join,
		"serializableTable": r.serializableTable,
	}).Parse(pageText)).ExecuteTemplate(&text, p.name, r))
	return p.heading + text.String()
}

// writePage writes each part of the page for which all experiments have figures, and keeps the others.
func (r *results) writePage(path string) (err error) {
	old, _ := os.ReadFile(path) // there may be none
	before, page := string(old), ""
	for _, p := range slices.Backward(parts) {
		text := ""
		if start := strings.Index(before, p.heading); start >= 0 {
			before, text = before[:start], before[start:]
		}

		switch measured := len(r.within(p).Origins); {
		case measured == len(p.experiments):
			text = r.render(p)
			if p.name == "cost" {
				err = os.WriteFile(strings.TrimSuffix(path, ".md")+".svg", []byte(r.chart()), 0o644)
			}
		case measured > 0:
			logf("the part %s of the page is not renewed: only %d of its %d experiments have figures", p.name, measured, len(p.experiments))
		}
		page = text + page
	}
	return errors.Join(err, os.WriteFile(path, []byte(page), 0o644))
}
