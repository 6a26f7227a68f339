package schema_test

import (
	"errors"
	"fmt"
	"net/url"
	"os/exec"
	"slices"
	"strings"
	"testing"

	driver "github.com/go-sql-driver/mysql"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/internal/receipt"
	"github.com/concordat-tx/concordat/participant/internal/branchref"
	"github.com/concordat-tx/concordat/participant/internal/server"
	"github.com/concordat-tx/concordat/participant/internal/sqlbranch"
	"github.com/concordat-tx/concordat/participant/internal/sqldb"
	"github.com/concordat-tx/concordat/participant/mysql"
	"github.com/concordat-tx/concordat/participant/postgres"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/branchtest"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

// This file tests the rules of docs/design/failover.md that the stores and the routines enforce together.

const done = pb.Settled_SETTLED_DONE

// withAgent runs a test on each server, with an admitted agent that also executes submitted statements.
func withAgent(t *testing.T, test func(d *database, a agent)) {
	onBoth(t, func(d *database) {
		d.options.AgentUser = d.name
		must(d, d.setup())
		a := d.openWithWork("")
		branchtest.Admit(d, a, branchtest.Binding)
		test(d, a)
	})
}

// openWithWork opens another process of the participant, which no cluster has called yet.
func (d *database) openWithWork(dsnQuery string) agent {
	d.Helper()
	var store postgres.Store
	var err error
	if dsn := d.dsn(d.name) + dsnQuery; d.isPostgres {
		store, err = postgres.Open(d.Context(), postgres.Options{Name: "p", DSN: dsn, Work: postgres.Statements})
	} else {
		store, err = mysql.Open(d.Context(), mysql.Options{Name: "p", DSN: dsn, Work: mysql.Statements})
	}
	must(d, err)
	d.Cleanup(func() { _ = store.Close() })
	return store.(agent)
}

func newWork() resource.Work { return branchtest.Next(branchtest.SQL("INSERT INTO item VALUES (1)")) }

// submit prepares a submitted branch that inserts a row.
func (d *database) submit(a agent) resource.Work {
	d.Helper()
	w := newWork()
	branchtest.MustPrepare(d, a, w)
	return w
}

func (d *database) wantItems(n int) {
	d.Helper()
	d.want(d.root, "SELECT count(*) FROM item", fmt.Sprint(n))
}

// decide applies a decision about an application's branch.
func (d *database) decide(a agent, decision sqldb.ApplicationDecision) (resource.Settlement, error) {
	settled, err := a.SettleApplications(d.Context(), []sqldb.ApplicationDecision{decision})
	if err != nil {
		return resource.Settlement{}, err
	}
	return settled[0], nil
}

func (d *database) wantSettlement(a agent, decision sqldb.ApplicationDecision, want resource.Settlement) {
	d.Helper()
	if got, err := d.decide(a, decision); err != nil || got != want {
		d.Errorf("%s, commit %t: %v, %v; want %v", decision.Name, decision.Commit, got, err, want)
	}
}

func commitOf(b receipt.Branch) sqldb.ApplicationDecision {
	return sqldb.ApplicationDecision{Branch: b, Commit: true}
}

func abortOf(b receipt.Branch) sqldb.ApplicationDecision { return sqldb.ApplicationDecision{Branch: b} }

func presumedAbortOf(b receipt.Branch) sqldb.ApplicationDecision {
	return sqldb.ApplicationDecision{Branch: b, Presumed: true}
}

// wantRefusal checks that an application cannot prepare a branch, and the SQLSTATE by which its library decides on a retry.
func (d *database) wantRefusal(state, text string) {
	d.Helper()
	_, err := d.begin()()
	var got string
	if e, ok := errors.AsType[*pgconn.PgError](err); ok {
		got = e.Code
	} else if e, ok := errors.AsType[*driver.MySQLError](err); ok {
		got = string(e.SQLState[:])
	}
	if got != state || !strings.Contains(err.Error(), text) {
		d.Errorf("got %v, want SQLSTATE %s with %q", err, state, text)
	}
}

// routinesInstance returns the name that the routines give to the instance in a new session with the settings.
func (d *database) routinesInstance(settings ...string) string {
	d.Helper()
	session := d.connect(d.name)
	d.do(session, settings...)
	if d.isPostgres {
		return d.text(session, "SELECT $.instance()")
	}
	d.do(session, beginBranch(oldestLibrary), "CALL $.end_branch(true)")
	return d.text(session, "SELECT @concordat_instance LIMIT 1")
}

// awaitNextSecond waits until the server's clock shows another second.
func (d *database) awaitNextSecond() {
	const clock = "SELECT CURRENT_TIMESTAMP(0)"
	before := d.text(d.root, clock)
	eventually.True(d, "the next second", func() bool { return d.text(d.root, clock) != before })
}

// restart stops the server, runs a shell script with its data directory as $0, and starts it again.
func (d *database) restart(script string) {
	d.Helper()
	if !d.isPostgres { // two starts in one second have the same name
		d.awaitNextSecond()
	}

	must(d, either(d, pgServer.Stop, myServer.Stop)())
	if out, err := exec.Command("sh", "-c", script, either(d, pgServer.Dir(), myServer.Dir())).CombinedOutput(); err != nil {
		d.Errorf("%s: %v: %s", script, err, out)
	}
	must(d, either(d, pgServer.Restart, myServer.Restart)(d.Context()))
	d.root = d.connect(d.adminUser)
}

// The scripts for restart.
const (
	takeSnapshot    = `cp -a "$0" "$0.snapshot"`
	restoreSnapshot = `rm -r "$0" && mv "$0.snapshot" "$0"`
)

func TestNothingIsPreparedBeforeTheFirstAdmission(t *testing.T) {
	onBoth(t, func(d *database) {
		must(d, d.setup())
		a, err := d.open()
		must(d, err)
		d.wantRefusal("YC002", "not admitted")
		branchtest.Bind(d, a)
		d.wantRefusal("YC002", "not admitted")
		if found := branchtest.Instance(d, a); found.GetAdmitted() || found.GetEpoch() != 0 {
			d.Errorf("before the admission: %v", found)
		}

		branchtest.Admit(d, a, resource.Binding{ClusterID: "c1", Generation: 40, Term: 1})
		branch := d.prepare()
		if want := (receipt.Owner{Cluster: receipt.Digest("c1"), Participant: receipt.Digest("p"), Generation: 40, Epoch: 1}); branch.Owner != want {
			d.Errorf("the owner is %+v, want %+v", branch.Owner, want)
		}
		d.commit(a, branch)
		d.wantItems(1)
	})
}

// If the name changed while a server runs, or differed between sessions, correct branches would be refused.
func TestInstanceHasOneName(t *testing.T) {
	withAgent(t, func(d *database, a agent) {
		name := branchtest.Instance(d, a).GetName()
		check := func(what, got string) {
			d.Helper()
			if got != name {
				d.Errorf("%s: the instance is %s, want %s", what, got, name)
			}
		}

		// MariaDB and MySQL report only how long they have run, so the start is the difference of two clocks.
		for range either(d, 1, 2) {
			const clock = "SELECT CURRENT_TIMESTAMP(0)"
			for second := d.text(d.root, clock); d.text(d.root, clock) == second; {
				check("the agent", branchtest.Instance(d, a).GetName())
			}
		}
		check("the routines", d.routinesInstance())

		d.do(d.root, either(d, "SELECT pg_switch_wal(), pg_stat_reset(), pg_reload_conf()", "FLUSH STATUS"))
		if !d.isPostgres && !myServer.IsMySQL() {
			d.do(d.root, "FLUSH /*M!110500 GLOBAL */ STATUS")
		}
		check("the agent after a reset of the statistics", branchtest.Instance(d, a).GetName())
		check("the routines after a reset of the statistics", d.routinesInstance())

		oddModes := "ANSI,NO_BACKSLASH_ESCAPES,TRADITIONAL,PAD_CHAR_TO_FULL_LENGTH,NO_UNSIGNED_SUBTRACTION"
		if !myServer.IsMySQL() {
			oddModes += ",EMPTY_STRING_IS_NULL"
		}
		for _, setting := range either(d,
			[]string{"TimeZone=Asia/Kolkata", "DateStyle=German", "search_path=public"},
			[]string{
				"time_zone='+05:30'", "timestamp=1000000000", "timestamp=2100000000.9", "sql_mode=''", "sql_mode='" + oddModes + "'",
				"character_set_connection=latin1", "collation_connection=utf8mb4_bin",
			},
		) {
			variable, value, _ := strings.Cut(setting, "=")
			check("the agent with "+setting, branchtest.Instance(d, d.openWithWork("?"+variable+"="+url.QueryEscape(value))).GetName())
			check("the routines with "+setting, d.routinesInstance("SET "+variable+" = "+either(d, "'"+value+"'", value)))
		}
	})
}

func TestRestartedServerWaitsForItsAdmission(t *testing.T) {
	withAgent(t, func(d *database, a agent) {
		former := branchtest.Instance(d, a)
		decided := d.prepare()
		orphan := d.prepare()
		submitted := d.submit(a)
		d.restart("true")

		found := branchtest.Instance(d, a)
		data, _, _ := strings.Cut(former.GetName(), "/")
		if found.GetName() == former.GetName() || !strings.HasPrefix(found.GetName(), data+"/") || found.GetAdmitted() || found.GetEpoch() != former.GetEpoch() {
			d.Errorf("the instance was %v, and is %v; want another start of the same data, not admitted", former, found)
		}
		d.wantRefusal("40001", "not admitted")

		// One agent still waits for the former instance. The other has not heard from the cluster, and may have reached a copy.
		eventually.NoError(d, func() error { // it first notices that its connections are closed
			if _, err := a.Identity(d.Context()); err == nil || !strings.Contains(err.Error(), "the cluster uses "+former.GetName()) {
				return fmt.Errorf("got %v, want a refusal of the instance", err)
			}
			return nil
		})
		uninformed := d.openWithWork("")
		for _, decision := range []sqldb.ApplicationDecision{commitOf(decided), abortOf(orphan), presumedAbortOf(orphan)} {
			_, err := d.decide(uninformed, decision)
			branchtest.MustBeTransient(d, err, "not admitted")
		}

		// The check commits, but an abort is presumed only after it.
		a.Use(found.GetName())
		d.wantSettlement(a, commitOf(decided), resource.Done)
		branchtest.MustSettleSoon(d, a.Commit, submitted, done)
		d.wantSettlement(a, presumedAbortOf(orphan), sqlbranch.NotAdmitted)
		d.wantRefusal("40001", "not admitted")

		branchtest.Admit(d, a, branchtest.Binding)
		d.wantSettlement(uninformed, presumedAbortOf(orphan), resource.Done)
		young := d.prepare()
		if young.Epoch != orphan.Epoch+1 {
			d.Errorf("%s follows %s", young, orphan)
		}
		d.commit(a, young)
		d.wantItems(3)
	})
}

func TestAdmitChecksTheRow(t *testing.T) {
	withAgent(t, func(d *database, a agent) {
		const base = 1 << 62 // a watermark has the generation in its high bits
		name := branchtest.Instance(d, a).GetName()
		for _, step := range []struct {
			what            string
			instance        string
			epoch           uint32
			from, watermark uint64
			err             error
			row             string // epoch, watermark and its time afterwards
		}{
			{"a new epoch", name, 5, 0, base + 10, nil, "5 10 10"},
			{"a raise", name, 5, base + 10, base + 20, nil, "5 20 20"},
			{"a raise whose predecessor was not logged", name, 5, base + 10, base + 30, nil, "5 30 30"},
			{"a late request", name, 5, base + 10, base + 20, nil, "5 30 30"},
			{"another instance", name + "0", 6, 0, base + 40, sqldb.ErrAdmission, "5 30 30"},
			{"an older epoch", name, 4, 0, base + 40, sqldb.ErrAdmission, "5 30 30"},
			{"data that have gone back", name, 5, base + 31, base + 40, sqldb.ErrAdmission, "5 30 30"},
			{"data that have gone back since the check", name, 6, base + 31, base + 40, sqldb.ErrAdmission, "5 30 30"},
			{"the next epoch", name, 6, base + 30, base + 40, nil, "6 40 40"},
		} {
			err := a.Admit(d.Context(), sqldb.Admission{
				Binding: branchtest.Binding, Instance: step.instance, Epoch: step.epoch,
				From: step.from, Watermark: step.watermark, WatermarkMS: int64(step.watermark - base),
			})
			resp, unlisted := a.ListInstances(d.Context(), &pb.ListInstancesRequest{})
			must(d, unlisted)

			found := resp.GetInstances()[0]
			if row := fmt.Sprint(found.GetEpoch(), found.GetWatermark()-base, found.GetWatermarkMs()); !errors.Is(err, step.err) || row != step.row || !found.GetAdmitted() {
				d.Errorf("%s: %v, and the row is %s; want %v and %s", step.what, err, row, step.err, step.row)
			}
		}

		before := branchtest.Instance(d, a).String()
		err := a.Admit(d.Context(), sqldb.Admission{Binding: resource.Binding{ClusterID: "c2", Generation: 9, Term: 1}, Instance: name, Epoch: 7})
		if after := branchtest.Instance(d, a).String(); err == nil || after != before {
			d.Errorf("another cluster: %v, and the row is %s", err, after)
		}
	})
}

// MySQL lets the agent's user write to a read-only server.
func TestReadOnlyServerIsNeitherListedNorAdmitted(t *testing.T) {
	d := newMySQL(t)
	a := d.setUpAndServe()
	found := branchtest.Instance(d, a)
	d.do(d.root, "SET GLOBAL read_only = ON")
	defer d.do(d.root, "SET GLOBAL read_only = OFF")

	for _, reconnect := range []bool{false, true} {
		if resp, _ := a.ListInstances(d.Context(), &pb.ListInstancesRequest{Reconnect: reconnect}); len(resp.GetInstances()) > 0 {
			d.Errorf("reconnect %t: %v", reconnect, resp)
		}
	}
	if err := a.Admit(d.Context(), sqldb.Admission{Binding: branchtest.Binding, Instance: found.GetName(), Epoch: 2}); err == nil {
		d.Error("a read-only server was admitted")
	}
	if err := a.WriteStamp(d.Context(), "A"); err == nil {
		d.Error("a read-only server was stamped")
	}
}

// A server that blocks writes still answers queries. It must not keep the cluster from the next one.
func TestServerThatCommitsNothingFailsTheTestWrite(t *testing.T) {
	d := newMySQL(t)
	a := d.setUpAndServe()
	name := branchtest.Instance(d, a).GetName()
	listed := func(testWrite string) bool {
		resp, err := a.ListInstances(d.Context(), &pb.ListInstancesRequest{Reconnect: true, TestWrite: testWrite})
		must(d, err)
		return len(resp.GetInstances()) > 0
	}
	if !listed(name) {
		d.Error("a working server is left out")
	}

	d.do(d.root, "BEGIN", "SELECT name FROM $.participant FOR UPDATE")
	defer d.do(d.root, "ROLLBACK")
	if !listed("") || !listed("another instance") || listed(name) {
		d.Error("the server must be left out by the test write, and only by it")
	}
}

// The server plays a former primary that stays up, and to which the agent has open connections of every kind.
func TestUseKeepsCallsOffOtherInstances(t *testing.T) {
	withAgent(t, func(d *database, a agent) {
		ctx := d.Context()
		found := branchtest.Instance(d, a)
		marked := d.prepare()
		finished := d.submit(a)
		d.wantSettlement(a, commitOf(marked), resource.Done)
		branchtest.MustSettle(d, a.Commit, finished, done)
		application := d.prepare()
		submitted := d.submit(a)
		_, err := a.Poll(ctx)
		must(d, err)

		a.Use("the next instance")
		for name, call := range map[string]func() (any, error){
			"Prepare":              func() (any, error) { return a.Prepare(ctx, newWork()) },
			"a repeated Prepare":   func() (any, error) { return a.Prepare(ctx, submitted) },
			"Commit":               func() (any, error) { return a.Commit(ctx, submitted.Ref) },
			"a repeated Commit":    func() (any, error) { return a.Commit(ctx, finished.Ref) },
			"Rollback":             func() (any, error) { return a.Rollback(ctx, submitted.Ref) },
			"Held":                 func() (any, error) { return a.Held(ctx) },
			"Forget":               func() (any, error) { return nil, a.Forget(ctx, submitted.Attempt, []resource.Ref{finished.Ref}) },
			"Bind":                 func() (any, error) { return nil, a.Bind(ctx, branchtest.Binding) },
			"Poll":                 func() (any, error) { return a.Poll(ctx) },
			"PreparedApplications": func() (any, error) { return a.PreparedApplications(ctx) },
			"SettleApplications":   func() (any, error) { return d.decide(a, commitOf(application)) },
			"FindApplications":     func() (any, error) { return a.FindApplications(ctx, []string{marked.ID + ":" + marked.Run}) },
			"Markers":              func() (any, error) { return a.Markers(ctx, "", 10) },
			"DeleteMarkers":        func() (any, error) { return nil, a.DeleteMarkers(ctx, []receipt.Branch{marked}) },
			"ListInstances":        func() (any, error) { return a.ListInstances(ctx, &pb.ListInstancesRequest{}) },
			"Admit": func() (any, error) {
				return nil, a.Admit(ctx, sqldb.Admission{Binding: branchtest.Binding, Instance: found.GetName(), Epoch: 2})
			},
		} {
			if result, err := call(); !server.IsTransient(err) || !strings.Contains(err.Error(), "the cluster uses the next instance") {
				d.Errorf("%s: %v, %v; want a transient error about the instance", name, result, err)
			}
		}
		d.wantItems(2)

		// The leader still learns what the agent reaches, and may turn back to it.
		a.Use(branchtest.Instance(d, a).GetName())
		branchtest.MustHold(d, a, submitted)
		branchtest.MustSettleSoon(d, a.Commit, submitted, done)
		d.commit(a, application)
		d.wantItems(4)
	})
}

func TestEvidenceStaysBelowTheWatermark(t *testing.T) {
	withAgent(t, func(d *database, a agent) {
		ctx := d.Context()
		found := branchtest.Instance(d, a)
		raise := func(watermark uint64) {
			must(d, a.Admit(ctx, sqldb.Admission{Binding: branchtest.Binding, Instance: found.GetName(), Epoch: found.GetEpoch(), Watermark: watermark}))
		}
		marked := d.prepare()
		finished := d.submit(a)
		reused := d.submit(a)
		d.wantSettlement(a, commitOf(marked), resource.Done)
		branchtest.MustSettle(d, a.Commit, finished, done)
		branchtest.MustSettle(d, a.Commit, reused, done)

		// This branch locks the entry of its id, so that Forget takes another path.
		holder := newWork()
		holder.ID = reused.ID
		branchtest.MustPrepare(d, a, holder)
		deletions := []func() error{
			func() error { return a.DeleteMarkers(ctx, []receipt.Branch{marked}) },
			func() error { return a.Forget(ctx, holder.Attempt, []resource.Ref{finished.Ref}) },
			func() error { return a.Forget(ctx, holder.Attempt, []resource.Ref{reused.Ref}) },
		}

		raise(9)
		a.RequireWatermark(10)
		a.RequireWatermark(9)
		for _, deletion := range deletions {
			branchtest.MustBeTransient(d, deletion(), "watermark")
		}
		must(d, a.Forget(ctx, finished.Attempt, nil)) // it only stores the floor
		d.wantSettlement(a, commitOf(marked), resource.Done)
		branchtest.MustSettle(d, a.Commit, finished, done)
		branchtest.MustSettle(d, a.Commit, reused, done)

		raise(10)
		for _, deletion := range deletions {
			must(d, deletion())
		}
		branchtest.MustSettle(d, a.Commit, holder, done)
		d.want(d.root, "SELECT count(*) FROM $.marker", "0")
		if left, err := a.Finished(ctx, 10); err != nil || !slices.Equal(left, []resource.Ref{holder.Ref}) {
			d.Errorf("the journal has %v, %v; want only %v", left, err, holder.Ref)
		}
	})
}

// A promoted replica's relay log may delete the same rows, and replication would stop if they were gone.
func TestEvidenceStaysUntilTheAdmission(t *testing.T) {
	withAgent(t, func(d *database, a agent) {
		if d.isPostgres { // it applies no more of its predecessor's log once it is writable
			return
		}
		marked := d.prepare()
		finished := d.submit(a)
		d.wantSettlement(a, commitOf(marked), resource.Done)
		branchtest.MustSettleSoon(d, a.Commit, finished, done)
		deletions := []func(agent) error{
			func(a agent) error { return a.DeleteMarkers(d.Context(), []receipt.Branch{marked}) },
			func(a agent) error { return a.Forget(d.Context(), newWork().Attempt, []resource.Ref{finished.Ref}) },
		}
		const evidence = "SELECT (SELECT count(*) FROM $.marker) + (SELECT count(*) FROM $.entry)"

		d.do(d.root, "UPDATE $.participant SET instance = 'predecessor'")
		restarted := d.openWithWork("")
		for _, deletion := range deletions {
			branchtest.MustBeTransient(d, deletion(a), "not admitted")
			branchtest.MustBeTransient(d, deletion(restarted), "not admitted")
		}
		d.want(d.root, evidence, "2")

		branchtest.Admit(d, a, branchtest.Binding)
		for _, deletion := range deletions {
			must(d, deletion(a))
		}
		d.want(d.root, evidence, "0")
	})
}

func TestFindApplications(t *testing.T) {
	withAgent(t, func(d *database, a agent) {
		prepared := d.prepare()
		committed := d.prepare()
		aborted := d.prepare()
		otherPrepared := d.prepare()
		otherCommitted := d.prepare()
		d.wantSettlement(a, commitOf(committed), resource.Done)
		d.wantSettlement(a, commitOf(otherCommitted), resource.Done)
		d.wantSettlement(a, abortOf(aborted), resource.Done)

		// The last two are only the beginnings of runs.
		runs := []string{"t:" + prepared.Run, "t:" + committed.Run, "t:" + aborted.Run, "t:" + otherPrepared.Run[:14], "t:" + otherCommitted.Run[:14]}
		found, err := a.FindApplications(d.Context(), runs)
		if err != nil || len(found) != 2 || !slices.Contains(found, prepared) || !slices.Contains(found, committed) {
			d.Errorf("found %v, %v; want %v and %v", found, err, prepared, committed)
		}

		found, err = a.CommittedApplications(d.Context(), "t")
		if err != nil || len(found) != 2 || !slices.Contains(found, committed) || !slices.Contains(found, otherCommitted) {
			d.Errorf("committed are %v, %v; want %v and %v", found, err, committed, otherCommitted)
		}
		if found, err := a.CommittedApplications(d.Context(), "T"); err != nil || len(found) > 0 {
			d.Errorf("another id has committed %v, %v", found, err)
		}
		d.commit(a, prepared)
		d.commit(a, otherPrepared)
	})
}

// After an incomplete check, a prepared branch of an earlier epoch may belong to a commit that the cluster has forgotten.
func TestUncheckedBranchesAreNotPresumedAborted(t *testing.T) {
	withAgent(t, func(d *database, a agent) {
		kept, committed, aborted := d.prepare(), d.prepare(), d.prepare()
		admission := sqldb.Admission{Binding: branchtest.Binding, Instance: branchtest.Instance(d, a).GetName(), Epoch: 2, Watermark: 5, UncheckedBelow: 2}
		must(d, a.Admit(d.Context(), admission))
		young := d.prepare()

		admission.Epoch = 3
		admission.UncheckedBelow = 0 // from a cluster that was restored from an older backup
		must(d, a.Admit(d.Context(), admission))

		for _, process := range []agent{a, d.openWithWork("")} {
			d.wantSettlement(process, presumedAbortOf(kept), sqldb.Kept)
		}
		d.wantSettlement(a, presumedAbortOf(young), resource.Done)
		d.wantSettlement(a, commitOf(committed), resource.Done)
		d.wantSettlement(a, abortOf(aborted), resource.Done)
		if left, err := a.PreparedApplications(d.Context()); err != nil || len(left) != 1 || left[0].Name != kept.Name {
			d.Errorf("prepared are %v, %v; want %v", left, err, kept)
		}
		d.wantSettlement(a, abortOf(kept), resource.Done)
		d.wantItems(1)
	})
}

// noNodes is a cluster that the agent cannot ask, so that nothing is settled in the background.
type noNodes struct{ server.Cluster }

func (noNodes) Nodes() []string { return nil }

// A disk snapshot has a branch of each kind as committed and as prepared, and lacks a later one.
func TestCheckOfARestoredSnapshot(t *testing.T) {
	withAgent(t, func(d *database, a agent) {
		var all []*pb.CommittedBranch
		prepareBoth := func() (commit func()) {
			b := d.prepare()
			w := d.submit(a)
			ref := resource.Ref{ID: b.ID, Attempt: w.Attempt, Digest: fsm.DigestOf([]byte(b.Name))}
			all = append(all, &pb.CommittedBranch{Branch: branchref.ToProto(ref, "p"), Run: b.Run}, &pb.CommittedBranch{Branch: branchref.ToProto(w.Ref, "p")})
			return func() {
				d.wantSettlement(a, commitOf(b), resource.Done)
				branchtest.MustSettleSoon(d, a.Commit, w, done)
			}
		}
		prepareBoth()()
		commit := prepareBoth()
		orphan := d.prepare()

		d.restart(takeSnapshot)
		branchtest.Admit(d, a, branchtest.Binding)
		commit()
		prepareBoth()()
		d.wantItems(6)

		cfg := server.DefaultConfig()
		cfg.Name = "p"
		cfg.ResourceManager = a
		cfg.Cluster = noNodes{}
		s, err := server.Open(d.Context(), cfg)
		must(d, err)
		defer s.Close()

		d.restart(restoreSnapshot)
		d.wantItems(2)
		d.wantRefusal("40001", "not admitted")

		// This receipt has the run of a committed branch, but names another branch.
		forged := branchref.FromProto(all[0].GetBranch())
		forged.Digest = fsm.DigestOf([]byte("another name"))
		all = append(all, &pb.CommittedBranch{Branch: branchref.ToProto(forged, "p"), Run: all[0].GetRun()})

		fence := &pb.Fence{ClusterId: "c1", Generation: 1, Term: 1, Participant: "p", Instance: branchtest.Instance(d, a).GetName(), Epoch: 3}
		for range 2 { // as a new leader repeats it
			resp, err := s.CheckCommits(d.Context(), &pb.CheckCommitsRequest{Fence: fence, Branches: all})
			if want := []bool{true, true, true, true, false, false, false}; err != nil || !slices.Equal(resp.GetCommitted(), want) {
				d.Errorf("committed: %v, %v; want %v", resp.GetCommitted(), err, want)
			}
			d.wantItems(4)
		}
		d.wantRefusal("40001", "not admitted")

		_, err = s.Admit(d.Context(), &pb.AdmitRequest{Fence: fence, Watermark: 1})
		must(d, err)
		d.wantSettlement(a, presumedAbortOf(orphan), resource.Done)
		d.commit(a, d.prepare())
		d.wantItems(5)
	})
}

// A database that was set up again has none of the participant's commits, so the cluster must never turn to it.
func TestOtherIncarnationIsNotListed(t *testing.T) {
	withAgent(t, func(d *database, a agent) {
		d.do(d.root, "UPDATE $.participant SET incarnation = 'another'")
		for _, reconnect := range []bool{false, true} {
			if resp, _ := a.ListInstances(d.Context(), &pb.ListInstancesRequest{Reconnect: reconnect}); len(resp.GetInstances()) > 0 {
				d.Errorf("reconnect %t: %v", reconnect, resp)
			}
		}
	})
}

// The watermark of one participant says nothing about the commits of another in the same database.
func TestMarkersOfAnotherParticipantAreNotListed(t *testing.T) {
	withAgent(t, func(d *database, a agent) {
		d.wantSettlement(a, commitOf(d.prepare()), resource.Done)
		d.do(d.root, "UPDATE $.marker SET participant = 'q'")

		markers, markersErr := a.Markers(d.Context(), "", 10)
		committed, err := a.CommittedApplications(d.Context(), "t")
		if err := errors.Join(markersErr, err); err != nil || len(markers)+len(committed) > 0 {
			d.Errorf("listed %v and %v, %v", markers, committed, err)
		}
	})
}

// P8. Another process may have forgotten the tombstones below the higher floor.
func TestStoredFloorNeverDecreases(t *testing.T) {
	withAgent(t, func(d *database, a agent) {
		low, late, high := newWork(), newWork(), newWork()
		for _, floor := range []resource.Work{high, low} {
			must(d, a.Forget(d.Context(), floor.Attempt, nil))
		}
		branchtest.MustAbort(d, a, late, pb.Reason_SUPERSEDED, "below the floor")
	})
}

// The name of a branch has the agent's cluster, so the agents of the database's cluster would never settle it.
func TestNoBranchInTheDatabaseOfAnotherCluster(t *testing.T) {
	withAgent(t, func(d *database, a agent) {
		if !d.isPostgres {
			return
		}
		d.do(d.root, "UPDATE $.participant SET cluster_id = 'c2'")
		_, err := a.Prepare(d.Context(), newWork())
		d.mentions(err, `belong to cluster "c2"`)
	})
}
