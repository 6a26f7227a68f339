package request

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
)

// Conn is a connection that a branch has taken from a pool.
type Conn interface {
	// Exec runs SQL without arguments, and does not cache it. In PostgreSQL it may be several statements.
	Exec(ctx context.Context, sql string) error
	// Query returns the last column of each row; NULL is "".
	Query(ctx context.Context, sql string, args ...any) ([]string, error)
	// Begin begins an ordinary transaction through the driver, for test mode. isolation may be empty.
	Begin(ctx context.Context, isolation string) (end func(commit bool) error, err error)
	// Physical returns a comparable value that identifies the driver's connection, or nil if there is none.
	Physical() any
	// Release returns the connection to its pool, or closes it.
	Release(discard bool)
}

// Pool describes a wrapped pool.
type Pool struct {
	Key         any // the application's pool
	Connect     func(context.Context) (Conn, error)
	Size        func() int                   // the limit of its connections, or 0
	Open        func() int                   // how many connections it has now
	Lenient     bool                         // it is not strict
	TenantFrom  func(context.Context) string // may be nil
	Participant string
	KnownDriver bool // its errors surely have a SQLSTATE that codes can read

	// What earlier branches have learned about the database. Each is nil at first.
	version  atomic.Pointer[string]
	database atomic.Pointer[string]
	name     atomic.Pointer[string] // of its participant

	receipts lastReceipts

	places sync.Map // a semaphore for held branches, by its capacity; services with the same limit share it
}

// participant returns the name of the pool's participant, or "" while that is unknown.
func (p *Pool) participant() string {
	if name := p.name.Load(); name != nil {
		return *name
	}
	return p.Participant
}

// defaultMaxHolds is for a pool without a limit.
const defaultMaxHolds = 8

// takePlace waits until the pool may have one more held branch. limit is negative for the default, which leaves some
// connections to ordinary requests.
func (p *Pool) takePlace(ctx context.Context, limit int) (free func(), err error) {
	if limit < 0 {
		limit = defaultMaxHolds
		if size := p.Size(); size > 0 {
			limit = size * 3 / 4
		}
	}
	if limit == 0 {
		return nil, RollbackOnly("this service cannot hold work between calls, because that would take the only connection of its pool; "+
			"raise the size of the pool with SetMaxOpenConns or pool_max_conns", nil)
	}

	semaphore, _ := p.places.LoadOrStore(limit, make(chan struct{}, limit))
	places := semaphore.(chan struct{})
	select {
	case places <- struct{}{}:
		return func() { <-places }, nil
	case <-ctx.Done():
		return nil, fmt.Errorf("it has reached its max holds of %d (ServiceConfig.MaxHolds): %w", limit, ctx.Err())
	}
}

// Request returns the request of ctx. It returns nil for work outside a run, and an error if the pool refuses that.
func (p *Pool) Request(ctx context.Context) (*Request, error) {
	if r := From(ctx); r != nil || IsLocal(ctx) {
		return r, nil
	}
	if p.Lenient {
		return nil, CheckLostContext(ctx)
	}

	switch handler, ok := ctx.Value(key{}).(*ordinary); {
	case !ok:
		return nil, fmt.Errorf("%w: the pool is strict, and this context is neither that of a request behind the middleware nor that of a transaction; "+
			"pass that context (with gin: c.Request.Context()), or mark background work with concordat.Local. "+
			"If much of your code passes no context, wrap the pool with the option concordat.Lenient()", ErrNoTransaction)
	case handler.runs.Load() > 0: // the transaction's function has probably captured the wrong context
		return nil, fmt.Errorf("%w: the pool is strict, and the handler has begun a transaction; "+
			"pass the context that the transaction's function receives, or mark the work with concordat.Local", ErrNoTransaction)
	}
	return nil, nil
}

// Outside checks a statement of a database transaction that was begun outside a run: it must not belong to one.
func Outside(ctx context.Context) error {
	if r := From(ctx); r != nil {
		return r.Fail(RollbackOnly("a database transaction or connection was opened without the request's context, and would commit alone; pass the context to BeginTx or Acquire", nil))
	}
	return nil
}

// selectVersion returns the version of MariaDB or MySQL, which alone execute the comment, and otherwise "PostgreSQL".
// There it calls no function, because another role may have put its own version() on the search path. current_user makes
// it fail in SQLite.
const selectVersion = "SELECT COALESCE(/*! VERSION(), */ 'PostgreSQL', current_user)"

// serverVersion asks the database once, and then also checks the driver.
func (p *Pool) serverVersion(ctx context.Context, conn Conn) (string, error) {
	if version := p.version.Load(); version != nil {
		return *version, nil
	}

	version, err := first(conn.Query(ctx, selectVersion))
	if err != nil {
		return "", fmt.Errorf("asking for the version of PostgreSQL, MariaDB or MySQL: %w", err)
	}
	if !p.KnownDriver {
		if err := probeDriver(ctx, conn, isPostgres(version)); err != nil {
			return "", err
		}
	}

	p.version.Store(&version)
	return version, nil
}

func isPostgres(version string) bool { return strings.HasPrefix(version, "PostgreSQL") }

// probeDriver provokes an error. With a driver that hides its SQLSTATE, a conflict or a second call would pass as the
// application's own error.
func probeDriver(ctx context.Context, conn Conn, postgres bool) error {
	const message = "'concordat: this harmless error tests the driver'"
	probe := "SIGNAL SQLSTATE '" + stateProbe + "' SET MESSAGE_TEXT = " + message
	if postgres {
		probe = "DO $$ BEGIN RAISE " + message + " USING ERRCODE = '" + stateProbe + "'; END $$"
	}

	switch err := conn.Exec(ctx, probe); {
	case hasState(err, stateProbe):
		return nil
	case badConn(err), err != nil && ctx.Err() != nil:
		return err
	default:
		return RollbackOnly("the library cannot read the SQLSTATE in this driver's errors; use pgx, lib/pq, bun's pgdriver, or go-sql-driver/mysql 1.7 or later", err)
	}
}

func first(values []string, err error) (string, error) {
	if err != nil || len(values) == 0 {
		return "", err
	}
	return values[0], nil
}
