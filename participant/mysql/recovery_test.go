package mysql

import (
	"cmp"
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/internal/sqlbranch"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/branchtest"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

// The server is killed before and after every durable write. Repeating the request applies it exactly once.
func TestKillOfTheDatabase(t *testing.T) {
	dsn, db := newDatabase(t)
	mustExec(t, db, "INSERT INTO counts VALUES ('ann', 1000), ('bob', 1000)")
	killAt := 0
	before := false
	around := func(write func() error) error {
		if killAt--; killAt != 0 {
			return write()
		}
		if before {
			return errors.Join(mariaDB.Kill(), write())
		}
		return errors.Join(write(), mariaDB.Kill())
	}
	m := open(t, Options{DSN: dsn, writeHook: around})
	// prepare repeats a Prepare of a branch that may be settled already.
	prepare := func(w participant.Work) error {
		v, err := branchtest.RetryTransient(t.Context(), func() (resource.Vote, error) { return m.Prepare(t.Context(), w) })
		if err == nil && v.Kind != pb.Vote_VOTE_PREPARED && v.Code != pb.Reason_SUPERSEDED {
			t.Errorf("Prepare of %s: %v %s", w.ID, v.Code, v.Message)
		}
		return err
	}
	n := uint64(0)
	moved := int64(0)
	for step, writes := range map[string]int{"prepare": 1, "commit": 1, "rollback": 3} {
		for at := 1; at <= writes; at++ {
			for _, before = range []bool{true, false} {
				n++
				w := sqlWork(fmt.Sprintf("%s-%d-%v", step, at, before), n,
					plain("UPDATE counts SET n = n - 1 WHERE k = 'ann'"), plain("UPDATE counts SET n = n + 1 WHERE k = 'bob'"))
				settle := m.Commit
				if step == "rollback" {
					settle = m.Rollback
				} else {
					moved++
				}
				var err error
				if step == "prepare" {
					killAt = at
					_, err = m.Prepare(t.Context(), w)
				} else if err = prepare(w); err == nil {
					killAt = at
					_, err = settle(t.Context(), w.Ref)
				}
				if killAt > 0 || err != nil && !participant.IsTransient(err) {
					t.Errorf("%s: %d writes are left, %v", w.ID, killAt, err)
				}
				killAt = 0
				must(t, mariaDB.Restart(t.Context()))
				if step != "rollback" {
					if err := prepare(w); err != nil {
						t.Errorf("Prepare of %s again: %v", w.ID, err)
					}
				}
				mustSettle(t, settle, w, done)
			}
		}
	}
	mustCount(t, db, "ann", 1000-moved)
	mustCount(t, db, "bob", 1000+moved)
	mustHold(t, m)
}

// While the database is down, every call returns a transient error.
func TestDatabaseDownIsTransient(t *testing.T) {
	dsn, _ := newDatabase(t)
	m := open(t, Options{DSN: dsn, Work: count})
	held, other := work("t", 1, "k"), work("u", 2, "k2")
	mustPrepare(t, m, held)
	must(t, mariaDB.Kill())
	_, errPrepare := m.Prepare(t.Context(), other)
	_, errCommit := m.Commit(t.Context(), held.Ref)
	_, errRollback := m.Rollback(t.Context(), other.Ref)
	_, errHeld := m.Held(t.Context())
	_, errOpen := newManager(t.Context(), Options{Name: "p", DSN: dsn, Work: count})
	for what, err := range map[string]error{"Prepare": errPrepare, "Commit": errCommit, "Rollback": errRollback, "Held": errHeld, "Open": errOpen} {
		if !participant.IsTransient(err) || strings.Contains(err.Error(), mariaDB.Password()) {
			t.Errorf("%s: %v", what, err)
		}
	}
	must(t, mariaDB.Restart(t.Context()))
	mustSettle(t, m.Commit, held, done)
}

// Branches of other programs, clusters and participants are neither settled nor listed as ours.
func TestForeignBranchesAreNotTouched(t *testing.T) {
	dsn, db := newDatabase(t)
	mustExec(t, db, "CREATE TABLE notes (k INT PRIMARY KEY) ENGINE=InnoDB")
	c, err := db.Conn(t.Context())
	must(t, err)
	mustExec(t, c, "XA START 'by-hand','1',1", "INSERT INTO notes VALUES (1)", "XA END 'by-hand','1',1", "XA PREPARE 'by-hand','1',1")
	m := open(t, Options{DSN: dsn, Work: count})
	addParticipants(t, dsn, "q", "s")
	neighbour := open(t, Options{Name: "q", DSN: dsn, Work: count})
	foreign, err := newManager(t.Context(), Options{Name: "s", DSN: dsn, Work: count})
	must(t, err)
	t.Cleanup(func() { _ = foreign.Close() })
	another := resource.Binding{ClusterID: "another", Generation: 1, Term: 1}
	must(t, foreign.Bind(t.Context(), another))
	mine := work("t", 1, "k1")
	for i, other := range []*manager{neighbour, foreign} { // with an identical Ref
		mustPrepare(t, other, participant.Work{Ref: mine.Ref, Payload: fmt.Appendf(nil, "o%d", i)})
	}
	mustPrepare(t, m, mine)
	mustHold(t, m, mine)
	var shown map[string]float64
	eventually.True(t, "a scrape lists the branches", func() bool { // it gives up after 2 s, and on MySQL needs two checks
		m.idle.checked = time.Time{}
		shown = gauges(t, m)
		return shown["concordat_database_prepared ours"] > 0
	})
	for name, want := range map[string]float64{
		"concordat_database_prepared ours": 1, "concordat_database_prepared foreign": 1, "concordat_database_up": 1,
		"concordat_database_prepared other_participant": 1, "concordat_database_prepared other_cluster": 1,
	} {
		if got, ok := shown[name]; !ok || got < want || got > want && !strings.Contains(name, "other") { // other tests may leave some
			t.Errorf("%s is %v (present: %v), want %v", name, got, ok, want)
		}
	}
	mustSettle(t, m.Commit, mine, done)
	mustSettle(t, m.Rollback, work("u", 2, "k2"), done)
	for _, other := range []*manager{neighbour, foreign} {
		mustHold(t, other, mine)
		mustSettle(t, other.Rollback, mine, done)
	}
	mustExec(t, c, "XA COMMIT 'by-hand','1',1") // it is still there
	if err := m.Bind(t.Context(), another); err == nil {
		t.Error("Bind to another cluster succeeded")
	}
}

// gauges returns the manager's gauge values, keyed by name and labels.
func gauges(t *testing.T, m *manager) map[string]float64 {
	t.Helper()
	registry := prometheus.NewPedanticRegistry()
	for _, c := range m.Collectors() {
		registry.MustRegister(c)
	}
	families, err := registry.Gather()
	if err != nil {
		t.Error(err)
	}
	shown := map[string]float64{}
	for _, f := range families {
		for _, metric := range f.GetMetric() {
			name := f.GetName()
			for _, l := range metric.GetLabel() {
				name += " " + l.GetValue()
			}
			shown[name] = metric.GetGauge().GetValue()
		}
	}
	return shown
}

// A late Commit of a branch that another process committed and forgot is not a manual rollback. It yields the
// hazard that the runtime expects below the floor.
func TestLateCommitOfForgottenBranch(t *testing.T) {
	dsn, _ := newDatabase(t)
	one := open(t, Options{DSN: dsn, Work: count})
	other := open(t, Options{DSN: dsn, Work: count})
	w := work("t", 1, "k")
	mustPrepare(t, one, w)
	mustSettle(t, other.Commit, w, done)
	must(t, other.Forget(t.Context(), work("", 9, "").Attempt, []resource.Ref{w.Ref}))
	if refs, err := one.Finished(t.Context(), 10); err != nil || len(refs) != 0 {
		t.Errorf("finished: %v, %v", refs, err)
	}
	mustSettle(t, one.Commit, w, pb.Settled_HEURISTIC_HAZARD)
}

// A process that saw a branch prepared reports its disappearance as a rollback. Once the floor has passed the branch,
// the database looks as in TestLateCommitOfForgottenBranch, and only a hazard can be reported.
func TestManualRollback(t *testing.T) {
	t.Parallel()
	dsn, db := newDatabase(t)
	m := open(t, Options{DSN: dsn, Work: count})
	belowFloor, aboveFloor := work("below", 1, "k"), work("above", 9, "k")
	for _, w := range []participant.Work{belowFloor, aboveFloor} {
		mustPrepare(t, m, w)
		must(t, m.finishNow(t.Context(), w.Ref, "XA ROLLBACK")) // bypasses the journal, as an administrator does
	}

	must(t, m.Forget(t.Context(), work("", 5, "").Attempt, nil))

	mustSettle(t, m.Commit, belowFloor, pb.Settled_HEURISTIC_HAZARD)
	mustSettle(t, m.Commit, aboveFloor, pb.Settled_HEURISTIC_ROLLBACK)
	mustCount(t, db, "k", 0)
}

// A Rollback at another process kills a running branch, which is then never prepared.
func TestRollbackKillsBranchOfAnotherProcess(t *testing.T) {
	t.Parallel()
	dsn, db := newDatabase(t)
	ctx := branchtest.Context(t)
	slow := open(t, Options{DSN: dsn})
	other := open(t, Options{DSN: dsn, Work: count})
	w := sqlWork("t", 1, plain("INSERT INTO counts VALUES ('k', 1)"), plain("SELECT SLEEP(3600)"))
	var wg sync.WaitGroup
	wg.Go(func() {
		if v, err := slow.Prepare(ctx, w); err == nil && v.Kind == pb.Vote_VOTE_PREPARED {
			t.Error("the work was prepared after its rollback")
		}
	})
	eventually.NoError(t, func() error {
		row, err := other.readUncommitted(ctx, "t")
		if row.branch != w.Ref {
			return errors.Join(errors.New("the branch does not run yet"), err)
		}
		return nil
	})
	mustSettle(t, other.Rollback, w, done)
	wg.Wait()
	if ctx.Err() != nil {
		t.Error("Prepare ran until its deadline: its session was not killed")
	}
	mustAbort(t, slow, w, pb.Reason_SUPERSEDED)
	mustCount(t, db, "k", 0)
}

// MariaDB may lose an XA COMMIT just after the branch's session ended. detach prevents that (I2).
func TestDetachedBranchesAreNeverLost(t *testing.T) {
	t.Parallel()
	const branches, workers = 250, 25
	dsn, db := newDatabase(t)
	owner := open(t, Options{DSN: dsn, Work: count, MaxBranches: workers})
	finisher := open(t, Options{DSN: dsn, Work: count, MaxBranches: 8})
	var wg sync.WaitGroup
	for n := range workers {
		wg.Go(func() {
			for i := n; i < branches; i += workers {
				w := work(fmt.Sprintf("t%d", i), uint64(i)+1, fmt.Sprintf("k%d", i))
				// Half of the sessions are closed here; finisher kills the others.
				s := prepareAttached(t, owner, w)
				if i%2 == 0 {
					s.destroy()
				}
				mustSettle(t, finisher.Commit, w, done)
				s.destroy()
			}
		})
	}
	wg.Wait()
	var sum int
	if err := db.QueryRow("SELECT COUNT(*) FROM counts WHERE n = 1").Scan(&sum); err != nil || sum != branches {
		t.Errorf("%d of %d branches are committed, %v", sum, branches, err)
	}
	if n := finisher.stranded.Load(); n != 0 {
		t.Errorf("%d branches were lost by the database", n)
	}
	mustHold(t, finisher)
}

// XAER_NOTA for a branch whose session is still connected must not be mistaken for a finished branch.
func TestBranchOfALiveOwner(t *testing.T) {
	if mariaDB.IsMySQL() { // make it behave like MariaDB
		mustExec(t, mariaDB.Admin(), "SET GLOBAL xa_detach_on_prepare = OFF")
		defer mustExec(t, mariaDB.Admin(), "SET GLOBAL xa_detach_on_prepare = ON")
	}
	dsn, db := newDatabase(t)
	owner := open(t, Options{DSN: dsn, Work: count})
	other := open(t, Options{DSN: dsn, Work: count})
	committed, undone := work("a", 1, "ka"), work("b", 2, "kb")
	defer prepareAttached(t, owner, committed).destroy()
	defer prepareAttached(t, owner, undone).destroy()
	_, err := other.control.ExecContext(t.Context(), "XA COMMIT "+other.xid(committed.Ref))
	if errorNumber(err) != errUnknownXID {
		t.Fatalf("XA COMMIT while the owner is connected: %v, want XAER_NOTA (1397)", err)
	}
	for _, m := range []*manager{other, owner} { // the owner receives the same decisions later
		mustSettle(t, m.Commit, committed, done)
		mustSettle(t, m.Rollback, undone, done)
	}
	mustCount(t, db, "ka", 1)
	mustCount(t, db, "kb", 0)

	mustRun(t, owner, work("c", 3, "kc")) // MySQL detaches this branch only when its session ends
	mustCount(t, db, "kc", 1)
}

// A read-only XA transaction would lose its locks with its session. Writing the entry row prevents that.
func TestReadingBranchSurvivesItsSession(t *testing.T) {
	dsn, db := newDatabase(t)
	mustExec(t, db, "INSERT INTO counts VALUES ('k', 5)")
	read := func(ctx context.Context, c *sql.Conn, _ participant.Work) ([]byte, error) {
		var n int
		err := c.QueryRowContext(ctx, "SELECT n FROM counts WHERE k = 'k' FOR UPDATE").Scan(&n)
		return fmt.Append(nil, n), err
	}
	m := open(t, Options{DSN: dsn, Work: read})
	w := work("t", 1, "read")
	mustPrepare(t, m, w)
	must(t, m.detach(t.Context(), w.Ref))
	_, err := db.ExecContext(t.Context(), "SELECT n FROM counts WHERE k = 'k' FOR UPDATE NOWAIT")
	if !isLocked(err) {
		t.Errorf("the row that the branch has read is not locked any more: %v", err)
	}
	if v := mustPrepare(t, m, w); v != "5" {
		t.Errorf("the repeated vote has result %q, want 5", v)
	}
	mustSettle(t, m.Commit, w, done)
	mustExec(t, db, "UPDATE counts SET n = 6 WHERE k = 'k'")
}

// The census attributes blocked sessions to a branch only if it is the only one.
func TestCensusReportsBlockedSessions(t *testing.T) {
	dsn, db := newDatabase(t)
	t.Cleanup(func() { rollBackAll(t) })
	rollBackAll(t) // the census covers the whole server
	m := open(t, Options{DSN: dsn, Work: count})
	foreign, err := db.Conn(t.Context())
	must(t, err)
	mustExec(t, foreign, "XA START 'hand'", "INSERT INTO counts VALUES ('strange', 1)", "XA END 'hand'", "XA PREPARE 'hand'")
	_ = foreign.Raw(func(any) error { return driver.ErrBadConn }) // its session ends
	blocked := map[string][]string{"strange": {blockOn(t, db, "strange")}}
	check := func() error {
		census, err := m.Census(t.Context())
		must(t, err)
		wrong := func(p *pb.PreparedTransaction) bool {
			return !slices.Equal(p.GetBlocks(), blocked[cmp.Or(p.GetId(), "strange")])
		}
		if len(census.GetPrepared()) != len(blocked) || slices.ContainsFunc(census.GetPrepared(), wrong) {
			return fmt.Errorf("%+v, the sessions are %v", census.GetPrepared(), blocked)
		}
		return nil
	}
	eventually.NoError(t, check)
	mustPrepare(t, m, work("first", 1, "first"))
	blocked["first"] = nil
	blocked["strange"] = nil
	eventually.NoError(t, check)
}

// XA RECOVER can crash MySQL, so a transaction that runs at one process does not cause it.
func TestTransactionsNeedNoXARecover(t *testing.T) {
	dsn, _ := newDatabase(t)
	m := open(t, Options{DSN: dsn, Work: count})
	before := xaRecovers(t)
	committed := work("a", 1, "a")
	undone := work("b", 2, "b")
	refused := work("c", 3, "refuse:c")
	mustRun(t, m, committed)
	mustPrepare(t, m, undone)
	mustAbort(t, m, refused, pb.Reason_CONDITION)
	mustSettle(t, m.Rollback, undone, done)
	mustSettle(t, m.Rollback, refused, done)
	if after := xaRecovers(t); after != before {
		t.Errorf("Com_xa_recover went from %d to %d", before, after)
	}
}

// However many branches wait for their decision, they hold no connections, and none needs the slow path of I2.
func TestManyPreparedBranches(t *testing.T) {
	const branches, workers = 60, 3
	dsn, db := newDatabase(t)
	m := open(t, Options{DSN: dsn, Work: count, MaxBranches: workers})
	other := open(t, Options{DSN: dsn, Work: count})
	var all []participant.Work
	var wg sync.WaitGroup
	for i := range branches {
		w := work(fmt.Sprint("t", i), uint64(i)+1, fmt.Sprint("k", i))
		all = append(all, w)
		wg.Go(func() { mustPrepare(t, m, w) })
	}
	wg.Wait()
	eventually.True(t, "no branch has a connection", func() bool { return m.branches.Stats().OpenConnections == 0 })
	detached := work("detached", branches+1, "detached")
	mustPrepare(t, m, detached)
	mustSettle(t, other.Commit, detached, done)
	mustSettle(t, m.Commit, detached, done)
	mustCount(t, db, "detached", 1)

	before := xaRecovers(t)
	for i, w := range all {
		if mustPrepare(t, m, w) != `{"n":1}` {
			t.Errorf("the repeated vote of %s has another result", w.ID)
		}
		mustSettle(t, []func(context.Context, resource.Ref) (resource.Settlement, error){m.Rollback, m.Commit}[i%2], w, done)
		mustCount(t, db, string(w.Payload), int64(i%2))
	}
	if slow, recovers := m.detached.Load(), xaRecovers(t)-before; slow != 0 || recovers != 0 {
		t.Errorf("%d branches waited for the end of their session, with %d XA RECOVER", slow, recovers)
	}
	mustHold(t, m)
}

// Forget needs few statements for many ids, and does not wait for the rows of prepared branches between them.
func TestForgetInBatches(t *testing.T) {
	dsn, _ := newDatabase(t)
	m := open(t, Options{DSN: dsn, Work: count})
	var finished, held []resource.Ref
	for i := range 40 {
		w := work(fmt.Sprint("t", i), uint64(i)+1, fmt.Sprint("k", i))
		if mustPrepare(t, m, w); i%10 == 5 {
			held = append(held, w.Ref)
		} else {
			mustSettle(t, m.Commit, w, done)
			finished = append(finished, w.Ref)
		}
	}
	m.control.SetMaxOpenConns(1)
	statements := func() (n int) {
		must(t, m.control.QueryRow("SHOW SESSION STATUS LIKE 'Questions'").Scan(new(string), &n))
		return n
	}
	before := statements()
	must(t, m.Forget(t.Context(), work("", 99, "").Attempt, finished[1:]))
	if n := statements() - before; n > 15 {
		t.Errorf("%d statements for %d ids", n, len(finished)-1)
	}
	if left, err := m.Finished(t.Context(), 100); err != nil || !slices.Equal(left, finished[:1]) {
		t.Errorf("finished: %v, %v; want %v", left, err, finished[:1])
	}
	for _, ref := range held {
		mustSettle(t, m.Commit, participant.Work{Ref: ref}, done)
	}
}

// xaRecovers returns how often the server has run XA RECOVER.
func xaRecovers(t *testing.T) (n int) {
	must(t, mariaDB.Admin().QueryRow("SHOW GLOBAL STATUS LIKE 'Com_xa_recover'").Scan(new(string), &n))
	return n
}

// rollBackAll rolls back the prepared branches that tests have left on the server.
func rollBackAll(t *testing.T) {
	m := &manager{control: mariaDB.Admin(), options: Options{Logger: slog.Default()}}
	eventually.NoError(t, func() error {
		list, err := m.xaRecover(context.Background(), &sqlbranch.Owner{})
		for _, p := range list {
			_, failed := m.control.Exec("XA ROLLBACK " + p.name) // fails until the branch's session has ended
			err = errors.Join(err, failed)
		}
		return err
	})
}

// blockOn starts a session that waits for the lock on key until the test ends, and returns its id.
func blockOn(t *testing.T, db *sql.DB, key string) (session string) {
	t.Helper()
	c, err := db.Conn(t.Context())
	must(t, err)
	mustExec(t, c, "SET innodb_lock_wait_timeout = 600")
	must(t, c.QueryRowContext(t.Context(), "SELECT CONNECTION_ID()").Scan(&session))
	var wg sync.WaitGroup
	wg.Go(func() { _, _ = c.ExecContext(t.Context(), "UPDATE counts SET n = n + 1 WHERE k = ?", key) })
	t.Cleanup(wg.Wait)
	return session
}

// A restarted server reuses session ids. The session that now has the branch's old id must not be killed (I6).
func TestReusedSessionIDIsNotKilled(t *testing.T) {
	dsn, db := newDatabase(t)
	m := open(t, Options{DSN: dsn, Work: count})
	w := work("t", 1, "k")
	s := prepareAttached(t, m, w)
	other, err := db.Conn(t.Context())
	must(t, err)
	defer other.Close()
	broken := s.raw
	must(t, errors.Join(broken.Close(), other.QueryRowContext(t.Context(), "SELECT CONNECTION_ID()").Scan(&broken.session)))
	s.kill()
	mustSettle(t, m.Commit, w, done)
	if err := other.PingContext(t.Context()); err != nil {
		t.Errorf("the unrelated session was killed: %v", err)
	}
}

// An entry may go only together with the raise of the floor (P8).
func TestForgetNeedsTheParticipantsRow(t *testing.T) {
	dsn, _ := newDatabase(t)
	m := open(t, Options{DSN: dsn, Work: count})
	w := work("t", 1, "k")
	mustRun(t, m, w)
	mustExec(t, m.control, "DELETE FROM concordat_participant")
	if err := m.Forget(t.Context(), work("t", 2, "k").Attempt, []resource.Ref{w.Ref}); err == nil {
		t.Error("Forget succeeded without storing the floor")
	}
	if refs, err := m.Finished(t.Context(), 10); err != nil || len(refs) != 1 {
		t.Errorf("the journal has %v, %v; want the commit", refs, err)
	}
}

// prepareAttached prepares w without asking the server to detach it, and returns the open session. To other sessions,
// a branch looks like this while its XA PREPARE is running.
func prepareAttached(t *testing.T, m *manager, w participant.Work) *session {
	t.Helper()
	ctx := branchtest.Context(t)
	s, err := m.start(ctx, w.Ref)
	must(t, err)
	_, err = m.workOn(ctx, s, w)
	must(t, err)
	mustExec(t, s.conn, "XA END "+s.xid, "XA PREPARE "+s.xid)
	return s
}
