package localtx

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"

	"github.com/concordat-tx/concordat/sdk/go/internal/branch"
	"github.com/concordat-tx/concordat/sdk/go/internal/localtx/sqltext"
	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// Source says where the application has sent a statement.
type Source struct {
	Pool   *branch.Pool
	Handle *Handle // nil if it holds no connection beyond the statement
	Tx     *Tx     // nil outside its transactions
}

// These stand for work that goes to the driver without a text. Both count as a write.
var (
	Copy = []sqltext.SQL{{Text: "COPY"}}
	// Raw is whatever the application does on the driver's own connection, so it may also change any setting.
	Raw = []sqltext.SQL{{Text: "RAW"}}
)

// Statement is a statement or batch of the application that is in progress.
type Statement struct {
	Ctx  context.Context // also ends with the request
	Conn branch.Conn
	// Rows must be set if the result is still open when the statement returns. The rows then call End.
	Rows interface {
		// Buffer reads the rest of the result into memory. End has been called when it returns.
		Buffer()
	}

	branch  *Branch
	tx      *Tx
	traits  sqltext.Traits
	nested  []savepoint // of tx, if the statement succeeds
	beside  bool        // another transaction has written, and stays current
	ownWait bool        // the application expects a lock timeout

	cancel func()
	err    error
	unseen atomic.Bool // the application has not received err
}

// Do calls send to run statements of the application in the request's branch. The error is never driver.ErrBadConn, so
// database/sql does not repeat them.
func (scope *Scope) Do(ctx context.Context, from Source, batch []sqltext.SQL, send func(*Statement) error) error {
	if from.Handle == nil {
		from.Handle = &Handle{}
		from.Handle.Release()
	}
	if !from.Tx.isCancelled() {
		scope.Turns.AwaitCancelled()
	}

	return scope.Turns.InTurn(ctx, func() error {
		s := &Statement{tx: from.Tx}
		s.Ctx, s.cancel = scope.Turns.join(ctx)
		if err := scope.start(s, from, batch); err != nil {
			s.cancel()
			return err
		}

		b := s.branch
		b.last = s
		s.err = errors.New("it panicked")
		s.unseen.Store(true)
		err := send(s)
		if s.Rows == nil {
			s.End(err, true)
			b.CompleteStatement()
		}

		switch {
		case branch.IsBadConn(err):
			return b.LoseAfter(err)
		case s.beside && scope.Failures.Failure() != nil: // it explains more than the database's error
			return scope.Failures.Failure()
		}
		return err
	})
}

// start makes the branch ready for a statement.
func (scope *Scope) start(s *Statement, from Source, batch []sqltext.SQL) error {
	b, err := scope.Branch(from.Handle.routing(s.Ctx), from.Pool, "")
	if err != nil {
		return err
	}
	if s.tx == nil {
		s.tx = &Tx{scope: scope, branch: b, implicit: true}
	}
	s.branch, s.Conn, s.traits = b, b.Conn, sqltext.Analyze(b.Dialect.Syntax, batch...)
	if len(batch) == 1 && batch[0].Text == Raw[0].Text {
		s.traits.Session, s.traits.UnknownSessionSetting = true, true
		s.traits.UnknownSetting = b.Dialect.RollbackUndoesSettings && !s.tx.implicit // SET LOCAL needs a transaction
	}

	if err := s.tx.inheritReadOnly(); err != nil {
		return err
	}
	if err := s.checkText(batch); err != nil {
		return err
	}
	writer, err := s.awaitWriter()
	if err != nil {
		return err
	}
	if err := s.tx.checkOpen(); err != nil {
		return err
	}
	if err := b.attach(s.Ctx, from.Handle); err != nil {
		return err
	}
	if f := b.session.use(from.Handle, s.tx, s.traits); f != nil {
		return b.scope.Failures.Fail(f)
	}
	if s.nested, err = s.tx.planSavepoints(s.traits.Savepoints); err != nil {
		return err
	}

	if err := s.checkReleasedLocks(); err != nil {
		return err
	}
	if err := s.checkSnapshot(); err != nil {
		return err
	}
	if err := s.enter(writer); err != nil {
		return err
	}
	if err := s.keepLocks(from.Handle); err != nil {
		return err
	}
	return s.record()
}

// checkText refuses what a branch cannot do.
func (s *Statement) checkText(batch []sqltext.SQL) error {
	b := s.branch
	switch {
	case s.traits.Control:
		return b.scope.Failures.Fail(wire.RollbackOnly(fmt.Sprintf("%.60q would begin, end or reset a transaction inside the branch, and was not sent; use the pool's BeginTx", batch[0].Text), nil))
	case s.traits.Notify:
		return b.scope.Failures.Fail(wire.RollbackOnly("PostgreSQL cannot prepare NOTIFY or LISTEN; "+branch.AdviceNotify, nil))
	case s.traits.SessionLock:
		return b.scope.Failures.Fail(wire.RollbackOnly(b.Dialect.SessionLockAdvice, nil))
	case s.traits.DML && s.tx.ReadOnly && b.Dialect.SetReadOnly == "": // the database would not refuse it
		return errors.New("concordat: cannot write in a read-only transaction")
	}
	return b.RequireIsolation(s.traits.Isolation)
}

// enter gives the session the savepoints and settings of the statement's transaction. writer may be nil.
func (s *Statement) enter(writer *Tx) (err error) {
	b, tx := s.branch, s.tx

	var statements []string
	switch {
	case b.current == tx:
	case tx.aborted: // its error was rolled back for the sake of a writer, so the database would not refuse this statement
		err = b.scope.Failures.Fail(Overlap("one goes on after its statement has failed while another had written"))
	case writer != nil:
		statements, err = s.beginBeside(writer)
	default:
		statements, err = s.enterSavepoint()
	}
	if err != nil {
		return err
	}

	return b.Send(append(statements, tx.saveSettings(s.traits.LocalSettings, s.traits.SessionSettings)...)...)
}

// record notes what the statement is about to do.
func (s *Statement) record() error {
	b, tx, traits := s.branch, s.tx, s.traits

	s.ownWait = traits.OwnWait || b.ownWait
	if traits.Session || len(traits.LocalSettings) > 0 {
		b.ownWait = s.ownWait
		tx.settings.changes++
	}

	b.session.readOnlyMayDiffer = b.session.readOnlyMayDiffer || mayChangeReadOnlyDefault(traits, b.Dialect)
	b.Queried = b.Queried || traits.NonDML
	tx.read = tx.read || traits.Read
	s.noteInHistory()

	if traits.Write {
		if tx.needsReadOnlyCheck() {
			if err := b.BeforeRead(&tx.Writes); err != nil {
				return err
			}
		}
		tx.Wrote, b.Writes.Wrote, b.SentWrite = true, true, true
		b.scope.WriteStatements.Add(1)
		tx.countWriter()
		return nil
	}
	if alone := tx.implicit && !tx.ReadOnly && len(b.open) == 0; alone { // no rule will ask whether it has written
		return b.BeforeRead(nil)
	}
	return b.BeforeRead(&tx.Writes)
}

// End records how a statement has ended. seen is false for an error that the application may not notice. End needs no
// turn, so rows can be read while another statement waits.
func (s *Statement) End(err error, seen bool) {
	defer s.cancel()
	s.err = err
	s.unseen.Store(err != nil && !seen)

	b := s.branch
	switch f := b.FailureOf(branch.Final(err)); {
	case f != nil && f.Conflict == wire.LockTimeout && s.ownWait:
	case f != nil:
		_ = b.Fail(f)
	case s.beside && branch.IsWriteInReadOnly(err):
		_ = b.scope.Failures.Fail(hiddenWrite())
	}
}

// MarkSeen records that the application has read a buffered result up to its error. Like End, it needs no turn.
func (s *Statement) MarkSeen() { s.unseen.Store(false) }

func (s *Statement) unseenFailure() *wire.Failure {
	return wire.RollbackOnly("a statement failed in a part of its result that the application did not read; "+
		"read all rows, and check the error after them", branch.Final(s.err))
}

// CloseRows frees the connection of an open result.
func (b *Branch) CloseRows() {
	s := b.last
	b.last = nil
	if s != nil && s.Rows != nil {
		s.Rows.Buffer()
	}
}

// CompleteStatement does what must follow the last statement. An error loses the branch or fails the run.
func (b *Branch) CompleteStatement() {
	s := b.last
	b.CloseRows()
	// After a failure the database's transaction may be gone, and whatever is sent would commit by itself.
	if s == nil || b.scope.Failures.Failure() != nil {
		return
	}

	tx := s.tx
	switch {
	case s.unseen.Load() && branch.SQLState(s.err) == "": // the driver has failed, so the state of the connection is unknown
		b.Lost = wire.RollbackOnly("a statement failed while its result was closed or set aside, so the application may not have seen it", branch.Final(s.err))
	case s.err != nil:
		if s.unseen.Load() {
			b.unseen = append(b.unseen, s)
		}
		tx.Wrote, b.statementFailed = !s.beside, true
		b.history = max(b.history, mayHaveWritten)
		s.assessError()
	default:
		b.RanDML = b.RanDML || s.traits.DML
		tx.nested = s.nested
		tx.aborted = tx.aborted && len(s.traits.Savepoints) == 0 // only ROLLBACK TO can have succeeded
		tx.keepSettings(s.traits.SessionSettings)
	}

	switch {
	case b.Lost != nil:
	case s.beside:
		s.endBeside()
	case s.mayShare():
		s.endSharedRead()
	case tx.implicit:
		_ = tx.commit() // rolls back if it is aborted
	}
}

// assessError finds out what a failed statement has done to its transaction.
func (s *Statement) assessError() {
	b := s.branch
	if branch.SQLState(s.err) != "" {
		s.tx.aborted = b.Dialect.ErrorAborts
		return
	}

	// The error is the driver's. It may have sent nothing, as for an argument of the wrong type. But to interrupt a
	// statement, most drivers close the connection. Find out now, while the cause is known.
	interrupted := errors.Is(s.err, context.DeadlineExceeded) || errors.Is(s.err, context.Canceled)
	if !interrupted && !b.Dialect.ErrorAborts {
		return
	}
	switch err := b.Exec(b.scope.Ctx, "SELECT 1"); {
	case branch.IsAborted(err):
		s.tx.aborted = true
	case err != nil && interrupted:
		b.Lost = wire.RollbackOnly("the context of a statement ended, and the driver closed the connection of the branch", s.err)
	case err != nil:
		_ = b.LoseAfter(s.err)
	}
}

// WhenIdle calls f while the statement's connection is idle, unless the statement's request accepts no more work.
// The branch may belong to a later call by then.
func (s *Statement) WhenIdle(f func() error) error {
	return s.tx.scope.Turns.InTurn(context.Background(), func() error {
		s.branch.CompleteStatement()
		return branch.Final(f())
	})
}
