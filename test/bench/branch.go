package main

import (
	"context"
	"database/sql"
	"encoding/json"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"net/http/httptest"
	"time"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/internal/receipt"
	"github.com/concordat-tx/concordat/rpc/auth"
	concordat "github.com/concordat-tx/concordat/sdk/go"
)

// The systems of branchCost; their names begin with that of the server.
const (
	branchByHand, plainBranch, branchWithSetting = ", by hand", ", one UPDATE", ", one UPDATE and a listed setting"
	localRead, readOnlyBranch                    = ", local read", ", one SELECT"
)

// The machine's speed changes within a second. So the systems of branchCost take turns in many short rounds, and each
// is compared with its reference in the same round.
const (
	branchRoundLength = 50 * time.Millisecond
	branchRoundsEach  = 5 // of -rounds
)

// branchCost measures the database's processor time for a branch with one UPDATE, as sdk/go sends it, against two-phase
// commit by hand, and for a branch with one SELECT against a local transaction. No node and no agent runs meanwhile, so
// the figures change only with the library and the routines.
func branchCost(ctx context.Context, b *bench, db *server) {
	c, dsns := b.newTestbed("branch").startLedgers(ctx, db)
	check(c.Close()) // it was needed only to admit the databases
	pools := b.openPools(db, dsns)
	client := c.bed.clientWithoutCluster(pools[0])
	if db.agent == "postgres" {
		outwaitRestartCheck(ctx, pools[0])
	}

	branchIn := func(name string, wrapped *sql.DB) *system {
		return &system{name: db.name + name, do: func(ctx context.Context, _ int, number uint64) error {
			_, err := client.Transaction(ctx, func(ctx context.Context) error { return db.update(ctx, wrapped, 0, number) })
			return err
		}}
	}
	handWritten := &system{name: db.name + branchByHand, do: func(ctx context.Context, _ int, number uint64) error {
		return db.commitByHand(ctx, pools[:1], number, onlyFirst, func(i int, conn *sql.Conn) error { return db.update(ctx, conn, i, number) })
	}}
	wrapped := concordat.WrapDB(pools[0])
	readOnly := &system{name: db.name + readOnlyBranch, do: func(ctx context.Context, _ int, number uint64) error {
		_, err := client.Transaction(ctx, func(ctx context.Context) error { return db.read(ctx, wrapped, number) })
		return err
	}}
	readLocally := &system{name: db.name + localRead, do: func(ctx context.Context, _ int, number uint64) error {
		return inLocalTransaction(ctx, pools[0], func(tx *sql.Tx) error { return db.read(ctx, tx, number) })
	}}

	branches := []*system{branchIn(plainBranch, wrapped), readOnly}
	if db.listSetting != nil {
		check(db.listSetting(ctx, dsns[1]))
		branches = append(branches, branchIn(branchWithSetting, concordat.WrapDB(pools[1])))
	}
	systems := append([]*system{handWritten, readLocally}, branches...)

	for _, s := range systems {
		b.warmUp(ctx, s, usualCallers, 4*b.Warmup)
	}
	for round := range branchRoundsEach * b.Rounds {
		b.turn(round)
		processes := db.processes()
		cpu := map[*system]float64{}
		for _, i := range rand.Perm(len(systems)) {
			cpu[systems[i]] = cpuOfOperations(ctx, systems[i], processes, min(b.Duration, branchRoundLength))
		}

		for _, s := range branches {
			reference := handWritten
			if s == readOnly {
				reference = readLocally
			}
			b.add(s.name, withoutCluster, otherCPU, cpu[s])
			b.add(s.name, withoutCluster, timesReference, cpu[s]/cpu[reference])
		}
	}
}

// clientWithoutCluster returns a client of a server that decides COMMIT for every transaction, and keeps no log.
// The library then commits its own branches, with the same statements as after the answer of a cluster. On MySQL it leaves
// that to the agent, whose part the server plays on the pool.
func (bed *testbed) clientWithoutCluster(pool *sql.DB) *concordat.Client {
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		answer := `{"outcome": "COMMIT"}`
		if r.URL.Path == "/v1/cluster" {
			answer = `{"ready": true, "cluster_id": "none"}`
		} else if err := try(func() { commitHandedOver(r, pool) }); err != nil {
			http.Error(w, err.Error(), http.StatusBadRequest)
			return
		}
		_, _ = io.WriteString(w, answer) // the client reports a failure
	}))
	client := must(concordat.NewClient(concordat.Config{Nodes: []string{server.URL}, Credentials: localcluster.CredentialsIn(bed.dir).File(auth.Admin)}))
	bed.atEnd(func() error { client.Close(); server.Close(); return nil })
	return client
}

// commitHandedOver commits the XA branches that a request leaves to the agents.
func commitHandedOver(r *http.Request, pool *sql.DB) {
	var request struct{ Receipts []string }
	check(json.NewDecoder(r.Body).Decode(&request))
	for _, text := range request.Receipts {
		_, branch, err := receipt.Parse("receipts", text)
		check(err)
		gtrid, bqual := branch.XID()
		must(pool.ExecContext(r.Context(), fmt.Sprintf("XA COMMIT '%s','%s'", gtrid, bqual)))
	}
}

// outwaitRestartCheck waits until PostgreSQL has run for 15 s. Until then, each begin checks that the server is admitted.
func outwaitRestartCheck(ctx context.Context, pool *sql.DB) {
	until(ctx, "the server's start is over", func(ctx context.Context) (isOver bool, err error) {
		err = pool.QueryRowContext(ctx, "SELECT now() - pg_postmaster_start_time() > interval '15 s'").Scan(&isOver)
		return isOver, err
	})
}

// cpuOfOperations runs a closed loop for at least d, and returns the processor time of the processes for
// one, in microseconds. It reads their clocks while no operation is in flight, so that even a short loop is measured exactly.
func cpuOfOperations(ctx context.Context, s *system, processes []int, d time.Duration) float64 {
	before := processorTime(processes)
	l := startLoad(ctx, s, usualCallers, 0)
	defer l.stop()
	sleep(ctx, d)
	until(ctx, "the callers get their answers", func(context.Context) (bool, error) { return l.answered(0, 1), nil })
	l.stop()
	check(l.err)

	return 1e6 * (processorTime(processes) - before).Seconds() / float64(len(l.answers))
}

// branchTable shows the results of branchCost in this tree.
func (r *results) branchTable() (table string) {
	for _, f := range r.conditions(timesReference) {
		if f.Tree != here {
			continue
		}
		ratios := r.values(f.System, withoutCluster, timesReference)
		cpu := median(r.values(f.System, withoutCluster, otherCPU))
		table += fmt.Sprintf("| %s | %s | %s |\n", f.System, number(cpu), withConfidence(ratios))
	}
	if table == "" {
		return ""
	}
	return fmt.Sprintf("| system | %s | %s (95 %% confidence) |\n|---|---:|---:|\n%s", otherCPU, timesReference, table)
}
