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

// ErrTxAborted is the error of a Commit that had to roll back.
var ErrTxAborted = errors.New("concordat: the transaction was rolled back, because one of its statements had failed")

// txSavepoint is the start of the current local transaction.
const txSavepoint = "concordat_tx"

// savepointState says whether the branch has txSavepoint. That matters only if the dialect nests savepoints.
type savepointState int

const (
	absent savepointState = iota
	unused                // nothing has run in it
	used                  // the next transaction releases it, in the round trip that sets it again
)

// Tx is a local transaction of the application. The request's turn guards it.
type Tx struct {
	scope  *Scope // of its own request; the branch may pass to a later one
	branch *Branch

	implicit  bool            // it is one statement outside the application's transactions
	readWrite bool            // it has asked for that, whatever the session's default
	isolation string          // that it has asked for, or empty
	goroutine string          // that has begun it
	ended     chan struct{}   // is closed when the application has ended it
	ctx       context.Context // whose end rolls it back, or nil
	start     savepoint
	nested    []savepoint // that the application has set, as GORM and pgx do for nested transactions

	branch.Writes
	sentWrite bool // a statement has had the trait Write
	read      bool
	aborted   bool // a statement has failed, and the database accepts only a rollback
	settings  localSettings

	lockingRead bool // in a held branch whose rollback would release them, it has taken locks with SELECT … FOR UPDATE or the like
	changedRows bool // there, another statement has looked like a write

	stale       bool // another transaction has committed a write since this one has read
	overdue     bool // another one has waited for it for the whole lock timeout
	readsBeside int  // statements of other transactions that could see its writes
}

// savepoint is a point to which a transaction can roll back, with the counts at that time.
type savepoint struct {
	name                                 string
	effects, readsBeside, settingChanges int
	// inexact means that settings have changed after it, and the transaction was then suspended. The savepoint that
	// replaces it does not undo those changes.
	inexact bool
}

// Begin begins a local transaction on from.Handle. It gets its savepoint with its first statement.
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

// End commits or rolls back the transaction. A rollback succeeds if the whole branch is rolled back anyway.
func (tx *Tx) End(commit bool) error {
	defer tx.endReturns()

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
	if b.current != tx { // so it has not written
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

// needsReadOnlyCheck reports whether the write counters must show that a stored routine has respected ReadOnly.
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
	if b.current != tx { // so it has not written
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

// rewind accounts for what a rollback to a savepoint cannot undo.
func (tx *Tx) rewind(to savepoint) {
	// A rollback is the usual end of a read-only transaction, and is no sign of a failure.
	if !tx.ReadOnly && !tx.implicit {
		tx.scope.Effects.RollBack(to.effects, tx.goroutine)
	}
	if tx.readsBeside > to.readsBeside {
		tx.scope.Failures.ForbidSuccess(Overlap("one was rolled back after another could read its writes (a dirty read)"))
	}
}

// countWriter is called before each statement that looks like a write. Its savepoint then becomes a subtransaction that
// other sessions must look up.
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

// presetTxSavepoint returns the SQL that saves the next local transaction a round trip, if each one needs a savepoint.
func (b *Branch) presetTxSavepoint(d *branch.Dialect) []string {
	if !d.ErrorAborts {
		return nil
	}
	b.savepoint = unused
	return []string{"SAVEPOINT " + txSavepoint}
}

// releaseTxSavepoint returns the SQL that leaves the last local transaction behind, with its settings.
func (b *Branch) releaseTxSavepoint() (statements []string) {
	if b.Dialect.NestsSavepoints && b.savepoint != absent {
		statements = []string{"RELEASE SAVEPOINT " + txSavepoint}
	}
	statements = slices.Concat(statements, b.closeSharedReads(), b.deferred)

	b.savepoint, b.deferred = absent, nil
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

// planSavepoints returns the savepoints that the application has if these statements succeed.
// A rollback counts at once, because it takes effect even if a later statement of the same text fails.
func (tx *Tx) planSavepoints(statements []sqltext.Savepoint) ([]savepoint, error) {
	nested := slices.Clone(tx.nested)
	for _, s := range statements {
		switch i := lastNamed(nested, s.Name); {
		case s.Action == sqltext.Set:
			nested = append(nested, tx.mark(s.Name))
		case i < 0 && tx.branch.Dialect.NestsSavepoints: // the database reports it
		case i < 0: // it would find that of an earlier transaction, and undo committed work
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
