// Package localtx emulates the application's own (local) transactions inside a branch.
//
// Existing handlers commit and roll back their own transactions, but nothing may really commit until the cluster has
// decided. All of a request's work on one pool therefore shares a [Branch], and each local transaction becomes a
// savepoint in it, represented by a [Tx]. A statement outside a local transaction gets an implicit Tx.
//
// For example, a handler on PostgreSQL saves an order and then tries to redeem a coupon:
//
//  1. It calls BeginTx and inserts the order. The database receives SAVEPOINT and INSERT.
//  2. It calls Commit, which becomes RELEASE SAVEPOINT. The rest of the request can see the order, but other
//     transactions cannot.
//  3. It updates the coupon in a second transaction, gets a constraint violation, and calls Rollback. This becomes
//     ROLLBACK TO SAVEPOINT, which leaves the order intact.
//  4. The handler returns. The branch is prepared, and the order commits if the whole run does.
//
// Unlike separate transactions, savepoints share their connection, locks, snapshot and settings. Where this package
// cannot hide the difference, it fails the run. The package accesses the request only through a [Scope]. The Scope's
// [Turns] provides the request lock, which makes statements run one at a time. See docs/design/libraries/localtx.md for
// the specification.
package localtx

import (
	"cmp"
	"context"
	"slices"
	"sync/atomic"

	"github.com/concordat-tx/concordat/sdk/go/internal/branch"
	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// A Scope gives local transactions access to the state of their request.
type Scope struct {
	*branch.Scope
	Turns   *Turns // the request lock, and whether the request still accepts work
	Effects Effects

	// Isolation returns the level declared by the route or transaction function, or "".
	Isolation func() string
	// Branch returns the request's branch in p, ready for the next statement. If there is none, it begins one that
	// suits first. It is called with the request lock held.
	Branch func(ctx context.Context, p *branch.Pool, first branch.FirstUse) (*Branch, error)

	SafeMethod  bool        // the request is a GET or a HEAD
	NoReadWaits atomic.Bool // see readwaits.go

	// ManySubtransactions is set when a branch has created enough subtransactions to slow down other sessions.
	ManySubtransactions atomic.Bool
	// WriteStatements counts the statements that appear to be writes.
	WriteStatements atomic.Int64
}

// Effects lists the work of a request that rolling back to a savepoint cannot undo, such as calls and callbacks.
type Effects interface {
	Count() int
	// RollBack marks the effects from the given index onward as belonging to a local transaction that rolled back.
	// goroutine identifies the goroutine that began that transaction.
	RollBack(from int, goroutine string)
}

// Branch is a branch together with the local transactions that share it. It is guarded by its request's lock or,
// between the calls of a hold, by the hold's lock.
type Branch struct {
	*branch.Branch
	scope *Scope

	savepoint savepointState // the state of the savepoint that marks the start of a local transaction
	kept      []string       // SQL that keeps an autocommit statement's settings, to send before that savepoint is released
	deferred  []string       // SQL that cleans up settings, to send once that savepoint is released
	session   sessionState   // the application's changes to the session; see session.go
	shared    sharedReads    // the queries that share the open savepoint; see sharedreads.go
	snapshot  snapshot       // who may have taken the branch's snapshot; see snapshot.go
	reads     branchReads    // see readwaits.go

	subtransactions subtransactions

	// LostLocks reports whether an earlier call in the hold locked rows and then rolled back its local transaction,
	// which releases the locks in PostgreSQL. The caller believes that the rows are still locked, so a later write
	// could lose an update. The library therefore rejects later writes.
	LostLocks bool

	callState
}

// callState is the part of a branch's state that is reset for each request in a hold.
type callState struct {
	statementFailed bool // a statement returned an error, and may have written before it failed
	ownWait         bool // the application set its own lock timeout
	releasedLocks   bool // a transaction that only locked rows was rolled back

	commits commitLog // what the local transactions have committed; see committed.go

	open    []*Tx      // the application's open local transactions
	current *Tx        // the open transaction that currently owns the savepoints, or nil; see overlap.go
	last    *Statement // the latest statement, until CompleteStatement is called
	locker  *Handle    // the connection that last took a session lock, or nil

	front chan struct{} // full while a statement watches the current transaction; see waiter.go

	owners [lastValueCount]*Handle // the last connection that may have set each value, or nil; see lastvalues.go

	unseen []*Statement // failed statements whose errors the application must read before the request ends
}

// BeginBranch is like branch.Begin, but also sets the initial savepoints.
func BeginBranch(ctx context.Context, scope *Scope, p *branch.Pool, options branch.Options) (_ *Branch, err error) {
	b := &Branch{scope: scope}
	options.Savepoints = func(d *branch.Dialect) (statements []string) {
		// TakeSlot is set only for a branch in a hold. In a hold, each call also gets a savepoint, so that the call can
		// be undone.
		if held := options.TakeSlot != nil; held {
			statements = []string{callSavepoint(1)}
		}
		return append(statements, b.presetTxSavepoint(d)...)
	}

	if b.Branch, err = branch.Begin(ctx, scope.Scope, p, options); err != nil {
		return nil, err
	}
	return b, nil
}

// MakeIdle frees the connection for the next statement. It returns an error if the branch cannot accept one.
func (b *Branch) MakeIdle() error {
	b.CompleteStatement()
	if b.Call.Lost != nil {
		return b.Call.Lost
	}
	return b.scope.Turns.interruption()
}

// EndWork completes the last statement, and rolls back any transactions that the application left open. To avoid losing
// work silently, it fails the request if one of them wrote, or if the application never saw a statement's error.
func (b *Branch) EndWork() {
	if !b.IsRunning() || b.scope.Ctx.Err() != nil {
		return
	}
	b.CompleteStatement()

	// A query can fail after returning some rows. If the application stops reading before the error, it believes that
	// the query succeeded. Setting Lost makes the branch unusable, which prevents the prepare.
	for _, s := range b.unseen {
		if s.unseen.Load() {
			b.Call.Lost = cmp.Or(b.Call.Lost, s.unseenFailure())
		}
	}

	for len(b.open) > 0 && b.Call.Lost == nil && b.scope.Failures.Failure() == nil {
		tx := b.open[0]
		if unsaved, _ := tx.hasWritten(); unsaved {
			b.scope.Failures.ForbidSuccess(wire.RollbackOnly("transaction-left-open", "a local transaction was still open when the request ended, so its work would be lost; "+
				"commit it or roll it back before the handler or the transaction function returns", nil))
			return
		}
		_ = tx.rollback() // an error is recorded in b.Call.Lost
	}
}

// MayHaveWritten reports whether the current request may have written. It returns false only after checking with the
// database. If that check fails, the branch is marked as lost (unusable).
func (b *Branch) MayHaveWritten() (_ bool, err error) {
	b.Call.Writes.Wrote = b.Call.Writes.Wrote || b.statementFailed
	if !b.Call.Writes.Wrote {
		b.Call.Writes.Wrote, err = b.HasWritten(nil)
	}
	return b.Call.Writes.Wrote, err
}

// Prepare prepares the branch, or simply ends it if it has nothing to commit. Call EndWork first.
func (b *Branch) Prepare(ctx context.Context) error { return b.Branch.Prepare(ctx, b.close()) }

// CommitOnePhase commits a run's only branch directly, instead of preparing it.
func (b *Branch) CommitOnePhase(ctx context.Context) error {
	return b.Branch.CommitOnePhase(ctx, b.close())
}

// close returns the cleanup SQL to send before the prepare. It also discards the connection if its session state could
// leak into the pool.
func (b *Branch) close() []string {
	// The pool's next user must not inherit a setting such as a role, so discard the connection in two cases:
	//
	//   - The application changed the session on a connection that it still holds, and may not have undone the change.
	//   - A call in a hold changed the session. The library reverts such changes between calls, but only temporarily:
	//     they take effect again once the branch is prepared.
	if b.session.resetIsPending() || b.IsHeld() && b.session.changed() {
		b.Discard()
	}

	// Release the last local transaction's savepoint first. If that transaction was read-only, read-only mode remains
	// in effect until the release, and would prevent the branch from writing its marker.
	return slices.Concat(b.releaseTxSavepoint(), b.transferLocks())
}

// Rollback rolls back the branch if it is still running.
func (b *Branch) Rollback(ctx context.Context) {
	if !b.IsRunning() {
		return
	}
	b.CloseRows()

	// An application that changes a session setting normally resets it before releasing the connection. After a
	// failure, however, the library may have rejected the reset, or the rollback may undo it. Discard the connection so
	// that the pool's next user cannot inherit the setting.
	if b.session.changed() {
		b.Discard()
	}
	b.Branch.Rollback(ctx)
}
