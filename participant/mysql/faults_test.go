package mysql

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/internal/receipt"
	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/internal/sqlbranch"
	"github.com/concordat-tx/concordat/participant/internal/sqldb"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/branchtest"
)

// In these tests one statement fails while its session goes on. The next ones would succeed, so they must not be sent.

func mustFail(t testing.TB, err error, text string) {
	t.Helper()
	if err == nil || !strings.Contains(err.Error(), text) {
		t.Errorf("got %v, want an error with %q", err, text)
	}
}

// alter changes one of Concordat's tables.
func (a *application) alter(table, change string) {
	a.Helper()
	mustExec(a, mariaDB.Admin(), "ALTER TABLE "+a.m.server.Table(table)+" "+change)
}

// The application commits before the agent's first look at the markers, or after it.
func TestCommitIsNotAcknowledgedIfTheFlushFails(t *testing.T) {
	t.Parallel()
	a := newApplication(t)
	b := a.prepare()
	a.alter("concordat_participant", "RENAME COLUMN flushes TO hidden")
	a.m.options.writeHook = func(write func() error) error {
		_ = execOn(t.Context(), a.db, "XA COMMIT "+xidOf(b)) // the second time, it has committed already
		return write()
	}

	_, err := a.m.SettleApplications(t.Context(), []sqldb.ApplicationDecision{commitOf(b)})
	mustFail(t, err, "flushes")
	_, err = a.m.SettleApplications(t.Context(), []sqldb.ApplicationDecision{commitOf(b)})
	mustFail(t, err, "flushes")
}

// The overlay may say that the rollback has begun, and the entry may be a tombstone.
func TestNoDecisionAndNoUpdateWithoutTheOverlay(t *testing.T) {
	t.Parallel()
	a := newApplication(t)
	w := next(plain("INSERT INTO counts VALUES ('k', 1)"))
	mustPrepare(t, a.m, w)
	a.alter("concordat_overlay", "RENAME COLUMN body TO hidden")

	mustFail(t, a.m.settleWithoutEntry(t.Context(), w.Ref, sqlbranch.Commit, time.Now()), "body")
	mustCount(t, a.db, "k", 0)
	unchanged := func(e resource.JournalEntry) resource.JournalEntry { return e }
	mustFail(t, a.m.write(t.Context(), func(tx *sql.Tx) error { return a.m.update(t.Context(), tx, "t", unchanged) }), "body")

	a.alter("concordat_overlay", "RENAME COLUMN hidden TO body")
	mustSettle(t, a.m.Rollback, w, done)
}

// P8. After a deadlock, the remaining deletions would commit one by one, before the floor is raised.
func TestForgetStopsAtAFailedDeletion(t *testing.T) {
	t.Parallel()
	a := newApplication(t)
	w := next()
	mustSettle(t, a.m.Rollback, w, done)
	mustExec(t, mariaDB.Admin(), fmt.Sprintf("CREATE TRIGGER %s BEFORE DELETE ON %s FOR EACH ROW SIGNAL SQLSTATE '45000'",
		a.m.server.Table("keep"), a.m.server.Table("concordat_entry")))
	floor, refs := next().Attempt, []resource.Ref{w.Ref}
	mustFail(t, a.m.Forget(t.Context(), floor, refs), "45000")

	// An id with an overlay takes the slow path.
	must(t, a.m.write(t.Context(), func(tx *sql.Tx) error {
		return a.m.replaceOverlay(t.Context(), tx, nil, sqlbranch.NewOverlay(w.Ref, nil))
	}))
	mustFail(t, a.m.Forget(t.Context(), floor, refs), "45000")
}

// Otherwise the overlay of the earlier attempt would be taken for that of the new branch.
func TestLeftoverOverlayIsFoldedBeforeANewBranch(t *testing.T) {
	t.Parallel()
	a := newApplication(t)
	earlier, w := sqlWork("t", 1), sqlWork("t", 2, plain("INSERT INTO counts VALUES ('k', 1)"))
	leftover := sqlbranch.NewOverlay(earlier.Ref, nil).StartRollback()
	must(t, a.m.write(t.Context(), func(tx *sql.Tx) error { return a.m.replaceOverlay(t.Context(), tx, nil, leftover) }))

	mustPrepare(t, a.m, w)
	if n := text(t, mariaDB.Admin(), "SELECT COUNT(*) FROM "+a.m.server.Table("concordat_overlay")); n != "0" {
		t.Errorf("%s overlays are left", n)
	}
	mustSettle(t, a.m.Commit, w, done)
}

// No agent would settle a branch that is missing from these lists.
func TestBranchesThatCannotBeReadAreNotTakenForEnded(t *testing.T) {
	t.Parallel()
	a := newApplication(t)
	a.alter("concordat_marker", "RENAME COLUMN branch TO hidden")
	_, err := a.m.withoutEnded(t.Context(), []receipt.Branch{{Name: "b"}})
	mustFail(t, err, "branch")
	_, err = a.m.unmarkedApplications(t.Context(), "instance")
	mustFail(t, err, "branch")

	if mariaDB.IsMySQL() { // MariaDB needs no privilege
		mustExec(t, mariaDB.Admin(), "REVOKE XA_RECOVER_ADMIN ON *.* FROM "+a.m.server.Role())
		a.m.control.SetMaxIdleConns(0) // a session keeps its privileges
		a.m.shared.started = time.Time{}
		_, err = a.m.unmarkedApplications(t.Context(), "instance")
		mustFail(t, err, "XA")
	}
}

// The entry may have been damaged since the caller has read it.
func TestDamagedEntryIsNotFolded(t *testing.T) {
	t.Parallel()
	m := newApplication(t).m
	must(t, execOn(t.Context(), m.control, "INSERT INTO concordat_entry (participant, id, body) VALUES (?, 't', X'ff')", m.options.Name))
	mustFail(t, m.fold(t.Context(), "t"), "entry of t")
}

// I2. MariaDB loses a branch that is settled while its session is ending.
func TestBranchIsNotSettledUnlessItsSessionHasEnded(t *testing.T) {
	if mariaDB.IsMySQL() {
		t.Skip("MySQL detaches a branch in XA PREPARE")
	}
	t.Parallel()
	dsn, db := newDatabase(t)
	m := open(t, Options{DSN: dsn, Work: count})
	w := branchtest.NextRaw("k")
	mustPrepare(t, m, w)
	m.preparedHere.clear() // as in another process
	commit := func() error { return m.finishNow(t.Context(), w.Ref, "XA COMMIT") }

	owner, err := mariaDB.Admin().Conn(t.Context()) // the agent may not end the sessions of another user
	must(t, err)
	defer owner.Close()
	mustExec(t, owner, "DO GET_LOCK('"+m.lockName(w.Ref)+"', 10)")
	mustFail(t, commit(), "not owner")
	mustExec(t, owner, "DO RELEASE_ALL_LOCKS()")

	role := m.server.Role()
	mustExec(t, owner, "REVOKE PROCESS ON *.* FROM "+role)
	m.control.SetMaxIdleConns(0) // a session keeps its privileges
	mustFail(t, commit(), "PROCESS")

	entries := "SELECT ON " + m.server.Table("concordat_entry")
	mustExec(t, owner, "GRANT PROCESS ON *.* TO "+role, "REVOKE SELECT ON "+m.server.Table("*")+" FROM "+role, "REVOKE "+entries+" FROM "+role)
	mustFail(t, commit(), "SELECT command denied")
	mustCount(t, db, "k", 0)

	mustExec(t, owner, "GRANT "+entries+" TO "+role)
	must(t, commit())
}

// I7. A Work must not run in the journal's role. In that role, the server would also list none of the application's tables.
func TestNoWorkWithoutItsRoles(t *testing.T) {
	t.Parallel()
	dsn, _ := newDatabase(t)
	m := open(t, Options{DSN: dsn, Work: func(context.Context, *sql.Conn, participant.Work) ([]byte, error) { return nil, nil }})
	s, err := m.newSession(t.Context())
	must(t, err)
	defer s.destroy()
	s.raw.workRoles = "revoked"

	_, err = m.callWork(t.Context(), s, next())
	mustFail(t, err, "revoked")
	mustFail(t, m.refreshUnsafeObjects(t.Context(), s), "revoked")
}

// With an empty list, a Work could write to a table that cannot roll back.
func TestUnreadListOfUnsafeObjectsIsNotStored(t *testing.T) {
	t.Parallel()
	m := newApplication(t).m
	s, err := m.newSession(t.Context())
	must(t, err)
	defer s.destroy()
	s.raw.guard.startWork(func(query string) error {
		if strings.Contains(query, "information_schema") {
			return errors.New("unreadable")
		}
		return nil
	})

	mustFail(t, m.refreshUnsafeObjects(t.Context(), s), "unreadable")
	if !m.unsafe.read.IsZero() {
		t.Error("the list counts as read")
	}
}

func TestUncheckedPrivilegesPreventTheStart(t *testing.T) {
	t.Parallel()
	dsn, _ := newDatabase(t)
	m := open(t, Options{DSN: dsn})
	must(t, m.branches.Close())
	mustFail(t, m.checkServer(t.Context()), "closed")
}

// The statements of a payload are checked when it is parsed, and those of a Work only here.
func TestWorkCannotEndItsBranch(t *testing.T) {
	t.Parallel()
	dsn, db := newDatabase(t)
	var m *manager
	m = open(t, Options{DSN: dsn, Work: func(ctx context.Context, conn *sql.Conn, w participant.Work) ([]byte, error) {
		_, _ = count(ctx, conn, w)
		_ = execOn(ctx, conn, "XA END "+m.xid(w.Ref))
		return nil, execOn(ctx, conn, "XA COMMIT "+m.xid(w.Ref)+" ONE PHASE")
	}})
	mustAbort(t, m, branchtest.NextRaw("k"), pb.Reason_UNSUPPORTED, "XA")
	mustCount(t, db, "k", 0)
}

// A proxy may have moved the session since it was opened.
func TestNoAdmissionOfAnUnidentifiedServer(t *testing.T) {
	t.Parallel()
	m := newApplication(t).m
	admission := sqldb.Admission{Binding: branchtest.Binding, Instance: branchtest.Instance(t, m).GetName(), Epoch: 9}
	m.server.MariaDB = !m.server.MariaDB // each server rejects the other's query
	mustFail(t, m.Admit(t.Context(), admission), "identify the server")
}

// impostor is a connection to another server, whose owner takes each lock that it is asked for on the admitted one.
type impostor struct {
	driverConn
	admitted *sql.Conn
}

func (c impostor) QueryContext(ctx context.Context, query string, args []driver.NamedValue) (driver.Rows, error) {
	if !strings.Contains(query, "GET_LOCK") {
		return c.driverConn.QueryContext(ctx, "SELECT '1 another'", args)
	}
	if err := execOn(ctx, c.admitted, query); err != nil {
		return nil, err
	}
	return c.driverConn.QueryContext(ctx, "SELECT '1'", args)
}

// F2. That somebody holds the lock on the admitted instance does not show that the branch's connection does.
func TestLockOfAnotherSessionIdentifiesNothing(t *testing.T) {
	t.Parallel()
	a := newApplication(t)
	s, err := a.m.newSession(t.Context())
	must(t, err)
	defer s.destroy()

	c := &conn{driverConn: impostor{s.raw.driverConn, a.conn()}}
	if err := a.m.identifyByLock(t.Context(), c); err != nil || c.instance != "another" {
		t.Errorf("the instance is %q, %v", c.instance, err)
	}
}

// P6. Another process may have given the branch to a newer attempt since this one has read its state.
func TestNoRollbackUnlessItsIntentIsStored(t *testing.T) {
	t.Parallel()
	a := newApplication(t)
	earlier, later := sqlWork("t", 1, plain("INSERT INTO counts VALUES ('k', 1)")), sqlWork("t", 2, plain("INSERT INTO counts VALUES ('k', 1)"))
	mustPrepare(t, a.m, earlier)
	outdated, err := a.m.loadState(t.Context(), earlier.Ref)
	must(t, err)
	mustPrepare(t, a.m, later)

	_, err = a.m.rollBackPrepared(t.Context(), outdated.View)
	mustFail(t, err, "concurrently")
	mustSettle(t, a.m.Commit, later, done)
	mustCount(t, a.db, "k", 1)
}

// The agent asks for the outcomes of only those branches that Held returns.
func TestFailedListingIsNotAnEmptyOne(t *testing.T) {
	if !mariaDB.IsMySQL() {
		t.Skip("on MariaDB the agent lists with XA RECOVER, which needs neither a table nor a privilege")
	}
	t.Parallel()
	a := newApplication(t)
	a.alter("concordat_entry", "RENAME COLUMN branch TO hidden")
	_, err := a.m.Held(t.Context())
	mustFail(t, err, "branch")

	a.alter("concordat_marker", "RENAME COLUMN branch TO hidden")
	_, err = a.m.PreparedApplications(t.Context())
	mustFail(t, err, "branch")
}

// I2. Another session must not settle a branch whose owner may still be connected.
func TestOwnerThatCannotBeLookedUpIsNotTakenForEnded(t *testing.T) {
	t.Parallel()
	m := newApplication(t).m
	m.control.SetMaxOpenConns(1)
	must(t, execOn(t.Context(), m.control, "SET SESSION sql_select_limit = 0")) // KILL still works

	if err := m.endOwner(t.Context(), next().Ref); !errors.Is(err, sql.ErrNoRows) {
		t.Errorf("got %v, want the error of the lookup", err)
	}
}
