// Package sqldb is the database/sql adapter. It implements a driver whose connections send statements to the request's
// branch inside a run, and to the application's own pool otherwise.
package sqldb

import (
	"cmp"
	"context"
	"database/sql"
	"database/sql/driver"
	"fmt"
	"math"
	"reflect"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/concordat-tx/concordat/sdk/go/internal/branch"
	"github.com/concordat-tx/concordat/sdk/go/internal/localtx"
	"github.com/concordat-tx/concordat/sdk/go/internal/request"
	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// Wrap returns a pool that can take part in runs. If a statement's context belongs to a run, the pool executes the
// statement in that run. Wrap calls configure to set the options, and panics if an option is invalid or the driver is
// unsupported.
func Wrap(db *sql.DB, configure func(*branch.Pool)) *sql.DB {
	request.HasWrapped.Store(true) // a service that wraps no pool or client is reported as misconfigured

	c := &connector{db: db, shared: map[string]*sharedStmt{}}
	c.pool.Key = db
	c.pool.Connect = c.connectBranch
	c.pool.Size = func() int { return db.Stats().MaxOpenConnections }
	c.pool.Open = func() int { return db.Stats().OpenConnections }

	// The library recognizes conflicts by their SQLSTATE. pgx and lib/pq are known to expose it in their errors, and
	// other drivers are tested on first use.
	c.pool.KnownDriver = slices.Contains([]string{"*stdlib.Driver", "*pq.Driver"}, fmt.Sprintf("%T", db.Driver()))

	configure(&c.pool)
	if err := cmp.Or(c.pool.Check(), checkDriver(packageOf(db.Driver()))); err != nil {
		panic(err.Error())
	}

	c.wrapped = sql.OpenDB(c)
	c.wrapped.SetMaxIdleConns(math.MaxInt) // idle wrappers hold no real connection
	return c.wrapped
}

// Raw calls f with the underlying driver connection. Inside a run, that is the branch's connection. Outside a run, it
// is a connection borrowed from the application's pool.
func Raw(ctx context.Context, c *sql.Conn, f func(driverConn any) error) error {
	return c.Raw(func(driverConn any) error {
		wrapped, ok := driverConn.(*conn)
		if !ok { // c does not come from a wrapped pool
			return f(driverConn)
		}

		r, err := wrapped.route(ctx)
		if err != nil {
			return err
		}
		if r == nil {
			wrapped.usedOutside = true
			wrapped.ordinary.isUnknown = true
			return wrapped.outside(ctx, func(target) error { return wrapped.borrowed.Raw(f) })
		}
		return r.Branches.Do(ctx, wrapped.source(r), localtx.Raw, func(s *localtx.Statement) error { return s.Conn.(*session).Raw(f) })
	})
}

// connector implements driver.Connector for a wrapped pool.
type connector struct {
	db      *sql.DB     // the application's pool
	wrapped *sql.DB     // the pool returned by Wrap
	pool    branch.Pool // the application's pool, as package branch sees it

	warnedOfLimits atomic.Bool

	mu     sync.Mutex
	shared map[string]*sharedStmt // prepared statements, keyed by SQL
}

func (c *connector) Connect(context.Context) (driver.Conn, error) {
	return &conn{connector: c, checkout: localtx.NextCheckout()}, nil
}

func (c *connector) Driver() driver.Driver { return c.db.Driver() }
func (c *connector) Close() error          { return c.db.Close() }

// connectBranch acquires a real connection for a branch.
func (c *connector) connectBranch(ctx context.Context) (branch.Conn, error) {
	taken, err := c.db.Conn(ctx)
	if err != nil {
		return nil, err
	}

	err = taken.Raw(func(driverConn any) error {
		// If the inner pool is a wrapper too, it would route the branch's own SQL back to the request, and deadlock.
		if _, wrapped := driverConn.(*conn); wrapped {
			return wire.RollbackOnly("cannot-wrap", "the pool was wrapped twice; call WrapDB once", nil)
		}
		return nil
	})
	if err != nil {
		_ = taken.Close()
		return nil, err
	}
	return &session{Conn: taken}, nil
}

// target is a *sql.Conn or a *sql.Tx.
type target interface {
	ExecContext(context.Context, string, ...any) (sql.Result, error)
	QueryContext(context.Context, string, ...any) (*sql.Rows, error)
	PrepareContext(context.Context, string) (*sql.Stmt, error)
}

// session implements branch.Conn with a connection from the application's pool, and tracks its prepared statements.
type session struct {
	*sql.Conn
	stmts    sync.Map // the set of *sql.Stmt to close on release
	panicked bool     // a statement panicked on this connection
}

func (s *session) Exec(ctx context.Context, text string, args ...any) error {
	return querier{s.Conn}.Exec(ctx, text, args...)
}

func (s *session) Query(ctx context.Context, text string, args ...any) ([]branch.Row, error) {
	return querier{s.Conn}.Query(ctx, text, args...)
}

// Begin begins an ordinary transaction for test mode, and returns the function that ends it.
func (s *session) Begin(ctx context.Context, isolation string) (func(commit bool) error, error) {
	// Find the sql.IsolationLevel with this SQL name.
	var options sql.TxOptions
	for options.Isolation < sql.LevelSerializable && branch.LevelName(options.Isolation) != isolation {
		options.Isolation++
	}

	tx, err := s.BeginTx(ctx, &options)
	if err != nil {
		return nil, err
	}
	return func(commit bool) error {
		if commit {
			return tx.Commit()
		}
		return tx.Rollback()
	}, nil
}

// Physical returns the driver's connection for use as a map key, or nil if it is not comparable.
func (s *session) Physical() (physical any) {
	_ = s.Raw(func(conn any) error {
		if reflect.ValueOf(conn).Comparable() {
			physical = conn // safe to keep after Raw returns, because it is only compared
		}
		return nil
	})
	return physical
}

// Release returns the connection to the application's pool, or closes it if discard is set.
func (s *session) Release(discard bool) {
	if s.panicked { // after a panic in a query, database/sql never unlocks the connection, so Close blocks
		go s.Close()
		return
	}

	s.stmts.Range(func(stmt, _ any) bool { _ = stmt.(*sql.Stmt).Close(); return true })
	if discard {
		_ = s.Raw(func(any) error { return driver.ErrBadConn }) // makes database/sql close the connection
	}
	_ = s.Close()
}
