package failover

import (
	"database/sql"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/test/support/dbserver"
)

// postgresGroup is PostgreSQL with streaming replication, which the test manages itself.
type postgresGroup struct {
	t        *testing.T
	database string
	// After a promotion, other is the former primary.
	current, other *dbserver.Postgres
	pool           *sql.DB // of the administrator, on current
}

// startPrimary returns a group that has no standby yet.
func startPrimary(t *testing.T, settings map[string]string) *postgresGroup {
	primary, err := dbserver.StartPostgres(settings)
	must(t, err)
	closeWithTest(t, &primary.Server, primary.Close)
	name, err := primary.NewDatabase(within(t))
	must(t, err)
	return &postgresGroup{t: t, database: name, current: primary, pool: open(t, "postgres", primary.AdminDSN(name))}
}

func (g *postgresGroup) startStandby() {
	standby, err := g.current.Standby(within(g.t))
	must(g.t, err)
	closeWithTest(g.t, &standby.Server, standby.Close)
	g.other = standby
}

func startPostgres(t *testing.T, synchronous bool) group {
	// With "local", an ordinary commit does not wait for the standby. A prepare must wait all the same.
	g := startPrimary(t, map[string]string{"synchronous_commit": "local"})
	g.startStandby()
	if synchronous {
		// CHECKPOINT returns when the checkpointer, which turns the waiting on, has read the setting.
		execute(t, g.pool, "ALTER SYSTEM SET synchronous_standby_names = '*'", "SELECT pg_reload_conf()", "CHECKPOINT")
		awaitRow(t, g.pool, "SELECT 1 FROM pg_stat_replication WHERE sync_state = 'sync'")
	}
	return g
}

func (g *postgresGroup) kind() string     { return "postgres" }
func (g *postgresGroup) entrance() string { return g.primary() }
func (g *postgresGroup) primary() string  { return g.current.Address() }
func (g *postgresGroup) admin() *sql.DB   { return g.pool }
func (g *postgresGroup) catchUp()         { awaitReplay(g.t, g.pool) }
func (g *postgresGroup) stall()           { pauseSender(g.t, g.pool) }
func (g *postgresGroup) pause()           { must(g.t, g.current.Pause()) }
func (g *postgresGroup) crash()           { must(g.t, g.current.Kill()) }
func (g *postgresGroup) restart()         { must(g.t, g.current.Restart(within(g.t))) }

func (g *postgresGroup) dsn(address string) string {
	return strings.Replace(g.current.DSN(g.database, g.database), g.primary(), address, 1)
}

func (g *postgresGroup) switchover() {
	g.catchUp()
	must(g.t, g.current.Stop()) // it sends the rest of its log first
	g.promote()
}

func (g *postgresGroup) promote() {
	g.pool = g.promoteStandby()
	g.current, g.other = g.other, g.current
}

func (g *postgresGroup) promoteStandby() (admin *sql.DB) {
	admin = open(g.t, "postgres", g.other.AdminDSN(g.database))
	if value(g.t, admin, "pg_promote()") != "true" {
		g.t.Fatal("the standby was not promoted in time")
	}
	return admin
}

func (g *postgresGroup) detach() (address string, admin *sql.DB) {
	g.catchUp()
	return g.other.Address(), g.promoteStandby()
}

func (g *postgresGroup) snapshot() (restore func()) {
	restoreServer := snapshotOf(g.t, &g.current.Server, &g.other.Server)
	return func() {
		restoreServer()
		// Without its standby, a synchronous primary would confirm no write.
		query(g.t, g.pool, "ALTER SYSTEM RESET synchronous_standby_names")
		query(g.t, g.pool, "SELECT pg_reload_conf()")
	}
}
