package main

import (
	_ "embed"
	"fmt"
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
		{"Spring with Concordat / with Narayana, 1 client", r.rates(withConcordat, withNarayana, 1)},
		{"Spring with Concordat / with Narayana, 64 clients", r.rates(withConcordat, withNarayana, 64)},
		{"Spring with Concordat / with Narayana, ten reads", r.rates(withConcordat+withReads, withNarayana+withReads, requestCallers)},
	}

	for _, db := range []string{"postgres", "mariadb"} {
		list = append(list,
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
	}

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
	tables := []string{r.loops(), r.table(commitRate, p99, failedTransactions), r.table(requestsEach), r.table(idleCPU),
		r.table(openConnections, statementRate, writeRate, nodesShare, memory), r.table(untilAnswer), r.table(untilCommit, longestCall, failedCalls), r.table(untilSettled), r.table(untilDrained),
		r.table(commitsHeld, longestCall, failedCalls), r.table(roundTrips, syncs, p50), r.table(preparedAtKill, untilUnlocked, stillLocked), r.table(peakUnderLoad, peakAtRestart, untilRestarted), r.quotientTable(), r.comparison()}
	return strings.Join(slices.DeleteFunc(tables, func(t string) bool { return t == "" }), "\n")
}

//go:embed page.tmpl
var pageText string

// render returns a part of the page: "page" or "retention".
func (r *results) render(part string) string {
	var text strings.Builder
	check(template.Must(template.New("page").Funcs(template.FuncMap{
		"at": func(system string, callers int, name string) string {
			return number(median(r.at(system, callers, name)))
		},
		"of":    func(system, condition, name string) string { return number(median(r.values(system, condition, name))) },
		"share": func(a, b string) string { return number(median(r.rates(a, b, 64))) },
		"cost": func(a, b string) string { // the database's CPU for a request
			return number(median(ratio(r.at(a, requestCallers, otherCPU), r.at(b, requestCallers, otherCPU))))
		},
		"condition": func(name string) string { return append(r.conditions(name), figure{})[0].Condition },
		"quotients": r.quotientTable, "table": r.table, "loops": r.loops, "join": strings.Join,
	}).Parse(pageText)).ExecuteTemplate(&text, part, r))
	return text.String()
}

// writePage writes the parts of the page that have figures, and keeps the others.
func (r *results) writePage(path string) error {
	const heading = "## Retention and restart\n"
	old, _ := os.ReadFile(path) // there may be none
	page, retention, found := strings.Cut(string(old), heading)
	if found {
		retention = heading + retention
	}
	if slices.ContainsFunc(r.Figures, func(f figure) bool { return f.Experiment != "retention" }) {
		page = r.render("page")
		if err := os.WriteFile(strings.TrimSuffix(path, ".md")+".svg", []byte(r.chart()), 0o644); err != nil {
			return err
		}
	}
	if len(r.conditions(untilRestarted)) > 0 {
		retention = r.render("retention")
	}
	return os.WriteFile(path, []byte(page+retention), 0o644)
}
