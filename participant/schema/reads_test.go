package schema_test

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/internal/receipt"
	"github.com/concordat-tx/concordat/participant/internal/sqldb"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/test/support/branchtest"
)

func (d *database) protectedReads(level string) string {
	return either(d, "SELECT", "CALL") + " $.protected_reads(" + level + ")"
}

func TestProtectedReads(t *testing.T) {
	onBoth(t, func(d *database) {
		d.setUpAndServe()
		session := d.connect(d.name)
		hasSnapshotIsolation := !d.isPostgres && d.try(session, "SET innodb_snapshot_isolation = OFF") == nil
		if !d.isPostgres {
			d.do(session, "SET autocommit = 0")
		}

		for level, want := range map[string]string{"read committed": "", "repeatable read": either(d, "p", ""), "serializable": "p"} {
			d.want(session, d.protectedReads("'"+level+"'"), want)
			d.do(session, "SET SESSION "+either(d, "CHARACTERISTICS AS ", "")+"TRANSACTION ISOLATION LEVEL "+level)
			d.want(session, d.protectedReads("NULL"), want)
		}

		if hasSnapshotIsolation {
			d.do(session, "SET innodb_snapshot_isolation = ON")
			d.want(session, d.protectedReads("'repeatable read'"), "p")
		}
	})
}

func TestProtectedReadsIgnoreTheSessionsLimits(t *testing.T) {
	d := newMySQL(t)
	d.setUpAndServe()
	d.do(d.root, "UPDATE $.owner SET participant = 'payments'")
	d.do(d.app, "SET group_concat_max_len = 4, sql_select_limit = 0")
	d.want(d.app, d.protectedReads("'serializable'"), "payments")
	d.want(d.app, "SELECT @@group_concat_max_len LIMIT 1", "4")
}

func TestSetupAndAgentIgnoreTheServersSelectLimit(t *testing.T) {
	d := newMySQL(t)
	d.do(d.root, "SET GLOBAL sql_select_limit = 0")
	defer d.do(d.root, "SET GLOBAL sql_select_limit = DEFAULT")

	a := d.setUpAndServe()
	branch := d.prepare()
	d.wantSettlement(a, commitOf(branch), resource.Done)
	d.commit(a, branch) // only its marker tells the outcome now
}

func (d *database) outcome(b receipt.Branch) string {
	return d.outcomeUntil(b, branchtest.WatchedUntil(true))
}

func (d *database) outcomeUntil(b receipt.Branch, watchedUntil int64) string {
	return fmt.Sprintf("%s $.branch_outcome('%s', %d)", either(d, "SELECT", "CALL"), b.Name, watchedUntil)
}

// Whatever the service's clock says, the database keeps a marker for as long as it would answer "absent" without it.
func TestAbsentOnlyWhileTheMarkerIsKept(t *testing.T) {
	onBoth(t, func(d *database) {
		a := d.setUpAndServe()
		past := time.Now().Add(-time.Second).UnixMilli()
		future := time.Now().Add(time.Hour).UnixMilli()

		for watchedUntil, withoutMarker := range map[int64]string{past: "expired", future: "absent"} {
			d.watchedUntil = watchedUntil
			keptAtLeast := max(watchedUntil, time.Now().Add(time.Minute).UnixMilli())
			branch := d.prepare()
			d.wantSettlement(a, commitOf(branch), resource.Done)

			keptUntil := either(d, "extract(epoch FROM watched_until) * 1000", "TIMESTAMPDIFF(MICROSECOND, '1970-01-01', watched_until) / 1000")
			d.want(d.root, fmt.Sprintf("SELECT count(*) FROM $.marker WHERE %s >= %d", keptUntil, keptAtLeast), "1")
			d.want(d.app, d.outcomeUntil(branch, watchedUntil), "committed")

			d.do(d.root, "DELETE FROM $.marker")
			session := d.connect(d.name)
			for _, setting := range []string{
				either(d, "TIME ZONE -11", "time_zone = '-11:00'"),
				either(d, "TIME ZONE 11", "time_zone = '+11:00'"),
				either(d, "default_transaction_isolation = serializable", "timestamp = 1000000000"),
			} {
				d.do(session, "SET "+setting)
				d.want(session, d.outcomeUntil(branch, watchedUntil), withoutMarker)
			}
		}
	})
}

// A service runs its rollback callbacks when a branch is absent. A server that may just not have it must not say so.
func TestOnlyTheAdmittedServerAnswersAbsent(t *testing.T) {
	onBoth(t, func(d *database) {
		a := d.setUpAndServe()
		committed, rolledBack := d.prepare(), d.prepare()
		d.wantSettlement(a, commitOf(committed), resource.Done)
		d.wantSettlement(a, abortOf(rolledBack), resource.Done)

		admit := func(epoch uint32) {
			must(d, a.Admit(d.Context(), sqldb.Admission{Binding: branchtest.Binding, Instance: branchtest.Instance(d, a).GetName(), Epoch: epoch}))
		}
		wantOutcomes := func(b receipt.Branch, want string) {
			d.Helper()
			for _, level := range []string{"READ COMMITTED", "SERIALIZABLE"} {
				d.do(d.app, "SET SESSION "+either(d, "CHARACTERISTICS AS ", "")+"TRANSACTION ISOLATION LEVEL "+level)
				d.want(d.app, d.outcome(committed), "committed")
				d.want(d.app, d.outcome(b), want)
			}
		}
		wantOutcomes(rolledBack, "absent")

		// A former primary believes that it is admitted, but lacks the branches of its successor. Epochs are in base 36.
		later := rolledBack
		later.Epoch = 36
		later.Name = strings.Replace(later.Name, rolledBack.Owner.String(), later.Owner.String(), 1)
		admit(35)
		wantOutcomes(later, "unknown")
		admit(36)
		wantOutcomes(later, "absent")
		wantOutcomes(rolledBack, "absent")

		if !d.isPostgres {
			d.do(d.root, "SET GLOBAL read_only = ON")
			defer d.do(d.root, "SET GLOBAL read_only = OFF")
			wantOutcomes(rolledBack, "unknown")
			d.do(d.root, "SET GLOBAL read_only = OFF")
		}

		// After a restart or a promotion, the row names another instance until the cluster has checked this one.
		d.do(d.root, "UPDATE $.owner SET instance = CONCAT(instance, 'the former')")
		wantOutcomes(rolledBack, "unknown")
	})
}

// No branch's lock timeout covers these calls. Without limits of their own, they would pile up behind maintenance.
func TestRoutinesGiveUpOnLockedTables(t *testing.T) {
	onBoth(t, func(d *database) {
		a := d.setUpAndServe()
		branch := d.prepare()
		d.wantSettlement(a, commitOf(branch), resource.Done)

		if d.isPostgres {
			d.do(d.root, "BEGIN", "LOCK $.marker")
			d.want(d.app, d.outcome(branch), "unknown")
			d.do(d.root, "LOCK $.owner")
			d.want(d.app, d.outcome(branch), "unknown")
			d.mentions(d.try(d.app, d.protectedReads("'serializable'")), "55P03")
			d.mentions(d.try(d.app, "SELECT $.participant_name()"), "55P03")
			d.do(d.root, "ROLLBACK")
		} else {
			const settings = "SELECT CONCAT_WS(' ', @@lock_wait_timeout, @@time_zone, @@group_concat_max_len)"
			before := d.text(d.app, settings)
			d.do(d.root, "LOCK TABLES $.marker WRITE, $.owner WRITE")
			for _, call := range []string{d.outcome(branch), d.protectedReads("'serializable'"), "CALL $.begin_branch('t:12345678', 60000, 1, false, NULL, 5)"} {
				d.mentions(d.try(d.app, call), "1205")
				d.want(d.app, settings, before)
			}
			d.do(d.root, "UNLOCK TABLES")
		}
		d.want(d.app, d.outcome(branch), "committed")
	})
}

func TestReadOnAStandby(t *testing.T) {
	d := newPostgres(t)
	a := d.setUpAndServe()
	onPrimary := d.prepare()
	defer d.commit(a, onPrimary)
	standby, err := pgServer.Standby(t.Context())
	must(d, err)
	defer standby.Close()

	session := d.connectTo(standby.DSN(d.name, d.name))
	d.do(session, "BEGIN ISOLATION LEVEL REPEATABLE READ", beginBranch(oldestLibrary), "SAVEPOINT a", "SELECT * FROM item")
	d.want(session, "SELECT concat($.savepoint_has_written(), $.name_branch(false))", "f")
	d.do(session, "CALL $.end_read_only_branch()", "COMMIT")
	d.want(session, d.protectedReads("'repeatable read'"), "")
	d.want(session, d.outcome(onPrimary), "unknown") // a standby shows no prepared transactions

	d.mentions(d.try(session, "BEGIN", beginBranch(oldestLibrary), "SELECT $.name_branch(true)"), "YC002", "read replica")
}

// A replica is read-only, and has the primary's rows: its name for the server, and the markers of its prepared branches.
func TestReadOnAReplica(t *testing.T) {
	d := newMySQL(t)
	a := d.setUpAndServe()
	onPrimary := d.prepare()
	defer d.commit(a, onPrimary)
	d.do(d.root, "UPDATE $.owner SET instance = CONCAT(instance, 'the primary')", "SET GLOBAL read_only = ON /*!80000 , GLOBAL super_read_only = ON */")
	defer d.do(d.root, "SET GLOBAL read_only = OFF")

	session := d.connect(d.name)
	_, branch, err := receipt.Parse("receipt", d.text(session, "CALL $.begin_branch('t:"+onPrimary.Run+"', 60000, 5000, false, NULL, 5)"))
	must(d, err)
	d.do(session, "XA START "+xid(branch), "SAVEPOINT a", "SELECT * FROM item")
	d.mentions(d.try(session, "CALL $.mark_branch(0)"), "YC002", "a read-only replica")
	d.do(session, "XA END "+xid(branch), "XA ROLLBACK "+xid(branch), "CALL $.end_branch(false)")
	d.want(session, d.protectedReads("'serializable'"), "")
}

func TestUserVariablesEndWithTheirCall(t *testing.T) {
	d := newMySQL(t)
	d.setUpAndServe()
	session := d.connect(d.name)
	d.do(session, "SET @Region = 'west', @`odd``näme` = 1.50, sql_mode = 'ANSI_QUOTES'")

	_, branch, err := receipt.Parse("receipt", d.text(session, "CALL $.begin_branch('t:12345678', 60000, 5000, false, NULL, 5)"))
	must(d, err)
	d.do(session, "XA START "+xid(branch), "CALL $.hold_branch()")

	// By this counter, libraries tell whether a call has written.
	const writes = "SELECT variable_value FROM /*M! information_schema.session_status */ /*!80000 performance_schema.session_status */ WHERE variable_name = 'Handler_write'"
	before := d.text(session, writes)
	for range 2 {
		d.do(session, "SET @region = 'east', @tenant = 'alice', @`odd``näme` = NULL", "CALL $.end_call()")
		d.want(session, "SELECT CONCAT_WS(' ', @region, @tenant, @`odd``näme`)", "west 1.50")
	}
	d.want(session, writes, before)

	d.do(session, "XA END "+xid(branch), "XA ROLLBACK "+xid(branch), "CALL $.end_branch(true)")
	d.do(session, "SET @region = 'north'", "CALL $.end_call()")
	d.want(session, "SELECT @region", "north")
}
