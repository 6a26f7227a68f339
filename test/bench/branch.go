package main

import (
	"context"
	"database/sql"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"net/http/httptest"
	"time"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/rpc/auth"
	concordat "github.com/concordat-tx/concordat/sdk/go"
)

// The systems of branchCost; their names begin with that of the server.
const branchByHand, plainBranch, branchWithSetting = "-branch-by-hand", "-branch", "-branch, one listed setting"

// The machine's speed changes within a second. So the systems of branchCost take turns in many short rounds, and each
// is compared with by hand in the same round.
const (
	branchRoundLength = 50 * time.Millisecond
	maxBranchRounds   = 100
)

// branchCost measures the database's processor time for a branch with one UPDATE, as sdk/go sends it, against two-phase
// commit by hand. No node and no agent runs meanwhile, so the figure changes only with the library and the routines.
func branchCost(ctx context.Context, b *bench, db *server) {
	c, dsns := b.newTestbed("branch").startLedgers(ctx, db)
	check(c.Close()) // it was needed only to admit the databases
	pools, client := b.openPools(db, dsns), c.bed.clientWithoutCluster()

	branchIn := func(name string, pool *sql.DB) *system {
		wrapped := concordat.WrapDB(pool)
		return &system{name: db.name + name, do: func(ctx context.Context, _ int, number uint64) error {
			_, err := client.Transaction(ctx, func(ctx context.Context) error { return db.update(ctx, wrapped, 0, number) })
			return err
		}}
	}
	byHand := &system{name: db.name + branchByHand, do: func(ctx context.Context, _ int, number uint64) error {
		return db.commitByHand(ctx, pools[:1], number, onlyFirst, func(i int, conn *sql.Conn) error { return db.update(ctx, conn, i, number) })
	}}
	systems := []*system{byHand, branchIn(plainBranch, pools[0])}
	if db.listSetting != nil {
		check(db.listSetting(ctx, dsns[1]))
		systems = append(systems, branchIn(branchWithSetting, pools[1]))
	}

	for _, s := range systems {
		b.warmUp(ctx, s, usualCallers, 2*b.Warmup)
	}
	for round := range min(10*b.Rounds, maxBranchRounds) {
		b.turn(round)
		processes, cpu := db.processes(), map[*system]float64{}
		for _, i := range rand.Perm(len(systems)) {
			cpu[systems[i]] = cpuOfOperation(ctx, systems[i], processes, min(b.Duration, branchRoundLength))
		}

		for _, s := range systems {
			b.add(s.name, withoutCluster, branchCPU, cpu[s])
			if s != byHand {
				b.add(s.name, withoutCluster, timesByHand, cpu[s]/cpu[byHand])
			}
		}
	}
}

// clientWithoutCluster returns a client of a server that decides COMMIT for every transaction, and keeps no log.
// The library then commits its own branches, with the same statements as after the answer of a cluster.
func (bed *testbed) clientWithoutCluster() *concordat.Client {
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		answer := `{"outcome": "COMMIT"}`
		if r.URL.Path == "/v1/cluster" {
			answer = `{"ready": true, "cluster_id": "none"}`
		}
		_, _ = io.WriteString(w, answer) // the client reports a failure
	}))
	client := must(concordat.NewClient(concordat.Config{Nodes: []string{server.URL}, Credentials: localcluster.CredentialsIn(bed.dir).File(auth.Admin)}))
	bed.atEnd(func() error { client.Close(); server.Close(); return nil })
	return client
}

// cpuOfOperation runs a closed loop for d, and returns the processor time of the processes for one operation, in
// microseconds. It reads their clocks while no operation is in flight, so that even a short loop is measured exactly.
func cpuOfOperation(ctx context.Context, s *system, processes []int, d time.Duration) float64 {
	before := processorTime(processes)
	l := startLoad(ctx, s, usualCallers, 0)
	defer l.stop()
	sleep(ctx, d)
	until(ctx, "a caller gets an answer", func(context.Context) (bool, error) { return l.answered(0, 1), nil })
	l.stop()
	check(l.err)

	return 1e6 * (processorTime(processes) - before).Seconds() / float64(len(l.answers))
}

// branchTable shows the results of branchCost in this tree.
func (r *results) branchTable() (table string) {
	for _, f := range r.conditions(timesByHand) {
		if f.Tree != here {
			continue
		}
		ratios := r.values(f.System, withoutCluster, timesByHand)
		low, high := confidence(ratios)
		cpu := median(r.values(f.System, withoutCluster, branchCPU))
		table += fmt.Sprintf("| %s | %s | %.2f (%.2f–%.2f) |\n", f.System, number(cpu), median(ratios), low, high)
	}
	if table == "" {
		return ""
	}
	return fmt.Sprintf("| system | %s | %s (95 %% confidence) |\n|---|---:|---:|\n%s", branchCPU, timesByHand, table)
}
