package mysql

import (
	"context"
	"crypto/rand"
	"database/sql"
	"errors"
	"fmt"
	"runtime"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/go-sql-driver/mysql"

	"github.com/concordat-tx/concordat/internal/receipt"
	"github.com/concordat-tx/concordat/participant/internal/sqldb"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/participant/schema"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/branchtest"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

// application is a database with its agent, and a pool of a user who may only read and write its rows.
type application struct {
	testing.TB
	m       *manager
	options Options // of m
	dsn     string  // of db
	db      *sql.DB
}

// newApplication names the participant after the database, because XA RECOVER covers the server.
func newApplication(t testing.TB) *application {
	t.Helper()
	dsn, _ := newDatabase(t)
	name := databaseOf(dsn)
	a := &application{TB: t, options: Options{Name: name, DSN: dsn}, dsn: mariaDB.DSN(name+"app", mariaDB.Password(), name)}
	mustExec(t, mariaDB.Admin(), fmt.Sprintf("CREATE USER %sapp@'127.0.0.1' IDENTIFIED BY '%s'", name, mariaDB.Password()),
		fmt.Sprintf("GRANT SELECT, INSERT, UPDATE, DELETE ON %s.* TO %[1]sapp@'127.0.0.1'", name))
	must(t, mariaDB.Setup(t.Context(), name, schema.Options{AgentUser: name, AppUsers: []string{name + "app"}}))
	a.m = open(t, a.options)
	a.db = connect(t, a.dsn)
	branchtest.Admit(t, a.m, branchtest.Binding)
	return a
}

func connect(t testing.TB, dsn string) *sql.DB {
	t.Helper()
	db, err := sql.Open("mysql", dsn)
	must(t, err)
	t.Cleanup(func() { _ = db.Close() })
	return db
}

func (a *application) conn() *sql.Conn {
	a.Helper()
	c, err := a.db.Conn(a.Context())
	must(a, err)
	a.Cleanup(func() { _ = c.Close() })
	return c
}

func newRun() string { return "t_" + rand.Text()[:8] + ":" + rand.Text()[:15] }

func xidOf(b receipt.Branch) string {
	gtrid, bqual := b.XID()
	return "'" + gtrid + "','" + bqual + "'"
}

// call calls concordat_begin_branch.
func call(c *sql.Conn, arguments string) (b receipt.Branch, err error) {
	var text string
	if err = c.QueryRowContext(context.Background(), qualify(c, "CALL concordat_begin_branch_2("+arguments+")")).Scan(&text); err == nil {
		_, b, err = receipt.Parse("receipt", text)
	}
	return b, err
}

// begin is the step of that name in docs/design/libraries/branch.md, with the shortest lock timeout.
func begin(c *sql.Conn, run string, independent bool) (receipt.Branch, error) {
	b, err := call(c, fmt.Sprintf("'%s', 60000, 1, %t, NULL", run, independent))
	if err == nil {
		_, err = c.ExecContext(context.Background(), "XA START "+xidOf(b))
	}
	return b, err
}

func prepareSteps(b receipt.Branch, watched bool) []string {
	return []string{fmt.Sprintf("CALL concordat_mark_branch_2(%d)", branchtest.WatchedUntil(watched)), "XA END " + xidOf(b), "XA PREPARE " + xidOf(b), "CALL concordat_end_branch(true)"}
}

func rollbackSteps(b receipt.Branch) []string {
	return []string{"XA END " + xidOf(b), "XA ROLLBACK " + xidOf(b), "CALL concordat_end_branch(true)"}
}

// prepareEmpty prepares a branch that writes only its marker.
func prepareEmpty(c *sql.Conn, run string, independent bool) (receipt.Branch, error) {
	b, err := begin(c, run, independent)
	if err != nil {
		return b, err
	}
	for _, step := range prepareSteps(b, false) {
		if _, err := c.ExecContext(context.Background(), qualify(c, step)); err != nil {
			return b, err
		}
	}
	return b, nil
}

// start begins a branch of a new run that inserts its id into counts.
func (a *application) start(c *sql.Conn) receipt.Branch {
	a.Helper()
	b, err := begin(c, newRun(), false)
	must(a, err)
	mustExec(a, c, "INSERT INTO counts VALUES ('"+b.ID+"', 1)")
	return b
}

// prepare starts and prepares a branch.
func (a *application) prepare() receipt.Branch {
	a.Helper()
	c := a.conn()
	defer c.Close()
	b := a.start(c)
	mustExec(a, c, prepareSteps(b, false)...)
	return b
}

func commitOf(b receipt.Branch) sqldb.ApplicationDecision {
	return sqldb.ApplicationDecision{Branch: b, Commit: true}
}

func abortOf(b receipt.Branch) sqldb.ApplicationDecision {
	return sqldb.ApplicationDecision{Branch: b}
}

func presumedAbortOf(b receipt.Branch) sqldb.ApplicationDecision {
	return sqldb.ApplicationDecision{Branch: b, Presumed: true}
}

func (a *application) mustSettle(want pb.Settled, decisions ...sqldb.ApplicationDecision) []resource.Settlement {
	a.Helper()
	settlements, err := a.m.SettleApplications(a.Context(), decisions)
	must(a, err)
	for i, d := range decisions {
		if settlements[i].Settled != want {
			a.Errorf("%s, commit %t: %v, want %v", d.Name, d.Commit, settlements[i], want)
		}
	}
	return settlements
}

func (a *application) mustBe(what string, got []receipt.Branch, err error, want []receipt.Branch) {
	a.Helper()
	must(a, err)
	if !slices.Equal(sorted(got), sorted(want)) {
		a.Errorf("%s: %v, want %v", what, got, want)
	}
}

func sorted(branches []receipt.Branch) []receipt.Branch {
	return slices.SortedFunc(slices.Values(branches), func(a, b receipt.Branch) int { return strings.Compare(a.Name, b.Name) })
}

func (a *application) mustList(want ...receipt.Branch) {
	a.Helper()
	got, err := a.m.PreparedApplications(a.Context())
	a.mustBe("prepared", got, err, want)
}

func (a *application) mustHaveMarkers(want ...receipt.Branch) {
	a.Helper()
	got, err := branchesOf(a.m.Markers(a.Context(), "", 1000))
	a.mustBe("markers", got, err, want)
}

func mustHaveOutcome(t testing.TB, db querier, b receipt.Branch, want string) {
	t.Helper()
	if got := text(t, db, fmt.Sprintf("CALL concordat_branch_outcome('%s', %d)", b.Name, branchtest.WatchedUntil(true))); got != want {
		t.Errorf("the outcome is %s, want %s", got, want)
	}
}

func text(t testing.TB, db querier, query string) (value string) {
	t.Helper()
	must(t, db.QueryRowContext(t.Context(), qualify(db, query)).Scan(&value))
	return value
}

// mustSignal checks the SQLSTATE of err and a part of its message. A routine's message must end with its name,
// except for YC003 from the block check_branch, which an upgrade cannot replace while a branch is in doubt.
func mustSignal(t testing.TB, err error, state, message string) {
	t.Helper()
	if e, ok := errors.AsType[*mysql.MySQLError](err); !ok || string(e.SQLState[:]) != state || !strings.Contains(e.Message, message) {
		t.Errorf("got %v, want SQLSTATE %s with %q", err, state, message)
	} else if strings.HasPrefix(e.Message, "concordat: ") && !strings.HasSuffix(e.Message, "]") {
		t.Errorf("%v does not end with its name", err)
	}
}

// mustRefuse checks that no branch can be prepared, for the reason in message.
func (a *application) mustRefuse(message string) {
	a.Helper()
	c := a.conn()
	defer c.Close()
	before := stateOf(a, c)
	b, err := prepareEmpty(c, newRun(), false)
	if b.Name != "" {
		mustExec(a, c, rollbackSteps(b)...)
	}
	mustSignal(a, err, "YC002", message)
	mustHaveState(a, c, before)
}

func TestApplicationBranchesAreSettled(t *testing.T) {
	t.Parallel()
	a := newApplication(t)
	committed, aborted, presumed, own := a.prepare(), a.prepare(), a.prepare(), a.prepare()
	a.mustList(committed, aborted, presumed, own)
	a.mustHaveMarkers()
	mustHaveOutcome(t, a.db, own, "prepared")
	mustExec(t, a.db, "XA COMMIT "+xidOf(own))
	for range 2 {
		a.mustSettle(done, commitOf(committed), abortOf(aborted), presumedAbortOf(presumed), commitOf(own))
	}
	a.mustList()
	a.mustHaveMarkers(committed, own)
	for b, n := range map[receipt.Branch]int64{committed: 1, own: 1, aborted: 0, presumed: 0} {
		mustCount(t, a.db, b.ID, n)
		mustHaveOutcome(t, a.db, b, []string{"absent", "committed"}[n])
	}
	must(t, a.m.DeleteMarkers(t.Context(), []receipt.Branch{committed, own, aborted}))
	a.mustHaveMarkers()
}

func TestApplicationBranchesSettledAgainstTheirDecision(t *testing.T) {
	t.Parallel()
	a := newApplication(t)
	committed, undone := a.prepare(), a.prepare()
	mustExec(t, a.db, "XA COMMIT "+xidOf(committed), "XA ROLLBACK "+xidOf(undone))
	forged, _ := receipt.ParseBranch(committed.Name[:len(committed.Name)-12] + "000000000000")
	a.mustSettle(pb.Settled_HEURISTIC_COMMIT, abortOf(committed), presumedAbortOf(committed))
	a.mustSettle(pb.Settled_HEURISTIC_HAZARD, commitOf(undone), commitOf(forged))
	a.mustSettle(done, abortOf(undone), abortOf(forged))
}

// A branch that its session still holds is not gone, although other sessions get XAER_NOTA.
func TestApplicationBranchThatIsNotDetached(t *testing.T) {
	t.Parallel()
	a := newApplication(t)
	const unsettled = pb.Settled_SETTLED_UNSPECIFIED
	a.db = mariaDB.Admin() // MySQL lets no other user keep a branch
	for _, marks := range []bool{true, false} {
		c := a.conn()
		mustExec(t, c, "USE "+a.options.Name)
		b := a.start(c)
		if marks {
			mustExec(t, c, "CALL concordat_mark_branch_2(0)")
			a.mustSettle(unsettled, commitOf(b), abortOf(b))
		}
		mustExec(t, c, either("SET pseudo_slave_mode = 0", "DO 1"), "XA END "+xidOf(b))
		if mariaDB.IsMySQL() { // the variable cannot change in a transaction
			mustExec(t, c, "XA ROLLBACK "+xidOf(b), "SET xa_detach_on_prepare = OFF", "XA START "+xidOf(b), "INSERT INTO counts VALUES ('"+b.ID+"', 1)")
			if marks {
				mustExec(t, c, "CALL concordat_mark_branch_2(0)")
			}
			mustExec(t, c, "XA END "+xidOf(b))
		}
		mustExec(t, c, "XA PREPARE "+xidOf(b))
		a.mustSettle(unsettled, commitOf(b))
		if marks {
			a.mustList(b)
			a.mustSettle(unsettled, abortOf(b))
		}
		mustExec(t, c, "XA COMMIT "+xidOf(b))
		a.mustSettle(map[bool]pb.Settled{true: done, false: pb.Settled_HEURISTIC_HAZARD}[marks], commitOf(b))
		discard(c)
	}
}

// Neither sees an error other than "gone", and the agent never reports a heuristic or a commit that is not visible.
func TestCallerAndAgentSettleTogether(t *testing.T) {
	t.Parallel()
	a := newApplication(t)
	for i := range 60 {
		d := sqldb.ApplicationDecision{Branch: a.prepare(), Commit: i%2 == 0, ExpectPrepared: i%8 < 4}
		c := a.conn()
		var caller sync.WaitGroup
		a.m.options.writeHook = func(write func() error) error {
			caller.Wait() // of an earlier try
			caller.Go(func() {
				if err := finishApplication(t.Context(), c, d); err != nil && errorNumber(err) != errUnknownXID {
					t.Error(err)
				}
			})
			if i%4 < 2 {
				runtime.Gosched() // the caller goes first
			}
			return write()
		}
		eventually.NoError(t, func() error {
			st, err := a.m.SettleApplications(t.Context(), []sqldb.ApplicationDecision{d})
			if err == nil && st[0].Settled == pb.Settled_SETTLED_UNSPECIFIED {
				return errors.New(st[0].Message)
			}
			if err != nil || st[0] != resource.Done {
				t.Fatalf("commit %t: %v, %v", d.Commit, st, err)
			}
			return nil
		})
		mustCount(t, a.db, d.ID, int64(1-i%2))
		caller.Wait()
		must(t, c.Close())
	}
	a.mustList()
}

// MariaDB can acknowledge XA COMMIT or XA ROLLBACK and do nothing (I1).
func TestAcknowledgementIsNoProof(t *testing.T) {
	t.Parallel()
	a := newApplication(t)
	b := a.prepare()
	a.m.options.writeHook = func(func() error) error { return nil }
	a.mustSettle(pb.Settled_SETTLED_UNSPECIFIED, commitOf(b), abortOf(b), expected(commitOf(b)), expected(abortOf(b)))
	a.m = open(t, a.options)
	a.mustSettle(done, commitOf(b))
}

func TestMarkersArePagedAndWatched(t *testing.T) {
	t.Parallel()
	a := newApplication(t)
	all := sorted([]receipt.Branch{a.prepare(), a.prepare(), a.prepare()})
	c := a.conn()
	watched := a.start(c)
	mustExec(t, c, prepareSteps(watched, true)...)
	a.mustSettle(done, commitOf(all[0]), commitOf(all[1]), commitOf(all[2]), commitOf(watched))
	mustExec(t, a.m.control, "INSERT INTO concordat_marker VALUES ('a row that is no marker', '"+a.options.Name+"', 0, NULL, UTC_TIMESTAMP())")
	page, err := branchesOf(a.m.Markers(t.Context(), "", 2))
	a.mustBe("first page", page, err, all[:2])
	page, err = branchesOf(a.m.Markers(t.Context(), all[1].Name, 2))
	a.mustBe("second page", page, err, all[2:])
	if found, err := a.m.CommittedApplications(t.Context(), watched.ID); !slices.Contains(found, watched) {
		t.Errorf("the committed branches lack the watched one: %v, %v", found, err)
	}
	if kept := text(t, a.m.control, "SELECT TIMESTAMPDIFF(SECOND, UTC_TIMESTAMP(), MAX(watched_until)) BETWEEN 61 AND 120 FROM concordat_marker"); kept != "1" {
		t.Error("the watched marker is not kept for its timeout and 60 s")
	}
	mustExec(t, a.m.control, "UPDATE concordat_marker SET watched_until = watched_until - INTERVAL 122 SECOND")
	a.mustHaveMarkers(append(all, watched)...)
}

// The agent's lock timeout is 1 s, and on MariaDB that of these branches is 0.
func TestDeletingMarkersMeetsNoBranch(t *testing.T) {
	t.Parallel()
	a := newApplication(t)
	var held []sqldb.ApplicationDecision
	var all []receipt.Branch
	for i := range 12 {
		b := a.prepare()
		if all = append(all, b); i%4 == 0 {
			held = append(held, abortOf(b))
		} else {
			a.mustSettle(done, commitOf(b))
		}
	}
	must(t, a.m.DeleteMarkers(t.Context(), all))
	a.mustHaveMarkers()
	a.mustList(all[0], all[4], all[8])

	var applications sync.WaitGroup
	for range 4 {
		c := a.conn()
		applications.Go(func() {
			for i := range 40 {
				b, err := prepareEmpty(c, newRun(), false)
				if err == nil {
					err = finishApplication(t.Context(), c, sqldb.ApplicationDecision{Branch: b, Commit: i%4 > 0})
				}
				if err != nil {
					t.Error(err)
					return
				}
			}
		})
	}
	running, stop := context.WithCancel(t.Context())
	go func() { applications.Wait(); stop() }()
	for running.Err() == nil {
		page, err := branchesOf(a.m.Markers(t.Context(), "", 100))
		if err := errors.Join(err, a.m.DeleteMarkers(t.Context(), page)); err != nil {
			t.Error(err)
		}
	}
	a.mustSettle(done, held...)
}

// Confirming and listing cause no XA RECOVER on MySQL. On MariaDB only the list does.
func TestApplicationBranchesNeedNoXARecover(t *testing.T) {
	a := newApplication(t)
	a.mustList() // the first call asks the server
	before := xaRecovers(t)
	committed, undone := a.prepare(), a.prepare()
	a.mustList(committed, undone)
	for range 2 {
		a.mustSettle(done, commitOf(committed), abortOf(undone))
	}
	must(t, a.m.DeleteMarkers(t.Context(), []receipt.Branch{committed}))
	if n := xaRecovers(t) - before; n != either(1, 0) {
		t.Errorf("%d times XA RECOVER", n)
	}
}

func TestCensusShowsApplicationBranches(t *testing.T) {
	t.Parallel()
	a, other := newApplication(t), newApplication(t)
	ours := a.prepare()
	theirs := other.prepare()
	census, err := a.m.Census(t.Context())
	must(t, err)
	got := map[string]string{}
	for _, p := range census.GetPrepared() {
		got[p.GetName()] = strings.TrimSpace(fmt.Sprintln(p.GetOwner(), p.GetId(), p.GetRun()))
	}
	if got[xidOf(ours)+",1"] != "OURS "+ours.ID+" "+ours.Run || got[xidOf(theirs)+",1"] != "OTHER_PARTICIPANT" {
		t.Errorf("the census is %v", got)
	}
	a.mustList(ours)
	other.mustSettle(done, commitOf(theirs))
	must(t, errors.Join(a.m.Reset(t.Context()), other.m.Reset(t.Context())))
	a.mustList()
	other.mustHaveMarkers()
	a.mustRefuse("no agent serves this database")
}

// InnoDB shows a commit before it flushes it. The settings stretch that moment. Killing the server would not lose a
// log that is only not flushed, so the test compares positions in the log.
func TestConfirmedCommitIsDurable(t *testing.T) {
	position := func(label string) (lsn uint64) {
		var status string // MySQL's status variables lag behind it
		must(t, mariaDB.Admin().QueryRow("SHOW ENGINE INNODB STATUS").Scan(new(string), new(string), &status))
		_, rest, _ := strings.Cut(status, label)
		_, err := fmt.Sscan(rest, &lsn)
		must(t, err)
		return lsn
	}
	a := newApplication(t)
	defer mustExec(t, mariaDB.Admin(), "SET GLOBAL innodb_flush_log_at_timeout = DEFAULT")
	for _, expectPrepared := range []bool{false, true} {
		b := a.prepare()
		mustExec(t, mariaDB.Admin(), "SET GLOBAL innodb_flush_log_at_timeout = 2700, GLOBAL innodb_flush_log_at_trx_commit = 0")
		_, err := a.db.Exec("XA COMMIT " + xidOf(b))
		mustExec(t, mariaDB.Admin(), "SET GLOBAL innodb_flush_log_at_trx_commit = 1")
		must(t, err)
		committed := position("Log sequence number")
		a.mustSettle(done, sqldb.ApplicationDecision{Branch: b, Commit: true, ExpectPrepared: expectPrepared})
		if flushed := position("Log flushed up to"); flushed < committed {
			t.Errorf("the log is flushed up to %d, and the commit ends at %d", flushed, committed)
		}
	}
}

// A detached branch survives a crash.
func TestApplicationBranchesAfterCrash(t *testing.T) {
	a := newApplication(t)
	crashed, undone := a.prepare(), a.prepare()
	running := a.start(a.conn())
	must(t, errors.Join(mariaDB.Kill(), mariaDB.Restart(t.Context())))
	a.m = open(t, a.options)
	a.db = connect(t, a.dsn)
	a.mustList(crashed, undone)
	mustHaveOutcome(t, a.db, crashed, "prepared")

	branchtest.Admit(t, a.m, branchtest.Binding)
	a.mustSettle(done, commitOf(crashed), presumedAbortOf(undone), presumedAbortOf(running))
	mustCount(t, a.db, crashed.ID, 1)
	mustCount(t, a.db, undone.ID, 0)
	a.mustList()
}

func TestTimeoutCountsFromTheBegin(t *testing.T) {
	t.Parallel()
	a := newApplication(t)
	fresh := a.prepare()
	c := a.conn()
	slow := a.start(c)
	mustExec(t, c, "SET @concordat_deadline = @concordat_deadline - INTERVAL 60 SECOND") // as after a minute of work
	mustExec(t, c, prepareSteps(slow, false)...)
	list, err := a.m.PreparedApplications(t.Context())
	if slow.Timeout = 0; err != nil || len(list) != 2 || !slices.Contains(list, fresh) || !slices.Contains(list, slow) {
		t.Errorf("got %#v, %v", list, err)
	}
	_, err = a.m.SettleApplications(t.Context(), []sqldb.ApplicationDecision{abortOf(fresh), abortOf(slow)})
	must(t, err)
}

// branchesOf drops the ages from the result of Markers.
func branchesOf(markers []sqldb.Marker, err error) (branches []receipt.Branch, _ error) {
	for _, m := range markers {
		branches = append(branches, m.Branch)
	}
	return branches, err
}

func TestMarkerAge(t *testing.T) {
	t.Parallel()
	a := newApplication(t)
	a.mustSettle(done, commitOf(a.prepare()))
	mustExec(t, mariaDB.Admin(), "UPDATE "+a.m.server.Table("concordat_marker")+" SET deadline = deadline - INTERVAL 50 HOUR")

	markers, err := a.m.Markers(t.Context(), "", 1)
	if err != nil || len(markers) != 1 || markers[0].Age.Round(time.Hour) != 50*time.Hour {
		t.Errorf("%#v, %v", markers, err)
	}
}
