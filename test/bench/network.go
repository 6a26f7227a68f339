package main

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/concordat-tx/concordat/internal/localcluster"
	concordat "github.com/concordat-tx/concordat/sdk/go"
	"github.com/concordat-tx/concordat/test/support/dbserver"
)

const (
	networkDatabases, hotRowCallers = 4, 4

	withGo = "go-concordat"

	// The conditions of network that the chart shows.
	nearTwoDatabases = "1 ms, 1 client, 2 databases"
	farTwoDatabases  = "5 ms, 1 client, 2 databases"
)

// networkLoad is a closed loop of transfers, each with one UPDATE in each of the first databases.
type networkLoad struct {
	name               string
	roundTrip          time.Duration
	callers, databases int
	accounts           uint64 // used in turn
}

var networkLoads = []networkLoad{
	{name: nearTwoDatabases, roundTrip: time.Millisecond, callers: 1, databases: 2, accounts: accounts},
	{name: "1 ms, 1 client, 4 databases", roundTrip: time.Millisecond, callers: 1, databases: 4, accounts: accounts},
	{name: "1 ms, 4 clients, hot row", roundTrip: time.Millisecond, callers: hotRowCallers, databases: 2, accounts: 1},
	{name: farTwoDatabases, roundTrip: 5 * time.Millisecond, callers: 1, databases: 2, accounts: accounts},
	{name: "5 ms, 4 clients, hot row", roundTrip: 5 * time.Millisecond, callers: hotRowCallers, databases: 2, accounts: 1},
}

// networkClient is an application that can run a networkLoad.
type networkClient struct {
	name     string
	transfer func(ctx context.Context, caller int, t transferRequest) error
}

// networkLedgers are the databases that all systems of network share. Each has a server of its own, so that
// concurrent prepares do not wait for the same write-ahead log.
type networkLedgers struct {
	*cluster
	servers []*server
	dsns    []string
	pools   []*sql.DB
	commits [networkDatabases]atomic.Int64 // that the applications have reported, by database
}

// network compares Concordat with Narayana while a round trip between any two processes takes 1 ms or 5 ms. The
// loads are light, so that round trips and syncs decide rather than the processors.
func network(ctx context.Context, b *bench) {
	delay := delayLoopback(ctx)
	roundTrip := b.startEcho()
	l := b.startNetworkLedgers(ctx)
	clients := l.startClients(ctx)
	for _, client := range clients {
		l.warmUp(ctx, client)
	}

	// The machine's speed drifts, so the rounds are short and many.
	for round := range 2 * b.Rounds {
		for _, load := range networkLoads {
			b.turn(round)
			b.calibrate(delay, roundTrip, load.roundTrip)
			for _, i := range rand.Perm(len(clients)) {
				l.measureRound(ctx, load, clients[i], b.Duration/3)
			}
		}
	}
	l.audit(ctx)
}

func (b *bench) startNetworkLedgers(ctx context.Context) *networkLedgers {
	l := new(networkLedgers)
	cfg := localcluster.Config{Databases: map[string]localcluster.Database{}}
	for i := range networkDatabases {
		db := b.postgres()
		name := fmt.Sprint("ledger-", i+1)
		dsn := db.createLedger(ctx)
		l.servers = append(l.servers, db)
		l.dsns = append(l.dsns, dsn)
		l.pools = append(l.pools, b.openPool(db, dsn))

		cfg.Participants = append(cfg.Participants, name)
		cfg.Databases[name] = localcluster.Database{Kind: db.agent, DSN: dsn}
	}

	l.cluster = b.newTestbed("network").startCluster(ctx, cfg)
	return l
}

// startClients starts the applications. A base has only those with Concordat.
func (l *networkLedgers) startClients(ctx context.Context) []networkClient {
	clients := []networkClient{l.goClient()}
	start := func(name string, command []string) {
		a := l.bed.startApplication(ctx, &system{name: name}, [2]*sql.DB(l.pools), hotRowCallers, command, l.environment())
		clients = append(clients, networkClient{name, a.transfer})
	}
	start(withPython, append(l.bed.pythonCommand(ctx, "transfer.py"), l.dsns...))
	start(withTypeScript, append(l.bed.typeScriptCommand(ctx, "transfer.mjs"), l.dsns...))

	spring := l.bed.newSpring(ctx, hotRowCallers)
	start(withConcordat, spring.command(l.dsns, quickStart(concordatProfile)...))
	if l.bed.Tree != here {
		return clients
	}

	newStore := func() string { return jdbcStore(must(l.servers[0].create(ctx))) }
	start(withJDBCStore, spring.command(l.dsns, spring.narayana(withJDBCStore, quickStart(newStore())...)...))
	start(withTunedJDBCStore, spring.tunedNarayana(withTunedJDBCStore, l.dsns, quickStart(newStore())...))
	start(withReplicatedStore, spring.tunedNarayana(withReplicatedStore, l.dsns, quickStart(jdbcStore(l.bed.replicatedDatabase(ctx)))...))
	start(withTunedFileStore, spring.tunedNarayana(withTunedFileStore, l.dsns, quickStart()...))
	return clients
}

// replicatedDatabase returns the DSN of a database on a new server, whose commits wait for a synchronous standby.
func (b *bench) replicatedDatabase(ctx context.Context) string {
	primary := must(dbserver.StartPostgres(nil))
	b.atEnd(primary.Close)
	name := must(primary.NewEmptyDatabase(ctx))
	b.atEnd(must(primary.Standby(ctx)).Close)

	admin := must(sql.Open("pgx", primary.AdminDSN(name)))
	defer admin.Close()
	// CHECKPOINT returns when the checkpointer, which turns the waiting on, has read the setting.
	for _, statement := range []string{"ALTER SYSTEM SET synchronous_standby_names = '*'", "SELECT pg_reload_conf()", "CHECKPOINT"} {
		must(admin.ExecContext(ctx, statement))
	}
	until(ctx, "the standby is synchronous", func(ctx context.Context) (synchronous bool, err error) {
		err = admin.QueryRowContext(ctx, "SELECT sync_state = 'sync' FROM pg_stat_replication").Scan(&synchronous)
		return synchronous, err
	})
	return primary.DSN(name, name)
}

func (l *networkLedgers) goClient() networkClient {
	client := l.library(l.Nodes...)
	var wrapped []*sql.DB
	for _, pool := range l.pools {
		wrapped = append(wrapped, concordat.WrapDB(pool))
	}

	return networkClient{withGo, func(ctx context.Context, _ int, t transferRequest) error {
		_, err := client.Transaction(ctx, func(ctx context.Context) error {
			for i, pool := range wrapped[:t.databases] {
				if err := l.servers[i].update(ctx, pool, i%2, t.account); err != nil {
					return err
				}
			}
			return nil
		}, withRetries)
		return err
	}}
}

// under returns the system in which a client runs a load. It counts the commits for the audit.
func (l *networkLedgers) under(load networkLoad, client networkClient) *system {
	return &system{name: client.name, unfinished: l.unfinished, do: func(ctx context.Context, caller int, number uint64) error {
		if err := client.transfer(ctx, caller, transferRequest{account: number % load.accounts, databases: load.databases}); err != nil {
			return fmt.Errorf("%s: %w", client.name, err)
		}
		for i := range load.databases {
			l.commits[i].Add(1)
		}
		return nil
	}}
}

// warmUp opens all connections of a client. It counts transfers rather than time, because a JIT compiler does too.
func (l *networkLedgers) warmUp(ctx context.Context, client networkClient) {
	transfers := 500
	if client.name == withGo || client.name == withPython {
		transfers = 50
	}

	load := networkLoad{callers: hotRowCallers, databases: networkDatabases, accounts: accounts}
	running := startLoad(ctx, l.under(load, client), load.callers, 0)
	defer running.stop()
	until(ctx, client.name+" is warm", func(context.Context) (bool, error) { return running.answered(0, transfers), nil })
	running.stop()
	check(running.err)
	logf("%s: %s is warm", l.bed.Tree, client.name)
}

// measureRound adds the figures of one round to the results. They include the transfers that end after d, which on a
// hot row have waited longest.
func (l *networkLedgers) measureRound(ctx context.Context, load networkLoad, client networkClient, d time.Duration) {
	s := l.under(load, client)
	running := startLoad(ctx, s, load.callers, 0)
	defer running.stop()
	sleep(ctx, d)
	until(ctx, "two transfers have committed", func(context.Context) (bool, error) { return running.answered(0, 2), nil })
	running.stop()
	check(errors.Join(running.err, ctx.Err()))
	s.drain(ctx)

	var latencies []float64
	for _, a := range running.answers {
		latencies = append(latencies, milliseconds(a.ended-a.due))
	}
	l.bed.add(s.name, load.name, p50, median(latencies))
	l.bed.add(s.name, load.name, longest, slices.Max(latencies))

	// A round has few commits, so the time between them is more exact than their number within d.
	gaps := len(running.answers) - 1
	l.bed.add(s.name, load.name, commitRate, float64(gaps)/(running.answers[gaps].ended-running.answers[0].ended).Seconds())
}

// audit checks that each database has exactly the transfers that the applications have reported.
func (l *networkLedgers) audit(ctx context.Context) {
	for i, pool := range l.pools {
		var moved int64
		check(pool.QueryRowContext(ctx, "SELECT abs(sum(balance)) FROM acct").Scan(&moved))
		if reported := l.commits[i].Load(); moved != reported {
			check(fmt.Errorf("database %d has %d transfers, but the applications have reported %d", i+1, moved, reported))
		}
	}
	logf("%s: the databases have exactly the %d reported transfers", l.bed.Tree, l.commits[0].Load())
}

// speedups returns, for each round, how many times as fast as Narayana's tuned JDBC store a system was.
func (r *results) speedups(system, load string) []float64 {
	return r.speedupsOver(withTunedJDBCStore, system, load)
}

// speedupsOver is speedups for any reference. It compares throughput on the hot row, and otherwise median latency.
func (r *results) speedupsOver(reference, system, load string) []float64 {
	if strings.HasSuffix(load, "hot row") {
		return ratio(r.values(system, load, commitRate), r.values(reference, load, commitRate))
	}
	return ratio(r.values(reference, load, p50), r.values(system, load, p50))
}

// networkTable shows the results of network in this tree.
func (r *results) networkTable() string {
	if len(r.speedups(withConcordat, nearTwoDatabases)) == 0 {
		return ""
	}

	table := "| load | system | p50 ms | worst ms | commits per second | speed relative to the tuned JDBC store (95 % confidence) |\n|---|---|---:|---:|---:|---:|\n"
	for _, load := range networkLoads {
		group := "**" + load.name + "** "
		for _, system := range []string{withTunedJDBCStore, withReplicatedStore, withJDBCStore, withTunedFileStore, withConcordat, withGo, withPython, withTypeScript} {
			values := func(name string) []float64 { return r.values(system, load.name, name) }
			speed := "1"
			if system != withTunedJDBCStore {
				speed = withConfidence(r.speedups(system, load.name))
			}

			table += fmt.Sprintf("| %s| %s | %s | %s | %s | %s |\n", group, system,
				number(median(values(p50))), number(worst(values(longest))), number(median(values(commitRate))), speed)
			group = ""
		}
	}
	measured := func(wanted time.Duration) string { return spread(r.values("echo", wanted.String(), roundTripTime)) }
	return table + fmt.Sprintf("\nThe measured round trips were %s ms and %s ms.\n", measured(time.Millisecond), measured(5*time.Millisecond))
}
