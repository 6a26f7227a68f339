package schema_test

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/concordat-tx/concordat/internal/receipt"
	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/participant/internal/sqldb"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

// This file tests what an agent reads from the routines' locks and the server's lists of waits.

// client is a session of the application, with or without a branch.
type client struct {
	*database
	conn   *sql.Conn
	id     string
	run    string
	branch receipt.Branch
}

func (d *database) withRows() agent {
	d.do(d.app, "CREATE TABLE account (id int PRIMARY KEY, n int)", "INSERT INTO account VALUES (1, 0), (2, 0), (3, 0)")
	return d.setUpAndServe()
}

func lockRow(id int) string { return fmt.Sprint("UPDATE account SET n = n + 1 WHERE id = ", id) }

// client begins a branch with a lock wait of 15 s, or an ordinary transaction if waits is empty.
func (d *database) client(waits string, statements ...string) *client {
	d.Helper()
	c := &client{database: d, conn: d.connect(d.name), run: newRun()}
	c.id = d.text(c.conn, either(d, "SELECT pg_backend_pid()", "SELECT CONNECTION_ID()"))
	switch {
	case waits == "":
		d.do(c.conn, "BEGIN")
	case d.isPostgres:
		d.do(c.conn, "BEGIN", d.beginWith(c.run, 15000, waits))
	default:
		var err error
		c.branch, err = d.receipt(c.conn, d.beginWith(c.run, 15000, waits))
		must(d, err)
		d.do(c.conn, "XA START "+xid(c.branch))
	}
	d.Cleanup(func() {
		_, _ = d.root.ExecContext(context.Background(), c.kill())
	})
	d.do(c.conn, statements...)
	return c
}

func (c *client) kill() string {
	return either(c.database, "SELECT pg_terminate_backend("+c.id+")", "KILL "+c.id)
}

func (c *client) prepare() {
	c.Helper()
	if c.isPostgres {
		var err error
		c.branch, err = c.receipt(c.conn, "SELECT $.name_branch(true)")
		must(c, err)
		c.do(c.conn, "CALL $.mark_branch('p="+c.branch.Name+"', 0)", "PREPARE TRANSACTION '"+c.branch.Name+"'")
	} else {
		c.do(c.conn, "CALL $.mark_branch_2(0)", "XA END "+xid(c.branch), "XA PREPARE "+xid(c.branch), "CALL $.end_branch_2(false)")
	}
}

// send runs a statement in the background.
func (c *client) send(statement string) <-chan error {
	result := make(chan error, 1)
	go func() { result <- c.try(c.conn, statement) }()
	return result
}

// awaitWait returns the session of c and all others, once the agent sees c wait and isComplete agrees.
func (c *client) awaitWait(a agent, isComplete func(own sqldb.Session, all map[string]sqldb.Session) bool) (own sqldb.Session, all map[string]sqldb.Session) {
	c.Helper()
	eventually.True(c, "the agent sees the wait", func() bool {
		sessions, err := a.(sqldb.WaitEnder).ReadWaits(c.Context())
		if !errors.Is(err, sqldb.ErrWaitsHidden) {
			must(c, err)
		}
		all = map[string]sqldb.Session{}
		for _, s := range sessions {
			all[s.ID] = s
		}
		own = all[c.id]
		return own.Wait != nil && own.RunKey != 0 && isComplete(own, all)
	})
	return own, all
}

func anyWait(sqldb.Session, map[string]sqldb.Session) bool { return true }

// waitsFor accepts a wait whose only holder belongs to the run of c.
func waitsFor(c *client) func(sqldb.Session, map[string]sqldb.Session) bool {
	return func(own sqldb.Session, all map[string]sqldb.Session) bool {
		return len(own.Wait.Holders) == 1 && all[own.Wait.Holders[0]].RunKey == receipt.RunKey(c.run)
	}
}

func endWait(a agent, c *client, s sqldb.Session) bool {
	c.Helper()
	ended, err := a.(sqldb.WaitEnder).EndWaits(c.Context(), []sqldb.Session{s})
	must(c, err)
	return slices.Contains(ended, s.ID)
}

func TestAgentReadsTheRunsOfAWait(t *testing.T) {
	onBoth(t, func(d *database) {
		a := d.withRows()
		holder := d.client("long", "INSERT INTO account VALUES (4, 0)")
		for waits, want := range map[string]sqldb.WaitTag{
			"long": {LockWait: 15 * time.Second}, "limited": {LockWait: 15 * time.Second, MayRetry: true}, "short": {LockWait: 15 * time.Second, MayRetry: true}, "checked": {},
		} {
			waiter := d.client(waits)
			result := waiter.send("INSERT INTO account VALUES (4, 1)")
			own, _ := waiter.awaitWait(a, waitsFor(holder))
			if want.Began = 1800000000000 / 16 % 65536; own.Tag != want || own.RunKey != receipt.RunKey(waiter.run) || !own.IsOwn {
				d.Errorf("%s: %+v", waits, own)
			}
			if !endWait(a, waiter, own) || <-result == nil {
				d.Errorf("%s: the wait has not ended", waits)
			}
		}
	})
}

// Several branches are prepared, and the session of the blocker has moved on to another run.
func TestAgentFindsThePreparedBranchThatBlocks(t *testing.T) {
	onBoth(t, func(d *database) {
		a := d.withRows()
		var prepared []*client
		for id := range 3 {
			c := d.client("long", lockRow(id+1), "SELECT * FROM item")
			c.prepare()
			prepared = append(prepared, c)
			defer d.commit(a, c.branch)
			d.do(c.conn, either(d, []string{"BEGIN"}, nil)...)
			d.do(c.conn, d.beginWith(newRun(), 15000, "long"))
		}

		for id, holder := range prepared {
			waiter := d.client("long")
			waiter.send(lockRow(id + 1))
			own, all := waiter.awaitWait(a, waitsFor(holder))
			if kind := all[own.Wait.Holders[0]].Kind; kind != pb.Session_PREPARED {
				d.Errorf("the holder is %v", kind)
			}
			endWait(a, waiter, own)
		}
	})
}

// On a busy machine, the agent misses some of the moments at which InnoDB's list is read.
func TestSlowAgentFindsThePreparedBranchThatBlocks(t *testing.T) {
	d := newMySQL(t)
	a := d.withRows()
	holder, waiter := d.client("long", lockRow(1)), d.client("long")
	holder.prepare()
	defer d.commit(a, holder.branch)

	waiter.send(lockRow(1))
	waiter.awaitWait(a, func(own sqldb.Session, all map[string]sqldb.Session) bool {
		return waitsFor(holder)(own, all) || retry.Sleep(t.Context(), 300*time.Millisecond) != nil
	})
}

// A victim that is merely ahead in a queue would free nothing.
func TestSessionAheadInAQueueIsNoHolder(t *testing.T) {
	onBoth(t, func(d *database) {
		a := d.withRows()
		job, first, second := d.client("", lockRow(1)), d.client("long"), d.client("long")
		first.send(lockRow(1))
		first.awaitWait(a, anyWait)
		second.send(lockRow(1))

		own, all := second.awaitWait(a, anyWait)
		if slices.Contains(own.Wait.Holders, first.id) || !slices.Equal(all[first.id].Wait.Holders, []string{job.id}) || all[job.id].Kind != pb.Session_ORDINARY {
			d.Errorf("%+v, behind %+v", own.Wait, all[first.id].Wait)
		}
	})
}

func TestAgentEndsOnlyABranchThatStillWaits(t *testing.T) {
	onBoth(t, func(d *database) {
		a := d.withRows()
		job, waiter := d.client("", lockRow(1)), d.client("limited")
		result := waiter.send(lockRow(1))
		own, _ := waiter.awaitWait(a, anyWait)
		d.do(job.conn, "ROLLBACK")
		must(d, <-result)
		if endWait(a, waiter, own) {
			d.Fatal("ended a branch whose wait was over")
		}

		// The session waits again, but in an ordinary transaction.
		if d.isPostgres {
			d.do(waiter.conn, "ROLLBACK")
		} else {
			d.do(waiter.conn, "XA END "+xid(waiter.branch), "XA ROLLBACK "+xid(waiter.branch), "CALL $.end_branch_2(false)")
		}
		holder := d.client("long", lockRow(1))
		result = waiter.send(lockRow(1))
		d.awaitListed(a, waiter.id)
		if endWait(a, waiter, own) {
			d.Fatal("ended an ordinary transaction")
		}
		d.do(d.root, holder.kill())
		must(d, <-result)
	})
}

// awaitListed returns the sessions that an operator sees, once the given one waits for a known blocker.
func (d *database) awaitListed(a agent, id string) (listed map[string]*pb.Session) {
	d.Helper()
	eventually.True(d, "the session waits", func() bool {
		sessions, err := a.(sqldb.SessionLister).ListSessions(d.Context())
		must(d, err)
		listed = map[string]*pb.Session{}
		for _, s := range sessions {
			listed[s.GetId()] = s
		}
		return len(listed[id].GetBlockers()) > 0
	})
	return listed
}

func TestOperatorSeesBranchesAndTheSessionsThatTheyBlock(t *testing.T) {
	onBoth(t, func(d *database) {
		a := d.withRows()
		holder, idle, job, bystander := d.client("long", lockRow(1)), d.client("long"), d.client(""), d.client("", lockRow(2))
		job.send(lockRow(1))

		listed := d.awaitListed(a, job.id)
		if listed[job.id].GetBlockers()[0] != holder.id || listed[holder.id].GetRunKey() != receipt.RunKey(holder.run) ||
			listed[idle.id].GetKind() != pb.Session_OPEN || listed[bystander.id] != nil {
			d.Errorf("%v", listed)
		}
	})
}

func TestBranchBelongsToTheParticipantThatItNames(t *testing.T) {
	onBoth(t, func(d *database) {
		a := d.withRows()
		d.options.Participants = []string{"q"}
		must(d, d.setup())
		other, err := d.openAs("q")
		must(d, err)

		d.client("", lockRow(1))
		waiter := d.client("")
		waiter.run = newRun()
		d.do(waiter.conn, either(d, "SELECT", "COMMIT"), d.beginAt("'p'", waiter.run, 15000, "long"))
		waiter.send(lockRow(1))
		atOwn, _ := waiter.awaitWait(a, anyWait)
		if atOther, _ := waiter.awaitWait(other, anyWait); !atOwn.IsOwn || atOther.IsOwn {
			d.Errorf("%+v and %+v", atOwn, atOther)
		}
	})
}

// The outcome of a one-phase commit would be unknown.
func TestWaitInAOnePhaseCommitIsNotEnded(t *testing.T) {
	d := newPostgres(t)
	a := d.withRows()
	d.do(d.app, "CREATE TABLE entry (account int REFERENCES account DEFERRABLE INITIALLY DEFERRED)")
	job := d.client("", "SELECT FROM account FOR UPDATE")
	waiter := d.client("limited", "INSERT INTO entry VALUES (1)", "CALL $.allow_one_phase_commit()")
	result := waiter.send("COMMIT")

	if own, _ := waiter.awaitWait(a, anyWait); own.Tag.LockWait != 0 || endWait(a, waiter, own) {
		t.Errorf("%+v", own)
	}
	d.do(job.conn, "ROLLBACK")
	must(t, <-result)
}

func TestWaitBehindAnAlterTable(t *testing.T) {
	onBoth(t, func(d *database) {
		a := d.withRows()
		holder, migration, waiter := d.client("long", lockRow(1)), d.client(""), d.client("long")
		migration.send("ALTER TABLE account ADD note int")
		eventually.True(d, "the migration waits", func() bool {
			sessions, err := a.(sqldb.SessionLister).ListSessions(d.Context())
			must(d, err)
			return slices.ContainsFunc(sessions, func(s *pb.Session) bool { return s.GetId() == migration.id && s.WaitMs != nil })
		})
		result := waiter.send(lockRow(2))

		own, _ := waiter.awaitWait(a, func(own sqldb.Session, all map[string]sqldb.Session) bool {
			isBehind := slices.Equal(own.Wait.Ahead, []string{migration.id}) && slices.Equal(all[migration.id].Wait.Holders, []string{holder.id})
			return either(d, isBehind, own.Wait.IsBlind) && all[holder.id].RunKey == receipt.RunKey(holder.run)
		})
		if !endWait(a, waiter, own) || <-result == nil {
			d.Error("the wait has not ended")
		}
	})
}

func TestAgentsOfOneServerDoNotBlindEachOther(t *testing.T) {
	d := newMySQL(t)
	a := d.withRows()
	var readers sync.WaitGroup
	defer readers.Wait()
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	for range 6 {
		other, err := d.open()
		must(t, err)
		readers.Go(func() {
			for retry.Sleep(ctx, time.Millisecond) == nil {
				_, _ = other.(sqldb.WaitEnder).ReadWaits(ctx)
			}
		})
	}

	holder, waiter := d.client("long", lockRow(1)), d.client("long")
	waiter.send(lockRow(1))
	waiter.awaitWait(a, waitsFor(holder))
	d.mentions(d.finding(a, "deadlock detection"), "FINE")
}

func TestWaitIsSeenWhileAMonitorKeepsTheListStale(t *testing.T) {
	d := newMySQL(t)
	a := d.withRows()
	var monitors sync.WaitGroup
	defer monitors.Wait()
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	for range 2 {
		monitor := d.connect(d.adminUser)
		monitors.Go(func() {
			for retry.Sleep(ctx, 5*time.Millisecond) == nil {
				_, _ = monitor.ExecContext(ctx, "SELECT COUNT(*) FROM information_schema.innodb_trx")
			}
		})
	}

	holder, waiter := d.client("long", lockRow(1)), d.client("long")
	result := waiter.send(lockRow(1))
	own, _ := waiter.awaitWait(a, func(own sqldb.Session, all map[string]sqldb.Session) bool {
		return own.Wait.IsBlind && own.Wait.Duration > 0 && all[holder.id].RunKey == receipt.RunKey(holder.run)
	})
	if !endWait(a, waiter, own) || <-result == nil {
		t.Error("the wait has not ended")
	}
	eventually.True(t, "doctor says so", func() bool { return d.finding(a, "deadlock detection")[:6] == "ADVICE" })
}

// test/servers shows that MySQL crashes otherwise.
func TestAgentTakesTurnsBetweenKillAndXARecover(t *testing.T) {
	d := newMySQL(t)
	if !myServer.IsMySQL() {
		t.Skip("only MySQL has this bug")
	}
	a := d.withRows()
	d.client("", lockRow(1))
	waiter := d.client("limited")
	result := waiter.send(lockRow(1))
	own, _ := waiter.awaitWait(a, anyWait)

	var calls errgroup.Group
	d.do(d.root, "DO GET_LOCK('concordat:xa-recover', 60)")
	calls.Go(func() error { _, err := a.(sqldb.WaitEnder).EndWaits(t.Context(), []sqldb.Session{own}); return err })
	calls.Go(func() error { _, err := a.(sqldb.Database).Census(t.Context()); return err })
	eventually.True(t, "both wait for their turn", func() bool {
		return d.text(d.root, "SELECT COUNT(*) FROM information_schema.processlist WHERE state = 'User lock' AND user = '$DB_agent'") == "2"
	})

	d.do(d.root, "DO RELEASE_LOCK('concordat:xa-recover')")
	if must(t, calls.Wait()); <-result == nil {
		t.Error("the wait has not ended")
	}
}
