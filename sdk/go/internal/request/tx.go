package request

import (
	"cmp"
	"context"
	"database/sql"
	"errors"
	"fmt"
	"slices"

	"github.com/concordat-tx/concordat/sdk/go/internal/sqltext"
)

// ErrTxAborted is the error of a Commit that had to roll back.
var ErrTxAborted = errors.New("concordat: the transaction was rolled back, because one of its statements had failed")

// txSavepoint is the start of the current local transaction.
const txSavepoint = "concordat_tx"

// savepointState says whether PostgreSQL has txSavepoint.
type savepointState int

const (
	absent savepointState = iota
	unused                // nothing has run in it
	used                  // the next transaction releases it, in the round trip that sets it again
)

// Tx is a local transaction of the application. The request's turn guards it.
type Tx struct {
	Request *Request
	Branch  *Branch

	implicit  bool // it is one statement outside the application's transactions
	readOnly  bool
	readWrite bool          // it has asked for that, whatever the session's default
	isolation string        // that it has asked for, or empty
	goroutine string        // that has begun it
	ended     chan struct{} // is closed when the application has ended it
	start     savepoint
	nested    []savepoint // that the application has set, as GORM and pgx do for nested transactions

	read     bool
	wrote    bool     // it is known to have written or locked; otherwise the database must be asked
	counters []string // the write counters of MariaDB or MySQL before its reads
	aborted  bool     // a statement has failed, and PostgreSQL accepts only a rollback
	settings localSettings

	lockingRead bool // in a held branch of PostgreSQL, it has run SELECT … FOR UPDATE or the like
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
func (r *Request) Begin(ctx context.Context, from Source, mode sqltext.Mode) (tx *Tx, err error) {
	if err := CheckIsolation(mode.Isolation); err != nil {
		return nil, err
	}
	ctx, cancel := r.join(ctx)
	defer cancel()

	err = r.inTurn(ctx, func() error {
		b, err := r.branch(from.Handle.routing(ctx), from.Pool, mode.Isolation)
		if err != nil {
			return err
		}
		if err := b.requireIsolation(mode.Isolation); err != nil {
			return err
		}
		if mode.Isolation == "" {
			if err := b.requireDefaultIsolation(); err != nil {
				return err
			}
		}
		if err := b.attach(ctx, from.Handle); err != nil {
			return err
		}

		tx = &Tx{Request: r, Branch: b, readOnly: mode.ReadOnly, readWrite: mode.ReadWrite, isolation: mode.Isolation, goroutine: goroutineID(), ended: make(chan struct{})}
		tx.start = tx.mark("")
		b.open = append(b.open, tx)
		return nil
	})
	return tx, err
}

func (tx *Tx) mark(name string) savepoint {
	return savepoint{name: name, effects: tx.Request.effectCount(), readsBeside: tx.readsBeside, settingChanges: tx.settings.changes}
}

// End commits or rolls back the transaction. A rollback succeeds if the whole branch is rolled back anyway.
func (tx *Tx) End(commit bool) error {
	r := tx.Request
	err := r.inTurn(context.Background(), func() error {
		if _, err := r.branch(r.ctx, tx.Branch.pool, ""); err != nil {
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
	b := tx.Branch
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
// PostgreSQL enforces that itself.
func (tx *Tx) needsReadOnlyCheck() bool {
	_, ok := tx.Branch.protocol.(*mysqlProtocol)
	return tx.readOnly && ok
}

func (tx *Tx) checkReadOnly() error {
	if !tx.needsReadOnlyCheck() {
		return nil
	}

	b := tx.Branch
	if wrote, err := b.protocol.hasWritten(b.r.ctx, tx); err != nil || !wrote {
		return b.loseAfter(err)
	}
	return b.r.Fail(RollbackOnly("a stored routine has written in a read-only transaction; remove the write, or make the transaction and its session read-write", nil))
}

func (tx *Tx) rollback() error {
	b := tx.Branch
	defer tx.leave()

	onlyLocked := b.postgres && tx.lockingRead && !tx.changedRows && !tx.aborted
	b.releasedLocks = b.releasedLocks || onlyLocked

	tx.rewind(tx.start)
	if b.session.unknownSetter == tx {
		b.session.unknownSetter = nil
	}
	if b.current != tx { // so it has not written
		return nil
	}
	return b.send("ROLLBACK TO SAVEPOINT " + txSavepoint)
}

func (tx *Tx) leave() {
	b := tx.Branch
	if b.current == tx {
		b.current = nil
	}
	b.open = slices.DeleteFunc(b.open, func(other *Tx) bool { return other == tx })
}

// rewind accounts for what a rollback to a savepoint cannot undo.
func (tx *Tx) rewind(to savepoint) {
	tx.rollBackEffects(to.effects)
	if tx.readsBeside > to.readsBeside {
		tx.Request.forbidSuccess(overlap("one was rolled back after another could read its writes (a dirty read)"))
	}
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
		case i < 0 && tx.Branch.postgres: // the database reports it
		case i < 0: // MariaDB and MySQL would find that of an earlier transaction, and undo committed work
			return nil, fmt.Errorf("concordat: savepoint %s does not exist in this transaction", s.Name)
		case s.Action == sqltext.Release:
			nested = nested[:i]
		case nested[i].inexact:
			return nil, tx.Request.Fail(overlap("one rolls back a setting from before another's statement"))
		default:
			tx.rewind(nested[i])
			nested = nested[:i+1]
		}
	}
	return nested, nil
}

// checkOpen returns sql.ErrTxDone for a transaction that has ended.
func (tx *Tx) checkOpen() error {
	if !tx.implicit && !slices.Contains(tx.Branch.open, tx) {
		return sql.ErrTxDone
	}
	return nil
}

// endWork completes the last statement, and rolls back the transactions that the application has left open. If one of
// them has written, the request fails: its work must not be lost without notice. So it does after an unseen error.
func (b *Branch) endWork() {
	if b.state != running || b.r.ctx.Err() != nil {
		return
	}
	b.completeStatement()

	for _, s := range b.unseen {
		if s.unseen.Load() {
			b.lost = cmp.Or(b.lost, s.unseenFailure())
		}
	}

	for len(b.open) > 0 && b.lost == nil && b.r.Failure() == nil {
		tx := b.open[0]
		if unsaved, _ := tx.hasWritten(); unsaved {
			b.r.forbidSuccess(RollbackOnly("a database transaction was still open when the request ended, so its work would be lost; "+
				"commit it or roll it back before the handler or the transaction function returns", nil))
			return
		}
		_ = tx.rollback() // an error loses the branch
	}
}
