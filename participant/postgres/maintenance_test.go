package postgres

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/participant/internal/sqldb"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/branchtest"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

// These tests are about P17.

// startMaintenance returns when an administrator's statement waits for a lock. result waits for its end.
func (b *fixture) startMaintenance(statement string) (result func() error) {
	b.t.Helper()
	admin := connect(b.t, server.AdminDSN(b.name))
	ctx := within(b.t)
	ended := make(chan error, 1)
	observer := b.direct()
	pid := admin.PgConn().PID()
	isWaiting := func() bool { return number(b.t, observer, "SELECT cardinality(pg_blocking_pids($1))", pid) > 0 }
	isWaiting() // planning it later could wait for the statement's lock

	go func() {
		_, err := admin.Exec(ctx, statement)
		ended <- err
	}()
	eventually.True(b.t, statement+" waits", isWaiting)
	return func() error { return <-ended }
}

// The first branch of a session plans the routines' queries, and so takes the most locks.
func TestPreparedBranchesLockNeitherCatalogsNorTheAgentsTables(t *testing.T) {
	t.Parallel()
	b, pipelined := openStore(t, Options{})
	a, _ := b.newApp(true)
	a.do("BEGIN", "CALL concordat.remember_settings()", sqlBegin(newRun(), false), sqlAdd("a"), "CALL concordat.end_call()",
		"SELECT concordat.protected_reads('serializable'), concordat.keep_locks(''), concordat.savepoint_has_written()")
	a.prepare()
	mustPrepare(t, pipelined, next(addOne("b")))
	mustPrepare(t, mustOpen(t, Options{DSN: b.dsn, Work: stepwise}), next(addOne("c")))

	a.want(`SELECT string_agg(DISTINCT relname, ' ') FROM pg_locks JOIN pg_class ON oid = relation
		WHERE relkind = 'r' AND pid IS NULL AND virtualtransaction IN (
			SELECT virtualtransaction FROM pg_locks WHERE relation = 'counts'::regclass AND database = `+sqlThisDatabase+`)`,
		"counts entry marker owner setting")
}

// An agent starts, follows a new leader and settles every kind of branch, while maintenance waits for those branches.
func TestMaintenanceDoesNotBlockSettling(t *testing.T) {
	t.Parallel()
	for _, command := range []string{"VACUUM FULL", "REINDEX TABLE"} {
		t.Run(command, func(t *testing.T) {
			b, former := openStore(t, Options{})
			a, _ := b.newApp(true)
			early := a.begin("early").prepare()
			a.do("COMMIT PREPARED '" + early.Name + "'")
			committed := a.begin("committed").prepare()
			aborted := a.begin("aborted").prepare()
			orphan := a.begin("orphan").prepare()
			submitted, undone := next(addOne("submitted")), next(addOne("undone"))
			mustPrepare(t, former, submitted)
			mustPrepare(t, former, undone)

			var results []func() error
			for _, table := range []string{"concordat.owner", "concordat.marker", "concordat.entry", "counts"} {
				results = append(results, b.startMaintenance(command+" "+table))
			}

			s := b.second()
			if polled, err := s.Poll(within(t)); err != nil || !polled.Branches {
				t.Errorf("Poll = %v, %v", polled, err)
			}
			mustList(t, committed, aborted, orphan)(s.PreparedApplications(within(t)))
			mustHold(t, s, submitted, undone)
			mustDecide(t, s, abortOf(orphan, true), done)

			newTerm := resource.Binding{ClusterID: "c1", Generation: 1, Term: 2}
			instance := branchtest.Instance(t, s)
			s.Use(instance.GetName())
			must(t, s.Bind(within(t), newTerm))
			must(t, s.Admit(within(t), sqldb.Admission{Binding: newTerm, Instance: instance.GetName(), Epoch: instance.GetEpoch(), Watermark: 7}))
			must(t, s.Forget(within(t), rpc.Attempt{Generation: 1, Term: 1, Sequence: 1}, nil))
			mustHold(t, s, submitted, undone)

			// The marker of the first is out of reach until the others are settled.
			got, err := s.SettleApplications(within(t), []sqldb.ApplicationDecision{commitOf(early), commitOf(committed), abortOf(aborted, false)})
			if err != nil || got[1] != resource.Done || got[2] != resource.Done {
				t.Fatalf("SettleApplications = %v, %v", got, err)
			}
			mustSettle(t, s.Commit, submitted, done)
			branchtest.MustSettleSoon(t, s.Rollback, undone, done)

			for _, result := range results {
				must(t, result())
			}
			mustDecide(t, s, commitOf(early), done)
			a.want("SELECT string_agg(key, ' ' ORDER BY key) FROM counts", "committed early submitted")
		})
	}
}

// Each call arrives when REINDEX has locked a table, but not yet its index.
func TestReindexDoesNotDeadlockWithTheAgent(t *testing.T) {
	t.Parallel()
	b, s := openStore(t, Options{})
	admin := connect(t, server.AdminDSN(b.name))
	ctx := within(t)
	finished := work("finished", 1, addOne("k"))
	mustRun(t, s, finished)

	bind := func() error { return s.Bind(ctx, resource.Binding{ClusterID: "c1", Generation: 1, Term: 2}) }
	forget := func() error {
		return s.Forget(ctx, rpc.Attempt{Generation: 1, Term: 1, Sequence: 2}, []resource.Ref{finished.Ref})
	}
	commitUnknown := func() error {
		_, err := s.Commit(ctx, work("unknown", 3).Ref)
		return err
	}
	for _, c := range []struct {
		table string
		call  func() error
	}{{"participant", bind}, {"participant", forget}, {"entry", forget}, {"overlay", forget}, {"overlay", commitUnknown}} {
		do(t, admin, "BEGIN", "LOCK concordat."+c.table+" IN SHARE MODE")
		ended := make(chan error, 1)
		go func() {
			_, err := branchtest.RetryTransient(ctx, func() (any, error) { return nil, c.call() })
			ended <- err
		}()
		waitFor(t, b.direct(), 1, "wait_event = 'relation'")

		do(t, admin, "SET LOCAL lock_timeout = 1", "REINDEX TABLE concordat."+c.table, "COMMIT")
		must(t, <-ended)
	}
}

// In the exceptions, the wait ends with an error, and the blocker's Cancel lets the next try succeed.
func TestBlockerIsNamed(t *testing.T) {
	t.Parallel()
	b, s := openStore(t, Options{})
	a, _ := b.newApp(true)
	a.begin("application").prepare()
	first, takeover := work("taken-over", 1, addOne("k")), work("taken-over", 2, addOne("k"))
	mustPrepare(t, s, first)
	mustPrepare(t, s, takeover)

	for table, blocked := range map[string]func() error{
		"concordat.owner": func() error {
			return s.Admit(within(t), sqldb.Admission{Binding: branchtest.Binding, Instance: s.target.Instance(), Epoch: 2})
		},
		"concordat.entry": func() error {
			_, err := s.Commit(within(t), takeover.Ref)
			return err
		},
	} {
		if blocker, err := s.FindBlocker(within(t)); blocker != nil || err != nil {
			t.Fatalf("without maintenance, FindBlocker = %v, %v", blocker, err)
		}
		result := b.startMaintenance("VACUUM FULL " + table)
		branchtest.MustBeTransient(t, blocked(), "lock timeout")
		if n := number(t, b.direct(), "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND pid IS NOT NULL AND database = "+sqlThisDatabase); n != 0 {
			t.Errorf("the failed call has left %d advisory locks", n)
		}

		blocker, err := s.FindBlocker(within(t))
		if blocker == nil || blocker.Table != table {
			t.Fatalf("FindBlocker = %v, %v; want one on %s", blocker, err, table)
		}
		do(t, connect(t, server.AdminDSN(b.name)), blocker.Cancel)
		if result() == nil {
			t.Fatal("the statement was not cancelled")
		}
		must(t, blocked())
	}
	b.mustCount("k", 1)
}

func TestHungLoginsDoNotFillTheServer(t *testing.T) {
	t.Parallel()
	b, _ := openStore(t, Options{})
	admin := connect(t, server.AdminDSN(b.name))
	do(t, admin, "BEGIN", "LOCK pg_catalog.pg_class")
	options := Options{Name: "suite", DSN: b.dsn}

	eventually.True(t, "the agent backs off", func() bool {
		ctx, cancel := context.WithTimeout(t.Context(), 300*time.Millisecond)
		defer cancel()
		_, err := Open(ctx, options)
		return err != nil && strings.Contains(err.Error(), "earlier logins still hang")
	})
	// Autovacuum may be waiting too.
	if n := number(t, admin, "SELECT count(*) FROM pg_locks WHERE NOT granted AND database = "+sqlThisDatabase); n > 2*toleratedHungLogins {
		t.Errorf("%d sessions wait", n)
	}

	do(t, admin, "ROLLBACK")
	eventually.NoError(t, func() error { return tryOpen(t, options) })
}

func TestSessionThatHoldsBackVacuumIsNamed(t *testing.T) {
	p := exclusiveServer(t, fast)
	b, s := openStoreOn(t, p, Options{})
	vacuum := func() *pb.Finding {
		findings, err := s.Diagnose(within(t))
		must(t, err)
		return findings[slices.IndexFunc(findings, func(f *pb.Finding) bool { return f.GetSubject() == "vacuum" })]
	}

	dump := connect(t, p.AdminDSN(b.name))
	do(t, dump, "SET application_name = pg_dump", "BEGIN ISOLATION LEVEL REPEATABLE READ", "SELECT FROM counts")
	b.do(fmt.Sprintf("DO $$ BEGIN FOR i IN 0..%d LOOP PERFORM pg_current_xact_id(); COMMIT; END LOOP; END $$", warnHorizon))
	finding := vacuum()
	if text := finding.GetMessage(); !strings.Contains(text, fmt.Sprint("session ", dump.PgConn().PID())) || !strings.Contains(text, "pg_dump") {
		t.Fatal(finding)
	}

	_, advice, _ := strings.Cut(finding.GetMend(), ": ")
	do(t, connect(t, p.AdminDSN(b.name)), advice)
	eventually.True(t, "the finding ends", func() bool { return vacuum().GetLevel() == pb.Finding_FINE })
}
