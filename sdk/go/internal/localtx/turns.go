package localtx

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"

	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// A handler may send statements from several goroutines, but a branch has only one connection. The statements therefore
// take turns by acquiring the request lock. A statement is "admitted" once it starts waiting for that lock. A request
// ends in two stages. In the first, it rejects new statements but lets the admitted ones finish. In the second, it also
// rejects any that are still waiting.

// Turns serializes a request's statements, and rejects new work once the request has failed or ended. It is safe for
// concurrent use.
type Turns struct {
	ctx      context.Context
	id       string // the transaction id
	failures *wire.Failures

	turn       chan struct{}  // the request lock, which guards the branches; acquire it before mu
	admitted   sync.WaitGroup // the statements that are running or waiting for the lock
	statements atomic.Int32   // the number of those statements

	// cancellable contains the open local transactions that database/sql rolls back if their context is cancelled. It
	// maps each *Tx to a channel that is closed once the transaction has ended; see cancel.go.
	cancellable sync.Map

	mu     sync.Mutex
	ending bool // first stage: new work is rejected
	ended  bool // second stage: work that was already admitted is rejected too
}

// NewTurns returns the Turns for a request in the given transaction. The request accepts no more work once ctx is done.
func NewTurns(ctx context.Context, id string, failures *wire.Failures) *Turns {
	return &Turns{ctx: ctx, id: id, failures: failures, turn: make(chan struct{}, 1)}
}

// Active reports whether the request is still open, even if it has failed.
func (t *Turns) Active() bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return !t.ending && t.ctx.Err() == nil
}

// Err returns an error if the request accepts no more work.
func (t *Turns) Err() error { return t.IfActive(func() error { return nil }) }

// IfActive calls f if the request still accepts work. The request cannot end while f runs, so f must not block.
func (t *Turns) IfActive(f func() error) error {
	t.mu.Lock()
	defer t.mu.Unlock()

	if err := t.refusal(t.ending); err != nil {
		return err
	}
	return f()
}

// interruption returns an error if admitted work cannot continue.
func (t *Turns) interruption() error {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.refusal(t.ended)
}

// refusal returns an error if the work must be rejected. New and admitted work are cut off at different stages, so
// tooLate must be t.ending for new work and t.ended for admitted work. The caller must hold mu.
func (t *Turns) refusal(tooLate bool) error {
	cause := t.ctx.Err()
	if failure := t.failures.Failure(); failure != nil {
		failure = failure.ForLaterWork() // after a conflict, keep the handler from retrying locally
		if !tooLate {
			return failure
		}
		cause = failure
	}
	if !tooLate && cause == nil {
		return nil
	}

	err := wire.Errorf("request-ended", "%w: the request in transaction %s has ended; finish its work before the response starts. %s, together with context.WithoutCancel",
		wire.ErrNoTransaction, t.id, wire.JobAdvice)
	if t.failures.Failure() == nil {
		_ = t.failures.Survey.Refuse(err)
	}
	if cause != nil {
		return wire.Errorf("request-ended", "%w: %w", errors.Unwrap(err), cause)
	}
	return err
}

// InTurn calls f with the request lock held. It returns an error instead if the request accepts no more work.
func (t *Turns) InTurn(ctx context.Context, f func() error) error {
	if err := t.IfActive(func() error { t.admitted.Add(1); t.statements.Add(1); return nil }); err != nil {
		return err
	}
	defer t.admitted.Done()
	defer t.statements.Add(-1)

	select {
	case t.turn <- struct{}{}:
		defer t.EndTurn()
	case <-ctx.Done(): // MayContinue will return an error, so f never runs without the lock
	}
	if err := t.MayContinue(ctx); err != nil {
		return err
	}
	return f()
}

// MayContinue returns an error if admitted work must stop, because the request has failed or ended, or ctx is done.
func (t *Turns) MayContinue(ctx context.Context) error {
	if err := t.interruption(); err != nil {
		return err
	}
	return ctx.Err()
}

// join returns a context that is cancelled as soon as either ctx or the request's context is done.
func (t *Turns) join(ctx context.Context) (context.Context, func()) {
	if ctx.Done() == t.ctx.Done() {
		return ctx, func() {}
	}

	ctx, cancel := context.WithCancel(ctx)
	stop := context.AfterFunc(t.ctx, cancel)
	return ctx, func() { stop(); cancel() }
}

// StopAdmitting rejects new work from now on, and reports whether statements are still in progress.
func (t *Turns) StopAdmitting() (busy bool) {
	t.mu.Lock()
	defer t.mu.Unlock()

	t.ending = true
	return t.statements.Load() > 0
}

// AwaitStatements rejects new work, and waits for the admitted statements to finish. The request's timeout bounds the
// wait.
func (t *Turns) AwaitStatements() {
	t.AwaitCancelled()
	t.StopAdmitting()
	t.admitted.Wait()
}

// End enters the second stage, in which all work is rejected. It waits for the running statement, and returns with the
// request lock held, so that the branches can be prepared or rolled back. Call EndTurn to release the lock.
func (t *Turns) End() {
	t.mu.Lock()
	t.ending = true
	t.ended = true
	t.mu.Unlock()

	t.turn <- struct{}{}
}

// UnlessEnded calls f unless End has been called, and reports whether it did. Unlike IfActive, it still works after a
// failure and during the first stage, so that work in progress can record its result. f must not block.
func (t *Turns) UnlessEnded(f func()) bool {
	t.mu.Lock()
	defer t.mu.Unlock()

	if !t.ended {
		f()
	}
	return !t.ended
}

// EndTurn releases the request lock.
func (t *Turns) EndTurn() { <-t.turn }
