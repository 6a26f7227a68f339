package branch

import (
	"context"
	"database/sql/driver"
	"errors"
	"fmt"
	"time"

	"github.com/concordat-tx/concordat/sdk/go/internal/contexts"
	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// A branch begins when a request first uses a pool. The library takes a connection, starts a database transaction, and
// calls begin_branch, one of the stored routines that Concordat installs in the database. That routine applies the
// run's timeouts, and rejects the branch if the run already has one in this database. A second branch is allowed only
// if the application has declared both branches independent, meaning that neither uses rows that the other writes.

// Options describe a new branch.
type Options struct {
	Test        bool // whether to use an ordinary transaction, for test mode
	Independent bool // whether the run may have other branches in the same database

	// Declared is the isolation level configured for the route or transaction function, or empty.
	Declared string
	First    FirstUse

	// MayBlockOthers reports whether the run may already hold a connection or lock that others are waiting for. If so,
	// the wait for a connection is limited; see connect.
	MayBlockOthers bool

	// TakeSlot is set only for a held branch, which keeps its connection between calls. To leave connections for other
	// requests, each pool has a limited number of slots for held branches. TakeSlot waits for a free slot.
	TakeSlot func(context.Context) (free func(), err error)

	// Savepoints returns the SQL that sets the branch's initial savepoints. It is sent right after the transaction
	// starts, in the same round trip if the dialect allows that.
	Savepoints func(*Dialect) []string
}

// FirstUse describes the local transaction or autocommit statement for which a branch begins.
type FirstUse struct {
	// Isolation is the level that the application passed to BeginTx, or empty.
	Isolation string
	// BeforeStart is called in MariaDB and MySQL while the session has no transaction, and may send SQL. It reports
	// whether the first use is an autocommit statement that would behave the same at READ COMMITTED as at REPEATABLE
	// READ. It may be nil.
	BeforeStart func(*Branch) (suitsReadCommitted bool, _ error)
}

const (
	maintenancePause     = 100 * time.Millisecond // between attempts to begin in a database that is briefly unavailable
	maxBrokenConnections = 100
)

// Begin acquires a connection using ctx, and begins a branch on it.
func Begin(ctx context.Context, scope *Scope, p *Pool, options Options) (*Branch, error) {
	giveUpAt := scope.Remaining() / 4 // leave the run some time for its work
	broken := 0
	for {
		b := &Branch{Pool: p, scope: scope, independent: options.Independent, first: options.First, connectCtx: ctx}
		b.Settings.list, _ = p.settingsList.Load().(SettingsList)
		b.chooseIsolation(options.Declared, options.First.Isolation)
		if options.TakeSlot != nil {
			b.Depth = 1 // a held branch has one savepoint per call, and this is its first call
		}

		if err := b.connect(ctx, options); err != nil {
			return nil, err
		}
		b.SessionLocks.mayPredate = !options.Test && isMarked(b.Conn)
		err := b.chooseDialect(scope.Ctx, options.Test)
		if err == nil {
			err = b.protocol.begin(scope.Ctx, options.Savepoints(b.Dialect))
		}
		if err == nil {
			b.markBegun()
			return b, nil
		}

		cleanup, cancel := context.WithTimeout(context.WithoutCancel(ctx), StepTimeout)
		b.Rollback(cleanup)
		cancel()

		// No application statement has run yet, so it is safe to start over after any of the errors below.
		switch {
		case settingsListOf(err) > b.Settings.list:
			p.settingsList.Store(settingsListOf(err))
		case errors.Is(err, driver.ErrBadConn) && broken < maxBrokenConnections: // the connection broke while it was idle
			broken++
		case classify(err, stepBegin).kind == kindMaintenance:
			if scope.Remaining() <= giveUpAt || !contexts.Sleep(ctx, maintenancePause) { // the pool has the connection back
				return nil, b.explain(err, stepBegin)
			}
		default:
			return nil, b.explain(err, stepBegin)
		}
	}
}

// connect acquires a connection.
//
// Waiting for pools can deadlock just like waiting for locks: one run holds the last connection of pool A and waits for
// pool B, while another does the opposite. A run that may already hold other resources therefore waits only briefly,
// and then fails with a conflict so that it is retried.
func (b *Branch) connect(ctx context.Context, options Options) (err error) {
	limited := ctx
	limit := b.scope.ConnectionTimeout()
	if options.MayBlockOthers {
		var cancel func()
		limited, cancel = context.WithTimeout(ctx, limit)
		defer cancel()
	}

	waitingSince := time.Now()
	if b.IsHeld() {
		b.freeSlot, err = options.TakeSlot(limited)
	}
	if err == nil {
		b.tenant = b.Pool.tenant(ctx)
		b.Conn, err = b.Pool.Connect(limited)
	}
	if time.Since(waitingSince) > time.Second {
		b.scope.Failures.MarkSlowPool()
	}
	if err == nil {
		return nil
	}
	b.Release()

	var refusal *wire.Failure
	switch {
	case errors.As(err, &refusal): // a configuration error, such as a pool that is too small for holds
		return b.scope.Failures.Fail(refusal)
	case limited.Err() != nil && ctx.Err() == nil: // our own time limit has expired
		return b.Fail(wire.Exhaustion("pool-exhausted", fmt.Sprintf("the pool had no free connection for %v: %v", limit.Round(time.Millisecond), err), nil))
	case !errors.Is(ctx.Err(), context.Canceled):
		b.scope.Failures.MarkUnavailable() // if the run rolls back, report an outage rather than an application error
	}
	return Final(err)
}

// beginArguments returns the arguments of the begin_branch routine that are common to all databases.
func (b *Branch) beginArguments() string {
	participant := "NULL"
	if b.Pool.Participant != "" {
		participant = "'" + b.Pool.Participant + "'"
	}
	timeout := wire.Millis(b.scope.Remaining())
	lockWait := wire.Millis(b.scope.LockWait)
	return fmt.Sprintf("'%s', %s, %s, %t, %s", b.scope.Run, timeout, lockWait, b.independent, participant)
}

// setReceipt validates and stores the branch's receipt, and caches the participant's name in the pool.
func (b *Branch) setReceipt(text string) error {
	var ok bool
	if b.receipt, ok = wire.ParseReceipt(text, b.scope.Run); !ok {
		return wire.Errorf("internal-error", "the database returned the malformed receipt %q", text)
	}

	participant := b.receipt.Participant
	b.Pool.name.Store(&participant)
	return nil
}
