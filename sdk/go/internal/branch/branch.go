// Package branch manages a branch: the part of a distributed transaction that runs in one database.
//
// A service must promise that its work can commit before it knows whether the other services have succeeded. An
// ordinary transaction cannot keep that promise, because it is lost with its connection. A branch therefore ends with a
// prepare, which stores the work durably and keeps its locks until the cluster decides.
//
// For example, a handler debits an account in PostgreSQL:
//
//  1. [Begin] takes a connection from the [Pool], sends BEGIN, and calls Concordat's stored routine begin_branch
//     with the run's name and timeouts.
//  2. The handler executes its UPDATE and returns.
//  3. [Branch.Prepare] writes a marker row, which will later prove that the branch committed, and sends PREPARE
//     TRANSACTION. The connection can now return to the pool.
//  4. The service sends the branch's receipt to the caller, which submits it to the cluster. Once the cluster has
//     decided to commit, the database's agent sends COMMIT PREPARED.
//
// A caller commits its own branches with [Branch.Settle] instead of waiting for the agent, and a read-only branch
// usually ends without a prepare.
//
// A request is the work of one handler, or of the caller's function. A branch accesses the state of its request only
// through a [Scope]. Other packages never check whether the database is PostgreSQL, MariaDB or MySQL; they consult the
// branch's [Dialect] instead. See docs/design/libraries/branch.md for the specification.
package branch

import (
	"context"
	"strings"
	"sync/atomic"
	"time"

	"github.com/concordat-tx/concordat/sdk/go/internal/contexts"
	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// StepTimeout is the timeout for each operation that ends a branch. Cancelling the request does not interrupt these
// operations.
const StepTimeout = 5 * time.Second

type state int

const (
	running  state = iota // the transaction is open and accepts statements
	prepared              // the transaction is prepared, and awaits the decision
	done                  // the branch has ended, or has been left to the agent
)

// Branch is a request's transaction in one database. A held branch stays open between the calls of a run, and so passes
// from one request to the next. A Branch is not safe for concurrent use.
type Branch struct {
	Pool    *Pool
	Conn    Conn // nil once released
	Dialect *Dialect

	// RunsReadCommitted means that the session's level is REPEATABLE READ, which Isolation also reports, but that the
	// branch runs at READ COMMITTED to give autocommit statements a snapshot each.
	RunsReadCommitted bool

	// Packages localtx and hold maintain these fields as they execute the application's statements. This package reads
	// them to decide how to end the branch. For example, if RanDML is set, the branch is known to need a prepare.
	RanDML          bool         // an INSERT, UPDATE or DELETE has succeeded
	Queried         bool         // a statement of any other kind was sent
	SentWrite       bool         // a statement looked like a write
	SentSessionLock bool         // a statement's SQL took or released a session lock
	TracksSettings  bool         // settings must be saved and restored around local transactions
	settingsList    SettingsList // what the pool knew when the branch began
	Depth           int          // the number of open savepoints that mark the start of a call; 0 unless held
	HasEarlierCalls bool         // the branch contains work from an earlier call in its hold
	callState

	scope        *Scope   // the request that is using the branch
	first        FirstUse // what the branch begins for
	protocol     protocol // sends the database-specific SQL that begins and ends the branch
	independent  bool     // the run may have other branches in the same database
	isolation    string   // the isolation level; empty if it is the session's default and has not been queried
	maybeLowered bool     // a local transaction chose the isolation level, which may be weaker than the default

	connectCtx context.Context // the context with which Conn was acquired
	tenant     string          // in a multi-tenant application, the tenant for which Conn was acquired
	discard    bool            // Conn must be closed instead of returning to the pool
	freeSlot   func()          // stops counting this branch toward the pool's limit on held branches; may be nil

	begun         bool // the database transaction was started successfully
	state         state
	receipt       wire.Receipt // zero until the prepared transaction's name is chosen
	watchedUntil  int64        // when the service stops polling for the outcome (Unix ms); 0 if it does not poll
	mayBePrepared bool         // a prepare was sent, and may have succeeded even if it returned an error
	committed     bool         // a one-phase commit succeeded

	hasDerivedReceipt bool // the receipt was built from an earlier one, and so may be outdated

	hasSlowStatement atomic.Bool // see NoteDuration
	commitErr        error       // the error from a one-phase commit
	rolledBack       bool        // the database confirmed the rollback of the unprepared branch
}

// callState is the part of a branch's state that is reset whenever a held branch passes to the next request.
type callState struct {
	// Watched means that the handler has registered callbacks to run after the commit or rollback, and that the service
	// will learn the outcome by polling this branch. Polling relies on the marker, so the branch must be prepared even
	// if it wrote nothing.
	Watched bool

	// Lost is nil while the branch is usable. Otherwise it describes what went wrong, such as a broken connection. A
	// request with a lost branch fails only if it tries to prepare.
	Lost *wire.Failure

	// Writes tracks whether the current request has written in the branch.
	Writes Writes

	// SentOwnSQL means that the library has sent SQL since the application's last statement. In MariaDB and MySQL, that
	// overwrites values such as ROW_COUNT().
	SentOwnSQL bool
}

// PassTo assigns a held branch to a request and resets the per-request state. It can also be called for the request
// that already owns the branch.
func (b *Branch) PassTo(scope *Scope) {
	b.scope = scope
	b.callState = callState{}
}

// IsHeld reports whether the branch may serve several requests.
func (b *Branch) IsHeld() bool { return b.Depth > 0 }

// IsRunning reports whether the branch has neither been prepared nor ended.
func (b *Branch) IsRunning() bool { return b.state == running }

// IsDone reports whether the branch has ended, or has been left for the agent to settle.
func (b *Branch) IsDone() bool { return b.state == done }

// IsBroken pings an idle branch's connection, and reports whether the ping failed.
func (b *Branch) IsBroken() bool {
	ctx, cancel := context.WithTimeout(context.Background(), StepTimeout)
	defer cancel()
	return b.Exec(ctx, "SELECT 1") != nil
}

// Exec runs statements until one fails, in one round trip if the dialect allows that.
func (b *Branch) Exec(ctx context.Context, statements ...string) error {
	b.SentOwnSQL = b.SentOwnSQL || len(statements) > 0
	if len(statements) > 1 && b.Dialect.batchesStatements {
		return b.Conn.Exec(ctx, strings.Join(statements, "; "))
	}

	for _, s := range statements {
		if err := b.Conn.Exec(ctx, s); err != nil {
			return err
		}
	}
	return nil
}

// Send executes the library's own statements between application statements. An error marks the branch as lost.
func (b *Branch) Send(statements ...string) error {
	return b.LoseAfter(b.Exec(b.scope.Ctx, statements...))
}

// Ask executes one of the library's own queries, and returns its first value.
func (b *Branch) Ask(query string, args ...any) (string, error) {
	b.SentOwnSQL = true
	return first(b.Conn.Query(b.scope.Ctx, query, args...))
}

// LimitLockWaits applies the run's lock timeout again, unless the session's is shorter.
func (b *Branch) LimitLockWaits() error { return b.Send(b.protocol.limitLockWaits()...) }

// RestoreVariables returns the SQL that resets a held branch's user variables between calls. Only MariaDB and MySQL
// need it, because their variables survive a rollback.
func (b *Branch) RestoreVariables() []string { return b.protocol.restoreVariables() }

// Fail fails the run with f, and attributes the failure to the branch's database.
func (b *Branch) Fail(f *wire.Failure) error {
	f.Pool = b.Pool
	return b.scope.Failures.Fail(f)
}

// LoseAfter marks the branch as lost (unusable) if err is not nil, and returns the resulting failure. Use it
// for errors that leave the savepoints and settings in an unknown state, such as an error from the library's own SQL.
func (b *Branch) LoseAfter(err error) error {
	if err == nil {
		return nil
	}
	switch {
	case b.Lost != nil: // keep the first reason
	case hasState(err, stateSettingChanged), hasState(err, stateSessionState), postgresFailure(SQLState(err), err) != nil:
		// One of Concordat's stored routines detected an unsupported change to the session's state, or ran a deferred
		// trigger that had a conflict. Fail the run immediately.
		b.Lost = b.FailureOf(err)
		_ = b.Fail(b.Lost)
	case b.HasEarlierCalls && sessionHasEnded(codes(err)):
		// The work of earlier calls was lost with the connection. This counts as a conflict, so the caller retries.
		b.Lost = LostConnection(Final(err))
	default:
		b.Lost = wire.RollbackOnly("connection-lost", "the branch was lost with its connection or its transaction", Final(err))
	}
	return b.Lost
}

// reconnect acquires a new connection if the branch has released its original one.
func (b *Branch) reconnect(ctx context.Context) (err error) {
	if b.Conn == nil {
		limited, cancel := context.WithTimeout(ctx, time.Second)
		defer cancel()
		b.Conn, err = b.connectAgain(limited)
	}
	return err
}

// connectAgain acquires another connection, and gives up when ctx is done. The pool's hooks receive the values of
// connectCtx, because a hook may read the tenant from them.
func (b *Branch) connectAgain(ctx context.Context) (Conn, error) {
	return b.Pool.Connect(contexts.WithValues(ctx, b.connectCtx))
}

// Discard marks the connection to be closed instead of returned to the pool.
func (b *Branch) Discard() { b.discard = true }

// Release returns the connection to the pool. A prepared branch can still be settled on another connection.
func (b *Branch) Release() {
	if b.Conn != nil {
		b.Conn.Release(b.discard)
		b.Conn = nil
		b.discard = false
	}
	if b.freeSlot != nil {
		b.freeSlot()
		b.freeSlot = nil
	}
}
