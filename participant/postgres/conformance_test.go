package postgres

import (
	"context"
	"encoding/json"
	"errors"
	"math/rand/v2"
	"net"
	"regexp"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/jackc/pgx/v5"

	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/conformance"
	"github.com/concordat-tx/concordat/participant/statements"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/test/dbserver"
)

var errKilled = errors.New("killed by the test")

// process simulates the process of a Store: kill closes its connections and prevents new ones.
type process struct {
	mu    sync.Mutex // guards the fields below
	dead  bool
	conns []net.Conn
}

func (m *process) dial(ctx context.Context, network, address string) (net.Conn, error) {
	conn, err := (&net.Dialer{}).DialContext(ctx, network, address)
	if err != nil {
		return nil, err
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.dead {
		return nil, errors.Join(errKilled, conn.Close())
	}
	m.conns = append(m.conns, conn)
	return conn, nil
}

func (m *process) kill() {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.dead = true
	for _, conn := range m.conns {
		_ = conn.Close()
	}
}

// fixture is a database with a counts table, and a Store on it.
type fixture struct {
	t     testing.TB
	dsn   string
	conn  *pgx.Conn // independent of the Store
	proc  *process
	store *Store

	countdown atomic.Int64
	when      conformance.When
}

func newFixture(t testing.TB, p *dbserver.Postgres) *fixture {
	name, dsn := newDatabase(t, p)
	do(t, connect(t, p.DSN(name, name)), "CREATE TABLE counts (key text PRIMARY KEY, n bigint NOT NULL)")
	b := &fixture{t: t, dsn: dsn}
	t.Cleanup(func() {
		if b.store != nil {
			b.proc.kill()
			b.store.Close()
		}
		rollBackAll(t, p, name)
	})
	return b
}

// rollBackAll rolls back a database's prepared transactions, whose GIDs would collide with later tests.
func rollBackAll(t testing.TB, p *dbserver.Postgres, name string) {
	conn := connect(t, p.AdminDSN(name))
	defer conn.Close(context.Background())
	found, err := conn.Query(within(t, testTimeout), "SELECT gid FROM pg_prepared_xacts WHERE database = $1", name)
	if err != nil {
		t.Error(err)
		return
	}
	gids, err := pgx.CollectRows(found, pgx.RowTo[string])
	if err != nil {
		t.Error(err)
	}
	for _, gid := range gids {
		if _, err := conn.Exec(within(t, testTimeout), "ROLLBACK PREPARED '"+gid+"'"); err != nil && !isCode(err, "42704") {
			t.Error(err)
		}
	}
}

func (b *fixture) open(ctx context.Context, o Options) (*Store, error) {
	b.proc = &process{}
	store, err := b.openIn(ctx, b.proc, o)
	if err == nil {
		b.store = store
	}
	return store, err
}

// openIn opens a Store in a process.
func (b *fixture) openIn(ctx context.Context, proc *process, o Options) (*Store, error) {
	o.Name, o.DSN, o.dial = "suite", b.dsn, proc.dial
	o.around = func(write func() error) error {
		if b.countdown.Add(-1) != 0 {
			return write()
		}
		if b.when == conformance.After {
			if err := write(); err != nil {
				b.countdown.Store(1) // nothing was written
				return err
			}
		}
		proc.kill()
		return errKilled
	}
	return Open(ctx, o)
}

func (b *fixture) crash() error {
	b.proc.kill()
	b.store.Close()
	return nil
}

// effect reads a committed count. It reconnects once, because the server may have been killed.
func (b *fixture) effect(ctx context.Context, key string) (n int64, err error) {
	for range 2 {
		if b.conn == nil {
			if b.conn, err = pgx.Connect(ctx, b.dsn); err != nil {
				return 0, err
			}
			conn := b.conn
			b.t.Cleanup(func() { _ = conn.Close(context.Background()) })
		}
		err = b.conn.QueryRow(ctx, "SELECT coalesce((SELECT n FROM counts WHERE key = $1), 0)", key).Scan(&n)
		if err == nil {
			return n, nil
		}
		_ = b.conn.Close(ctx)
		b.conn = nil
	}
	return 0, err
}

func one() *int64 { n := int64(1); return &n }

func addOne(key string) statements.Statement {
	return statements.Statement{
		SQL:  "INSERT INTO counts (key, n) VALUES ($1, 1) ON CONFLICT (key) DO UPDATE SET n = counts.n + 1 RETURNING key",
		Args: []any{key}, Rows: one(),
	}
}

func payload(t testing.TB, list ...statements.Statement) []byte {
	t.Helper()
	type statement struct {
		SQL  string `json:"sql"`
		Args []any  `json:"args,omitempty"`
		Rows *int64 `json:"rows,omitempty"`
	}
	p := map[string][]statement{"statements": nil}
	for _, st := range list {
		p["statements"] = append(p["statements"], statement(st))
	}
	text, err := json.Marshal(p)
	if err != nil {
		t.Fatal(err)
	}
	return text
}

func (b *fixture) harness() conformance.Harness {
	return conformance.Harness{
		Open:  func(ctx context.Context) (participant.ResourceManager, error) { return b.open(ctx, Options{}) },
		Crash: b.crash,
		Work:  func(key string) []byte { return payload(b.t, addOne(key)) },
		Refused: func(key string) []byte {
			return payload(b.t, addOne(key), statements.Statement{SQL: "SELECT FROM counts WHERE key = 'never'", Rows: one()})
		},
		Effect: b.effect,
		Do: func(ctx context.Context, key string, then func() error) error {
			return b.store.Do(ctx, func(tx pgx.Tx) error {
				if _, err := tx.Exec(ctx, addOne(key).SQL, key); err != nil {
					return err
				}
				return then()
			})
		},
		CrashAtWrite: func(n int, w conformance.When) {
			b.when = w
			b.countdown.Store(int64(n))
		},
		Exclusive: true,
		Schedules: 10, // each crash costs new connections
	}
}

func TestConformance(t *testing.T) {
	t.Parallel()
	conformance.Test(t, newFixture(t, server).harness())
}

// checkJournalConformance runs the journal and crash checks. The rest do not depend on the execution path.
func checkJournalConformance(t *testing.T, h conformance.Harness) {
	t.Helper()
	only := regexp.MustCompile(`^(prepare|commit|rollback|attempt|concurrent|crash|schedule|floor|forget)/`)
	r, err := conformance.Run(t.Context(), conformance.Config{Harness: &h, Only: only})
	if err != nil {
		t.Fatal(err)
	}
	for _, c := range r.Checks {
		if c.Status == conformance.Fail {
			t.Errorf("%+v", c)
		}
	}
}

// addOneNoResult is addOne without RETURNING, so that it can be prepared in one round trip.
func addOneNoResult(key string) statements.Statement {
	st := addOne(key)
	st.SQL = strings.TrimSuffix(st.SQL, " RETURNING key")
	return st
}

// oneTripHarness returns a harness whose branches are prepared in one round trip.
func (b *fixture) oneTripHarness() conformance.Harness {
	h := b.harness()
	h.Schedules = 3 // TestConformance runs more
	h.Open = func(ctx context.Context) (participant.ResourceManager, error) {
		return b.open(ctx, Options{prepareAtOnce: true})
	}
	h.Work = func(key string) []byte { return payload(b.t, addOneNoResult(key)) }
	h.Refused = func(key string) []byte {
		return payload(b.t, addOneNoResult(key), statements.Statement{SQL: "UPDATE counts SET n = 0 WHERE key = 'never'", Rows: one()})
	}
	return h
}

func TestConformanceInOneRoundTrip(t *testing.T) {
	t.Parallel()
	checkJournalConformance(t, newFixture(t, server).oneTripHarness())
}

// funcHarness returns a harness with a Work function that has no result, and thus no overlay.
func (b *fixture) funcHarness() conformance.Harness {
	h := b.harness()
	h.CrashAtWrite, h.Schedules = nil, 3 // TestConformance runs more
	h.Open = func(ctx context.Context) (participant.ResourceManager, error) {
		return b.open(ctx, Options{Work: func(ctx context.Context, tx pgx.Tx, w participant.Work) ([]byte, error) {
			var key string
			if err := json.Unmarshal(w.Payload, &key); err != nil {
				return nil, err
			}
			_, err := tx.Exec(ctx, "INSERT INTO counts (key, n) VALUES ($1, 1) ON CONFLICT (key) DO UPDATE SET n = counts.n + 1", strings.TrimPrefix(key, "!"))
			if err == nil && key[0] == '!' {
				err = participant.Abort(1, "refused")
			}
			return nil, err
		}})
	}
	h.Work = func(key string) []byte { return []byte(`"` + key + `"`) }
	h.Refused = func(key string) []byte { return []byte(`"!` + key + `"`) }
	return h
}

func TestConformanceOfAFunction(t *testing.T) {
	t.Parallel()
	checkJournalConformance(t, newFixture(t, server).funcHarness())
}

// endpointPair sends each call to one of two Stores at random.
type endpointPair [2]*Store

func (e endpointPair) one() *Store { return e[rand.IntN(2)] }

func (e endpointPair) Identity(ctx context.Context) (participant.Identity, error) {
	id, err := e[0].Identity(ctx)
	if err == nil {
		// Each endpoint's runtime calls Identity at startup.
		_, err = e[1].Identity(ctx)
	}
	return id, err
}

// Bind binds both, as their first requests would.
func (e endpointPair) Bind(ctx context.Context, b participant.Binding) error {
	return errors.Join(e[0].Bind(ctx, b), e[1].Bind(ctx, b))
}

func (e endpointPair) Prepare(ctx context.Context, w participant.Work) (participant.Vote, error) {
	return e.one().Prepare(ctx, w)
}

func (e endpointPair) Commit(ctx context.Context, r participant.Ref) (participant.Settlement, error) {
	return e.one().Commit(ctx, r)
}

func (e endpointPair) Rollback(ctx context.Context, r participant.Ref) (participant.Settlement, error) {
	return e.one().Rollback(ctx, r)
}

func (e endpointPair) Held(ctx context.Context) ([]participant.PreparedBranch, error) {
	return e.one().Held(ctx)
}

func (e endpointPair) Finished(ctx context.Context, limit int) ([]participant.Ref, error) {
	return e.one().Finished(ctx, limit)
}

func (e endpointPair) Forget(ctx context.Context, floor rpc.Attempt, refs []participant.Ref) error {
	return e.one().Forget(ctx, floor, refs)
}

// Two endpoints behave as one participant. Only the first prepares statements on first use.
func TestConformanceOfTwoEndpoints(t *testing.T) {
	t.Parallel()
	b := newFixture(t, server)
	h := b.oneTripHarness()
	h.CrashAtWrite = nil // the writes are the same
	var second *Store
	h.Open = func(ctx context.Context) (participant.ResourceManager, error) {
		first, err := b.open(ctx, Options{prepareAtOnce: true})
		if err != nil {
			return nil, err
		}
		second, err = b.openIn(ctx, b.proc, Options{})
		return endpointPair{first, second}, err
	}
	h.Crash = func() error {
		b.proc.kill()
		second.Close()
		return b.crash()
	}
	checkJournalConformance(t, h)
}

// Every crash kills the server as well as the Store, and the server recovers from its WAL.
func TestConformanceWhenTheServerIsKilled(t *testing.T) {
	t.Parallel()
	p := exclusiveServer(t, fast)
	b := newFixture(t, p)
	h := b.oneTripHarness()
	h.CrashAtWrite = nil
	h.Crash = func() error {
		b.proc.kill()
		if err := p.Kill(); err != nil {
			return err
		}
		b.store.Close()
		return p.Restart(context.Background())
	}
	checkJournalConformance(t, h)
}
