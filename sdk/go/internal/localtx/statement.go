package localtx

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	"github.com/concordat-tx/concordat/sdk/go/internal/branch"
	"github.com/concordat-tx/concordat/sdk/go/internal/localtx/sqltext"
	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// Every application statement in a run passes through Scope.Do. It scans the SQL, rejects what cannot work inside a
// branch, and sets the savepoint of the statement's local transaction. A statement outside a local transaction gets an
// implicit one, which emulates autocommit. A query's rows may still be open when Do returns, so the final bookkeeping
// in CompleteStatement can be delayed until the connection is needed again.

// Source identifies the pool, connection and transaction on which the application sent a statement.
type Source struct {
	Pool   *branch.Pool
	Handle *Handle // nil for a statement sent directly on the pool
	Tx     *Tx     // nil outside a local transaction
}

// Copy and Raw are placeholders for driver operations that have no SQL to scan. Both count as writes.
var (
	Copy = []sqltext.SQL{{Text: "COPY"}}
	// Raw represents direct use of the driver's connection, which could also change any setting.
	Raw = []sqltext.SQL{{Text: "RAW"}}
)

// Statement is an application statement or batch in progress.
type Statement struct {
	Ctx  context.Context // the statement's context, which is also cancelled when the request ends
	Conn branch.Conn
	// Rows is the statement's open result. If the adapter's send function leaves a result open, it must set this field
	// before returning. Rows is then responsible for calling End.
	Rows interface {
		// Buffer reads the rest of the result into memory, and ensures that End has been called.
		Buffer()
	}

	branch  *Branch
	tx      *Tx
	site    string // in a survey, the application's line that sent the statement
	batch   []sqltext.SQL
	traits  sqltext.Traits // what the statement may do, judging by its SQL text
	nested  []savepoint    // the application's savepoints in tx, as they will be if the statement succeeds
	beside  bool           // the statement runs inside another local transaction's savepoint; see overlap.go
	ownWait bool           // the application set its own lock timeout, as with NOWAIT, and handles the error

	wait pendingWait // see readwaits.go

	changesSettings bool // its SQL text changes a setting, and the database has routines to track settings
	changedNoRows   bool // see ReportRows

	sent        time.Time
	lockTimeout time.Duration // that of a timed branch, or 0

	cancel func()
	err    error
	unseen atomic.Bool // the application has not received err
}

// Do readies the request's branch for the application's statements, and calls send to execute them. It never returns
// driver.ErrBadConn, so database/sql does not retry them.
func (scope *Scope) Do(ctx context.Context, from Source, batch []sqltext.SQL, send func(*Statement) error) error {
	if from.Handle == nil { // a statement on the pool acts like a connection that is released right away
		from.Handle = &Handle{Checkout: NextCheckout()}
		from.Handle.Release()
	}

	// Let database/sql finish rolling back any transactions whose contexts were cancelled; see cancel.go.
	if !from.Tx.isCancelled() {
		scope.Turns.AwaitCancelled()
	}

	// InTurn holds the request lock, so that only one statement at a time uses the connection.
	return scope.Turns.InTurn(ctx, func() error {
		s := &Statement{tx: from.Tx, batch: batch, site: scope.Failures.Survey.Site()}
		s.Ctx, s.cancel = scope.Turns.join(ctx)
		if err := scope.start(s, from, batch); err != nil {
			s.cancel()
			return err
		}

		b := s.branch
		b.last = s

		// An invalid statement is no longer the application's last, unless this one only follows from its error: an
		// ORM's rollback to a savepoint, or a statement that the aborted transaction will refuse.
		if followsFromError := s.tx.aborted || len(s.traits.Savepoints) > 0; !followsFromError {
			b.scope.Failures.SetInvalidSQL(nil)
		}

		// Record a failure in advance, in case send panics. End replaces it with the real result.
		s.err = errors.New("it panicked")
		s.unseen.Store(true)
		err := s.awaitWriters()
		s.sent, s.lockTimeout = time.Now(), b.LockTimeout()
		if err == nil {
			err = send(s)
		}
		if s.Rows == nil {
			s.End(err, true)
			b.CompleteStatement()
		}

		switch {
		case branch.IsBadConn(err):
			return b.LoseAfter(err) // mark the branch as unusable, and hide ErrBadConn
		case s.beside && scope.Failures.Failure() != nil: // the run's failure explains more than err does
			return scope.Failures.Failure()
		}
		return err
	})
}

// start finds or begins the branch, checks that the statement can run there, and sends any SQL that must precede it.
func (scope *Scope) start(s *Statement, from Source, batch []sqltext.SQL) error {
	first := branch.FirstUse{BeforeStart: func(b *branch.Branch) (bool, error) {
		s.traits = sqltext.Analyze(b.Dialect.Syntax, batch...)
		s.traits.GainAccesses(b.StoredCode, batch)
		s.planWait(scope, b)
		return s.beforeStart(scope, b)
	}}
	b, err := scope.Branch(from.Handle.routing(s.Ctx), from.Pool, first)
	if err != nil {
		return err
	}
	if s.tx == nil {
		s.tx = &Tx{scope: scope, branch: b, implicit: true}
	}
	s.branch = b
	s.Conn = b.Conn
	s.traits = b.analyze(batch)
	s.changesSettings = s.traits.ChangesSettings() && b.Dialect.Settings != nil
	if s.traits.GainAccesses(b.StoredCode, batch) {
		b.Effects.NamedLockingCode = true
	}
	for _, statement := range batch {
		b.NoteText(statement.Text)
	}

	// The library cannot see what the application does with a raw connection, so assume that it changes settings.
	if len(batch) == 1 && batch[0].Text == Raw[0].Text {
		s.traits.Session = true
		s.traits.UnknownSessionSetting = true
		s.traits.UnknownSetting = b.Dialect.RollbackUndoesSettings && !s.tx.implicit // SET LOCAL needs a transaction
	}

	if err := s.checkText(batch); err != nil {
		return err
	}

	// Local transactions share the connection, so wait while another one (the writer) has uncommitted writes. If
	// waiting would deadlock or take too long, awaitWriter gives up and returns the writer. The statement must then run
	// inside the writer's savepoint (see overlap.go).
	writer, err := s.awaitWriter()
	if err != nil {
		return err
	}
	if err := s.tx.checkOpen(); err != nil {
		return err
	}

	// Make sure that the statement does not inherit a tenant or setting from another of the application's connections.
	if err := b.attach(s.Ctx, from.Handle); err != nil {
		return err
	}
	if f := b.session.use(from.Handle, s.tx, s.traits); f != nil {
		return b.scope.Failures.Fail(f)
	}

	// Only now is it certain that the session's read-only default was not set by another connection.
	if err := s.checkAccessMode(); err != nil {
		return err
	}

	if s.nested, err = s.tx.planSavepoints(s.traits.Savepoints); err != nil {
		return err
	}

	if err := s.ensureIsolation(); err != nil {
		return err
	}

	// The statement is allowed. Set its savepoint, and make any advisory locks last until the global commit.
	if err := s.enter(writer); err != nil {
		return err
	}
	if err := s.tx.anticipateSavepoints(s.traits); err != nil {
		return err
	}
	if err := s.keepLocks(from.Handle); err != nil {
		return err
	}
	if err := s.record(); err != nil {
		return err
	}

	// This check comes last, because any of the steps above may send SQL.
	return s.checkLastValues(from.Handle)
}

// ensureIsolation starts the branch again if that helps, and rejects the statement if it would still get weaker isolation
// than the application may expect. There are three cases:
//
//   - An earlier call in the hold locked some rows, but released the locks by rolling back its local transaction.
//     The rows may have changed since then, so writing now could cause a lost update.
//   - The statement could read from the snapshot of an earlier one, or lack the locks that it expects.
//   - It writes to a table that the branch has read while another's changes to it were undecided.
func (s *Statement) ensureIsolation() error {
	if err := s.checkReleasedLocks(); err != nil {
		return err
	}
	s.planWait(s.branch.scope, s.branch.Branch)
	if err := s.renewSnapshot(); err != nil {
		return err
	}
	if err := s.checkSnapshot(); err != nil {
		return err
	}
	if err := s.noteTables(); err != nil {
		return err
	}
	return s.noteAccesses()
}

// analyze scans statements, and asks the server how it reads them if their text does not tell.
func (b *Branch) analyze(batch []sqltext.SQL) sqltext.Traits {
	syntax := b.Dialect.Syntax
	traits := sqltext.Analyze(syntax, batch...)
	if traits.NeedsMode {
		// After an error, as in an aborted transaction, let the statement itself report the problem.
		if mode, err := b.Ask(sqltext.SelectMode(syntax)); err == nil {
			return sqltext.AnalyzeInMode(syntax, mode, batch...)
		}
	}
	return traits
}

// checkText rejects statements that cannot work inside a branch.
func (s *Statement) checkText(batch []sqltext.SQL) error {
	b := s.branch
	switch {
	case s.traits.Control:
		return b.scope.Failures.Fail(wire.RollbackOnly("transaction-control", fmt.Sprintf("%.60q would begin, end or reset a transaction inside the branch, and was not sent; use the pool's BeginTx", batch[0].Text), nil))
	case s.traits.Notify:
		return b.scope.Failures.Fail(wire.RollbackOnly("cannot-prepare", "PostgreSQL cannot prepare NOTIFY or LISTEN; "+branch.AdviceNotify, nil))
	case s.traits.SessionLock:
		return b.scope.Failures.Fail(wire.RollbackOnly("session-lock", b.Dialect.SessionLockAdvice, nil))
	}
	return b.RequireIsolation(s.traits.Isolation)
}

// enter sets up the savepoints and settings of the statement's local transaction. If another local transaction has
// uncommitted writes, it is passed as writer, and the statement runs inside that transaction's savepoint instead.
func (s *Statement) enter(writer *Tx) (err error) {
	b := s.branch
	tx := s.tx

	var statements []string
	switch {
	case b.current == tx: // the savepoint is already in place
	case tx.aborted:
		// An earlier statement of this transaction failed while running inside another transaction's savepoint. The
		// library rolled that statement back at once, so the database no longer considers the transaction aborted. The
		// library must therefore reject further statements itself.
		err = b.scope.Failures.Fail(Overlap("one continued despite a statement that failed while another had " +
			"uncommitted writes"))
	case writer != nil:
		statements, err = s.beginBeside(writer)
	default:
		s.runEarlierTriggers()
		statements, err = s.enterSavepoint()
	}
	if err != nil {
		return err
	}

	return b.Send(append(statements, s.saveSettings()...)...)
}

// record notes what the statement is about to do. The library later uses this to decide whether the transaction has
// anything to roll back, and whether the branch needs a prepare.
func (s *Statement) record() error {
	b := s.branch
	tx := s.tx
	traits := s.traits

	// NOWAIT applies to one statement, but a lock timeout that is changed with SET applies to later statements too.
	s.ownWait = traits.OwnWait || b.ownWait
	if traits.Session || len(traits.LocalSettings) > 0 {
		b.ownWait = s.ownWait
		tx.settings.changes++
	}

	b.session.readOnlyMayDiffer = b.session.readOnlyMayDiffer || mayChangeReadOnlyDefault(traits)
	b.Effects.Queried = b.Effects.Queried || traits.NonDML
	tx.read = tx.read || traits.Read

	if traits.Write {
		// The scanner classifies a statement such as CALL as a write, even though the procedure might only read. Such a
		// statement is still allowed in a read-only transaction. Save the database session's write counters as a
		// baseline, so that the library can check at commit whether anything was actually written.
		if tx.needsReadOnlyCheck() {
			if err := b.BeforeRead(&tx.Writes); err != nil {
				return err
			}
		}
		tx.Wrote = true
		b.Call.Writes.Wrote = true
		b.Effects.SentWrite = true
		b.scope.WriteStatements.Add(1)
		tx.countSubtransactions()
		return nil
	}

	// The statement looks like a read, but may write through a stored function. BeforeRead takes a baseline of the
	// write counters so that such a write can be detected later. Normally each local transaction needs its own
	// baseline. An autocommit statement can share the request's baseline, unless it runs in read-only mode or another
	// local transaction is open.
	if alone := tx.implicit && !tx.ReadOnly && len(b.open) == 0; alone {
		return b.BeforeRead(nil)
	}
	return b.BeforeRead(&tx.Writes)
}

// End records a statement's result. seen is false if the application may not notice the error. End does not need the
// request lock, so rows can be read while another statement waits.
func (s *Statement) End(err error, seen bool) {
	defer s.cancel()
	s.err = err
	s.unseen.Store(err != nil && !seen)

	b := s.branch
	if lost := b.NoteResult(err, s.Ctx.Err() != nil); lost {
		return
	}
	if branch.IsInvalidSQL(err) {
		b.scope.Failures.SetInvalidSQL(b.Pool)
	}

	// Errors such as deadlocks fail the whole run. Others, such as constraint violations, are left to the application.
	switch f := b.FailureOf(branch.Final(err)); {
	case f != nil && f.Conflict == wire.LockTimeout && s.ownWait: // the application asked for this timeout
	case f != nil:
		_ = b.Fail(f)
	case s.beside && branch.IsWriteInReadOnly(err):
		_ = b.scope.Failures.Fail(hiddenWrite())
	default:
		b.CheckDuration(time.Since(s.sent), s.lockTimeout)
	}
}

// MarkSeen records that the application has received a buffered result's error. It does not need the request lock.
func (s *Statement) MarkSeen() { s.unseen.Store(false) }

func (s *Statement) unseenFailure() *wire.Failure {
	return wire.RollbackOnly("ignored-error", "a statement failed in a part of its result that the application did not read; read all "+
		"rows, and then check for an error", branch.Final(s.err))
}

// CloseRows buffers any open result, to free the connection.
func (b *Branch) CloseRows() {
	s := b.last
	b.last = nil
	if s != nil && s.Rows != nil {
		s.Rows.Buffer()
		if result, ok := s.Rows.(bufferedRows); ok {
			noteBuffered(result)
		}
	}
}

// CompleteStatement applies the last statement's result to its transaction, and ends the transaction if it is implicit.
// Errors are recorded in the branch or the run.
func (b *Branch) CompleteStatement() {
	s := b.last
	b.CloseRows()
	// Send no SQL once the run has failed. The database transaction may no longer exist, in which case the SQL would
	// commit on its own.
	if s == nil || b.scope.Failures.Failure() != nil {
		return
	}

	s.countWork()

	tx := s.tx
	switch {
	case s.unseen.Load() && branch.SQLState(s.err) == "": // a driver error leaves the connection's state unknown
		b.Call.Lost = wire.RollbackOnly("ignored-error", "a statement failed while its result was being closed or buffered, so the application may not have seen it", branch.Final(s.err))
	case s.err != nil:
		if s.unseen.Load() {
			b.unseen = append(b.unseen, s)
		}

		// A failed statement may have written before it failed, so assume that it did. The exception is a read inside
		// another transaction's savepoint, which endBeside checks separately.
		tx.Wrote = !s.beside
		b.statementFailed = true
		s.assessError()
	default:
		b.Effects.ChangedRows = b.Effects.ChangedRows || s.traits.DML
		tx.nested = s.nested

		// In an aborted transaction, the only savepoint command that can succeed is ROLLBACK TO, which recovers it.
		tx.aborted = tx.aborted && len(s.traits.Savepoints) == 0
		if s.traits.DefaultWait {
			b.ownWait = false
			_ = b.LimitLockWaits() // an error is recorded in b.Call.Lost
		}
		tx.keepSettings(s.traits.SessionSettings)
	}

	switch {
	case b.Call.Lost != nil: // the branch is unusable, so there is nothing to clean up
	case s.beside:
		s.endBeside()
	case s.mayShare(): // a query that may share its savepoint with the next one; see sharedreads.go
		s.endSharedRead()
	case tx.implicit:
		_ = tx.commit() // rolls back if the statement aborted the transaction
	}
}

// assessError determines whether a failed statement aborted its transaction or broke the connection.
func (s *Statement) assessError() {
	b := s.branch
	if branch.SQLState(s.err) != "" {
		s.tx.aborted = b.Dialect.ErrorAborts
		return
	}

	// This is a driver error. The driver may have sent nothing, for example after an argument type error, or may have
	// closed the connection to interrupt the statement. Test the connection now, so that if it is broken, this
	// statement's error is reported as the cause.
	interrupted := errors.Is(s.err, context.DeadlineExceeded) || errors.Is(s.err, context.Canceled)
	if !interrupted && !b.Dialect.ErrorAborts {
		return
	}
	switch err := b.Exec(b.scope.Ctx, "SELECT 1"); {
	case branch.IsAborted(err):
		s.tx.aborted = true
	case err != nil && interrupted:
		b.Call.Lost = wire.RollbackOnly("cancelled", "a statement's context ended, so the driver closed the branch's connection", s.err)
	case err != nil:
		_ = b.LoseAfter(s.err)
	}
}

// WhenIdle calls f while the statement's connection is idle. It fails once the request has stopped accepting work,
// because in a hold, the next call may already be using the connection.
func (s *Statement) WhenIdle(f func() error) error {
	return s.tx.scope.Turns.InTurn(context.Background(), func() error {
		s.branch.CompleteStatement()
		return branch.Final(f())
	})
}
