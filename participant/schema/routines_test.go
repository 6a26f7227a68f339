package schema_test

import (
	"crypto/rand"
	"fmt"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/internal/receipt"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

// This file tests the conditions of the routines that no library and no ordinary failure exercises.

func TestBeginChecksEachArgument(t *testing.T) {
	onBoth(t, func(d *database) {
		d.setUpAndServe()
		refused := map[string]string{
			"60000, 1, false, NULL, NULL": "YC002",
			"0, 1, false, NULL, 5":        "22023",
			"60001, 1, false, NULL, 5":    "22023",
		}
		if !d.isPostgres {
			refused["60000, 60001, false, NULL, 5"] = "22023"
			refused["60000, 1, 2, NULL, 5"] = "22023"
		}

		for arguments, state := range refused {
			session := d.connect(d.name)
			d.mentions(d.try(session, "CALL $.begin_branch('t:12345678', "+arguments+")"), state)
			d.do(session, either(d, "SELECT", "CALL $.end_branch(false)"))
		}
	})
}

func TestOnlyADebugSetupAcceptsLongTimeouts(t *testing.T) {
	onBoth(t, func(d *database) {
		a := d.setUpAndServe()
		begin := func(timeout int) error {
			session := d.connect(d.name)
			d.do(session, either(d, "BEGIN", "DO 0"))
			return d.try(session, fmt.Sprintf("CALL $.begin_branch('t:%s', %d, 1000, false, NULL, 5)", rand.Text()[:15], timeout))
		}
		d.mentions(begin(900000), "CONCORDAT_DEBUG_TIMEOUTS")

		d.options.AllowsDebugTimeouts = true
		must(d, d.setup())
		must(d, begin(900000))
		d.mentions(begin(900001), "22023")
		d.commit(a, d.prepare())

		d.options.AllowsDebugTimeouts = false
		must(d, d.setup())
		d.mentions(begin(60001), "CONCORDAT_DEBUG_TIMEOUTS")
	})
}

// A lock timeout of 0 would be no limit to PostgreSQL.
func TestLockWaitIsAlwaysLimited(t *testing.T) {
	d := newPostgres(t)
	d.setUpAndServe()
	d.do(d.app, "BEGIN", d.beginWith(newRun(), 0, "checked"))
	d.want(d.app, "SHOW lock_timeout", "1ms")
}

// A branch that was never in this database has not rolled back just because it is not here.
func TestBranchOfAnotherOwnerIsNotAbsent(t *testing.T) {
	onBoth(t, func(d *database) {
		a := d.setUpAndServe()
		own := d.prepare()
		d.wantSettlement(a, abortOf(own), resource.Done)
		d.want(d.app, d.outcome(own), "absent")

		otherCluster, otherParticipant := own.Owner, own.Owner
		otherCluster.Cluster = receipt.Digest("c2")
		otherParticipant.Participant = receipt.Digest("q")
		for _, owner := range []receipt.Owner{otherCluster, otherParticipant} {
			foreign := receipt.Branch{Name: strings.Replace(own.Name, own.Owner.String(), owner.String(), 1)}
			d.want(d.app, d.outcome(foreign), "unknown")
		}
	})
}

// Names of prepared transactions belong to the server, and every role can choose one.
func TestTransactionOfAnotherDatabaseIsNotTheBranch(t *testing.T) {
	d := newPostgres(t)
	a := d.setUpAndServe()
	branch := d.prepare()
	d.wantSettlement(a, abortOf(branch), resource.Done)

	other := newPostgres(t)
	other.do(other.app, "BEGIN", "PREPARE TRANSACTION '"+branch.Name+"'")
	defer other.do(other.app, "ROLLBACK PREPARED '"+branch.Name+"'")
	d.want(d.app, d.outcome(branch), "absent")
}

// A standby lags, so it proves no rollback even if the participant's row should name it.
func TestStandbyNeverAnswersAbsent(t *testing.T) {
	d := newPostgres(t)
	a := d.setUpAndServe()
	branch := d.prepare()
	d.wantSettlement(a, abortOf(branch), resource.Done)
	standby, err := pgServer.Standby(t.Context())
	must(d, err)
	defer standby.Close()

	session := d.connectTo(standby.AdminDSN(d.name))
	instance := d.text(session, "SELECT $.instance()")
	d.do(d.root, "UPDATE $.owner SET instance = '"+instance+"'")
	eventually.True(d, "the standby has the row", func() bool { return d.text(session, "SELECT instance FROM $.owner") == instance })
	d.want(session, d.outcome(branch), "unknown")
}

// The agent of the named participant would never find a marker that was written for another.
func TestMarkerNeedsTheParticipantOfItsReceipt(t *testing.T) {
	d := newPostgres(t)
	d.setUpAndServe()
	d.do(d.app, "BEGIN", beginBranch(oldestLibrary))
	named := d.text(d.app, "SELECT $.name_branch(true)")
	d.mentions(d.try(d.app, "CALL $.mark_branch('other"+named+"', 0)"), "40001", "outdated information")
}

// An application can change the setting from which the name is built. The agent would not recognize such a name.
func TestNameHasNoTimeoutBeyondTheLimit(t *testing.T) {
	d := newPostgres(t)
	d.setUpAndServe()
	d.do(d.app, "BEGIN", beginBranch(oldestLibrary), "SET LOCAL concordat.branch = 't:12345678 60001 '")
	d.mentions(d.try(d.app, "SELECT $.name_branch(true)"), "22023")
}

// Only a replica may let a later branch overwrite what was read. That is a server that is both read-only and not admitted.
func TestReadsStayProtectedOnThePrimary(t *testing.T) {
	d := newMySQL(t)
	d.setUpAndServe()
	d.do(d.root, "SET GLOBAL read_only = ON")
	defer d.do(d.root, "SET GLOBAL read_only = OFF")
	d.want(d.app, d.protectedReads("'serializable'"), "p")

	d.do(d.root, "SET GLOBAL read_only = OFF", "UPDATE $.owner SET instance = CONCAT(instance, 'before the restart')")
	d.want(d.app, d.protectedReads("'serializable'"), "p")
}

// A drain finds a branch by the lock of its session, so no branch may begin without that.
func TestBranchNeedsTheLockOfItsSession(t *testing.T) {
	d := newMySQL(t)
	d.setUpAndServe()
	d.do(d.root, fmt.Sprintf("DO GET_LOCK(CONCAT_WS(':', 'concordat', CRC32('$DB'), %s), 0)", d.text(d.app, "SELECT CONNECTION_ID()")))
	d.mentions(d.try(d.app, beginBranch(oldestLibrary)), "40001")
}

// A session remembers the name of the instance. That of one database must not admit or refuse a branch in another.
func TestSessionMayUseSeveralDatabases(t *testing.T) {
	first, second := newMySQL(t), newMySQL(t)
	first.setUpAndServe()
	second.setUpAndServe()

	session := first.root
	for _, d := range []*database{first, second, first} {
		branch, err := d.receipt(session, beginBranch(oldestLibrary))
		must(d, err)
		d.do(session, "XA START "+xid(branch), "CALL $.allow_one_phase_commit()")
		d.do(session, "XA END "+xid(branch), "XA ROLLBACK "+xid(branch), "CALL $.end_branch(true)")
	}
}

// beginHold begins a held branch in the session of the application.
func (d *database) beginHold() {
	d.Helper()
	branch, err := d.receipt(d.app, beginBranch(oldestLibrary))
	must(d, err)
	d.do(d.app, "XA START "+xid(branch), "CALL $.hold_branch()")
}

func TestHoldKeepsItsSnapshotAfterARollbackToASavepoint(t *testing.T) {
	d := newMySQL(t)
	d.setUpAndServe()
	d.do(d.app, "SET SESSION TRANSACTION ISOLATION LEVEL REPEATABLE READ")
	d.beginHold()
	d.do(d.app, "SAVEPOINT a", "SELECT * FROM item", "ROLLBACK TO a")
	d.do(d.root, "INSERT INTO item VALUES (1)")
	d.want(d.app, "SELECT COUNT(*) FROM item", "0")
}

// A branch that starts again for a new snapshot calls hold_branch a second time.
func TestHoldSavesOnlyTheVariablesFromBeforeIt(t *testing.T) {
	d := newMySQL(t)
	d.setUpAndServe()
	d.do(d.app, "SET @tenant = 'none'")
	d.beginHold()
	d.do(d.app, "SET @tenant = 'alice'", "CALL $.hold_branch()", "CALL $.end_call()")
	d.want(d.app, "SELECT @tenant", "none")
}

// In MySQL, the procedure has the privilege to see the variables of all sessions.
func TestVariablesOfOtherSessionsStayHidden(t *testing.T) {
	d := newMySQL(t)
	d.setUpAndServe()
	d.do(d.root, "SET @secret = 1")
	d.do(d.app, "SET @concordat_name = ''", "CALL $.next_variable(@concordat_name)")
	d.want(d.app, "SELECT COALESCE(@concordat_name, 'none')", "none")
}
