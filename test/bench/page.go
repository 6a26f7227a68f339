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

// before is the last commit without batched decisions and the leader's parallel write. Three goals refer to it.
const before = "04322b77"

// goal is what must hold for the median over the rounds.
type goal struct {
	what   string
	sign   string // ≥ or ≤
	limit  float64
	values []float64
}

func (g goal) verdict() string {
	if len(g.values) == 0 {
		return "not measured"
	}
	verdict := "**missed**"
	if m := median(g.values); g.sign == "≥" && m >= g.limit || g.sign == "≤" && m <= g.limit {
		verdict = "met"
	}
	if low, high := confidence(g.values); len(g.values) > 5 && low < g.limit && g.limit < high {
		verdict += ", within noise"
	}
	return verdict
}

func (r *results) at(system string, callers int, name string) []float64 {
	return r.values(system, clients(callers), name)
}

// only returns the values of a figure that is measured under one condition.
func (r *results) only(tree, name string) []float64 {
	for _, f := range r.conditions(name) {
		return r.valuesOf(tree, f.System, f.Condition, name)
	}
	return nil
}

// goals compare figures of the same round.
func (r *results) goals() (list []goal) {
	at := r.at
	atLeast := func(limit float64, what string, values []float64) {
		list = append(list, goal{what, "≥", limit, values})
	}
	atMost := func(limit float64, what string, values []float64) {
		list = append(list, goal{what, "≤", limit, values})
	}
	rates := func(a, b string, callers int) []float64 {
		return ratio(at(a, callers, perSecond), at(b, callers, perSecond))
	}
	sum := func(a, b float64) float64 { return a + b }
	atMost(0.5, "time to finish the backlog / that of "+before, ratio(r.only(here, untilDrained), r.only(before, untilDrained)))
	atMost(0.9, "p50 of concordat, 1 client / that of "+before, ratio(at("concordat", 1, p50), r.valuesOf(before, "concordat", clients(1), p50)))
	atMost(0.4, "CPU of three idle nodes / that of "+before, ratio(r.only(here, idleCPU), r.only(before, idleCPU)))
	atLeast(0.95, "submitted on MariaDB, 64 clients / 16 clients", ratio(at("mariadb-submitted", 64, perSecond), at("mariadb-submitted", 16, perSecond)))
	atLeast(0.25, "baseline / raft, 64 clients (otherwise the baseline is too slow to compare with)", rates("baseline", "raft", 64))
	atLeast(0.18, "baseline / raft, 256 clients", rates("baseline", "raft", 256))
	atLeast(1.5, "concordat / baseline, 64 clients", rates("concordat", "baseline", 64))
	atLeast(1.5, "concordat / baseline, 256 clients", rates("concordat", "baseline", 256))
	atMost(1.8, "p50 of concordat / (p50 of raft + p50 of grpc), 1 client", ratio(at("concordat", 1, p50), each(sum, at("raft", 1, p50), at("grpc", 1, p50))))
	atMost(3, "p99 / p50 of concordat, 64 clients", ratio(at("concordat", 64, p99), at("concordat", 64, p50)))
	atMost(250, "longest time without an answer, 64 clients, ms", at("concordat", 64, longestGap))
	atLeast(0.8, "submitted to a follower / submitted to the leader, 64 clients", rates("concordat-follower", "concordat", 64))
	atLeast(0.6, "KV participants / no-op participants, 64 clients", rates("concordat-kv", "concordat", 64))
	atLeast(0.5, "64 clients on 4 keys / 4 clients with a key each", ratio(at("concordat-kv-hot", 64, perSecond), at("concordat-kv-own", 4, perSecond)))
	atMost(100, "longest wait for one of 4 keys / median wait, 64 clients", ratio(at("concordat-kv-hot", 64, longest), at("concordat-kv-hot", 64, p50)))
	const interactive, steps = "postgres" + ownDatabases, "postgres" + inSteps
	atLeast(0.25, "interactive on PostgreSQL / the loop by hand in steps, 16 clients", rates(interactive, steps, 16))
	atLeast(0.32, "interactive on PostgreSQL / the loop by hand in steps, 64 clients", rates(interactive, steps, 64))
	atLeast(0.25, "interactive on MariaDB / the loop by hand in steps, 64 clients", rates("mariadb"+ownDatabases, "mariadb"+inSteps, 64))
	atLeast(0.5, "Spring with Concordat / with Narayana, 64 clients (the aim is 1)", rates(withConcordat, withNarayana, 64))
	atMost(11, "rows stay locked after the Spring application is killed, with Concordat and a timeout of 10 s, s", r.values(withConcordat, afterApplicationKill, untilUnlocked))
	atMost(1, "CPU of the nodes / CPU of the baseline's nodes, 64 clients", ratio(at("concordat", 64, nodeCPU), at("baseline", 64, nodeCPU)))
	atMost(4, "disk written per transaction and node, 64 clients, KiB", at("concordat", 64, diskWritten))
	for _, n := range []int{1, 64} {
		atLeast(0.9, "with TLS / without TLS, "+clients(n), rates(withTLS, withoutTLS, n))
		atMost(1.1, "p50 with TLS / p50 without TLS, "+clients(n), ratio(at(withTLS, n, p50), at(withoutTLS, n, p50)))
	}
	atMost(150, "failover time, ms", r.values("concordat", afterKill, untilAnswer))
	atMost(0.35, "failover time / etcd's failover time", ratio(r.values("concordat", afterKill, untilAnswer), r.values("etcd", afterKill, untilAnswer)))
	atMost(300, "leader killed until all transactions are finished, "+callersWait+", ms", r.only(here, untilSettled))
	atLeast(10, "opposite on postgres, commits a second", r.values(interactive, "opposite", commitRate))
	atMost(0, "opposite on postgres, failures", r.values(interactive, "opposite", failedTransactions))
	return append(list, r.contentionGoals()...)
}

// contentionGoals are those of the loads whose measured transactions cannot deadlock.
func (r *results) contentionGoals() (list []goal) {
	for _, db := range []string{"postgres", "mariadb"} {
		for _, load := range contendedLoads {
			if load.orders == 0 {
				continue
			}
			what := load.name + " on " + db
			toByHand := func(name string) []float64 {
				return ratio(r.values(db+ownDatabases, load.name, name), r.values(db+byHandInOrder, load.name, name))
			}
			if load.transfers == 0 {
				list = append(list, goal{what + " / by hand", "≥", 0.7, toByHand(commitRate)}, goal{what + ", p99 / that by hand", "≤", 2, toByHand(p99)})
			}

			failed := r.values(db+ownDatabases, load.name, failedTransactions)
			if len(failed) > 0 {
				failed = []float64{slices.Max(failed)} // a median would hide a round with failures
			}
			list = append(list, goal{what + ", failures in the worst round", "≤", 0, failed})
		}
	}
	return list
}

func measured(g goal) bool { return len(g.values) > 0 }

func (r *results) goalTable(show func(goal) bool) (table string) {
	for _, g := range r.goals() {
		if show(g) {
			table += fmt.Sprintf("| %s | %s %s | %s | %s |\n", g.what, g.sign, number(g.limit), spread(g.values), g.verdict())
		}
	}
	if table == "" {
		return ""
	}
	return "| what | goal | measured | |\n|---|---|---|---|\n" + table
}

func (r *results) loops() string {
	return r.table(perSecond, p50, p99, nodeCPU, otherCPU, diskWritten, memory)
}

// summary is what is printed after an experiment.
func (r *results) summary() string {
	tables := []string{r.loops(), r.table(commitRate, p99, failedTransactions), r.table(idleCPU), r.table(untilAnswer), r.table(untilSettled), r.table(untilDrained),
		r.table(roundTrips, syncs, p50), r.table(preparedAtKill, untilUnlocked, stillLocked), r.table(peakUnderLoad, peakAtRestart, untilRestarted), r.goalTable(measured), r.comparison()}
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
		"of":        func(system, condition, name string) string { return number(median(r.values(system, condition, name))) },
		"share":     func(a, b string) string { return number(median(ratio(r.at(a, 64, perSecond), r.at(b, 64, perSecond)))) },
		"condition": func(name string) string { return append(r.conditions(name), figure{})[0].Condition },
		"goals":     func() string { return r.goalTable(func(goal) bool { return true }) },
		"before":    func() string { return before }, "table": r.table, "loops": r.loops, "join": strings.Join,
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
	}
	if len(r.conditions(untilRestarted)) > 0 {
		retention = r.render("retention")
	}
	return os.WriteFile(path, []byte(page+retention), 0o644)
}
