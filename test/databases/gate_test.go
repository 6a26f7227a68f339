package databases

import (
	"context"
	"database/sql"
	"testing"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

// gate blocks prepare or commit statements inside a database server.
type gate interface {
	close(t testing.TB)      // starts blocking
	waits(t testing.TB) bool // reports whether a statement is blocked
	open(t testing.TB)       // stops blocking, even after a server restart
}

// slowTrigger blocks PREPARE TRANSACTION in a deferred trigger while mark is in the table gate.
type slowTrigger struct{ mark string }

var gateSchema = []string{
	"CREATE TABLE gate (id VARCHAR(64) PRIMARY KEY)",
	`CREATE FUNCTION pass() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
		WHILE EXISTS (SELECT FROM gate WHERE id = NEW.id) LOOP PERFORM pg_sleep(0.005); END LOOP;
		RETURN NULL;
	END $$`,
	"CREATE CONSTRAINT TRIGGER pass AFTER INSERT ON mark DEFERRABLE INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION pass()",
}

func (b slowTrigger) close(t testing.TB) {
	dbs[pg].execute(t, "INSERT INTO gate VALUES ('"+b.mark+"')")
}
func (b slowTrigger) open(t testing.TB) { dbs[pg].execute(t, "DELETE FROM gate") }

func (b slowTrigger) waits(t testing.TB) bool {
	n, err := dbs[pg].number(within(t), `SELECT count(*) FROM pg_stat_activity WHERE state = 'active' AND wait_event = 'PgSleep'
		AND query LIKE 'PREPARE TRANSACTION%'`)
	return err == nil && n == 1
}

// missingStandby blocks COMMIT PREPARED after it is durable but before it is visible.
type missingStandby struct{ admin *directDB }

func (b missingStandby) close(t testing.TB) {
	t.Helper()
	b.admin.execute(t, "ALTER SYSTEM SET synchronous_standby_names = 'missing'", "SELECT pg_reload_conf()")
	// The setting is active once the server shows a blocked commit.
	const write = "SELECT pg_logical_emit_message(true, 'test', '')"
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	go func() {
		_ = localcluster.Poll(ctx, func() bool { _, _ = b.admin.ExecContext(ctx, write); return false })
	}()
	eventually.True(t, "PostgreSQL waits for its standby", func() bool { return b.blocked(t, "SELECT") > 0 })
}

func (b missingStandby) waits(t testing.TB) bool { return b.blocked(t, "COMMIT PREPARED") == 1 }

func (b missingStandby) blocked(t testing.TB, verb string) int64 {
	n, _ := b.admin.number(within(t), "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'SyncRep' AND query LIKE '"+verb+"%'")
	return n
}

func (b missingStandby) open(t testing.TB) {
	t.Helper()
	b.admin.execute(t, "ALTER SYSTEM RESET synchronous_standby_names", "SELECT pg_reload_conf()")
}

// backupLock makes XA PREPARE and XA COMMIT wait before they do anything.
type backupLock struct {
	verb string
	conn *sql.Conn
}

func (b *backupLock) close(t testing.TB) {
	t.Helper()
	var err error
	b.conn, err = mariaDB.Admin().Conn(within(t))
	must(t, err)
	for _, lock := range either([]string{"BACKUP STAGE START", "BACKUP STAGE BLOCK_COMMIT"}, []string{"FLUSH TABLES WITH READ LOCK"}) {
		if _, err := b.conn.ExecContext(within(t), lock); err != nil {
			t.Fatal(err)
		}
	}
}

func (b *backupLock) waits(t testing.TB) bool {
	var n int
	err := mariaDB.Admin().QueryRowContext(within(t), `SELECT COUNT(*) FROM information_schema.processlist
		WHERE state IN ('Waiting for backup lock', 'Waiting for commit lock') AND info LIKE ?`, b.verb+"%").Scan(&n)
	return err == nil && n == 1
}

func (b *backupLock) open(t testing.TB) {
	// This fails harmlessly if the server was killed.
	_, _ = b.conn.ExecContext(within(t), either("BACKUP STAGE END", "UNLOCK TABLES"))
	_ = b.conn.Close()
}
