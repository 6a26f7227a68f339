package databases

import (
	"context"
	"database/sql"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/test/cluster"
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
	n, err := dbs[pg].number(cluster.Within(t, cluster.Patience), `SELECT count(*) FROM pg_stat_activity WHERE state = 'active' AND wait_event = 'PgSleep'
		AND query LIKE 'PREPARE TRANSACTION%'`)
	return err == nil && n == 1
}

// missingStandby blocks COMMIT PREPARED after it is durable but before it is visible.
type missingStandby struct{ admin *directDB }

func (b missingStandby) close(t testing.TB) {
	t.Helper()
	b.admin.execute(t, "ALTER SYSTEM SET synchronous_standby_names = 'missing'", "SELECT pg_reload_conf()")
	// The setting is active once a commit blocks.
	cluster.Eventually(t, cluster.Patience, "PostgreSQL waits for its standby", func() bool {
		ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
		defer cancel()
		_, err := b.admin.ExecContext(ctx, "SELECT pg_logical_emit_message(true, 'test', '')")
		return err != nil
	})
}

func (b missingStandby) waits(t testing.TB) bool {
	n, err := b.admin.number(cluster.Within(t, cluster.Patience), `SELECT count(*) FROM pg_stat_activity
		WHERE wait_event = 'SyncRep' AND query LIKE 'COMMIT PREPARED%'`)
	return err == nil && n == 1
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
	if b.conn, err = mariaDB.Admin().Conn(cluster.Within(t, cluster.Patience)); err != nil {
		t.Fatal(err)
	}
	for _, stage := range []string{"START", "BLOCK_COMMIT"} {
		if _, err := b.conn.ExecContext(cluster.Within(t, cluster.Patience), "BACKUP STAGE "+stage); err != nil {
			t.Fatal(err)
		}
	}
}

func (b *backupLock) waits(t testing.TB) bool {
	var n int
	err := mariaDB.Admin().QueryRowContext(cluster.Within(t, cluster.Patience), `SELECT COUNT(*) FROM information_schema.processlist
		WHERE state = 'Waiting for backup lock' AND info LIKE ?`, b.verb+"%").Scan(&n)
	return err == nil && n == 1
}

func (b *backupLock) open(t testing.TB) {
	// This fails harmlessly if the server was killed.
	_, _ = b.conn.ExecContext(cluster.Within(t, cluster.Patience), "BACKUP STAGE END")
	_ = b.conn.Close()
}
