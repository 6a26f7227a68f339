package postgres

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/internal/sqldb"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/branchtest"
	"github.com/concordat-tx/concordat/test/support/dbserver"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

// A promoted standby commits prepared branches, but rejects rollbacks and new branches until it is accepted.
func TestStandbyPromotion(t *testing.T) {
	primary := exclusiveServer(t, fast)
	b, s := openStoreOn(t, primary, Options{})
	ctx := within(t)
	standby := newStandby(t, primary)
	committed, doomed := work("a", 1, addOne("a")), work("b", 2, addOne("b"))
	mustPrepare(t, s, committed)
	mustPrepare(t, s, doomed)
	admin := connect(t, primary.AdminDSN("postgres"))
	eventually.NoError(t, func() error {
		if number(t, admin, "SELECT count(*) FROM pg_stat_replication WHERE replay_lsn >= pg_current_wal_lsn()") == 0 {
			return errors.New("the standby has not caught up")
		}
		return nil
	})
	moved := standby.DSN(b.name, b.name)
	branchtest.MustBeTransient(t, tryOpen(t, Options{Name: "suite", DSN: moved}), "standby")
	must(t, primary.Kill())
	do(t, connect(t, standby.AdminDSN("postgres")), "SELECT pg_promote()")
	b.crash()
	b.dsn, b.conn = moved, nil
	s, err := b.open(ctx, Options{})
	must(t, err)
	if found, known := s.Instance(); found == known || known[:strings.IndexByte(known, '/')] != found[:strings.IndexByte(found, '/')] {
		t.Errorf("instance %s, bound to %s; want another timeline of the same system", found, known)
	}
	mustHold(t, s, committed, doomed)
	mustSettle(t, s.Commit, committed, done)
	b.mustCount("a", 1)
	_, err = s.Rollback(ctx, doomed.Ref)
	branchtest.MustBeTransient(t, err, "accept-instance")
	mustAbort(t, s, work("c", 3, addOne("b")), pb.Reason_FAILED)
	branchtest.Accept(t, s)
	mustSettle(t, s.Rollback, doomed, done)
	mustPrepare(t, s, work("c", 3, addOne("b")))
	mustSettle(t, s.Rollback, work("c", 3, addOne("b")), done)
	must(t, primary.Restart(context.Background())) // for the clean-up
}

// router sends the connections of a Store to one server after another.
type router struct {
	mu      sync.Mutex // guards the fields below
	address string
	proc    *process
}

func (r *router) dial(ctx context.Context, network, _ string) (net.Conn, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.proc.dial(ctx, network, r.address)
}

// to closes all connections and sends new ones to p.
func (r *router) to(p *dbserver.Postgres) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.proc != nil {
		r.proc.kill()
	}
	r.address, r.proc = p.Address(), &process{}
}

func newStandby(t *testing.T, primary *dbserver.Postgres) *dbserver.Postgres {
	standby, err := primary.Standby(t.Context())
	must(t, err)
	t.Cleanup(func() { must(t, standby.Close()) })
	return standby
}

// requireStandbys sets synchronous_standby_names and waits until commits obey it.
func requireStandbys(t *testing.T, p *dbserver.Postgres, names string) {
	admin := connect(t, p.AdminDSN("postgres"))
	do(t, admin, "ALTER SYSTEM SET synchronous_standby_names = '"+names+"'", "SELECT pg_reload_conf()")
	eventually.NoError(t, func() error {
		_, err := admin.Exec(within(t), "SELECT 1 / (current_setting('synchronous_standby_names') = $1)::int", names)
		return err
	})
	do(t, admin, "CHECKPOINT") // the checkpointer publishes the setting
}

// With SynchronousReplication, a Store continues on a promoted synchronous standby, and on no other server.
func TestSynchronousReplication(t *testing.T) {
	t.Parallel()
	primary, err := dbserver.StartPostgres(fast)
	must(t, err)
	t.Cleanup(func() { must(t, primary.Close()) })
	name, dsn := newDatabase(t, primary)
	do(t, connect(t, dsn), "CREATE TABLE counts (key text PRIMARY KEY, n bigint NOT NULL)")
	var route router
	var log lockedBuffer
	route.to(primary)
	open := func() *store {
		return mustOpen(t, Options{DSN: dsn, SynchronousReplication: true, dial: route.dial, Logger: slog.New(slog.NewTextHandler(&log, &slog.HandlerOptions{Level: slog.LevelDebug}))})
	}
	// run prepares and commits a branch. It repeats while the Store finds that its connections are closed.
	run := func(s *store) (w participant.Work) {
		eventually.NoError(t, func() error {
			w = next(addOneNoResult("k"))
			v, err := s.Prepare(within(t), w)
			if err == nil && v.Kind != pb.Vote_VOTE_PREPARED {
				t.Fatalf("voted %v", v)
			}
			return err
		})
		branchtest.MustSettleSoon(t, s.Commit, w, done)
		return w
	}
	// refused checks that s, once it has reached p, prepares nothing and gives the reason.
	refused := func(s *store, p *dbserver.Postgres, reason string) {
		t.Helper()
		route.to(p)
		eventually.NoError(t, func() error {
			v, err := s.Prepare(within(t), next(addOneNoResult("k")))
			if v.Kind == pb.Vote_VOTE_PREPARED {
				t.Fatalf("a branch is prepared on a server of which the Store should say %q", reason)
			}
			if said := fmt.Sprint(err, log.String()); !strings.Contains(said, reason) {
				return fmt.Errorf("want %q in %s", reason, said)
			}
			return nil
		})
	}
	promote := func(p *dbserver.Postgres) { do(t, connect(t, p.AdminDSN("postgres")), "SELECT pg_promote()") }
	// copyNow returns a stopped standby that receives nothing more.
	copyNow := func() *dbserver.Postgres {
		p := newStandby(t, primary)
		do(t, connect(t, p.AdminDSN("postgres")), "ALTER SYSTEM SET primary_conninfo = 'host=127.0.0.1 port=1'", "ALTER SYSTEM SET restore_command = 'false'")
		must(t, p.Stop())
		return p
	}

	asynchronous := open()
	if !strings.Contains(log.String(), "synchronous_standby_names is empty") {
		t.Errorf("no warning about the declaration at the start: %s", log.String())
	}
	branchtest.Bind(t, asynchronous)
	run(asynchronous)
	complete, lagging, overlooked, archived, copied := copyNow(), copyNow(), copyNow(), copyNow(), copyNow()
	recovered := newStandby(t, primary)
	do(t, connect(t, recovered.AdminDSN("postgres")), "ALTER SYSTEM SET recovery_target_name = 'monday'", "ALTER SYSTEM SET recovery_target_action = 'promote'")
	must(t, recovered.Stop())
	must(t, os.Rename(filepath.Join(archived.Dir(), "standby.signal"), filepath.Join(archived.Dir(), "recovery.signal")))
	must(t, os.Remove(filepath.Join(copied.Dir(), "standby.signal")))
	for _, p := range []*dbserver.Postgres{complete, lagging, overlooked, archived, copied, recovered} {
		must(t, p.Restart(within(t)))
	}
	promote(complete)
	promote(lagging)
	promote(overlooked)
	do(t, connect(t, primary.AdminDSN("postgres")), "SELECT pg_create_restore_point('monday')", "CHECKPOINT")
	recovering := connect(t, recovered.AdminDSN("postgres"))
	eventually.NoError(t, func() error { // until it has ended its recovery
		_, err := recovering.Exec(within(t), "SELECT pg_current_wal_lsn()")
		return err
	})
	refused(asynchronous, complete, "synchronous_standby_names was empty")

	standby := newStandby(t, primary)
	requireStandbys(t, primary, "*")
	route.to(primary)
	s, other := open(), open()
	run(other)
	run(s)
	committed, doomed := next(addOne("a")), next(addOne("b"))
	mustPrepare(t, s, committed)
	mustPrepare(t, s, doomed)
	a, confirming := app{t, connect(t, dsn)}, open()
	mustDecide(t, confirming, commitOf(a.begin("application").prepare()), done)
	busy := open()
	mustDecide(t, busy, commitOf(a.begin("busy").prepare()), done)
	orphan := a.begin("orphan").prepare()
	refused(other, copied, "its WAL ends before")
	refused(confirming, copied, "its WAL ends before") // it has prepared nothing itself
	refused(s, archived, "restored from an archive")
	refused(s, recovered, "recovery target")
	refused(s, lagging, "it lacks a branch")
	if now, bound := open().Instance(); now == bound {
		t.Error("a restart has made the Store accept a standby that it had refused")
	}

	route.to(overlooked)
	checkOverruling(t, open(), busy)

	must(t, primary.Kill())
	promote(standby)
	route.to(standby)
	run(s)
	mustSettle(t, s.Commit, committed, done)
	mustSettle(t, s.Rollback, doomed, done)
	mustDecide(t, s, abortOf(orphan, true), done) // the epoch is the same
	a = app{t, connect(t, standby.DSN(name, name))}
	mustDecide(t, s, commitOf(a.begin("orphan").prepare()), done)
	if n := number(t, a.conn, "SELECT sum(n) FROM counts"); n != 8 {
		t.Errorf("the new primary has %d commits, want 8", n)
	}

	must(t, primary.Restart(within(t)))
	refused(s, primary, "a former primary")
}

// checkOverruling begins when an idle agent has reached a lagging standby first. The busy one overrules it, and an
// operator overrules both.
func checkOverruling(t *testing.T, idle, busy *store) {
	awaitVerdict := func(s *store, what string, accepts bool) {
		t.Helper()
		eventually.True(t, what, func() bool {
			_, err := s.Identity(within(t))
			return err == nil && (s.checkInstance() == nil) == accepts
		})
	}
	awaitVerdict(idle, "the idle agent accepts the standby", true)
	awaitVerdict(busy, "the busy agent refuses the standby", false)
	awaitVerdict(idle, "the idle agent follows the busy one", false)
	branchtest.Accept(t, idle)
	awaitVerdict(busy, "the busy agent follows the operator", true)
}

// A file-level copy has the instance of its original. The one agent that knows a missing branch stops the others too.
func TestOlderCopyStopsAllAgents(t *testing.T) {
	t.Parallel()
	primary, err := dbserver.StartPostgres(fast)
	must(t, err)
	t.Cleanup(func() { must(t, primary.Close()) })
	_, dsn := newDatabase(t, primary)
	do(t, connect(t, dsn), "CREATE TABLE counts (key text PRIMARY KEY, n bigint NOT NULL)")
	var route router
	route.to(primary)
	options := Options{DSN: dsn, dial: route.dial}
	busy, idle := mustOpen(t, options), mustOpen(t, options)
	branchtest.Bind(t, busy)

	copied := newStandby(t, primary)
	must(t, copied.Stop())
	must(t, os.Remove(filepath.Join(copied.Dir(), "standby.signal")))
	must(t, copied.Restart(within(t)))
	do(t, connect(t, primary.AdminDSN("postgres")), "CHECKPOINT", "SELECT pg_switch_wal()") // beyond what the copy writes itself
	lost := next(addOne("a"))
	mustPrepare(t, busy, lost)
	mustSettle(t, busy.Commit, lost, done)

	awaitIdle := func(what string, accepts bool) {
		t.Helper()
		eventually.True(t, what, func() bool {
			_, err := idle.Identity(within(t))
			return err == nil && (idle.checkInstance() == nil) == accepts
		})
	}
	awaitRefusal := func() {
		t.Helper()
		eventually.True(t, "the busy agent refuses the copy", func() bool {
			_, err := busy.Identity(within(t))
			return participant.IsTransient(err) && strings.Contains(err.Error(), "its WAL ends before")
		})
	}
	route.to(copied)
	awaitIdle("the idle agent cannot tell the copy from the original", true)
	awaitRefusal()
	awaitIdle("the idle agent follows the busy one", false)
	mustAbort(t, idle, next(addOne("b")), pb.Reason_FAILED)
	if mustOpen(t, options).checkInstance() == nil {
		t.Error("a restarted agent accepts the copy")
	}

	options.NewIncarnation = true
	mustOpen(t, options)
	awaitRefusal()
	awaitIdle("the busy agent does not overrule the operator", true)
}

// lockedBuffer is a log that a test reads while it is written.
type lockedBuffer struct {
	mu   sync.Mutex
	text strings.Builder
}

func (b *lockedBuffer) Write(p []byte) (int, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.text.Write(p)
}

func (b *lockedBuffer) String() string {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.text.String()
}

// PostgreSQL has several ways to report a write that no standby has. None of them leads to a vote or an acknowledgement.
func TestNoAnswerBeforeTheStandby(t *testing.T) {
	p := exclusiveServer(t, map[string]string{"fsync": "off", "synchronous_commit": "local", "client_min_messages": "error"})
	options := Options{SynchronousReplication: true, Work: execute}
	b, first := openStoreOn(t, p, options)
	committed := branchtest.NextRaw("INSERT INTO counts VALUES ('committed', 1)")
	mustPrepare(t, first, committed)
	options.DSN = b.dsn
	s := mustOpen(t, options)
	mustHold(t, s, committed)
	caller := app{t, b.direct()}
	own, foreign := caller.begin("own").prepare(), caller.begin("foreign").prepare()
	admin := connect(t, p.AdminDSN(b.name))
	requireStandbys(t, p, "nobody")
	defer requireStandbys(t, p, "")

	// cancelWaits cancels the wait of call's statement and then that of awaitStandby. call must not answer.
	cancelWaits := func(statement string, call func(context.Context) (answered bool)) {
		t.Helper()
		ctx, answer := within(t), make(chan bool, 1)
		go func() { answer <- call(ctx) }()
		for _, waiting := range []string{statement, "KEY SHARE"} {
			eventually.NoError(t, func() error {
				if len(answer) == 0 && number(t, admin, "SELECT count(pg_cancel_backend(pid)) FROM pg_stat_activity WHERE wait_event = 'SyncRep' AND query ~ $1", waiting) == 0 {
					return fmt.Errorf("no %s waits", waiting)
				}
				return nil
			})
		}
		if <-answer {
			t.Errorf("%s: the Store has answered, although no standby has the write", statement)
		}
	}
	w := branchtest.NextRaw("SET synchronous_commit = off; INSERT INTO counts VALUES ('k', 1)")
	prepare := func(ctx context.Context) bool {
		_, err := s.Prepare(ctx, w)
		return err == nil
	}
	cancelWaits("PREPARE TRANSACTION", prepare)
	cancelWaits("KEY SHARE", prepare) // the repeated Prepare finds the branch prepared
	cancelWaits("COMMIT PREPARED", func(ctx context.Context) bool {
		_, err := s.Commit(ctx, committed.Ref)
		return err == nil
	})
	caller.do("COMMIT PREPARED '" + own.Name + "'") // it does not wait, because synchronous_commit is local
	for statement, d := range map[string]sqldb.ApplicationDecision{"KEY SHARE": commitOf(own), "COMMIT PREPARED": commitOf(foreign)} {
		cancelWaits(statement, func(ctx context.Context) bool {
			_, err := s.SettleApplications(ctx, []sqldb.ApplicationDecision{d})
			return err == nil
		})
	}
}
