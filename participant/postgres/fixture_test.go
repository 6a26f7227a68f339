package postgres

import (
	"cmp"
	"context"
	"errors"
	"net"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/jackc/pgx/v5"

	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/test/support/branchtest"
	"github.com/concordat-tx/concordat/test/support/dbserver"
)

var errKilled = errors.New("killed by the test")

// process simulates the process of a Store: kill closes its connections and prevents new ones.
type process struct {
	mu    sync.Mutex // guards the fields below
	dead  bool
	conns []net.Conn
}

// dial does not reach the server after kill, because each connection makes it fork.
func (m *process) dial(ctx context.Context, network, address string) (net.Conn, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.dead {
		return nil, &net.OpError{Op: "dial", Net: network, Err: errKilled}
	}
	conn, err := (&net.Dialer{}).DialContext(ctx, network, address)
	if err == nil {
		m.conns = append(m.conns, conn)
	}
	return conn, err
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
	name  string // of the database and its owner
	dsn   string
	conn  *pgx.Conn // see direct
	proc  *process
	store *store

	countdown atomic.Int64
	after     bool
}

func newFixture(t testing.TB, p *dbserver.Postgres) *fixture {
	b := &fixture{t: t}
	b.name, b.dsn = newDatabase(t, p)
	b.do("CREATE TABLE counts (key text PRIMARY KEY, n bigint NOT NULL)")
	t.Cleanup(func() {
		if b.store != nil {
			b.crash()
		}
		rollBackAll(t, p, b.name)
	})
	return b
}

// rollBackAll rolls back a database's prepared transactions, whose GIDs would collide with later tests.
func rollBackAll(t testing.TB, p *dbserver.Postgres, name string) {
	conn := connect(t, p.AdminDSN(name))
	var gids []string
	must(t, conn.QueryRow(within(t), "SELECT ARRAY(SELECT gid FROM pg_prepared_xacts WHERE database = $1)", name).Scan(&gids))
	for _, gid := range gids {
		if _, err := conn.Exec(within(t), "ROLLBACK PREPARED '"+gid+"'"); err != nil && !isCode(err, "42704") {
			t.Error(err)
		}
	}
}

// openStore opens a Store on a new database of the shared server and admits it to a cluster.
func openStore(t testing.TB, o Options) (*fixture, *store) {
	t.Helper()
	return openStoreOn(t, server, o)
}

func openStoreOn(t testing.TB, p *dbserver.Postgres, o Options) (*fixture, *store) {
	t.Helper()
	b := newFixture(t, p)
	s, err := b.open(within(t), o)
	must(t, err)
	branchtest.Admit(t, s, branchtest.Binding)
	return b, s
}

func open(ctx context.Context, o Options) (*store, error) {
	opened, err := Open(ctx, o)
	s, _ := opened.(*store)
	return s, err
}

// mustOpen opens a Store until the test ends. The default name is that of a fixture's participant.
func mustOpen(t testing.TB, o Options) *store {
	t.Helper()
	o.Name = cmp.Or(o.Name, "suite")
	s, err := open(within(t), withStatements(o))
	must(t, err)
	t.Cleanup(func() { _ = s.Close() })
	return s
}

// tryOpen returns the error of Open.
func tryOpen(t testing.TB, o Options) error {
	s, err := open(within(t), o)
	if err == nil {
		s.Close()
	}
	return err
}

// second opens another endpoint of the same participant.
func (b *fixture) second() *store { return mustOpen(b.t, Options{DSN: b.dsn}) }

func (b *fixture) open(ctx context.Context, o Options) (*store, error) {
	b.proc = &process{}
	store, err := b.openIn(ctx, b.proc, o)
	if err == nil {
		b.store = store
	}
	return store, err
}

// openIn opens a Store in a process.
func (b *fixture) openIn(ctx context.Context, proc *process, o Options) (*store, error) {
	o.Name = "suite"
	o.DSN = b.dsn
	o.dial = proc.dial
	o.writeHook = func(write func() error) error {
		if b.countdown.Add(-1) != 0 {
			return write()
		}
		if b.after {
			if err := write(); err != nil {
				b.countdown.Store(1) // nothing was written
				return err
			}
		}
		proc.kill()
		return errKilled
	}
	return open(ctx, withStatements(o))
}

// withStatements makes Statements the Work, unless o has one.
func withStatements(o Options) Options {
	if o.Work == nil {
		o.Work = Statements
	}
	return o
}

// stepwise is Statements without the pipeline.
func stepwise(ctx context.Context, tx pgx.Tx, w participant.Work) ([]byte, error) {
	return Statements(ctx, tx, w)
}

func (b *fixture) crash() {
	b.proc.kill()
	b.store.Close()
}

// direct returns a connection that is independent of the Store. A test that kills the server sets b.conn to nil.
func (b *fixture) direct() *pgx.Conn {
	if b.conn == nil {
		b.conn = connect(b.t, b.dsn)
	}
	return b.conn
}

func (b *fixture) do(statements ...string) {
	b.t.Helper()
	do(b.t, b.direct(), statements...)
}

// effect reads a committed count.
func (b *fixture) effect(ctx context.Context, key string) (n int64, err error) {
	err = b.direct().QueryRow(ctx, "SELECT coalesce((SELECT n FROM counts WHERE key = $1), 0)", key).Scan(&n)
	return n, err
}

func (b *fixture) mustCount(key string, want int64) {
	b.t.Helper()
	if got, err := b.effect(within(b.t), key); err != nil || got != want {
		b.t.Errorf("the count of %s is %d, %v; want %d", key, got, err, want)
	}
}

// addOneNoResult increments a count. It can be prepared in one round trip.
func addOneNoResult(key string) statement {
	return rows(1, "INSERT INTO counts (key, n) VALUES ($1, 1) ON CONFLICT (key) DO UPDATE SET n = counts.n + 1", key)
}

// addOne is addOneNoResult with a result, and thus an overlay.
func addOne(key string) statement { return rows(1, addOneNoResult(key).SQL+" RETURNING key", key) }

// execute is a Work that executes the payload as SQL, and returns its one value if there is one.
func execute(ctx context.Context, tx pgx.Tx, w participant.Work) ([]byte, error) {
	results, err := tx.Conn().PgConn().Exec(ctx, string(w.Payload)).ReadAll()
	if err != nil || len(results) != 1 || len(results[0].Rows) != 1 {
		return nil, err
	}
	return results[0].Rows[0][0], nil
}

// startPrepare calls Prepare in the background. The channel receives its vote, which is zero after an error.
func startPrepare(ctx context.Context, s *store, w participant.Work) <-chan resource.Vote {
	ended := make(chan resource.Vote, 1)
	go func() {
		v, _ := s.Prepare(ctx, w)
		ended <- v
	}()
	return ended
}
