package schema_test

import (
	"context"
	"errors"
	"net"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/go-sql-driver/mysql"

	"github.com/concordat-tx/concordat/participant/schema"
	"github.com/concordat-tx/concordat/participant/schema/myschema"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/branchtest"
	"github.com/concordat-tx/concordat/test/support/eventually"
	"github.com/concordat-tx/concordat/test/support/testgroup"
)

// These tests are about M6.

// blockItem makes statements on the table item wait, until unblock is called.
func (d *database) blockItem() (unblock func()) {
	session := d.connect(d.name)
	d.do(session, "LOCK TABLES item WRITE")
	return func() { _ = d.try(session, "UNLOCK TABLES") } // fails only after the test has ended
}

// processlist returns a table of the sessions that an emoji in a statement does not break.
func (d *database) processlist() string {
	if strings.Contains(d.text(d.root, "SELECT VERSION()"), "MariaDB") {
		return "information_schema.processlist"
	}
	return "performance_schema.processlist"
}

// startBlocked returns once a statement waits for blockItem in a new session.
func (d *database) startBlocked(statement string) {
	session := d.connect(d.name)
	id := d.text(session, "SELECT CONNECTION_ID()")
	go func() { _ = d.try(session, statement) }() // the tests check its effect
	eventually.True(d, "the statement waits", func() bool {
		return d.text(d.root, "SELECT id FROM "+d.processlist()+" WHERE state LIKE '%metadata lock' AND id = "+id) != ""
	})
}

func TestMigrationDrainOutlastsTheDDL(t *testing.T) {
	testgroup.NewestMariaDB(t)
	const alter = "ALTER TABLE item ADD note int"
	for name, c := range map[string]struct {
		statement                 string
		isOlderSession, interrupt bool
	}{
		"interrupted":              {statement: alter, interrupt: true},
		"DDL later in a procedure": {statement: "CALL migrate()"},
		"session of a pooler":      {statement: "/* 0002 */ " + alter, isOlderSession: true},
		// MySQL 9.7 then shows only the first 1,024 bytes of the statement.
		"long comment with an emoji": {statement: "/* 😀" + strings.Repeat("é", 1000) + " */ " + alter, isOlderSession: true},
	} {
		t.Run(name, func(t *testing.T) {
			d := newMySQL(t)
			a := d.setUpAndServe()
			d.do(d.app, "CREATE PROCEDURE migrate() BEGIN DELETE FROM item; "+alter+"; END")
			unblock := d.blockItem()
			if c.isOlderSession {
				d.startBlocked(c.statement)
			}

			ctx, interrupt := context.WithCancel(d.Context())
			defer interrupt()
			var waited atomic.Bool
			err := d.drain(ctx, schema.Drain{
				Migration: true,
				Task: func(context.Context, schema.Drained) error {
					if !c.isOlderSession {
						d.startBlocked(c.statement)
					}
					if c.interrupt {
						interrupt()
					}
					return ctx.Err()
				},
				OnWaitForDDL: func(sessions []string) {
					d.mentions(sessions, "$DB")
					d.prepareFails(drained)
					d.mentions(d.drain(d.Context(), schema.Drain{Migration: true}), "another drain")
					time.AfterFunc(time.Second, func() { waited.Store(true); unblock() }) // several polls later
				},
			})
			if !waited.Load() || !errors.Is(err, ctx.Err()) {
				t.Fatalf("waited for the DDL: %t, error: %v", waited.Load(), err)
			}
			d.want(d.app, "SELECT count(note) FROM item", "0")
			d.commit(a, d.prepare())
		})
	}
}

func TestMigrationDrainIgnoresAnEarlierReport(t *testing.T) {
	testgroup.NewestMariaDB(t)
	d := newMySQL(t)
	d.setUpAndServe()
	defer d.blockItem()()
	d.startBlocked("SELECT count(*) FROM item")

	must(d, d.drain(d.Context(), schema.Drain{Migration: true, OnWaitForDDL: func(sessions []string) {
		if strings.Contains(strings.Join(sessions, " "), myschema.Quote(d.name)) {
			t.Fatal("the drain waits for ", sessions)
		}
	}}))
}

// migrateUntilStopped returns a migration that causes a fault, and then runs until the drain stops it.
func migrateUntilStopped(fault func()) schema.Drain {
	return schema.Drain{Migration: true, Timeout: time.Minute, Task: func(ctx context.Context, _ schema.Drained) error {
		fault()
		<-ctx.Done()
		return nil
	}}
}

func TestMigrationDrainStaysClosedWithoutItsSession(t *testing.T) {
	testgroup.NewestMariaDB(t)
	d := newMySQL(t)
	d.setUpAndServe()
	d.mentions(d.drain(d.Context(), migrateUntilStopped(d.endSessions)), "stays closed")

	a := d.serveWork(func() {}) // repeats the setup, which must not reopen the database
	d.prepareFails("YC002", "drain --migration: run concordat doctor")
	branchtest.MustAbort(d, a, branchtest.NextRaw(""), pb.Reason_UNSUPPORTED, "drain --migration")
	d.mentions(d.finding(a, "closed server"), "BROKEN", schema.ReopenAfterMigration)
	d.mentions(d.plan().Warnings, schema.ReopenAfterMigration)
	for _, keepClosed := range []bool{false, true} {
		d.mentions(d.drain(d.Context(), schema.Drain{KeepClosed: keepClosed}), schema.ReopenAfterMigration)
	}

	// Any session may belong to the interrupted tool.
	unblock := d.blockItem()
	d.startBlocked("DELETE FROM item")
	must(d, d.drain(d.Context(), schema.Drain{Migration: true, OnWaitForDDL: func([]string) { unblock() }}))
	d.commit(a, d.prepare())
}

func TestMigrationDrainNoticesAFailover(t *testing.T) {
	testgroup.NewestMariaDB(t)
	onlyMariaDB(t)
	d := newMySQL(t)
	d.setUpAndServe()
	err := d.drain(d.Context(), migrateUntilStopped(func() { d.do(d.root, "SET GLOBAL read_only = ON") }))
	d.do(d.root, "SET GLOBAL read_only = OFF")
	d.mentions(err, "has become read-only")

	// The address moves, while the former primary stays writable and keeps its sessions.
	var address atomic.Value
	address.Store(myServer.Address())
	mysql.RegisterDialContext("moving", func(ctx context.Context, _ string) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, "tcp", address.Load().(string))
	})
	admin, err := myschema.Connect(d.Context(), strings.Replace(d.dsn("root"), "@tcp(", "@moving(", 1), d.source)
	must(d, err)
	defer admin.Close()

	password := myServer.Password()
	useOwnServer(t)
	d.do(d.connectTo(myServer.AdminDSN("mysql")), "CREATE DATABASE $DB", "SET PASSWORD = PASSWORD('"+password+"')")
	d.mentions(migrateUntilStopped(func() { address.Store(myServer.Address()) }).Run(d.Context(), admin), "points to another server")
}

func TestMigrationDrainDoesNotReopenAReplacedServer(t *testing.T) {
	testgroup.NewestMariaDB(t)
	d := newMySQL(t)
	d.setUpAndServe()
	must(d, d.drain(d.Context(), schema.Drain{KeepClosed: true}))
	d.mentions(d.drain(d.Context(), schema.Drain{Migration: true}), "has closed this server")
	d.prepareFails("YC002")
}

// ALL PRIVILEGES on every database does not include PROCESS, which is global.
func TestMigrationDrainMustSeeAllSessions(t *testing.T) {
	testgroup.NewestMariaDB(t)
	d := newMySQL(t)
	a := d.setUpAndServe()
	d.adminUser = d.name + "_admin"
	d.do(d.root, "CREATE USER $DB_admin IDENTIFIED BY '"+myServer.Password()+"'", "GRANT ALL ON `%`.* TO $DB_admin WITH GRANT OPTION")
	defer d.do(d.root, "DROP USER $DB_admin")

	d.mentions(d.drain(d.Context(), schema.Drain{Migration: true}), "needs the PROCESS privilege")
	d.commit(a, d.prepare())
}

// The tool may send more DDL at any time, however idle the server looks.
func TestMigrationDrainStaysClosedWhileItsToolRuns(t *testing.T) {
	d := newMySQL(t)
	d.setUpAndServe()
	err := d.drain(d.Context(), schema.Drain{Migration: true, Task: func(context.Context, schema.Drained) error { return schema.ErrToolRunning }})
	d.mentions(err, schema.ErrToolRunning.Error())
	d.prepareFails("YC002", "drain --migration")
}

// Another drain may have closed the server since this one has looked, or a proxy may have replaced this one's session.
func TestClosingForAMigrationChecksAgain(t *testing.T) {
	d := newMySQL(t)
	d.setUpAndServe()
	admin := d.admin()
	defer admin.Close()
	wantRefusal := func(want error) {
		t.Helper()
		if _, err := admin.(schema.Migrator).CloseForMigration(d.Context()); !errors.Is(err, want) {
			t.Errorf("got %v, want %v", err, want)
		}
	}

	must(d, d.drain(d.Context(), schema.Drain{KeepClosed: true}))
	wantRefusal(schema.ErrClosed)
	must(d, d.setup())
	wantRefusal(schema.ErrLockLost)
}
