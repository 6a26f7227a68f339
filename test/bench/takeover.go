package main

import (
	"context"
	"database/sql"
	"fmt"
	"time"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/rpc/client"
	concordat "github.com/concordat-tx/concordat/sdk/go"
)

const (
	// boundedPool is the size of an application's pool while a leader is lost. It is the default of HikariCP.
	boundedPool = 10
	// manyDatabases is the number of databases in takeover-many, unless -databases is lower.
	manyDatabases = 20
)

// takeover measures the pause after the leader is killed, with agents in the nodes. Only two of the databases get
// transactions.
func takeover(ctx context.Context, b *bench, db *server, databases int) {
	bed := b.newTestbed("takeover")
	bed.agentsInNodes = true

	dsns := []string{db.createLedger(ctx), db.createLedger(ctx)}
	for len(dsns) < databases {
		dsns = append(dsns, must(db.create(ctx)))
	}
	cfg := localcluster.Config{Databases: map[string]localcluster.Database{}}
	for i, dsn := range dsns {
		name := fmt.Sprint("ledger-", i+1)
		cfg.Participants = append(cfg.Participants, name)
		cfg.Databases[name] = localcluster.Database{Kind: db.agent, DSN: dsn}
	}
	c := bed.startCluster(ctx, cfg)
	c.awaitHealthy(ctx)

	t := c.newTransfers(db, [2]string(dsns))
	systems := t.systems
	if databases > 2 {
		systems = systems[:1] // a round takes long
	}
	rate := float64(transferRate)
	if databases > 2 || db.agent != "postgres" {
		rate /= 2 // or a small machine would be saturated before the fault
	}

	condition := fmt.Sprintf("%s, %d databases", afterKill, databases)
	for round := range b.Rounds {
		for _, s := range systems {
			b.turn(round)
			t.prepareForFault(ctx)
			c.loseLeader(ctx, s, rate, condition, t.countingSessions(db, s.name, condition, c.killLeader))
			if databases > 2 {
				sleep(ctx, 11*b.Duration) // the agents of a restarted node poll every database for their first 10 s
			}
		}
	}
	transferred(ctx, t.pools)
}

// countingSessions makes a fault record how many sessions a PostgreSQL server has opened from then until the repair.
func (t *transfers) countingSessions(db *server, system, condition string, inject fault) fault {
	if db.agent != "postgres" {
		return inject
	}

	return func(ctx context.Context, leader *localcluster.Node) (time.Time, func()) {
		count := func() (n float64) {
			check(t.pools[0].QueryRowContext(ctx, "SELECT sum(sessions) FROM pg_stat_database").Scan(&n))
			return n
		}
		before := count()
		began, repair := inject(ctx, leader)
		return began, func() {
			t.cluster.bed.add(system, condition, newSessions, count()-before)
			repair()
		}
	}
}

// transfers are the callers of an experiment in which the leader is lost.
type transfers struct {
	cluster *cluster
	systems []*system // interactive, then submitted
	pools   [2]*sql.DB
	clients []*client.Client
	library *concordat.Client
}

func (c *cluster) newTransfers(db *server, dsns [2]string) *transfers {
	t := &transfers{cluster: c}
	t.connect()

	pools, interactive, _ := c.interactive(db, dsns, func() *concordat.Client { return t.library })
	submitted := c.system(db.name+"-submitted", func() []*client.Client { return t.clients }, nil, db.transfer)
	t.pools = pools
	t.systems = []*system{interactive, submitted}
	return t
}

func (t *transfers) connect() {
	t.clients = t.cluster.bed.connect(t.cluster.Addresses())
	t.library = t.cluster.library(t.cluster.Nodes...)
}

// prepareForFault bounds and fills the application's pools, so that its own logins are not part of the pause. It also
// replaces the clients, because an old client may still use a follower, which would spare it the fault.
func (t *transfers) prepareForFault(ctx context.Context) {
	for _, old := range t.clients {
		check(old.Close())
	}
	t.library.Close()
	t.connect()

	for _, pool := range t.pools {
		pool.SetMaxOpenConns(boundedPool)
	}
	t.cluster.bed.warmUp(ctx, t.systems[0], boundedPool, t.cluster.bed.Warmup)
}
