package localtx

import (
	"context"
	"database/sql"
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
var ErrTxAborted = wire.Errorf("ignored-error", "concordat: the transaction was rolled back, because one of its statements had failed")

// txSavepoint marks the start of the current local transaction.
const txSavepoint = "concordat_0"

// savepointState is the state of txSavepoint in a branch. It matters only in PostgreSQL, where savepoints with the same
// name pile up unless they are released.
type savepointState int

const (
	absent savepointState = iota // the savepoint does not exist
	unused                       // it was set in advance, and no statement has run since
	used                         // the next transaction must release it and set it again
)

// Tx is one of the application's local transactions. It is guarded by the request lock.
type Tx struct {
	scope  *Scope // the request that began it; unlike branch.scope, this stays fixed across the calls in a hold
	branch *Branch

	implicit  bool            // it wraps a single statement outside any explicit transaction
	readWrite bool            // it requested READ WRITE, overriding the session's default
	isolation string          // the requested level, or empty
	goroutine string          // the goroutine that began it
	ended     chan struct{}   // closed when the application ends it
	ctx       context.Context // cancelling this context rolls the transaction back; may be nil
	start     savepoint       // the point to which Rollback returns
	nested    []savepoint     // the application's savepoints, such as GORM's and pgx's nested transactions

	branch.Writes
	read     bool          // it has sent a query
	aborted  bool          // a statement has failed, and the database accepts only a rollback
	settings localSettings // its SET LOCAL values
	work     work          // what its commit would keep; see committed.go

	sentStatement bool
	accessed      bool             // it has reached rows, in MariaDB or MySQL
	accesses      []sqltext.Access // how it has reached rows; tracked only by needsRepeatableRead

	lockingRead bool // it locked rows, as with SELECT FOR UPDATE; tracked only by checkReleasedLocks
	changedRows bool // it sent a write other than a locking read; tracked only by checkReleasedLocks

	// These fields describe how the transaction has overlapped with others; see overlap.go.
	//
	// stale means that this transaction read data, and another local transaction then committed a write. A write by
	// this transaction could now cause a lost update.
	stale       bool
	overdue     bool // another transaction has timed out waiting for this one to end
	readsBeside int  // the number of reads by other transactions that could see this one's uncommitted writes
}

// savepoint is a point to which a transaction can roll back. It stores some counters as they were at that point, so
// that a rollback can tell what has happened since.
type savepoint struct {
	name           string
	effects        int // the number of calls, payloads and callbacks that the request has recorded
	readsBeside    int // the number of reads by other transactions that could see this one's writes
	settingChanges int // the number of statements that changed a setting
	work           work

	// inexact means that rolling back to this savepoint would fail to undo a SET LOCAL. This happens if the transaction
	// runs SAVEPOINT, then SET LOCAL, and is then suspended. When it resumes, the library reapplies the setting first
	// and recreates the savepoint afterwards.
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
		b, err := scope.Branch(from.Handle.routing(ctx), from.Pool, branch.FirstUse{Isolation: mode.Isolation})
		if err != nil {
			return err
		}

		// The branch's isolation level is already fixed, so it must be at least as strict as this transaction expects.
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

// mark returns a savepoint for the transaction's present state. It sends no SQL.
func (tx *Tx) mark(name string) savepoint {
	return savepoint{name: name, effects: tx.scope.Effects.Count(), readsBeside: tx.readsBeside, settingChanges: tx.settings.changes, work: tx.work}
}

// End commits or rolls back the transaction. If a rollback fails, End returns no error, but the branch can no longer
// commit.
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
	if tx.aborted { // like PostgreSQL, turn a commit after an error into a rollback
		if err := tx.rollback(); err != nil {
			return err
		}
		return ErrTxAborted
	}

	defer tx.leave()
	b.commits.commit(tx.work)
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

// needsReadOnlyCheck reports whether the library must verify that a read-only transaction did not write. MariaDB and
// MySQL cannot make a savepoint read-only, so one of the application's stored routines could write unnoticed. The
// library detects this by comparing the session's write counters before and after the transaction.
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
	return b.scope.Failures.Fail(wire.RollbackOnly("read-with-side-effects", "a read-only local transaction wrote data through a stored routine; remove the write, or make the transaction and its session "+
		"read-write", nil))
}

// rollback undoes the transaction's work, and leaves the rest of the branch intact.
func (tx *Tx) rollback() error {
	b := tx.branch
	defer tx.leave()

	// Handlers often run SELECT FOR UPDATE and end with a deferred Rollback, which releases the row locks. Record that,
	// because the next call in a hold may rely on those locks (see checkReleasedLocks).
	onlyLocked := tx.lockingRead && !tx.changedRows && !tx.aborted
	b.releasedLocks = b.releasedLocks || onlyLocked

	tx.rewind(tx.start)
	if b.session.unknownSetter == tx { // the rollback undoes a SET LOCAL that the library cannot revert itself
		b.session.unknownSetter = nil
	}
	if b.current != tx { // only the current transaction can have written
		return nil
	}
	b.subtransactions.rollBack(b.txDepth(0))
	return b.Send("ROLLBACK TO SAVEPOINT " + txSavepoint)
}

// leave removes the transaction from the branch's open transactions.
func (tx *Tx) leave() {
	b := tx.branch
	if b.current == tx {
		b.current = nil
		b.subtransactions.release(b.txDepth(0))
	}
	b.open = slices.DeleteFunc(b.open, func(other *Tx) bool { return other == tx })
}

// rewind handles the effects that the database cannot undo when it rolls back to the savepoint. Calls made and
// callbacks registered since the savepoint are marked as rolled back. The request checks these marks before it
// prepares, to avoid committing work that the application meant to undo. If another local transaction may have read the
// writes that are being undone, the request can no longer succeed.
func (tx *Tx) rewind(to savepoint) {
	tx.work = to.work

	// Read-only transactions routinely end with a rollback, which does not mean that their calls should be undone.
	if !tx.ReadOnly && !tx.implicit {
		tx.scope.Effects.RollBack(to.effects, tx.goroutine)
	}
	if tx.readsBeside > to.readsBeside {
		tx.scope.Failures.ForbidSuccess(Overlap("one was rolled back after another may have read its writes (a dirty read)"))
	}
}

// presetTxSavepoint returns the SQL that sets the next transaction's savepoint in advance, saving a round trip. It does
// so only in PostgreSQL, where every statement needs a savepoint because an error would otherwise abort the branch.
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
	statements = slices.Concat(b.kept, statements, b.closeSharedReads(), b.deferred)

	b.savepoint = absent
	b.kept = nil
	b.deferred = nil
	return statements
}

// lastNamed returns the index of the most recent savepoint with this name, or -1.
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
	b := tx.branch
	nested := slices.Clone(tx.nested)
	for _, s := range statements {
		switch i := lastNamed(nested, s.Name); {
		case s.Action == sqltext.Set:
			nested = append(nested, tx.mark(s.Name))
		case i < 0 && b.Dialect.NestsSavepoints: // unknown name, which PostgreSQL reports itself
		case i < 0: // reject an unknown name, which in MariaDB or MySQL could match an earlier transaction's savepoint
			return nil, wire.Errorf("unsupported-driver-feature", "concordat: savepoint %s does not exist in this transaction", s.Name)
		case s.Action == sqltext.Release:
			nested = nested[:i]
			if b.current == tx {
				b.subtransactions.release(b.txDepth(i + 1))
			}
		case nested[i].inexact:
			return nil, tx.scope.Failures.Fail(Overlap("one rolled back a setting that it had changed before another ran a statement"))
		default: // ROLLBACK TO
			tx.rewind(nested[i])
			nested = nested[:i+1]
			if b.current == tx {
				b.subtransactions.rollBack(b.txDepth(i + 1))
			}
		}
	}
	return nested, nil
}

// anticipateSavepoints records the new savepoints of a batch before it is sent, because they stay if a later statement
// in it fails. The batch may also fail before it sets them, and a name then refers to whatever had it before:
//
//   - If an open savepoint has the name, the new one gets its position, so that a rollback is never underestimated.
//   - In MariaDB and MySQL, a savepoint of an earlier transaction may have it. That one is removed.
func (tx *Tx) anticipateSavepoints(traits sqltext.Traits) error {
	if traits.Statements < 2 {
		return nil
	}

	for _, s := range traits.Savepoints {
		if s.Action != sqltext.Set {
			continue
		}
		if i := lastNamed(tx.nested, s.Name); i >= 0 {
			tx.nested = append(tx.nested, tx.nested[i])
			continue
		}

		if !tx.branch.Dialect.NestsSavepoints {
			if err := tx.branch.Send("SAVEPOINT "+s.Name, "RELEASE SAVEPOINT "+s.Name); err != nil {
				return err
			}
		}
		tx.nested = append(tx.nested, tx.mark(s.Name))
	}
	return nil
}

// checkOpen returns sql.ErrTxDone for a transaction that has ended.
func (tx *Tx) checkOpen() error {
	if !tx.implicit && !slices.Contains(tx.branch.open, tx) {
		return sql.ErrTxDone
	}
	return nil
}
