package mysql

import (
	"context"
	"database/sql"
	"fmt"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/participant/internal/sqldb"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/test/support/branchtest"
	"github.com/concordat-tx/concordat/test/support/eventually"
	"github.com/concordat-tx/concordat/test/support/testgroup"
)

// These tests are about P17.

// startRebuild rebuilds a table as OPTIMIZE TABLE does, and returns when readers queue behind that. result waits for its end.
func (a *application) startRebuild(table string) (result func() error) {
	a.Helper()
	admin := connect(a, mariaDB.AdminDSN(a.options.Name)+"?innodb_lock_wait_timeout=600")
	rebuild := "ALTER TABLE " + table + " FORCE" + either(", LOCK=SHARED", "")

	ended := make(chan error, 1)
	go func() {
		_, err := admin.ExecContext(branchtest.Context(a), rebuild)
		ended <- err
	}()

	reader := connect(a, mariaDB.AdminDSN(a.options.Name)+"?lock_wait_timeout=1")
	eventually.True(a, table+" is locked", func() bool { return errorNumber(execOn(a.Context(), reader, "SELECT 1 FROM "+table)) == errLockTimeout })
	return func() error { return <-ended }
}

// An agent starts, follows a new leader and settles branches, while maintenance waits for those branches.
func TestMaintenanceDoesNotBlockApplicationBranches(t *testing.T) {
	t.Parallel()
	a := newApplication(t)
	committed := a.prepare()
	orphan := a.prepare()
	c := a.conn()
	held := a.start(c)
	mustExec(t, c, "CALL concordat_hold_branch()")
	mustExec(t, c, prepareSteps(held, false)...)

	for _, table := range []string{"migration", "participant", "owner", "overlay", "allowed"} { // no branch has locked these
		must(t, execOn(branchtest.Context(t), mariaDB.Admin(), "ALTER TABLE "+a.m.server.Table("concordat_"+table)+" FORCE"))
	}
	markersRebuilt := a.startRebuild(a.m.server.Table("concordat_marker"))
	countsRebuilt := a.startRebuild("counts")
	if _, err := begin(c, newRun(), false); errorNumber(err) != errLockTimeout {
		t.Errorf("a new branch gets %v, want a lock timeout", err)
	}

	a.m = open(t, a.options)
	if polled, _ := a.m.Poll(branchtest.Context(t)); !polled.Branches {
		t.Error("Poll does not wake the agent")
	}
	a.mustList(committed, orphan, held)
	branchtest.Admit(t, a.m, resource.Binding{ClusterID: "c1", Generation: 1, Term: 2})

	// This call settles the branches, but the rebuild may still keep it from confirming that.
	decisions := []sqldb.ApplicationDecision{commitOf(committed), presumedAbortOf(orphan), abortOf(held)}
	_, _ = a.m.SettleApplications(branchtest.Context(t), decisions)
	must(t, markersRebuilt())
	must(t, countsRebuilt())

	a.mustHaveMarkers(committed)
	a.mustSettle(done, decisions...)
}

func TestMaintenanceDoesNotBlockSubmittedBranches(t *testing.T) {
	t.Parallel()
	a := newApplication(t)
	insert := plain("INSERT INTO counts VALUES ('committed', 1)")
	first := sqlWork("a", 1, insert)
	takeover := sqlWork("a", 2, insert)
	undone := sqlWork("b", 3, plain("INSERT INTO counts VALUES ('undone', 1)"))
	for _, w := range []resource.Work{first, takeover, undone} {
		mustPrepare(t, a.m, w)
	}
	rebuilt := a.startRebuild(a.m.server.Table("concordat_entry"))

	// The branch still has the name of the first attempt, whose late Rollback must change nothing (P6).
	_, err := a.m.Rollback(branchtest.Context(t), first.Ref)
	branchtest.MustBeTransient(t, err, "Lock wait timeout")
	mustHold(t, a.m, takeover, undone)

	// Without the entry, the Rollback is applied but not acknowledged.
	_, err = a.m.Rollback(branchtest.Context(t), undone.Ref)
	branchtest.MustBeTransient(t, err, "Lock wait timeout")
	mustHold(t, a.m, takeover)

	mustSettle(t, open(t, a.options).Commit, takeover, done) // by an agent that has just started
	must(t, rebuilt())
	mustSettle(t, a.m.Rollback, undone, done)
	mustCount(t, a.db, "committed", 1)
	mustCount(t, a.db, "undone", 0)
}

// The check of a new server is an exception. Its wait ends with an error, and the blocker's Cancel lets the next try succeed.
func TestBlockerIsNamed(t *testing.T) {
	t.Parallel()
	a := newApplication(t)
	b := a.prepare()
	check := func() error {
		_, err := a.m.FindApplications(branchtest.Context(t), []string{b.ID + ":" + b.Run})
		return err
	}
	if blocker, err := a.m.FindBlocker(t.Context()); blocker != nil || err != nil {
		t.Fatalf("without maintenance, FindBlocker = %v, %v", blocker, err)
	}

	rebuilt := a.startRebuild(a.m.server.Table("concordat_marker"))
	branchtest.MustBeTransient(t, check(), "Lock wait timeout")
	blocker, err := a.m.FindBlocker(t.Context())
	if blocker == nil || blocker.User != "root" || blocker.Table != "concordat_marker" {
		t.Fatalf("FindBlocker = %v, %v", blocker, err)
	}

	mustExec(t, mariaDB.Admin(), blocker.Cancel)
	if !mariaDB.IsMySQL() { // the KILL takes effect only when the wait ends, and TestVendorTools waits for that timeout
		mustExec(t, mariaDB.Admin(), "XA COMMIT "+xidOf(b))
	}
	if err := rebuilt(); err == nil || !strings.Contains(err.Error(), "interrupted") {
		t.Fatalf("the rebuild has ended with %v", err)
	}
	must(t, check())
	a.mustSettle(done, commitOf(b))
}

// A backup's global read lock makes XA COMMIT time out. The branch must stay prepared.
func TestCommitSurvivesAGlobalReadLock(t *testing.T) {
	a := newApplication(t)
	b := a.prepare()
	backup, err := mariaDB.Admin().Conn(t.Context())
	must(t, err)
	defer discard(backup)

	mustExec(t, backup, "FLUSH TABLES WITH READ LOCK")
	a.mustSettle(unsettled.Settled, commitOf(b))
	mustExec(t, backup, "UNLOCK TABLES")
	a.mustSettle(done, commitOf(b))
	mustCount(t, a.db, b.ID, 1)
}

// When a session of MariaDB ends with a prepared branch, the server releases the metadata locks before InnoDB has
// detached the branch. A rebuild that starts in between copies the table without the branch's rows (I2).
func TestRebuildKeepsTheWritesOfAStoppedAgent(t *testing.T) {
	t.Parallel()
	a := newApplication(t)
	options := a.options
	options.Work = func(ctx context.Context, conn *sql.Conn, w resource.Work) ([]byte, error) {
		delayEndOfSession(t, conn)
		return count(ctx, conn, w)
	}
	stopped := open(t, options)
	w := work("a", 1, "committed")
	mustPrepare(t, stopped, w)
	rebuilt := a.startRebuild("counts")

	must(t, stopped.Close())
	mustSettle(t, a.m.Commit, w, done)
	must(t, rebuilt())
	mustCount(t, a.db, "committed", 1)
}

func TestRebuildKeepsTheWritesOfAStoppedApplication(t *testing.T) {
	t.Parallel()
	a := newApplication(t)
	c := a.conn()
	b := a.start(c)
	delayEndOfSession(t, c)
	rebuilt := a.startRebuild("counts")

	mustExec(t, c, prepareSteps(b, false)...)
	discard(c)
	a.mustSettle(done, commitOf(b))
	must(t, rebuilt())
	mustCount(t, a.db, b.ID, 1)
}

// delayEndOfSession gives the session many variables. MariaDB frees them after it has released the metadata locks, and
// before it detaches a prepared branch.
func delayEndOfSession(t *testing.T, conn *sql.Conn) {
	t.Helper()
	assignments := make([]string, 100_000)
	for i := range assignments {
		assignments[i] = fmt.Sprintf("(@v%d := 1)", i)
	}
	mustExec(t, conn, "SELECT GREATEST("+strings.Join(assignments, ",")+")")
}

// Each statement waits for a prepared branch, and must keep its row. These are the forms that
// docs/operate/maintenance.md allows. The row is not in the first partition, which would hide a loss.
func TestSchemaChangesKeepPreparedWrites(t *testing.T) {
	testgroup.NewestMariaDB(t)
	t.Parallel()
	const partitioned = "PARTITION BY HASH (k) PARTITIONS 2"
	rebuild := "ALTER TABLE t FORCE" + either(", LOCK=SHARED", "")
	index := "CREATE INDEX i ON t (n)" + either(" LOCK=SHARED", "")

	for _, test := range []struct{ layout, statement string }{
		{"", rebuild},
		{"", index},
		{"", "ALTER TABLE t MODIFY n BIGINT"},
		{partitioned, rebuild},
		{partitioned, index},
		{partitioned, "ALTER TABLE t ADD note INT, ALGORITHM=INSTANT"},
		{partitioned, "ALTER TABLE t ADD PARTITION PARTITIONS 1"},
	} {
		t.Run(test.statement, func(t *testing.T) {
			t.Parallel()
			dsn, db := newDatabase(t)
			mustExec(t, db, "CREATE TABLE t (k INT PRIMARY KEY, n INT) "+test.layout)
			m := open(t, Options{DSN: dsn})
			w := next(plain("INSERT INTO t VALUES (1, 7)"))
			mustPrepare(t, m, w)

			admin := connect(t, mariaDB.AdminDSN(databaseOf(dsn))+"?innodb_lock_wait_timeout=600")
			changed := make(chan error, 1)
			go func() { changed <- execOn(t.Context(), admin, test.statement) }()
			eventually.True(t, "the statement waits", func() bool {
				const query = "SELECT 1 FROM information_schema.processlist WHERE db = DATABASE() AND info = ? AND time >= 1"
				return admin.QueryRow(query, test.statement).Scan(new(int)) == nil
			})
			mustSettle(t, m.Commit, w, done)
			must(t, <-changed)

			var rows int
			if err := db.QueryRow("SELECT COUNT(*) FROM t WHERE n = 7").Scan(&rows); err != nil || rows != 1 {
				t.Errorf("found %d rows, %v; want the committed one", rows, err)
			}
		})
	}
}

// The end of a session detaches its branch too, but unsafely (I2). Whether that loses a row depends on timing, so this
// test looks at the session while it is still open.
func TestPrepareDetachesTheBranch(t *testing.T) {
	t.Parallel()
	a := newApplication(t)
	s, err := a.m.start(t.Context(), next(plain("SELECT 1")).Ref)
	must(t, err)
	defer s.destroy()
	mustExec(t, s.conn, "INSERT INTO counts VALUES ('detached', 1)")

	_, err = s.prepare(t.Context())
	must(t, err)
	mustExec(t, mariaDB.Admin(), "XA COMMIT "+s.xid)
	mustCount(t, a.db, "detached", 1)
}
