package localtx

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"slices"

	"github.com/concordat-tx/concordat/sdk/go/internal/branch"
	"github.com/concordat-tx/concordat/sdk/go/internal/localtx/sqltext"
	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// This file implements the application's Begin, Commit and Rollback inside a branch. A local transaction sets a
// savepoint before its first statement. Rollback returns to that savepoint, while Commit leaves the work in the branch
// until the global commit.
//
// If several local transactions are open, only one of them, the current transaction, has a savepoint. The others are
// suspended; see overlap.go. The request lock, which serializes a request's statements, is in turns.go.

// ErrTxAborted is returned by a Commit that had to roll back instead.
var ErrTxAborted = errors.New("concordat: the transaction was rolled back, because one of its statements had failed")

// txSavepoint marks the start of the current local transaction.
const txSavepoint = "concordat_tx"

// savepointState is the state of txSavepoint in a branch. It matters only if the dialect nests savepoints.
type savepointState int

const (
	absent savepointState = iota
	unused                // set in advance, and no statement has run in it yet
	used                  // the next transaction must release it and set it again
)

// Tx is one of the application's local transactions. It is guarded by the request lock.
type Tx struct {
	scope  *Scope // the transaction's request, even after the branch has passed to a later one
	branch *Branch

	implicit  bool            // it wraps a single statement outside any explicit transaction
	readWrite bool            // it requested READ WRITE, overriding the session's default
	isolation string          // the requested level, or empty
	goroutine string          // the goroutine that began it
	ended     chan struct{}   // closed when the application ends it
	ctx       context.Context // rolls it back when cancelled; may be nil
	start     savepoint
	nested    []savepoint // the application's savepoints, such as GORM's and pgx's nested transactions

	branch.Writes
	sentWrite bool // a statement looked like a write
	read      bool
	aborted   bool // a statement has failed, and the database accepts only a rollback
	settings  localSettings

	lockingRead bool // it locked rows, as with SELECT FOR UPDATE; tracked only by checkReleasedLocks
	changedRows bool // it sent any other kind of write; tracked only by checkReleasedLocks

	stale       bool // another transaction committed a write after this one read
	overdue     bool // another transaction has waited for it for the full lock timeout
	readsBeside int  // the number of reads by other transactions that could see its writes
}

// savepoint is a point to which a transaction can roll back, with a snapshot of the transaction's counters.
type savepoint struct {
	name           string
	effects        int // the number of the request's calls, payloads and callbacks
	readsBeside    int // the number of reads by other transactions that could see this one's writes
	settingChanges int // the number of statements that changed a setting
	// inexact means that the transaction changed settings after this savepoint, and was then suspended. Rolling back to
	// the recreated savepoint would not undo those changes.
	inexact bool
}

// Begin begins a local transaction on from.Handle. Its savepoint is not set until its first statement.
func (scope *Scope) Begin(ctx context.Context, from Source, mode sqltext.Mode) (tx *Tx, err error) {
	if err := branch.CheckIsolation(mode.Isolation); err != nil {
		return nil, err
	}
	ctx, cancel := scope.Turns.join(ctx)
	defer cancel()

	err = scope.Turns.InTurn(ctx, func() error {
		b, err := scope.Branch(from.Handle.routing(ctx), from.Pool, mode.Isolation)
		if err != nil {
			return err
		}
		if err := b.RequireIsolation(mode.Isolation); err != nil {
			return err
		}
		if mode.Isolation == "" {
			if err := b.RequireDefaultIsolation(); err != nil {
				return err
			}
		}
		if err := b.attach(ctx, from.Handle); err != nil {
			return err
		}

		tx = &Tx{scope: scope, branch: b, Writes: branch.Writes{ReadOnly: mode.ReadOnly}, readWrite: mode.ReadWrite, isolation: mode.Isolation, goroutine: GoroutineID(), ended: make(chan struct{})}
		tx.start = tx.mark("")
		b.open = append(b.open, tx)
		return nil
	})
	return tx, err
}

func (tx *Tx) mark(name string) savepoint {
	return savepoint{name: name, effects: tx.scope.Effects.Count(), readsBeside: tx.readsBeside, settingChanges: tx.settings.changes}
}

// End commits or rolls back the transaction. A rollback never returns an error: if it fails, so does the whole branch.
func (tx *Tx) End(commit bool) error {
	defer tx.signalEnded()

	err := tx.scope.Turns.InTurn(context.Background(), func() error {
		if err := tx.branch.MakeIdle(); err != nil {
			return err
		}
		if err := tx.checkOpen(); err != nil {
			return err
		}

		defer close(tx.ended)
		if commit {
			return tx.commit()
		}
		return tx.rollback()
	})
	if !commit {
		return nil
	}
	return err
}

// commit keeps the transaction's work for the global commit.
func (tx *Tx) commit() error {
	b := tx.branch
	if tx.aborted {
		if err := tx.rollback(); err != nil {
			return err
		}
		return ErrTxAborted
	}

	defer tx.leave()
	if b.current != tx { // only the current transaction can have written
		return nil
	}
	if err := tx.checkLostUpdate(); err != nil {
		return err
	}
	if err := tx.checkReadOnly(); err != nil {
		return err
	}

	tx.endSettings()
	return nil
}

// needsReadOnlyCheck reports whether the write counters must confirm that no stored routine violated ReadOnly.
func (tx *Tx) needsReadOnlyCheck() bool {
	return tx.ReadOnly && tx.branch.Dialect.CountsWrites
}

func (tx *Tx) checkReadOnly() error {
	if !tx.needsReadOnlyCheck() {
		return nil
	}

	b := tx.branch
	if wrote, err := b.HasWritten(&tx.Writes); err != nil || !wrote {
		return err
	}
	return b.scope.Failures.Fail(wire.RollbackOnly("a read-only local transaction has written, through a stored routine; remove the write, or make the transaction and its session "+
		"read-write", nil))
}

func (tx *Tx) rollback() error {
	b := tx.branch
	defer tx.leave()

	onlyLocked := tx.lockingRead && !tx.changedRows && !tx.aborted
	b.releasedLocks = b.releasedLocks || onlyLocked

	tx.rewind(tx.start)
	if b.session.unknownSetter == tx {
		b.session.unknownSetter = nil
	}
	if b.current != tx { // only the current transaction can have written
		return nil
	}
	return b.Send("ROLLBACK TO SAVEPOINT " + txSavepoint)
}

func (tx *Tx) leave() {
	b := tx.branch
	if b.current == tx {
		b.current = nil
	}
	b.open = slices.DeleteFunc(b.open, func(other *Tx) bool { return other == tx })
}

// rewind records the consequences that a rollback cannot undo: calls, callbacks, and reads by other transactions.
func (tx *Tx) rewind(to savepoint) {
	// Read-only transactions routinely end with a rollback, so it does not indicate a failure.
	if !tx.ReadOnly && !tx.implicit {
		tx.scope.Effects.RollBack(to.effects, tx.goroutine)
	}
	if tx.readsBeside > to.readsBeside {
		tx.scope.Failures.ForbidSuccess(Overlap("one was rolled back after another could read its writes (a dirty read)"))
	}
}

// countWriter counts the transaction on its first apparent write. In PostgreSQL, its savepoint then becomes a
// subtransaction that other sessions must look up.
func (tx *Tx) countWriter() {
	if tx.sentWrite {
		return
	}
	tx.sentWrite = true

	b := tx.branch
	if b.writers++; b.writers == b.Dialect.CachedSubtransactions {
		tx.scope.ManySubtransactions.Store(true)
	}
}

// presetTxSavepoint returns the SQL that sets the next transaction's savepoint in advance, saving a round trip. It
// applies only to databases in which every statement needs a savepoint.
func (b *Branch) presetTxSavepoint(d *branch.Dialect) []string {
	if !d.ErrorAborts {
		return nil
	}
	b.savepoint = unused
	return []string{"SAVEPOINT " + txSavepoint}
}

// releaseTxSavepoint returns the SQL that releases the previous transaction's savepoint and reverts its settings.
func (b *Branch) releaseTxSavepoint() (statements []string) {
	if b.Dialect.NestsSavepoints && b.savepoint != absent {
		statements = []string{"RELEASE SAVEPOINT " + txSavepoint}
	}
	statements = slices.Concat(statements, b.closeSharedReads(), b.deferred)

	b.savepoint = absent
	b.deferred = nil
	return statements
}

func lastNamed(savepoints []savepoint, name string) int {
	for i, s := range slices.Backward(savepoints) {
		if s.name == name {
			return i
		}
	}
	return -1
}

// planSavepoints returns the application's savepoints as they will be if these statements succeed. A ROLLBACK TO is
// recorded immediately, because it takes effect even if a later statement in the same string fails.
func (tx *Tx) planSavepoints(statements []sqltext.Savepoint) ([]savepoint, error) {
	nested := slices.Clone(tx.nested)
	for _, s := range statements {
		switch i := lastNamed(nested, s.Name); {
		case s.Action == sqltext.Set:
			nested = append(nested, tx.mark(s.Name))
		case i < 0 && tx.branch.Dialect.NestsSavepoints: // the database reports the unknown name
		case i < 0: // the database could find an earlier transaction's savepoint, and undo committed work
			return nil, fmt.Errorf("concordat: savepoint %s does not exist in this transaction", s.Name)
		case s.Action == sqltext.Release:
			nested = nested[:i]
		case nested[i].inexact:
			return nil, tx.scope.Failures.Fail(Overlap("one rolls back a setting from before another's statement"))
		default:
			tx.rewind(nested[i])
			nested = nested[:i+1]
		}
	}
	return nested, nil
}

// checkOpen returns sql.ErrTxDone for a transaction that has ended.
func (tx *Tx) checkOpen() error {
	if !tx.implicit && !slices.Contains(tx.branch.open, tx) {
		return sql.ErrTxDone
	}
	return nil
}
