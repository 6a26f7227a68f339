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
// Except in MySQL, a caller commits its own branches with [Branch.Settle] instead of waiting for the agent. A read-only
// branch usually ends without a prepare.
//
// A request is the work of one handler, or of the caller's function. A branch accesses the state of its request only
// through a [Scope]. Other packages never check whether the database is PostgreSQL, MariaDB or MySQL; they consult the
// branch's [Dialect] instead. See docs/design/libraries/branch.md for the specification.
package branch

import (
	"context"
	"strings"
	"time"

	"github.com/concordat-tx/concordat/sdk/go/internal/contexts"
	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// StepTimeout is the timeout for each operation that ends a branch. Cancelling the request does not interrupt these
// operations.
const StepTimeout = 5 * time.Second

// Branch is a request's transaction in one database. A held branch stays open between the calls of a run, and so passes
// from one request to the next. A Branch is not safe for concurrent use.
type Branch struct {
	Pool    *Pool
	Conn    Conn // nil once released
	Dialect *Dialect

	StoredCode StoredCode

	// Package localtx maintains these as it executes the application's statements.
	Effects      Effects
	Settings     TrackedSettings
	SessionLocks SessionLocks
	Call         Call

	// Package hold maintains these.
	Depth           int  // the number of open savepoints that mark the start of a call; 0 unless held
	HasEarlierCalls bool // the branch contains work from an earlier call in its hold

	state       state
	scope       *Scope   // the request that is using the branch
	first       FirstUse // what the branch begins for
	protocol    protocol // sends the database-specific SQL that begins and ends the branch
	independent bool     // the run may have other branches in the same database
	isolation   isolation

	connectCtx context.Context // the context with which Conn was acquired
	tenant     string          // in a multi-tenant application, the tenant for which Conn was acquired
	discard    bool            // Conn must be closed instead of returning to the pool
	freeSlot   func()          // stops counting this branch toward the pool's limit on held branches; may be nil

	receipt           wire.Receipt // zero until the prepared transaction's name is chosen
	hasDerivedReceipt bool         // the receipt was built from an earlier one, and so may be outdated
	watchedUntil      int64        // when the service stops polling for the outcome (Unix ms); 0 if it does not poll
	triedToPrepare    bool         // a prepare was sent, and may have succeeded even if it returned an error
	rolledBack        bool         // the database confirmed the rollback of the unprepared branch
	onePhase          onePhase
}

// IsHeld reports whether the branch may serve several requests.
func (b *Branch) IsHeld() bool { return b.Depth > 0 }

// IsBroken pings an idle branch's connection, and reports whether the ping failed.
func (b *Branch) IsBroken() bool {
	ctx, cancel := context.WithTimeout(context.Background(), StepTimeout)
	defer cancel()
	return b.Exec(ctx, "SELECT 1") != nil
}

// Exec runs statements until one fails, in one round trip if the dialect allows that.
func (b *Branch) Exec(ctx context.Context, statements ...string) error {
	b.Call.SentOwnSQL = b.Call.SentOwnSQL || len(statements) > 0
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
	b.Call.SentOwnSQL = true
	return first(b.Conn.Query(b.scope.Ctx, query, args...))
}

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
	case b.Call.Lost != nil: // keep the first reason
	case failsRunAtOnce(err):
		// One of Concordat's stored routines detected an unsupported change to the session's state, or ran a deferred
		// trigger that had a conflict. Fail the run immediately.
		b.Call.Lost = b.FailureOf(err)
		_ = b.Fail(b.Call.Lost)
	case b.isRetryableLoss(err):
		b.Call.Lost = wire.Conflict(wire.ConnectionLost, Final(err))
		_ = b.Fail(b.Call.Lost)
	case b.HasEarlierCalls && sessionHasEnded(codes(err)):
		// The work of earlier calls was lost with the connection. This counts as a conflict, so the caller retries.
		b.Call.Lost = LostHold(Final(err))
	default:
		b.Call.Lost = wire.RollbackOnly("connection-lost", "the branch was lost with its connection or its transaction", Final(err))
	}
	return b.Call.Lost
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
