package mysql

import (
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/participant/internal/sqldb"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/test/support/branchtest"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

// These tests count the whole server's XA RECOVER, so none is parallel.

func onlyMySQL(t *testing.T) {
	if !mariaDB.IsMySQL() {
		t.Skip("XA RECOVER does not crash MariaDB")
	}
}

// countXARecovers returns how often the server has run XA RECOVER during f.
func countXARecovers(t *testing.T, f func()) int {
	before := xaRecovers(t)
	f()
	return xaRecovers(t) - before
}

func TestPeriodicCallsNeedNoXARecover(t *testing.T) {
	onlyMySQL(t)
	rollBackAll(t)
	a := newApplication(t)
	insert := func(key string) string { return "INSERT INTO counts VALUES ('" + key + "', 1)" }
	finished := sqlWork("finished", 1, plain(insert("finished")))
	held := sqlWork("held", 2, plain(insert("held")))
	mustHold(t, a.m) // the first calls ask the server
	a.mustList()

	calls := countXARecovers(t, func() {
		branch := a.prepare()
		mustPrepare(t, a.m, finished)
		mustPrepare(t, a.m, held)
		for range 2 {
			mustSettle(t, a.m.Commit, finished, done)
		}

		mustHold(t, a.m, held)
		a.mustList(branch)
		must(t, a.m.Forget(t.Context(), held.Attempt, []resource.Ref{finished.Ref}))
		_, err := a.m.censusForMetrics(t.Context())
		must(t, err)

		mustSettle(t, a.m.Commit, held, done)
		a.mustSettle(done, commitOf(branch))
		mustHold(t, a.m)
		a.m.idle.checked = time.Time{}
		_, err = a.m.censusForMetrics(t.Context())
		must(t, err)
	})
	if calls != 0 {
		t.Errorf("%d times XA RECOVER", calls)
	}
}

// Another process's branch looks the same whether it is running or prepared.
func TestHeldTellsRunningFromPreparedBranches(t *testing.T) {
	dsn, _ := newDatabase(t)
	m := open(t, Options{DSN: dsn, Work: count})
	other := open(t, Options{DSN: dsn, Work: count})
	mustHold(t, m)

	w := work("t", 1, "k")
	running, err := other.start(t.Context(), w.Ref)
	must(t, err)
	_, err = other.workOn(branchtest.Context(t), running, w)
	must(t, err)
	mustHold(t, m)

	_, err = running.prepare(t.Context())
	must(t, err)
	running.destroy()
	mustHold(t, m, w)
	mustSettle(t, m.Commit, w, done)
	mustHold(t, m)
}

func TestRecoveryFindsBranchWithoutEntry(t *testing.T) {
	dsn, db := newDatabase(t)
	m := open(t, Options{DSN: dsn, Work: count})
	t.Cleanup(func() { rollBackAll(t) })
	mustHold(t, m)

	w := work("t", 1, "k")
	c, err := db.Conn(t.Context())
	must(t, err)
	xid := m.xid(w.Ref)
	mustExec(t, c, "XA START "+xid, "INSERT INTO counts VALUES ('k', 1)", "XA END "+xid, "XA PREPARE "+xid)
	discard(c)
	mustHold(t, open(t, Options{DSN: dsn, Work: count}), w)

	crashServer(t)
	eventually.True(t, "the agent that was running finds it after the restart", func() bool {
		held, _ := m.Held(t.Context())
		return len(held) == 1 && held[0].Ref == w.Ref
	})
}

func TestRecoveryFindsBranchWithoutMarker(t *testing.T) {
	a := newApplication(t)
	t.Cleanup(func() { rollBackAll(t) })
	branch := a.prepare()
	a.mustSettle(done, abortOf(branch))

	c, err := a.db.Conn(t.Context())
	must(t, err)
	gtrid, bqual := branch.XID()
	xid := fmt.Sprintf("'%s','%s'", gtrid, bqual)
	mustExec(t, c, "XA START "+xid, "INSERT INTO counts VALUES ('k', 1)", "XA END "+xid, "XA PREPARE "+xid)
	discard(c)

	a.mustList(branch)
	a.mustList(branch) // for as long as it is prepared

	eventually.True(t, "it is rolled back, and no longer listed", func() bool {
		_, err := a.m.SettleApplications(t.Context(), []sqldb.ApplicationDecision{abortOf(branch)})
		must(t, err)
		list, err := a.m.PreparedApplications(t.Context())
		must(t, err)
		return len(list) == 0
	})
}

func TestSuspendedScansLimitXARecover(t *testing.T) {
	onlyMySQL(t)
	a := newApplication(t)
	for _, scans := range []*scanSchedule{&a.m.markerScans, &a.m.entryScans} {
		scans.resume.Store(new(time.Now().Add(time.Hour)))
	}
	committed, orphan := a.prepare(), a.prepare()
	submitted := sqlWork("t", 1, plain("INSERT INTO counts VALUES ('submitted', 1)"))
	mustPrepare(t, a.m, submitted)

	start := time.Now()
	calls := countXARecovers(t, func() {
		a.mustList(committed, orphan)
		a.mustSettle(done, commitOf(committed))

		var callers sync.WaitGroup
		for range 20 {
			callers.Go(func() { a.mustList(orphan) })
			callers.Go(func() { mustHold(t, a.m, submitted) })
		}
		callers.Wait()
	})
	if limit := 1 + int(time.Since(start)/sharedRecoverEvery); calls > min(limit, 10) {
		t.Errorf("%d times XA RECOVER in %s", calls, time.Since(start))
	}

	later := a.prepare()
	eventually.True(t, "a later branch is listed", func() bool {
		list, err := a.m.PreparedApplications(t.Context())
		must(t, err)
		return slices.Contains(list, later)
	})
	a.mustSettle(done, abortOf(orphan), abortOf(later))
	mustSettle(t, a.m.Rollback, submitted, done)
}

func TestSlowTableSuspendsScans(t *testing.T) {
	onlyMySQL(t)
	a := newApplication(t)
	slow := fmt.Sprintf("(SELECT '' AS branch, name AS participant FROM concordat_participant WHERE SLEEP(%f) = 0) AS slow", slowRead.Seconds())

	var schedule scanSchedule
	for _, want := range []bool{true, false} {
		if _, scanned, err := a.m.scan(t.Context(), slow, &schedule); err != nil || scanned != want {
			t.Errorf("scanned is %t, %v; want %t", scanned, err, want)
		}
	}
}
