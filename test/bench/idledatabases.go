package main

import (
	"context"
	"fmt"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/test/support/dbserver"
)

const (
	idleDatabasesName = "idle-databases"

	// The agents' slowest loops take turns, and their pools need some seconds to close what the start has opened. So this
	// experiment waits and measures for so many times -duration.
	idleSettling, idleRound = 30, 10
)

// sqlIdleLoad selects what the agents have done to a PostgreSQL server so far: their statements, their open connections,
// and the next transaction id, which every write takes.
const sqlIdleLoad = `SELECT
	(SELECT coalesce(sum(calls), 0)::float8 FROM pg_stat_statements WHERE dbid <> (SELECT oid FROM pg_database WHERE datname = current_database())),
	(SELECT count(*)::float8 FROM pg_stat_activity WHERE application_name LIKE 'concordat:%'),
	pg_snapshot_xmax(pg_current_snapshot())::text::float8`

// idleDatabases measures what many databases without transactions cost their PostgreSQL server, and the three nodes
// that run their agents. Meanwhile two other participants commit once a second, so the cluster itself is not at rest.
func idleDatabases(ctx context.Context, b *bench) {
	server := must(dbserver.StartPostgres(map[string]string{
		"shared_preload_libraries": "pg_stat_statements",
		"max_connections":          fmt.Sprint(50 + 25*b.Databases), // so many that the limit cannot hide a regression
	}))
	b.atEnd(server.Close)
	observer := must(pgx.Connect(ctx, server.AdminDSN("postgres")))
	b.atEnd(func() error { return observer.Close(context.Background()) })
	must(observer.Exec(ctx, "CREATE EXTENSION pg_stat_statements"))

	cfg := localcluster.Config{Databases: map[string]localcluster.Database{}}
	for i := range b.Databases {
		name := fmt.Sprint("tenant-", i+1)
		db := must(server.NewDatabase(ctx))
		cfg.Participants = append(cfg.Participants, name)
		cfg.Databases[name] = localcluster.Database{Kind: "postgres", DSN: server.DSN(db, db)}
	}
	bed := b.newTestbed(idleDatabasesName)
	bed.agentsInNodes = true
	c := bed.startCluster(ctx, cfg)
	s := c.system("postgres", c.atLeader, server.Processes, noopBranches(noopPair, payloadBytes))
	c.startNoopPair(ctx)
	c.awaitHealthy(ctx)

	others := startLoad(ctx, s, 1, 1)
	defer others.stop()
	sleep(ctx, idleSettling*b.Duration)

	type sample struct {
		at                              time.Time
		usage                           usage
		statements, connections, writes float64
	}
	take := func() (now sample) {
		check(observer.QueryRow(ctx, sqlIdleLoad).Scan(&now.statements, &now.connections, &now.writes))
		now.at = time.Now()
		now.usage = usageOf(s)
		return now
	}

	condition := fmt.Sprint(b.Databases, " idle databases")
	for range b.Rounds {
		before := take()
		sleep(ctx, idleRound*b.Duration)
		after := take()

		seconds := after.at.Sub(before.at).Seconds()
		b.add(s.name, condition, openConnections, after.connections)
		b.add(s.name, condition, statementRate, (after.statements-before.statements)/seconds)
		b.add(s.name, condition, writeRate, (after.writes-before.writes)/seconds)
		b.add(s.name, condition, nodesShare, 100*(after.usage.nodes-before.usage.nodes).Seconds()/seconds)
		b.add(s.name, condition, memory, after.usage.memory/mebibyte)
	}
}
