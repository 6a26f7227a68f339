package main

import (
	"context"
	"database/sql"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/rpc/pb"
	concordat "github.com/concordat-tx/concordat/sdk/go"
)

const (
	pausesName = "pauses"
	// pauseLoad is the rate of each of the two kinds of transfers, and pauseCallers their number of callers.
	pauseLoad, pauseCallers = 50, 32
	// pausesPerRound is the number of pauses of each kind in a round.
	pausesPerRound = 5

	commitsHeld = "ms that commits are held"
)

// pauses measures for how long a report, a restore point and a dump hold commits back, and whether transfers between
// PostgreSQL and MariaDB fail meanwhile.
func pauses(ctx context.Context, b *bench) {
	servers := [2]*server{b.postgres(), b.mariaDB(ctx, "--log-bin=changes", "--sync-binlog=1")}
	cfg := localcluster.Config{Participants: ledgers[:], Databases: map[string]localcluster.Database{}}
	var pools [2]*sql.DB
	for i, db := range servers {
		dsn := db.createLedger(ctx)
		cfg.Databases[ledgers[i]] = localcluster.Database{Kind: db.agent, DSN: dsn}
		pools[i] = must(sql.Open(db.driver, dsn))
		b.atEnd(pools[i].Close)
		pools[i].SetMaxIdleConns(sessions)
	}
	bed := b.newTestbed(pausesName)
	bed.agentsInNodes = true
	c := bed.startCluster(ctx, cfg)
	transfers := c.mixedTransfers(servers, pools)

	kinds := []struct {
		name string
		take func() (heldSeconds float64)
	}{
		{"report", func() float64 { return c.report(ctx, pools) }},
		{"restore point", func() float64 {
			return must(c.atLeader()[0].CreatePoint(ctx, &pb.CreatePointRequest{LimitMs: 5000})).GetHeldSeconds()
		}},
		{"dump", func() float64 { return c.dump(ctx) }},
	}

	condition := fmt.Sprint(2*pauseLoad, " transfers a second")
	for range b.Rounds {
		for _, kind := range kinds {
			var held []float64
			l := startLoad(ctx, transfers, pauseCallers, 2*pauseLoad)
			for range pausesPerRound {
				sleep(ctx, b.Warmup)
				held = append(held, 1000*kind.take())
			}
			l.stop()

			b.add(kind.name, condition, commitsHeld, median(held))
			b.add(kind.name, condition, longestCall, milliseconds(l.longestCall()))
			b.add(kind.name, condition, failedCalls, float64(l.failures))
		}
	}
}

// mixedTransfers returns a system whose transfers are interactive and submitted in turn.
func (c *cluster) mixedTransfers(servers [2]*server, pools [2]*sql.DB) *system {
	s := c.system(pausesName, c.atLeader, pids(), func(_ int, number uint64) []*pb.Branch {
		return []*pb.Branch{{Participant: ledgers[0], Payload: servers[0].payload(0, number)}, {Participant: ledgers[1], Payload: servers[1].payload(1, number)}}
	})

	submit := s.do
	client := c.library(c.Nodes...)
	wrapped := [2]*sql.DB{concordat.WrapDB(pools[0]), concordat.WrapDB(pools[1])}
	s.do = func(ctx context.Context, caller int, number uint64) error {
		if number%2 == 0 {
			return submit(ctx, caller, number)
		}
		_, err := client.Transaction(ctx, func(ctx context.Context) error {
			return inOrder(func(i int) error {
				_, err := wrapped[i].ExecContext(ctx, work[i]+servers[i].parameter, number%accounts)
				return err
			})
		}, withRetries)
		return err
	}
	return s
}

// report reads both ledgers as docs/guides/reports.md does, and checks that they agree.
func (c *cluster) report(ctx context.Context, pools [2]*sql.DB) (heldSeconds float64) {
	begin := [2]string{"BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1", "START TRANSACTION WITH CONSISTENT SNAPSHOT"}
	var conns [2]*sql.Conn
	for i, pool := range pools {
		conns[i] = must(pool.Conn(ctx))
		defer conns[i].Close()
	}

	pause := must(c.atLeader()[0].Pause(ctx, &pb.PauseRequest{Participants: ledgers[:], LimitMs: 5000}))
	for i, conn := range conns {
		must(conn.ExecContext(ctx, begin[i]))
	}
	resumed := must(c.atLeader()[0].Resume(ctx, &pb.ResumeRequest{Token: pause.GetToken()}))

	var sums [2]int64
	for i, conn := range conns {
		check(conn.QueryRowContext(ctx, "SELECT sum(balance) FROM acct").Scan(&sums[i]))
		must(conn.ExecContext(ctx, "ROLLBACK"))
	}
	if sums[0] != -sums[1] {
		check(fmt.Errorf("a report has the balances %d", sums))
	}
	return resumed.GetHeldSeconds()
}

// dump runs 'concordat dump', and deletes its files.
func (c *cluster) dump(ctx context.Context) (heldSeconds float64) {
	dir := filepath.Join(c.bed.dir, "dump")
	defer os.RemoveAll(dir)
	must(output(ctx, "", c.bed.Binary, "dump", dir, "--databases-file", c.Nodes[0].DatabasesFile, "--limit", "5s",
		"--nodes", c.Nodes[c.leader].RPC, "--credentials", string(c.Credentials)))

	var manifest struct {
		HeldSeconds float64 `json:"held_seconds"`
	}
	check(json.Unmarshal(must(os.ReadFile(filepath.Join(dir, "manifest.json"))), &manifest))
	return manifest.HeldSeconds
}
