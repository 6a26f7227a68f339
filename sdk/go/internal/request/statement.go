package request

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"

	"github.com/concordat-tx/concordat/sdk/go/internal/sqltext"
)

// Source says where the application has sent a statement.
type Source struct {
	Pool   *Pool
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
	Ctx    context.Context // also ends with the request
	Conn   Conn
	Branch *Branch
	// Rows must be set if the result is still open when the statement returns. The rows then call End.
	Rows interface {
		// Buffer reads the rest of the result into memory. End has been called when it returns.
		Buffer()
	}

	tx      *Tx
	traits  sqltext.Traits
	nested  []savepoint // of tx, if the statement succeeds
	beside  bool        // another transaction has written, and stays current
	ownWait bool        // the application expects a lock timeout

	cancel func()
	err    error
	unseen atomic.Bool // the application has not received err
}

// inTurn calls f when no other statement of the request is in progress, unless the request accepts no more work.
func (r *Request) inTurn(ctx context.Context, f func() error) error {
	if err := r.change(func() error { r.admitted.Add(1); r.statements.Add(1); return nil }); err != nil {
		return err
	}
	defer r.admitted.Done()
	defer r.statements.Add(-1)

	select {
	case r.turn <- struct{}{}:
		defer r.endTurn()
	case <-ctx.Done():
	}
	if err := r.mayContinue(ctx); err != nil {
		return err
	}
	return f()
}

func (r *Request) mayContinue(ctx context.Context) error {
	if err := r.interruption(); err != nil {
		return err
	}
	return ctx.Err()
}

// join returns a context that ends with ctx or with the request.
func (r *Request) join(ctx context.Context) (context.Context, func()) {
	if ctx.Done() == r.ctx.Done() {
		return ctx, func() {}
	}

	ctx, cancel := context.WithCancel(ctx)
	stop := context.AfterFunc(r.ctx, cancel)
	return ctx, func() { stop(); cancel() }
}

// Do calls send to run statements of the application in the request's branch. The error is never driver.ErrBadConn, so
// database/sql does not repeat them.
func (r *Request) Do(ctx context.Context, from Source, batch []sqltext.SQL, send func(*Statement) error) error {
	if other := From(ctx); other != nil && other != r {
		return other.Fail(RollbackOnly("a statement of this request used a connection or database transaction of another request or run; "+
			"take it from the pool inside the handler or the transaction's function", nil))
	}
	if from.Handle == nil {
		from.Handle = &Handle{}
		from.Handle.Release()
	}

	return r.inTurn(ctx, func() error {
		s := &Statement{tx: from.Tx}
		s.Ctx, s.cancel = r.join(ctx)
		if err := r.start(s, from, batch); err != nil {
			s.cancel()
			return err
		}

		b := s.Branch
		b.last = s
		s.err = errors.New("it panicked")
		s.unseen.Store(true)
		err := send(s)
		if s.Rows == nil {
			s.End(err, true)
			b.completeStatement()
		}

		switch {
		case badConn(err):
			return b.loseAfter(err)
		case s.beside && r.Failure() != nil: // it explains more than the database's error
			return r.Failure()
		}
		return err
	})
}

// start makes the branch ready for a statement.
func (r *Request) start(s *Statement, from Source, batch []sqltext.SQL) error {
	b, err := r.branch(from.Handle.routing(s.Ctx), from.Pool, "")
	if err != nil {
		return err
	}
	if s.tx == nil {
		s.tx = &Tx{Request: r, Branch: b, implicit: true}
	}
	s.Branch, s.Conn, s.traits = b, b.conn, sqltext.Analyze(b.postgres, batch...)
	if len(batch) == 1 && batch[0].Text == Raw[0].Text {
		s.traits.Session, s.traits.UnknownSessionSetting = true, true
		s.traits.UnknownSetting = b.postgres && !s.tx.implicit // SET LOCAL needs a transaction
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
		return r.Fail(f)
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
	b := s.Branch
	switch {
	case s.traits.Control:
		return b.r.Fail(RollbackOnly(fmt.Sprintf("%.60q would begin, end or reset a transaction inside the branch, and was not sent; use the pool's BeginTx", batch[0].Text), nil))
	case s.traits.Notify:
		return b.r.Fail(RollbackOnly("PostgreSQL cannot prepare NOTIFY or LISTEN; "+adviceNotify, nil))
	case s.traits.SessionLock:
		return b.r.Fail(RollbackOnly(b.sessionLockAdvice(), nil))
	case s.traits.DML && s.tx.readOnly && !b.postgres: // only PostgreSQL has read-only savepoints
		return errors.New("concordat: cannot write in a read-only transaction")
	}
	return b.requireIsolation(s.traits.Isolation)
}

// enter gives the session the savepoints and settings of the statement's transaction. writer may be nil.
func (s *Statement) enter(writer *Tx) (err error) {
	b, tx := s.Branch, s.tx

	var statements []string
	switch {
	case b.current == tx:
	case tx.aborted: // its error was rolled back for the sake of a writer, so PostgreSQL would not refuse this statement
		err = b.r.Fail(overlap("one goes on after its statement has failed while another had written"))
	case writer != nil:
		statements, err = s.beginBeside(writer)
	default:
		statements, err = tx.becomeCurrent()
	}
	if err != nil {
		return err
	}

	return b.send(append(statements, tx.saveSettings(s.traits.LocalSettings, s.traits.SessionSettings)...)...)
}

// record notes what the statement is about to do.
func (s *Statement) record() error {
	b, tx, traits := s.Branch, s.tx, s.traits

	s.ownWait = traits.OwnWait || b.ownWait
	if traits.Session || len(traits.LocalSettings) > 0 {
		b.ownWait = s.ownWait
		tx.settings.changes++
	}

	b.session.readOnlyMayDiffer = b.session.readOnlyMayDiffer || mayChangeReadOnlyDefault(traits, b.postgres)
	b.queried = b.queried || traits.NonDML
	tx.read = tx.read || traits.Read
	if traits.Write {
		if tx.needsReadOnlyCheck() {
			if err := b.protocol.beforeRead(b.r.ctx, tx); err != nil {
				return b.loseAfter(err)
			}
		}
		tx.wrote, b.mayHaveWritten = true, true
		return nil
	}
	if alone := tx.implicit && !tx.readOnly && len(b.open) == 0; alone { // no rule will ask whether it has written
		tx = nil
	}
	return b.loseAfter(b.protocol.beforeRead(b.r.ctx, tx))
}

// End records how a statement has ended. seen is false for an error that the application may not notice. End needs no
// turn, so rows can be read while another statement waits.
func (s *Statement) End(err error, seen bool) {
	defer s.cancel()
	s.err = err
	s.unseen.Store(err != nil && !seen)

	r := s.Branch.r
	switch f := r.failureOf(final(err)); {
	case f != nil && f.Conflict == LockTimeout && s.ownWait:
	case f != nil:
		_ = s.Branch.fail(f)
	case s.beside && hasState(err, stateReadOnly):
		_ = r.Fail(hiddenWrite())
	}
}

// MarkSeen records that the application has read a buffered result up to its error. Like End, it needs no turn.
func (s *Statement) MarkSeen() { s.unseen.Store(false) }

func (s *Statement) unseenFailure() *Failure {
	return RollbackOnly("a statement failed in a part of its result that the application did not read; "+
		"read all rows, and check the error after them", final(s.err))
}

// closeRows frees the connection of an open result, and returns the statement that was in progress, or nil.
func (b *Branch) closeRows() *Statement {
	s := b.last
	b.last = nil
	if s != nil && s.Rows != nil {
		s.Rows.Buffer()
	}
	return s
}

// completeStatement does what must follow the last statement. An error loses the branch or fails the run.
func (b *Branch) completeStatement() {
	s := b.closeRows()
	// After a failure the database's transaction may be gone, and whatever is sent would commit by itself.
	if s == nil || b.r.Failure() != nil {
		return
	}

	tx := s.tx
	switch sqlState, _ := codes(s.err); {
	case s.unseen.Load() && sqlState == "": // the driver has failed, so the state of the connection is unknown
		b.lost = RollbackOnly("a statement failed while its result was closed or set aside, so the application may not have seen it", final(s.err))
	case s.err != nil:
		if s.unseen.Load() {
			b.unseen = append(b.unseen, s)
		}
		tx.wrote, b.statementFailed = !s.beside, true
		s.assessError()
	default:
		b.ranDML = b.ranDML || s.traits.DML
		tx.nested = s.nested
		tx.aborted = tx.aborted && len(s.traits.Savepoints) == 0 // only ROLLBACK TO can have succeeded
		tx.keepSettings(s.traits.SessionSettings)
	}

	switch {
	case b.lost != nil:
	case s.beside:
		s.endBeside()
	case tx.implicit:
		_ = tx.commit() // rolls back if it is aborted
	}
}

// assessError finds out what a failed statement has done to its transaction.
func (s *Statement) assessError() {
	b := s.Branch
	if state, _ := codes(s.err); state != "" {
		s.tx.aborted = b.postgres
		return
	}

	// The error is the driver's. It may have sent nothing, as for an argument of the wrong type. But to interrupt a
	// statement, most drivers close the connection. Find out now, while the cause is known.
	interrupted := errors.Is(s.err, context.DeadlineExceeded) || errors.Is(s.err, context.Canceled)
	if !interrupted && !b.postgres {
		return
	}
	switch err := b.exec(b.r.ctx, "SELECT 1"); {
	case hasState(err, stateInFailedTransaction):
		s.tx.aborted = true
	case err != nil && interrupted:
		b.lost = RollbackOnly("the context of a statement ended, and the driver closed the connection of the branch", s.err)
	case err != nil:
		_ = b.loseAfter(s.err)
	}
}

// WhenIdle calls f while the statement's connection is idle, unless the statement's request accepts no more work.
// The branch may belong to a later call by then.
func (s *Statement) WhenIdle(f func() error) error {
	return s.tx.Request.inTurn(context.Background(), func() error {
		s.Branch.completeStatement()
		return final(f())
	})
}
