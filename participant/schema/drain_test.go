package schema_test

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/mysql"
	"github.com/concordat-tx/concordat/participant/postgres"
	"github.com/concordat-tx/concordat/participant/schema"
	"github.com/concordat-tx/concordat/participant/schema/myschema"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/branchtest"
	"github.com/concordat-tx/concordat/test/support/eventually"
	"github.com/concordat-tx/concordat/test/support/testgroup"
)

const drained = "being drained"

// onBothAndSettle is onBoth for a test that leaves prepared branches. MariaDB and MySQL would show them to other tests.
func onBothAndSettle(t *testing.T, test func(d *database)) {
	onBoth(t, func(d *database) {
		defer d.abandonBranches()
		test(d)
	})
}

func (d *database) abandonBranches() {
	admin := d.admin()
	defer admin.Close()
	must(d, admin.Abandon(d.Context()))
}

// drain runs a drain. Unless it says otherwise, it has a long timeout and no task.
func (d *database) drain(ctx context.Context, drain schema.Drain) error {
	if drain.Timeout == 0 {
		drain.Timeout = time.Minute
	}
	if drain.OnWait == nil {
		drain.OnWait = func([]string) {}
	}
	if drain.OnWaitForDDL == nil {
		drain.OnWaitForDDL = func([]string) {}
	}
	if drain.Task == nil {
		drain.Task = func(context.Context, schema.Drained) error { return nil }
	}

	admin := d.admin()
	defer admin.Close()
	return drain.Run(ctx, admin)
}

// startDrain returns once a drain waits, with the branches that it has named.
func (d *database) startDrain(ctx context.Context, drain schema.Drain) (named []string, result <-chan error) {
	d.Helper()
	waits := make(chan []string, 1)
	ended := make(chan error, 1)
	drain.OnWait = func(branches []string) { waits <- branches }
	go func() { ended <- d.drain(ctx, drain) }()

	select {
	case named = <-waits:
	case err := <-ended:
		d.Fatalf("the drain has not waited: %v", err)
	}
	return named, ended
}

// serveWork is setUpAndServe with a Work that inserts a row, and then calls meanwhile.
func (d *database) serveWork(meanwhile func()) agent {
	must(d, d.setup())
	const insert = "INSERT INTO item VALUES (1)"
	d.do(d.root, either(d, "GRANT INSERT ON item TO $DB_agent", "GRANT INSERT ON $DB.item TO $DB_agent"))

	var store postgres.Store
	var err error
	if dsn := d.dsn(d.options.AgentUser); d.isPostgres {
		store, err = postgres.Open(d.Context(), postgres.Options{Name: "p", DSN: dsn, Work: func(ctx context.Context, tx pgx.Tx, _ participant.Work) ([]byte, error) {
			defer meanwhile()
			_, err := tx.Exec(ctx, insert)
			return nil, err
		}})
	} else {
		store, err = mysql.Open(d.Context(), mysql.Options{Name: "p", DSN: dsn, Work: func(ctx context.Context, conn *sql.Conn, _ participant.Work) ([]byte, error) {
			defer meanwhile()
			_, err := conn.ExecContext(ctx, insert)
			return nil, err
		}})
	}
	must(d, err)
	d.Cleanup(func() { _ = store.Close() })
	branchtest.Admit(d, store, branchtest.Binding)
	return store.(agent)
}

// endSessions ends all sessions in the database but the test's own two, as a script that cuts off the writers does.
func (d *database) endSessions() {
	own := d.text(d.app, either(d, "SELECT pg_backend_pid()", "SELECT CONNECTION_ID()"))
	others := either(d, "SELECT pid FROM pg_stat_activity WHERE datname = '$DB' AND backend_type = 'client backend' AND pid NOT IN (pg_backend_pid(), "+own+")",
		"SELECT id FROM information_schema.processlist WHERE db = '$DB' AND id NOT IN (CONNECTION_ID(), "+own+")") + " LIMIT 1"
	eventually.True(d, "the other sessions have ended", func() bool {
		session := d.text(d.root, others)
		if session != "" {
			_ = d.try(d.root, fmt.Sprintf(either(d, "SELECT pg_terminate_backend(%s)", "KILL %s"), session)) // it may have ended
		}
		return session == ""
	})
}

func TestDrainWaitsForEachKindOfEarlierBranch(t *testing.T) {
	// Each kind begins a branch that inserts a row. It returns how the drain names it, and a function that commits it.
	kinds := map[string]func(d *database) (name string, commit func()){
		"running": func(d *database) (string, func()) {
			a := d.serveWork(func() {})
			prepare := d.begin()
			return "running in session", func() {
				branch, err := prepare()
				must(d, err)
				d.commit(a, branch)
			}
		},
		"prepared": func(d *database) (string, func()) {
			a := d.serveWork(func() {})
			branch := d.prepare()
			return "prepared for transaction t", func() { d.commit(a, branch) }
		},
		"submitted and running": func(d *database) (string, func()) {
			running := make(chan bool)
			proceed := make(chan bool)
			committed := make(chan bool)
			a := d.serveWork(func() { close(running); <-proceed })
			go func() { defer close(committed); branchtest.MustRun(d, a, branchtest.NextRaw("")) }()
			<-running
			return "running in session", func() { close(proceed); <-committed }
		},
		"submitted and prepared": func(d *database) (string, func()) {
			a := d.serveWork(func() {})
			work := branchtest.NextRaw("")
			branchtest.MustPrepare(d, a, work)
			return "prepared for transaction " + work.ID, func() { branchtest.MustSettleSoon(d, a.Commit, work, pb.Settled_SETTLED_DONE) }
		},
	}

	for kind, begin := range kinds {
		t.Run(kind, func(t *testing.T) {
			onBothAndSettle(t, func(d *database) {
				name, commit := begin(d)
				observer := d.connect(d.name)
				named, result := d.startDrain(d.Context(), schema.Drain{Task: func(context.Context, schema.Drained) error {
					d.want(observer, "SELECT count(*) FROM item WHERE n = 1", "1")
					d.prepareFails("40001", drained)
					return nil
				}})
				d.mentions(named, name)

				d.prepareFails("40001", drained)
				d.do(d.app, "INSERT INTO item VALUES (2)") // a local transaction
				commit()
				must(d, <-result)
				d.prepare()
			})
		})
	}
}

func TestDrainRefusesSubmittedBranches(t *testing.T) {
	onBothAndSettle(t, func(d *database) {
		a := d.serveWork(func() {})
		must(d, d.drain(d.Context(), schema.Drain{Task: func(context.Context, schema.Drained) error {
			branchtest.MustAbort(d, a, branchtest.NextRaw(""), pb.Reason_CONFLICT, drained)
			return nil
		}}))
		branchtest.MustRun(d, a, branchtest.NextRaw(""))
	})
}

func TestDrainLeavesOtherDatabasesAndLocalTransactionsAlone(t *testing.T) {
	onBothAndSettle(t, func(d *database) {
		other := newDatabase(d.T, d.isPostgres)
		d.setUpAndServe()
		other.setUpAndServe()
		defer other.abandonBranches()
		other.prepare()
		other.begin()
		d.do(d.app, "BEGIN", "INSERT INTO item VALUES (2)")

		must(d, d.drain(d.Context(), schema.Drain{Task: func(context.Context, schema.Drained) error {
			other.prepare()
			return d.try(d.app, "COMMIT")
		}}))
	})
}

// Branches begin at every moment of a drain here. Half of them commit in one phase.
func TestNoBranchCommitsInADrain(t *testing.T) {
	onBothAndSettle(t, func(d *database) {
		d.setUpAndServe()
		var stop atomic.Bool
		var commits atomic.Int64
		var clients sync.WaitGroup
		defer clients.Wait()
		defer stop.Store(true)

		for i := range 4 {
			session := d.connect(d.name)
			inOnePhase := i%2 == 0
			clients.Go(func() {
				for !stop.Load() {
					if err := d.commitOn(session, inOnePhase); err == nil {
						commits.Add(1)
					} else {
						d.mentions(err, drained)
					}
				}
			})
		}

		for range 8 {
			before := commits.Load()
			eventually.True(d, "branches commit", func() bool { return commits.Load() > before+4 })

			must(d, d.drain(d.Context(), schema.Drain{Task: func(context.Context, schema.Drained) error {
				rows := d.text(d.app, "SELECT count(*) FROM item")
				for range 20 {
					d.want(d.app, "SELECT count(*) FROM item", rows)
				}
				return nil
			}}))
		}
	})
}

// commitOn inserts a row in a branch with a snapshot, and commits it as a caller does.
func (d *database) commitOn(session *sql.Conn, inOnePhase bool) error {
	const insert = "INSERT INTO item VALUES (1)"
	if d.isPostgres {
		defer d.try(session, "ROLLBACK")
		if err := d.try(session, "BEGIN ISOLATION LEVEL REPEATABLE READ", beginBranch(oldestLibrary), insert); err != nil {
			return err
		}
		if inOnePhase {
			return d.try(session, "CALL $.allow_one_phase_commit()", "COMMIT")
		}
		branch, err := d.receipt(session, "SELECT $.name_branch(false)")
		if err != nil {
			return err
		}
		name := "'" + branch.Name + "'"
		return d.try(session, "CALL $.mark_branch('p=' || "+name+", 0)", "PREPARE TRANSACTION "+name, "COMMIT PREPARED "+name)
	}

	branch, err := d.receipt(session, beginBranch(oldestLibrary))
	if err != nil {
		return err
	}
	name := xid(branch)
	if inOnePhase {
		return d.try(session, "XA START "+name, insert, "CALL $.allow_one_phase_commit()", "XA END "+name, "XA COMMIT "+name+" ONE PHASE", "CALL $.end_branch(true)")
	}
	return d.try(session, "XA START "+name, insert, "CALL $.mark_branch(0)", "XA END "+name, "XA PREPARE "+name, "CALL $.end_branch(true)", "XA COMMIT "+name)
}

func TestDrainThatEndsEarlyReopens(t *testing.T) {
	onBothAndSettle(t, func(d *database) {
		d.setUpAndServe()
		waitForTheEnd := func(ctx context.Context, _ schema.Drained) error { <-ctx.Done(); return context.Cause(ctx) }
		d.mentions(d.drain(d.Context(), schema.Drain{Timeout: 2 * time.Second, Task: waitForTheEnd}), "time limit of 2s")
		d.prepare()

		// Nothing can have replaced the server while the drain was still waiting.
		for _, keepClosed := range []bool{false, true} {
			ctx, interrupt := context.WithCancel(d.Context())
			_, result := d.startDrain(ctx, schema.Drain{KeepClosed: keepClosed, Task: func(context.Context, schema.Drained) error {
				d.Error("the task has run beside a prepared branch")
				return nil
			}})
			d.mentions(d.drain(d.Context(), schema.Drain{}), "another drain")
			interrupt()
			d.mentions(<-result, "not drained", "prepared for transaction t", "takes branches again")
			d.prepare()
		}
	})
}

// drainable is a busyDatabase whose obstacles are the earlier branches of a drain.
type drainable struct{ busyDatabase }

func (drainable) Release(context.Context) error { return nil }

func (drainable) ReadInstance(context.Context) (schema.Instance, error) {
	return schema.Instance{Admitted: true}, nil
}

func (d drainable) LockForDrain(context.Context, time.Time, bool) (schema.DrainLock, error) {
	return d, nil
}

func (d drainable) EarlierBranches(ctx context.Context) ([]string, error) { return d.Drop(ctx) }

func TestDrainWaitsOnlyForAnAgentThatExists(t *testing.T) {
	never := func(time.Duration) bool { return false }
	prepared, running := []string{schema.DescribePrepared("t")}, []string{schema.DescribeRunning(1, "app", "localhost")}
	for name, c := range map[string]struct {
		busyDatabase
		failsWithin time.Duration // 0 if the drain succeeds
	}{
		"a prepared branch, and no agent": {busyDatabase{obstacles: prepared, hasAgent: never}, 4 * time.Second},
		"both kinds, and no agent":        {busyDatabase{obstacles: append(running, prepared...), hasAgent: never}, 4 * time.Second},
		"the agent stops":                 {busyDatabase{obstacles: prepared, hasAgent: func(d time.Duration) bool { return d < 10*time.Second }}, 14 * time.Second},
		"the agent keeps reconnecting":    {busyDatabase{obstacles: prepared, hasAgent: func(d time.Duration) bool { return d%(10*time.Second) > 2*time.Second }}, 0},
		"a running branch, and no agent":  {busyDatabase{obstacles: running, hasAgent: never}, 0},
	} {
		synctest.Test(t, func(t *testing.T) {
			c.start = time.Now()
			drain := schema.Drain{Timeout: time.Hour, OnWait: func([]string) {}, Task: func(context.Context, schema.Drained) error { return nil }}
			err := drain.Run(t.Context(), drainable{c.busyDatabase})
			gaveUp := strings.Contains(fmt.Sprint(err), "no agent is connected") && time.Since(c.start) < c.failsWithin
			if c.failsWithin == 0 && err != nil || c.failsWithin > 0 && !gaveUp {
				t.Errorf("%s: after %s: %v", name, time.Since(c.start), err)
			}
		})
	}
}

func TestDrainWithoutAnAgentReopens(t *testing.T) {
	onBothAndSettle(t, func(d *database) {
		a := d.setUpAndServe()
		d.prepare()
		must(d, a.Close())
		d.mentions(d.drain(d.Context(), schema.Drain{}), "no agent is connected", "prepared for transaction t", "takes branches again")
		d.prepare()
	})
}

func TestDrainOutlastsTransactionTimeout(t *testing.T) {
	d := newPostgres(t)
	if d.text(d.root, "SELECT count(*) FROM pg_settings WHERE name = 'transaction_timeout'") == "0" {
		t.Skip("the setting is new in PostgreSQL 17")
	}
	d.setUpAndServe()
	d.do(d.root, "ALTER ROLE "+d.adminUser+" IN DATABASE $DB SET transaction_timeout = '2s'")

	must(t, d.drain(d.Context(), schema.Drain{Task: func(context.Context, schema.Drained) error {
		d.mentions(d.try(d.connect(d.adminUser), "SELECT pg_sleep(600)"), "transaction timeout") // it began after the drain's
		d.prepareFails(drained)
		return nil
	}}))
}

func TestDrainFailsIfItHasLostItsSession(t *testing.T) {
	onBothAndSettle(t, func(d *database) {
		d.setUpAndServe()
		for _, taskGoesOn := range []bool{false, true} {
			err := d.drain(d.Context(), schema.Drain{Timeout: time.Hour, Task: func(ctx context.Context, _ schema.Drained) error {
				if d.endSessions(); taskGoesOn {
					<-ctx.Done()
				}
				return nil
			}})
			d.mentions(err, "could not confirm its lock")
		}
		d.prepare()
	})
}

// Unlike above, the administrator's session goes on, so no query fails.
func TestDrainNoticesThatItsLockIsGone(t *testing.T) {
	onBoth(t, func(d *database) {
		d.setUpAndServe()
		admin := d.admin()
		defer admin.Close()
		lock, err := admin.LockForDrain(d.Context(), time.Now().Add(time.Hour), true)
		must(d, err)
		_, err = lock.EarlierBranches(d.Context())
		must(d, errors.Join(err, lock.Release(d.Context())))

		ctx, cancel := context.WithTimeout(d.Context(), 20*time.Second)
		defer cancel()
		if _, err := lock.EarlierBranches(ctx); !errors.Is(err, schema.ErrLockLost) {
			d.Errorf("got %v", err)
		}
	})
}

// The administrator's machine dies without closing its connections.
func TestServerEndsAnAbandonedDrain(t *testing.T) {
	onBothAndSettle(t, func(d *database) {
		d.setUpAndServe()

		for range 2 { // first with the lock granted, and then while a prepared branch keeps the drain waiting
			admin := d.admin()
			defer admin.Close()
			lock, err := admin.LockForDrain(d.Context(), time.Now().Add(time.Second), true)
			must(d, err)
			_, _ = lock.EarlierBranches(d.Context()) // on a slow machine, the lock may have expired already

			session := d.connect(d.name)
			eventually.True(d, "a branch commits", func() bool { return d.commitOn(session, true) == nil })
			d.prepare()
		}
	})
}

func TestDrainKeepsAReplacedServerClosed(t *testing.T) {
	onBothAndSettle(t, func(d *database) {
		a := d.serveWork(func() {})
		for _, failure := range []error{nil, errors.New("the script has failed")} {
			err := d.drain(d.Context(), schema.Drain{KeepClosed: true, Task: func(context.Context, schema.Drained) error {
				d.endSessions()
				return failure
			}})
			if failure == nil {
				must(d, err)
			} else {
				d.mentions(err, failure.Error(), "not reopened", schema.SetupCommand)
			}

			d.prepareFails("YC002", "drain --keep-closed")
			d.mentions(d.commitOn(d.connect(d.name), true), "YC002")
			d.mentions(d.drain(d.Context(), schema.Drain{}), "has closed this server")
			a = d.serve()
			branchtest.MustAbort(d, a, branchtest.NextRaw(""), pb.Reason_UNSUPPORTED, "drain --keep-closed")

			must(d, d.setup())
			d.commit(a, d.prepare())
		}

		// A copy has the name of the closed server.
		d.do(d.root, either(d, "SELECT setval('$.closed_instance', $.instance_key() + 1)", "UPDATE $.owner SET closed = 'original'"))
		d.commit(a, d.prepare())
	})
}

// A branch takes its snapshot before it looks for a drain, and a whole drain may pass in between.
func TestOldSnapshotDoesNotHideThatTheServerIsClosed(t *testing.T) {
	d := newPostgres(t)
	a := d.setUpAndServe()
	earlier := d.prepare() // a library builds a receipt from an earlier one
	d.commit(a, earlier)

	for _, end := range []string{"CALL $.allow_one_phase_commit()", "CALL $.mark_branch('p=" + earlier.Name + "', 0)"} {
		must(d, d.commitOn(d.app, true)) // the session has planned the routines
		must(d, d.commitOn(d.app, false))
		d.do(d.app, "BEGIN ISOLATION LEVEL REPEATABLE READ", "CALL $.remember_settings()")
		must(d, d.drain(d.Context(), schema.Drain{KeepClosed: true}))

		d.do(d.app, beginBranch(oldestLibrary), "INSERT INTO item VALUES (1)")
		d.mentions(d.try(d.app, end), "YC002", "drain --keep-closed")
		d.do(d.app, "ROLLBACK")
		must(d, d.setup())
	}
}

// Amazon RDS cancels a blue/green switchover after any DDL on blue.
func TestClosingRunsNoDDL(t *testing.T) {
	d := newPostgres(t)
	d.setUpAndServe()
	d.do(d.root, "CREATE FUNCTION refuse() RETURNS event_trigger LANGUAGE plpgsql AS $$ BEGIN RAISE 'DDL: %', tg_tag; END $$",
		"CREATE EVENT TRIGGER refuse ON ddl_command_start EXECUTE FUNCTION refuse()")

	must(d, d.drain(d.Context(), schema.Drain{KeepClosed: true}))
	d.mentions(d.setup(), "DDL: ") // a setup that fails reopens nothing
	d.prepareFails("YC002", "drain --keep-closed")
}

func TestDrainIgnoresTheServersLimitOnRows(t *testing.T) {
	d := newMySQL(t)
	a := d.setUpAndServe()
	branch := d.prepare()
	d.do(d.root, "INSERT INTO $.marker VALUES ('a', 'p', 0, '2100-01-01', NOW()), ('b', 'p', 0, '2100-01-01', NOW())")

	admin, err := myschema.Connect(d.Context(), d.dsn(d.adminUser)+"?sql_select_limit=2", d.source)
	must(d, err)
	defer admin.Close()
	waited := false
	drain := schema.Drain{Timeout: time.Minute, OnWait: func([]string) { waited = true; d.commit(a, branch) }, Task: func(context.Context, schema.Drained) error { return nil }}
	if err := drain.Run(d.Context(), admin); err != nil || !waited {
		d.Errorf("the drain has not waited for the prepared branch: %v", err)
	}
}

func TestDrainRefusesAServerWhoseBranchesItWouldNotStop(t *testing.T) {
	onBothAndSettle(t, func(d *database) {
		d.mentions(d.drain(d.Context(), schema.Drain{}), "not set up")

		d.setUpAndServe()
		d.do(d.root, "UPDATE "+either(d, "$.participant", "$.owner")+" SET instance = concat(instance, '-primary')")
		d.mentions(d.drain(d.Context(), schema.Drain{}), "use the DSN of the primary")

		d.do(d.root, "DROP PROCEDURE $.allow_one_phase_commit")
		d.mentions(d.drain(d.Context(), schema.Drain{}), "do not match this program")
	})
}

func TestBranchCannotHideFromADrain(t *testing.T) {
	d := newMySQL(t)
	d.setUpAndServe()
	branch, err := d.receipt(d.app, beginBranch(oldestLibrary))
	must(d, err)
	d.do(d.app, "XA START "+xid(branch), "INSERT INTO item VALUES (1)", "DO RELEASE_ALL_LOCKS()")

	for _, call := range []string{"CALL $.mark_branch(0)", "CALL $.allow_one_phase_commit()"} {
		d.mentions(d.try(d.app, call), "YC004", "RELEASE_ALL_LOCKS")
	}
}

// followAdviceOnHolder checks that doctor and a drain name the holder of the drain's lock, and that their advice releases it.
func (d *database) followAdviceOnHolder(a agent, holder string) {
	d.Helper()
	d.prepareFails(drained)
	finding := d.finding(a, "drain")
	_, advice, _ := strings.Cut(finding, "run: ")
	d.mentions(finding, "BROKEN", holder, "$DB")
	d.mentions(d.drain(d.Context(), schema.Drain{}), holder, advice)
	if strings.Contains(finding, "canary") {
		d.Errorf("the finding shows the holder's statement: %s", finding)
	}

	d.do(d.root, advice)
	eventually.True(d, "the lock is free", func() bool { return d.finding(a, "drain") == "" })
	d.commit(a, d.prepare())
}

func TestSessionWithTheDrainLockIsNamed(t *testing.T) {
	testgroup.NewestMariaDB(t)
	onBoth(t, func(d *database) {
		a := d.setUpAndServe()
		session := d.text(d.app, either(d, "SELECT pg_backend_pid()", "SELECT CONNECTION_ID()"))
		d.do(d.app, "SELECT 'canary', "+either(d, "pg_advisory_lock(1668247140, 0)", "GET_LOCK("+myschema.Server{Database: d.name}.SQLDrainLock()+", 0)"))
		d.followAdviceOnHolder(a, "session "+session)
	})
}

func TestPreparedTransactionWithTheDrainLockIsNamed(t *testing.T) {
	const lock = "SELECT pg_advisory_xact_lock(1668247140, 0)"
	d := newPostgres(t)
	a := d.setUpAndServe()

	d.do(d.app, "BEGIN", beginBranch(oldestLibrary), lock)
	branch, err := d.receipt(d.app, "SELECT $.name_branch(true)")
	must(d, err)
	d.do(d.app, "CALL $.mark_branch('p="+branch.Name+"', 0)", "PREPARE TRANSACTION '"+branch.Name+"'")
	d.mentions(d.finding(a, "drain"), branch.Name, "let the agent settle")
	d.commit(a, branch)

	const hostileName = `'x''; DROP TABLE item; --'`
	d.do(d.app, "BEGIN", "PREPARE TRANSACTION 'bystander'", "BEGIN", lock, "PREPARE TRANSACTION "+hostileName)
	d.restart("true")
	d.followAdviceOnHolder(d.serve(), "prepared transaction "+hostileName)
	d.do(d.root, "ROLLBACK PREPARED 'bystander'")
}
