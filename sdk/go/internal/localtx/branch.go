// Package localtx imitates the application's own transactions inside a branch, which must not commit before the run does.
//
// Each local transaction is a [Tx]: a savepoint in the [Branch]. A statement outside one is a transaction of its own.
// All of them share one connection, so this package keeps their statements, settings, snapshots and locks apart, and fails
// the run where it cannot. It asks the branch's dialect what the database can do, and knows its request only as a [Scope].
package localtx

import (
	"cmp"
	"context"
	"slices"
	"sync/atomic"

	"github.com/concordat-tx/concordat/sdk/go/internal/branch"
	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// A Scope is all that local transactions know about their request.
type Scope struct {
	*branch.Scope
	Turns   *Turns
	Effects Effects

	// Isolation returns the level of the route or the transaction's function, or "".
	Isolation func() string
	// Branch returns the request's branch in a pool with an idle connection. If there is none, it begins one with at least
	// the given isolation level. It is called in turn.
	Branch func(ctx context.Context, p *branch.Pool, isolation string) (*Branch, error)

	// ManySubtransactions is set when so many local transactions have written in one branch that other sessions suffer.
	ManySubtransactions atomic.Bool
	// WriteStatements counts the statements that have looked like writes.
	WriteStatements atomic.Int64
}

// Effects is the list of a request's work that the rollback to a savepoint does not undo, such as calls and callbacks.
type Effects interface {
	Count() int
	// RollBack marks those from an index on as inside a transaction that has rolled back, and that a goroutine had begun.
	RollBack(from int, goroutine string)
}

// Branch is a branch with the local transactions that share it. The turn of its request guards it.
// Between the requests of a hold, the turn of that hold does.
type Branch struct {
	*branch.Branch
	scope *Scope

	savepoint   savepointState
	deferred    []string // what must follow the release of that savepoint, to end the settings of its transaction or call
	session     sessionState
	locks       advisoryLocks
	shared      sharedReads
	history     writeHistory
	writers     int // the local transactions that have sent a write
	firstReader *Tx // whose statement may have fixed the snapshot, or nil

	// LostLocks says that an earlier call has returned rows that its caller believes to be locked, and that nothing protects.
	LostLocks bool

	callState
}

// callState is what a branch knows about the statements of its present request.
type callState struct {
	statementFailed bool
	ownWait         bool // the application has set a lock timeout
	releasedLocks   bool // by the rollback of a local transaction that had only read with locks

	open    []*Tx      // the local transactions that the application has begun and not ended
	current *Tx        // the local transaction that has the savepoint, or nil
	last    *Statement // until it is completed
	locker  *Handle    // the last that has taken a session lock, or nil

	unseen []*Statement // that have failed; the application must receive their errors before the request ends
}

// BeginBranch is like branch.Begin, and chooses the savepoints itself.
func BeginBranch(ctx context.Context, scope *Scope, p *branch.Pool, options branch.Options) (_ *Branch, err error) {
	b := &Branch{scope: scope}
	options.Savepoints = func(d *branch.Dialect) (statements []string) {
		if held := options.TakePlace != nil; held {
			statements = []string{callSavepoint(1)}
		}
		return append(statements, b.presetTxSavepoint(d)...)
	}

	if b.Branch, err = branch.Begin(ctx, scope.Scope, p, options); err != nil {
		return nil, err
	}
	return b, nil
}

// MakeIdle frees the connection for another statement, and returns why the branch can take none, or nil.
func (b *Branch) MakeIdle() error {
	b.CompleteStatement()
	if b.Lost != nil {
		return b.Lost
	}
	return b.scope.Turns.interruption()
}

// EndWork completes the last statement, and rolls back the transactions that the application has left open. If one of
// them has written, the request fails: its work must not be lost without notice. So it does after an unseen error.
func (b *Branch) EndWork() {
	if !b.IsRunning() || b.scope.Ctx.Err() != nil {
		return
	}
	b.CompleteStatement()

	for _, s := range b.unseen {
		if s.unseen.Load() {
			b.Lost = cmp.Or(b.Lost, s.unseenFailure())
		}
	}

	for len(b.open) > 0 && b.Lost == nil && b.scope.Failures.Failure() == nil {
		tx := b.open[0]
		if unsaved, _ := tx.hasWritten(); unsaved {
			b.scope.Failures.ForbidSuccess(wire.RollbackOnly("a local transaction was still open when the request ended, so its work would be lost; "+
				"commit it or roll it back before the handler or the transaction function returns", nil))
			return
		}
		_ = tx.rollback() // an error loses the branch
	}
}

// MayHaveWritten reports whether the present request may have written. It asks the database before it says no.
// An error loses the branch.
func (b *Branch) MayHaveWritten() (_ bool, err error) {
	b.Writes.Wrote = b.Writes.Wrote || b.statementFailed
	if !b.Writes.Wrote {
		b.Writes.Wrote, err = b.HasWritten(nil)
	}
	return b.Writes.Wrote, err
}

// Prepare prepares the branch, or ends it if it only read. EndWork must precede it.
func (b *Branch) Prepare(ctx context.Context) error { return b.Branch.Prepare(ctx, b.close()) }

// CommitOnePhase takes the place of Prepare in the only branch of a run.
func (b *Branch) CommitOnePhase(ctx context.Context) error {
	return b.Branch.CommitOnePhase(ctx, b.close())
}

// close returns the SQL that ends the work of the local transactions, and keeps their session's state from the pool.
func (b *Branch) close() []string {
	// The end of a call has only hidden its settings until the prepare. The pool's next user must not inherit any.
	if b.session.resetIsPending() || b.IsHeld() && b.session.changed() {
		b.Discard()
	}

	// The prepare must not run in the savepoint of the last local transaction, which may have made itself read-only.
	return slices.Concat(b.releaseTxSavepoint(), b.transferLocks())
}

// Rollback ends a running branch.
func (b *Branch) Rollback(ctx context.Context) {
	if !b.IsRunning() {
		return
	}
	b.CloseRows()

	// The application's reset of a setting may have been refused or undone. The pool's next user must not inherit it.
	if b.session.changed() {
		b.Discard()
	}
	b.Branch.Rollback(ctx)
}
