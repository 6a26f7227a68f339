package postgres

import (
	"context"
	"fmt"
	"net"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/concordat-tx/concordat/participant/internal/sqldb"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/branchtest"
	"github.com/concordat-tx/concordat/test/support/dbserver"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

// awaitReplay waits until a standby has replayed all of the primary's log.
func awaitReplay(t *testing.T, primary *dbserver.Postgres) {
	admin := connect(t, primary.AdminDSN("postgres"))
	eventually.True(t, "the standby has caught up", func() bool {
		return number(t, admin, "SELECT count(*) FROM pg_stat_replication WHERE replay_lsn >= pg_current_wal_lsn()") > 0
	})
}

// mustReach checks which instances a Store lists, in the order of its hosts.
func mustReach(ctx context.Context, t *testing.T, s *store, testWrite string, want ...string) {
	t.Helper()
	resp, err := s.ListInstances(ctx, &pb.ListInstancesRequest{Reconnect: true, TestWrite: testWrite})
	var got []string
	for _, i := range resp.GetInstances() {
		got = append(got, i.GetName())
	}
	if err != nil || !slices.Equal(got, want) {
		t.Errorf("the instances are %q, %v; want %q", got, err, want)
	}
}

func TestAttemptToTheFormerInstanceDoesNotFailCallsToTheNewOne(t *testing.T) {
	t.Parallel()
	b, first := openStore(t, Options{})
	var hangs atomic.Bool
	dialing := make(chan struct{}, 1)
	s := mustOpen(t, Options{DSN: b.dsn + "?sslmode=disable", dial: func(ctx context.Context, network, address string) (net.Conn, error) {
		if !hangs.CompareAndSwap(true, false) {
			return new(net.Dialer).DialContext(ctx, network, address)
		}
		dialing <- struct{}{}
		<-ctx.Done()
		return nil, ctx.Err()
	}})
	s.Use("former")

	hangs.Store(true)
	ended := make(chan error)
	go func() { ended <- s.withControl(within(t), func(*pgx.Conn) error { return nil }) }()
	<-dialing
	s.Use(branchtest.Instance(t, first).GetName())
	<-ended

	if err := s.dials.err; err != nil {
		t.Errorf("the next connection attempts would be refused: %v", err)
	}
}

// A standby is promoted while its primary stays up, and remains the first host of the DSN.
func TestStandbyPromotion(t *testing.T) {
	primary := exclusiveServer(t, fast)
	b, first := openStoreOn(t, primary, Options{})
	ctx := within(t)
	former := branchtest.Instance(t, first).GetName()
	standby := newStandby(t, primary)
	moved := standby.DSN(b.name, b.name)
	s := mustOpen(t, Options{DSN: strings.Replace(b.dsn, primary.Address(), primary.Address()+","+standby.Address(), 1)})
	s.Use(former)

	committed, doomed := work("a", 1, addOne("a")), work("b", 2, addOne("b"))
	mustPrepare(t, s, committed)
	mustPrepare(t, s, doomed)
	onFormer := app{t, b.direct()}
	decided := onFormer.begin("decided").prepare()
	orphan := onFormer.begin("orphan").prepare()
	awaitReplay(t, primary)
	branchtest.MustBeTransient(t, tryOpen(t, Options{Name: "suite", DSN: moved}), "standby")
	mustReach(ctx, t, s, "", former)

	do(t, connect(t, standby.AdminDSN("postgres")), "SELECT pg_promote()")
	onPromoted := app{t, connect(t, moved)}
	promoted := onPromoted.text("SELECT concordat.instance()")
	mustReach(ctx, t, s, "", former, promoted)
	if data, _, _ := strings.Cut(former, "/"); promoted == former || !strings.HasPrefix(promoted, data+"/") {
		t.Errorf("the instances are %s and %s; want two starts of the same data", former, promoted)
	}
	onPromoted.begin("k").fails(sqlName, "40001", "not admitted")

	s.Use(promoted)
	mustHold(t, s, committed, doomed)
	mustSettle(t, s.Commit, committed, done)
	mustDecide(t, s, commitOf(decided), done)
	mustDecide(t, s, abortOf(orphan, true), pb.Settled_SETTLED_UNSPECIFIED)

	must(t, s.Admit(ctx, sqldb.Admission{Binding: branchtest.Binding, Instance: promoted, Epoch: orphan.Epoch + 1}))
	mustSettle(t, s.Rollback, doomed, done)
	mustDecide(t, s, abortOf(orphan, true), done)
	mustRun(t, s, work("c", 3, addOne("b")))
	mustDecide(t, s, commitOf(onPromoted.begin("k").prepare()), done)
	onPromoted.want("SELECT string_agg(key || n, ' ' ORDER BY key) FROM counts", "a1 b1 decided1 k1")

	// None of that has reached the former primary. Its receipts have the old epoch, by which the cluster rejects them.
	onFormer.want("SELECT count(*)::text FROM counts", "0")
	mustHold(t, first, committed, doomed)
	if stale := onFormer.begin("k").prepare(); stale.Epoch != orphan.Epoch {
		t.Errorf("the former primary has prepared %s, want epoch %d", stale, orphan.Epoch)
	}
}

// A host that drops packets hides no other host, and delays no connection to the instance in use.
func TestSilentHostOfTheDSN(t *testing.T) {
	t.Parallel()
	b, first := openStore(t, Options{})
	instance := branchtest.Instance(t, first).GetName()

	const other = "127.0.0.1:1"
	var silent atomic.Bool
	dial := func(ctx context.Context, network, address string) (net.Conn, error) {
		if address == other && silent.Load() {
			<-ctx.Done()
		}
		return new(net.Dialer).DialContext(ctx, network, address)
	}
	s := mustOpen(t, Options{DSN: strings.Replace(b.dsn, server.Address(), other+","+server.Address(), 1) + "?connect_timeout=3600", dial: dial})
	silent.Store(true)

	eventually.True(t, "the second host is listed before the deadline", func() bool {
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		resp, err := s.ListInstances(ctx, &pb.ListInstancesRequest{Reconnect: true})
		return err == nil && ctx.Err() == nil && len(resp.GetInstances()) == 1
	})
	s.Use(instance)
	mustRun(t, s, next(addOne("k")))
}

// A primary that has lost its synchronous standby still answers queries. It must not keep the cluster from the next one.
func TestPrimaryWithoutItsStandbyFailsTheTestWrite(t *testing.T) {
	p := exclusiveServer(t, map[string]string{"fsync": "off", "synchronous_commit": "local"})
	_, s := openStoreOn(t, p, Options{})
	instance := branchtest.Instance(t, s).GetName()
	admin := connect(t, p.AdminDSN("postgres"))
	mustReach(within(t), t, s, instance, instance)

	standby := newStandby(t, p)
	requireStandbys(t, p, "*")
	defer requireStandbys(t, p, "")
	mustReach(within(t), t, s, instance, instance)

	must(t, standby.Kill())
	mustReach(within(t), t, s, "", instance)
	mustReach(within(t), t, s, "another instance", instance)

	ctx, giveUp := context.WithCancel(within(t))
	var look sync.WaitGroup
	look.Go(func() { mustReach(ctx, t, s, instance) })
	defer look.Wait()
	defer giveUp()
	awaitSyncRep(t, admin, 1)
}

// awaitSyncRep waits until n sessions wait for a synchronous standby.
func awaitSyncRep(t *testing.T, admin *pgx.Conn, n int) {
	t.Helper()
	eventually.True(t, fmt.Sprint(n, " sessions wait for the standby"), func() bool {
		return number(t, admin, "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'SyncRep'") == n
	})
}

// Votes and the watermark wait for a synchronous standby, even where the sessions' own setting would not.
func TestWritesWaitForAStandbyThatIsDown(t *testing.T) {
	p := exclusiveServer(t, map[string]string{"fsync": "off", "synchronous_commit": "local"})
	b, s := openStoreOn(t, p, Options{})
	instance := branchtest.Instance(t, s)
	admin := connect(t, p.AdminDSN("postgres"))
	a := app{t, b.direct()}
	branch := a.begin("application").mark(false)
	requireStandbys(t, p, "*")

	var writes sync.WaitGroup
	defer writes.Wait()
	defer requireStandbys(t, p, "")
	writes.Go(func() { a.do("PREPARE TRANSACTION '" + branch.Name + "'") })
	writes.Go(func() { mustPrepare(t, s, next(addOneNoResult("submitted"))) })
	awaitSyncRep(t, admin, 2)
	writes.Go(func() {
		must(t, s.Admit(within(t), sqldb.Admission{Binding: branchtest.Binding, Instance: instance.GetName(), Epoch: instance.GetEpoch(), Watermark: 1}))
	})
	awaitSyncRep(t, admin, 3)

	newStandby(t, p)
	writes.Wait()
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

	// The checkpointer publishes the setting, but the postmaster tells it later than the sessions. A new connection is
	// accepted only after the postmaster has told all.
	do(t, connect(t, p.AdminDSN("postgres")), "CHECKPOINT")
}

// PostgreSQL has several ways to report a write that no standby has. None of them leads to a vote or an acknowledgement.
// The exception is a commit by the application itself: if the standby lacks it, the check after a failover repeats it (F4).
func TestNoAnswerBeforeTheStandby(t *testing.T) {
	p := exclusiveServer(t, map[string]string{"fsync": "off", "synchronous_commit": "local", "client_min_messages": "error"})
	options := Options{Work: execute}
	b, first := openStoreOn(t, p, options)
	committed := branchtest.NextRaw("INSERT INTO counts VALUES ('committed', 1)")
	mustPrepare(t, first, committed)
	options.DSN = b.dsn
	s := mustOpen(t, options)
	mustHold(t, s, committed)
	application := app{t, b.direct()}.begin("application").prepare()
	admin := connect(t, p.AdminDSN(b.name))
	requireStandbys(t, p, "nobody")
	defer requireStandbys(t, p, "")

	// cancelWaits cancels the wait of call's statement and then that of awaitStandby. call must not answer.
	cancelWaits := func(statement string, call func(context.Context) (answered bool)) {
		t.Helper()
		ctx := within(t)
		answer := make(chan bool, 1)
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
	cancelWaits("COMMIT PREPARED", func(ctx context.Context) bool {
		_, err := s.SettleApplications(ctx, []sqldb.ApplicationDecision{commitOf(application)})
		return err == nil
	})
}
