package main

import (
	"context"
	"crypto/rand"
	"database/sql"
	"path/filepath"

	"github.com/concordat-tx/concordat/test/support/dbserver"
)

// The application in the folder spring, with Narayana.
const (
	withReplicatedLog = "Narayana, replicated log"
	withDatabaseLog   = "Narayana, database log"
	withFileLog       = "Narayana, file log"
)

// prepareConcurrently is an option for the JVM. It saves Narayana a round trip, but costs CPU time.
const prepareConcurrently = "-DCoordinatorEnvironmentBean.asyncPrepare=true"

// narayanaLog is a place where Narayana keeps its decisions.
type narayanaLog struct {
	system    string
	dsn       string       // of its JDBC store, or empty for the file store
	processes func() []int // that only this log needs
}

// narayanaLogs returns one log of each kind. The plain database log is on the given server.
func (b *bench) narayanaLogs(ctx context.Context, db *server) []narayanaLog {
	return []narayanaLog{b.replicatedLog(ctx), {withDatabaseLog, must(db.create(ctx)), pids()}, {withFileLog, "", pids()}}
}

// replicatedLog returns a log on a new server, whose commits wait for a synchronous standby.
func (b *bench) replicatedLog(ctx context.Context) narayanaLog {
	primary := must(dbserver.StartPostgres(nil))
	b.atEnd(primary.Close)
	name := must(primary.NewEmptyDatabase(ctx))
	standby := must(primary.Standby(ctx))
	b.atEnd(standby.Close)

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
	return narayanaLog{withReplicatedLog, primary.DSN(name, name), joinPIDs(primary.Processes, standby.Processes)}
}

// startWithNarayana starts the application with further options for the JVM.
func (s spring) startWithNarayana(ctx context.Context, log narayanaLog, databases func() []int, dsns [2]string, pools [2]*sql.DB, options ...string) *application {
	node := rand.Text()[:8]
	options = append(options, "-Dspring.profiles.active=narayana", "-Dnarayana.node-identifier="+node, "-Dnarayana.log-dir="+filepath.Join(s.dir, node))
	if log.dsn != "" {
		options = append(options, "-Dbench.store="+jdbcURL(log.dsn))
	}

	sys := &system{name: log.system, nodes: pids(), others: joinPIDs(databases, log.processes)}
	return s.startApplication(ctx, sys, pools, s.callers, s.withXADriver().command(dsns, options...), nil)
}

// audit ends the application, and checks that a JDBC store has logged each of its commits. Narayana deletes each record
// after the commit, so only PostgreSQL's statistics show them.
func (log narayanaLog) audit(ctx context.Context, a *application) {
	if log.dsn == "" {
		return
	}
	check(a.process.Kill()) // an idle session reports its statistics only after 10 s, or at its end

	store := must(sql.Open("pgx", log.dsn))
	defer store.Close()
	commits := a.counts[transfer].committed.Load() + a.counts[checkout].committed.Load()
	until(ctx, log.system+" has had a record for each commit", func(ctx context.Context) (bool, error) {
		var records int64
		err := store.QueryRowContext(ctx, "SELECT coalesce(sum(n_tup_ins), 0) FROM pg_stat_user_tables WHERE relname LIKE '%jbosststxtable'").Scan(&records)
		return records >= commits, err
	})
}
