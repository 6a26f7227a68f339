package schema_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	driver "github.com/go-sql-driver/mysql"

	"github.com/concordat-tx/concordat/participant/mysql"
	"github.com/concordat-tx/concordat/participant/postgres"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/participant/schema"
	"github.com/concordat-tx/concordat/participant/schema/myschema"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/branchtest"
)

// In these tests one step fails while its session goes on. The next steps would succeed, so they must not be taken.

// hideColumn makes the statements fail that name a column of one of Concordat's tables, until restore is called.
func (d *database) hideColumn(table, column string) (restore func()) {
	d.do(d.root, "ALTER TABLE $."+table+" RENAME COLUMN "+column+" TO hidden")
	return func() { d.do(d.root, "ALTER TABLE $."+table+" RENAME COLUMN hidden TO "+column) }
}

func (d *database) wantFailure(what string, err error) {
	d.Helper()
	if err == nil {
		d.Errorf("%s has succeeded", what)
	}
}

func (d *database) wantNoVoteToCommit(a agent, w resource.Work) {
	d.Helper()
	if vote, _ := a.Prepare(d.Context(), w); vote.Kind == pb.Vote_VOTE_PREPARED {
		d.Errorf("%s is prepared", w.ID)
	}
}

// The entry may be a tombstone, or the only proof of a commit.
func TestDamagedEntryIsNotTakenForAnEmptyOne(t *testing.T) {
	withAgent(t, func(d *database, a agent) {
		w := newWork()
		branchtest.MustSettle(d, a.Rollback, w, done)
		damaged := either(d, `'\xff'`, "X'ff'")
		d.do(d.root, "UPDATE $.entry SET body = "+damaged)

		d.wantNoVoteToCommit(a, w)
		_, err := a.Rollback(d.Context(), w.Ref)
		d.wantFailure("Rollback", err)
		d.wantFailure("Forget", a.Forget(d.Context(), newWork().Attempt, []resource.Ref{w.Ref}))
		d.want(d.root, "SELECT count(*) FROM $.entry WHERE body = "+damaged, "1")
	})
}

// The overlay may say that a newer attempt owns the branch, or that its rollback has begun.
func TestNothingIsSettledOrForgottenWithoutTheOverlays(t *testing.T) {
	withAgent(t, func(d *database, a agent) {
		finished := d.submit(a)
		branchtest.MustSettleSoon(d, a.Commit, finished, done)
		w := d.submit(a)

		restore := d.hideColumn("overlay", "body")
		_, err := a.Commit(d.Context(), w.Ref)
		d.wantFailure("Commit", err)
		_, err = a.Rollback(d.Context(), w.Ref)
		d.wantFailure("Rollback", err)
		_, err = a.Held(d.Context())
		d.wantFailure("Held", err)
		d.wantFailure("Forget", a.Forget(d.Context(), w.Attempt, []resource.Ref{finished.Ref}))

		restore()
		branchtest.MustHold(d, a, w)
		branchtest.MustSettleSoon(d, a.Rollback, w, done)
	})
}

func TestBindingThatCannotBeReadIsNotReplaced(t *testing.T) {
	withAgent(t, func(d *database, a agent) {
		if d.isPostgres { // a failed statement would abort the transaction
			d.do(d.root, `UPDATE $.participant SET floor = '\xff'`)
		} else {
			d.hideColumn("participant", "incarnation")
		}
		d.wantFailure("Bind", a.Bind(d.Context(), branchtest.Binding))
	})
}

// The stores put ids and the participant's name into their statements, and into the names of branches.
func TestStoresCheckIDsAndNames(t *testing.T) {
	withAgent(t, func(d *database, a agent) {
		w := newWork()
		w.ID = "no id"
		d.wantNoVoteToCommit(a, w)
		if d.isPostgres {
			_, err := a.Rollback(d.Context(), w.Ref)
			d.wantFailure("Rollback", err)
		}

		_, err := d.openAs("no name")
		d.mentions(err, "Name: ")
	})
}

func TestAgentOfAnotherClusterDoesNotOpenTheDatabase(t *testing.T) {
	withAgent(t, func(d *database, _ agent) {
		var err error
		if d.isPostgres {
			_, err = postgres.Open(d.Context(), postgres.Options{Name: "p", DSN: d.dsn(d.name), ClusterID: "c2"})
		} else {
			_, err = mysql.Open(d.Context(), mysql.Options{Name: "p", DSN: d.dsn(d.name), ClusterID: "c2"})
		}
		d.mentions(err, "belongs to another cluster")
	})
}

// To identify a server, the agent calls a function of the schema.
func TestServerWithAnUntrustedSchemaIsNotListed(t *testing.T) {
	d := newPostgres(t)
	a := d.setUpAndServe()
	d.do(d.root, "GRANT CREATE ON SCHEMA concordat TO $DB")
	if found, _ := a.ListInstances(d.Context(), &pb.ListInstancesRequest{Reconnect: true}); len(found.GetInstances()) > 0 {
		d.Errorf("got %v", found)
	}
}

var errStep = errors.New("the step has failed")

// failingAdmin fails at one step of a command.
type failingAdmin struct {
	schema.Admin
	step string
	lock schema.DrainLock
}

func (a *failingAdmin) CloseInstance(ctx context.Context) error {
	switch a.step {
	case "close":
		return errStep
	case "keep the lock":
		return errors.Join(a.lock.Release(ctx), a.Admin.CloseInstance(ctx))
	}
	return a.Admin.CloseInstance(ctx)
}

func (a *failingAdmin) LockForDrain(ctx context.Context, expiry time.Time, isBrief bool) (_ schema.DrainLock, err error) {
	a.lock, err = a.Admin.LockForDrain(ctx, expiry, isBrief)
	return a.lock, err
}

func (a *failingAdmin) Abandon(ctx context.Context) error {
	if a.step == "abandon" {
		return errStep
	}
	return a.Admin.Abandon(ctx)
}

func TestCommandsStopAtAFailedStep(t *testing.T) {
	replace := func(d *database, admin schema.Admin) error {
		task := func(context.Context, schema.Drained) error { return errors.New("the task has run") }
		return schema.Drain{Timeout: time.Minute, KeepClosed: true, Task: task}.Run(d.Context(), admin)
	}
	remove := func(d *database, admin schema.Admin) error { return schema.Remove(d.Context(), admin, 0, true) }
	revert := func(d *database, admin schema.Admin) error {
		r, err := schema.CheckPoint(d.Context(), admin, "p", "A", "n1")
		must(d, err)
		return r.Apply(d.Context())
	}

	onBoth(t, func(d *database) {
		a := d.setUpAndServe()
		must(d, errors.Join(a.WriteStamp(d.Context(), "A"), a.Close()))
		run := func(command func(*database, schema.Admin) error, failingStep string) error {
			admin := d.admin()
			defer admin.Close()
			return command(d, &failingAdmin{Admin: admin, step: failingStep})
		}

		d.mentions(run(replace, "close"), errStep.Error())
		d.mentions(run(replace, "keep the lock"), schema.ErrLockLost.Error())
		d.mentions(run(remove, "close"), errStep.Error())
		d.mentions(run(remove, "abandon"), errStep.Error())
		d.mentions(run(revert, "abandon"), errStep.Error())
		d.hideColumn("participant", "unchecked_below")
		d.mentions(run(revert, ""), "store the new incarnation")
	})
}

// A branch that a command cannot see or roll back is still prepared.
func TestBranchesThatCannotBeListedAreNotTakenForNone(t *testing.T) {
	t.Run("postgres", func(t *testing.T) {
		d := newPostgres(t)
		a := d.setUpAndServe()
		branch := d.prepare()
		defer d.do(d.app, "ROLLBACK PREPARED '"+branch.Name+"'")
		d.adminUser = d.options.AgentUser
		admin := d.admin()
		defer admin.Close()

		d.do(d.root, "REVOKE EXECUTE ON FUNCTION pg_prepared_xact FROM PUBLIC")
		d.mentions(admin.Abandon(d.Context()), "pg_prepared_xact")
		_, err := admin.Drop(d.Context())
		d.mentions(err, "pg_prepared_xact")
		_, err = a.FindApplications(d.Context(), []string{branch.ID + ":" + branch.Run})
		d.mentions(err, "pg_prepared_xact")

		d.do(d.root, "GRANT EXECUTE ON FUNCTION pg_prepared_xact TO PUBLIC", "REVOKE $DB FROM $DB_agent")
		d.mentions(admin.Abandon(d.Context()), "roll back "+branch.Name)
	})

	t.Run("mysql", func(t *testing.T) {
		d := newMySQL(t)
		must(d, d.setup())
		admin := d.admin()
		defer admin.Close()
		lock, err := admin.LockForDrain(d.Context(), time.Now().Add(time.Hour), true)
		must(d, err)

		for table, column := range map[string]string{"participant": "cluster_id", "marker": "branch"} {
			restore := d.hideColumn(table, column)
			_, err := lock.EarlierBranches(d.Context())
			d.mentions(err, column)
			d.mentions(admin.Abandon(d.Context()), column)
			_, err = admin.Drop(d.Context())
			d.mentions(err, column)
			restore()
		}
	})
}

// The migration would run on a database that takes branches, or its end would reopen a replaced server.
func TestMigrationNeedsToReadAndCloseTheDatabase(t *testing.T) {
	d := newMySQL(t)
	d.setUpAndServe()
	admin := d.admin()
	defer admin.Close()
	_, err := admin.LockForDrain(d.Context(), time.Now().Add(time.Hour), true)
	must(d, err)

	restore := d.hideColumn("owner", "instance")
	_, err = admin.(schema.Migrator).CloseForMigration(d.Context())
	d.mentions(err, "Unknown column")
	restore()

	d.do(d.root, "ALTER TABLE $.owner ADD CONSTRAINT stays_open CHECK (closed IS NULL)")
	_, err = admin.(schema.Migrator).CloseForMigration(d.Context())
	d.mentions(err, "stays_open")
}

// Some steps of a plan check who controls the schema, and some of its statements grant or revoke privileges.
func TestSetupStopsAtAFailedStep(t *testing.T) {
	onBoth(t, func(d *database) {
		must(d, d.setup())
		plan := d.plan()
		plan.Statements = append([]string{"SELECT no_such_column"}, plan.Statements...)
		admin := d.admin()
		d.mentions(admin.Apply(d.Context(), plan), "no_such_column")
		must(d, admin.Close())

		if *useMySQL { // only MariaDB has consents to read
			return
		}
		d.hideColumn(either(d, "setting", "allowed"), "name")
		admin = d.admin()
		defer admin.Close()
		_, err := admin.Plan(d.Context(), d.options)
		d.wantFailure("Plan", err)
	})
}

// garblingConn turns the next statement that has a given text into a syntax error.
type garblingConn struct {
	net.Conn
	text *atomic.Value
}

func (c garblingConn) Write(p []byte) (int, error) {
	if text := c.text.Load().(string); text != "" && bytes.Contains(p, []byte(text)) {
		c.text.Store("")
		p = bytes.Replace(p, []byte(text), bytes.Repeat([]byte("!"), len(text)), 1)
	}
	return c.Conn.Write(p)
}

// No privilege can be withheld from these queries, but a timeout or KILL QUERY can end any one of them.
func TestFailedQueryIsNotTakenForAnEmptyResult(t *testing.T) {
	d := newMySQL(t)
	d.setUpAndServe()
	var text atomic.Value
	text.Store("")
	driver.RegisterDialContext("garbling", func(ctx context.Context, address string) (net.Conn, error) {
		conn, err := new(net.Dialer).DialContext(ctx, "tcp", address)
		return garblingConn{conn, &text}, err
	})
	defer driver.DeregisterDialContext("garbling")
	dsn := func(user string) string { return strings.Replace(d.dsn(user), "@tcp(", "@garbling(", 1) }

	ctx := d.Context()
	d.adminDSN = dsn(d.adminUser)
	admin := d.admin()
	defer admin.Close()
	lock, err := admin.LockForDrain(ctx, time.Now().Add(time.Hour), true)
	must(d, err)
	inspect := func() error { _, err := admin.Inspect(ctx); return err }
	wait := func() error { _, err := lock.EarlierBranches(ctx); return err }
	open := func() error {
		_, err := mysql.Open(ctx, mysql.Options{Name: "p", DSN: dsn(d.options.AgentUser), Work: mysql.Statements})
		return err
	}

	for _, tc := range []struct {
		query string
		call  func() error
	}{
		{"FROM information_schema.triggers", inspect},
		{"SELECT CONCAT_WS(' ', routine_name", inspect},
		{"SELECT id, user, host", wait},
		{"LEVEL READ UNCOMMITTED", wait},
		{"AND LEFT(table_name", func() error { return admin.CheckRemoval(ctx) }},
		{"SELECT SUBSTRING_INDEX((", func() error { return admin.CloseInstance(ctx) }},
		{"SELECT name, cluster_id", open},
		{"FROM performance_schema.threads", open},
		{"SELECT " + myschema.ReadOnly, func() error { _, err := admin.(schema.Migrator).CloseForMigration(ctx); return err }},
	} {
		text.Store(tc.query)
		if err := tc.call(); !strings.Contains(fmt.Sprint(err), "SQL syntax") {
			d.Errorf("%s: got %v", tc.query, err)
		}
	}
}
