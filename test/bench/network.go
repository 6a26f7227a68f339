package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"time"
)

const (
	// networkCallers is the number of clients in the loads with contention.
	networkCallers = 4
	// concurrentCallers are enough for a commit to find another one in flight. With more, the processors would decide.
	concurrentCallers = 8
)

// networkLoad is a closed loop of one kind of transaction.
type networkLoad struct {
	name         string
	transaction  transaction
	callers      int
	accounts     uint64 // used in turn
	length       int    // of a round, in multiples of -duration
	allLanguages bool   // otherwise only Java runs it
}

const hotRow, concurrentTransfers = "hot row", "concurrent transfers"

var (
	roundTrips   = []time.Duration{time.Millisecond, 5 * time.Millisecond}
	networkLoads = []networkLoad{
		{name: string(checkout), transaction: checkout, callers: networkCallers, accounts: accounts, length: 2},
		{name: string(transfer), transaction: transfer, callers: 1, accounts: accounts, length: 1, allLanguages: true},
		{name: concurrentTransfers, transaction: transfer, callers: concurrentCallers, accounts: accounts, length: 1},
		{name: hotRow, transaction: transfer, callers: networkCallers, accounts: 1, length: 1},
	}
)

// over is the condition of a networkLoad.
func over(load string, roundTrip time.Duration) string {
	return fmt.Sprintf("%s, %d ms", load, roundTrip.Milliseconds())
}

// network compares Concordat with Narayana while a round trip between any two processes takes 1 ms or 5 ms. The
// loads are light, so that round trips and syncs decide rather than the processors.
func network(ctx context.Context, b *bench) {
	link := b.newLink(ctx)
	java, others := b.startNetworkApplications(ctx)
	all := slices.Concat(java, others)

	for _, a := range all {
		b.warmUpByCount(ctx, a, transfer)
	}
	for _, a := range java {
		b.warmUpByCount(ctx, a, checkout)
	}

	for round := range b.Rounds {
		for _, roundTrip := range roundTrips {
			b.turn(round)
			link.setRoundTrip(ctx, roundTrip, java[0].nodes())
			for _, load := range networkLoads {
				apps := java
				if load.allLanguages {
					apps = all
				}
				for _, i := range rand.Perm(len(apps)) {
					b.measureLatency(ctx, apps[i], load, over(load.name, roundTrip))
				}
			}
		}
	}

	link.setRoundTrip(ctx, 0, nil)
	auditTransfers(ctx, all...)
	auditCheckouts(ctx, java...)
}

// startNetworkApplications starts applications that share two databases. Each database has a server of its own, so that
// concurrent prepares do not wait for the same write-ahead log. A base has only the applications with Concordat.
func (b *bench) startNetworkApplications(ctx context.Context) (java, others []*application) {
	servers := [2]*server{b.postgres(), b.postgres()}
	c, dsns := b.newTestbed("network").startLedgersOn(ctx, servers, accounts)
	pools := b.openShop(ctx, servers[0], dsns)

	// With the optimizing compiler, each JVM would need a minute of warm-up.
	spring := b.newSpring(ctx, concurrentCallers, "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-Xmn128m")
	java = append(java, spring.startWithConcordat(ctx, c, pids(), dsns, pools))
	if b.Tree == here {
		for _, log := range b.narayanaLogs(ctx, servers[0]) {
			java = append(java, spring.startWithNarayana(ctx, log, pids(), dsns, pools, prepareConcurrently))
		}
	}
	return java, c.startLibraries(ctx, pids(), dsns, pools, networkCallers)
}

// warmUpByCount opens all connections of an application. It counts transactions rather than time, as a JIT compiler does.
func (b *bench) warmUpByCount(ctx context.Context, a *application, kind transaction) {
	const transactions = 500
	running := startLoad(ctx, a.running(kind, accounts), len(a.connections), 0)
	defer running.stop()
	until(ctx, a.name+" is warm", func(context.Context) (bool, error) { return running.answered(0, transactions), nil })
	running.stop()
	check(running.err)
	logf("%s: %s is warm for the %s", b.Tree, a.name, kind)
}

// measureLatency adds the figures of one round to the results. They include the transactions that end after the round,
// which on a hot row have waited longest.
func (b *bench) measureLatency(ctx context.Context, a *application, load networkLoad, condition string) {
	s := a.running(load.transaction, load.accounts)
	running := startLoad(ctx, s, load.callers, 0)
	defer running.stop()
	sleep(ctx, time.Duration(load.length)*b.Duration)
	until(ctx, "two transactions have committed", func(context.Context) (bool, error) { return running.answered(0, 2), nil })
	running.stop()
	check(errors.Join(running.err, ctx.Err()))
	s.drain(ctx)

	var latencies []float64
	for _, a := range running.answers {
		latencies = append(latencies, milliseconds(a.ended-a.due))
	}
	b.add(a.name, condition, p50, median(latencies))
	b.add(a.name, condition, longest, slices.Max(latencies))

	// A round has few commits, so the time between them is more exact than their number.
	if load.name == hotRow {
		gaps := len(running.answers) - 1
		b.add(a.name, condition, commitRate, float64(gaps)/(running.answers[gaps].ended-running.answers[0].ended).Seconds())
	}
}

// speedups returns, for each round, how many times as fast as Narayana's replicated log a system was. It compares
// throughput if the load has that figure, and otherwise median latency.
func (r *results) speedups(system, condition string) []float64 {
	if rates := r.values(system, condition, commitRate); len(rates) > 0 {
		return ratio(rates, r.values(withReplicatedLog, condition, commitRate))
	}
	return ratio(r.values(withReplicatedLog, condition, p50), r.values(system, condition, p50))
}

// networkTable shows the results of network in this tree.
func (r *results) networkTable() (table string) {
	for _, load := range networkLoads {
		for _, roundTrip := range roundTrips {
			condition := over(load.name, roundTrip)
			group := "**" + condition + "** "
			for _, system := range []string{withReplicatedLog, withDatabaseLog, withFileLog, withJava, withGo, withPython, withTypeScript} {
				latencies, speedups := r.values(system, condition, p50), r.speedups(system, condition)
				if len(speedups) == 0 {
					continue
				}
				speed := "1"
				if system != withReplicatedLog {
					speed = withConfidence(speedups)
				}
				table += fmt.Sprintf("| %s| %s | %s | %s | %s |\n", group, system, number(median(latencies)), number(worst(r.values(system, condition, longest))), speed)
				group = ""
			}
		}
	}
	if table == "" {
		return ""
	}

	return "| load | system | p50 ms | worst ms | speed relative to the replicated log (95 % confidence) |\n|---|---|---:|---:|---:|\n" + table + r.measuredRoundTrips()
}
