package localtx

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"

	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// Turns lets the statements of one request use its connections one at a time, and refuses them once it has failed or ended.
// It is safe for concurrent use.
type Turns struct {
	ctx      context.Context
	id       string // of the transaction
	failures *wire.Failures

	turn       chan struct{}  // is held while a connection is in use, and guards the request's branches; it is taken before mu
	admitted   sync.WaitGroup // the statements that have begun, including those that wait
	statements atomic.Int32   // their number

	cancellable sync.Map // for each open *Tx with a context of its own, a channel that is closed when its End returns

	mu     sync.Mutex
	ending bool // no further work is admitted
	ended  bool // admitted work is refused too
}

// NewTurns returns the turns of a request of the transaction id, which ends with ctx at the latest.
func NewTurns(ctx context.Context, id string, failures *wire.Failures) *Turns {
	return &Turns{ctx: ctx, id: id, failures: failures, turn: make(chan struct{}, 1)}
}

// Active reports whether the request has not ended. It may have failed.
func (t *Turns) Active() bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return !t.ending && t.ctx.Err() == nil
}

// Err returns why the request accepts no more work, or nil.
func (t *Turns) Err() error { return t.IfActive(func() error { return nil }) }

// IfActive calls f unless the request accepts no more work. The request cannot end while f runs, so f must not wait.
func (t *Turns) IfActive(f func() error) error {
	t.mu.Lock()
	defer t.mu.Unlock()

	if err := t.refusal(t.ending); err != nil {
		return err
	}
	return f()
}

// interruption returns why work that has been admitted cannot go on, or nil.
func (t *Turns) interruption() error {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.refusal(t.ended)
}

// refusal returns why work is refused, or nil. It needs mu.
func (t *Turns) refusal(tooLate bool) error {
	cause := t.ctx.Err()
	if failure := t.failures.Failure(); failure != nil {
		failure = failure.ForLaterWork()
		if !tooLate {
			return failure
		}
		cause = failure
	}
	if !tooLate && cause == nil {
		return nil
	}

	err := fmt.Errorf("%w: the request of transaction %s has ended; finish its work before the response starts. %s, together with context.WithoutCancel",
		wire.ErrNoTransaction, t.id, wire.JobAdvice)
	if cause != nil {
		return fmt.Errorf("%w: %w", err, cause)
	}
	return err
}

// InTurn calls f when no other statement of the request is in progress, unless the request accepts no more work.
func (t *Turns) InTurn(ctx context.Context, f func() error) error {
	if err := t.IfActive(func() error { t.admitted.Add(1); t.statements.Add(1); return nil }); err != nil {
		return err
	}
	defer t.admitted.Done()
	defer t.statements.Add(-1)

	select {
	case t.turn <- struct{}{}:
		defer t.EndTurn()
	case <-ctx.Done():
	}
	if err := t.MayContinue(ctx); err != nil {
		return err
	}
	return f()
}

// MayContinue returns why admitted work with this context cannot go on, or nil.
func (t *Turns) MayContinue(ctx context.Context) error {
	if err := t.interruption(); err != nil {
		return err
	}
	return ctx.Err()
}

// join returns a context that ends with ctx or with the request.
func (t *Turns) join(ctx context.Context) (context.Context, func()) {
	if ctx.Done() == t.ctx.Done() {
		return ctx, func() {}
	}

	ctx, cancel := context.WithCancel(ctx)
	stop := context.AfterFunc(t.ctx, cancel)
	return ctx, func() { stop(); cancel() }
}

// StopAdmitting admits no further work, and reports whether statements are still in progress.
func (t *Turns) StopAdmitting() (busy bool) {
	t.mu.Lock()
	defer t.mu.Unlock()

	t.ending = true
	return t.statements.Load() > 0
}

// AwaitStatements admits no further work, and lets the statements finish that other goroutines have begun.
// They end at the request's timeout at the latest.
func (t *Turns) AwaitStatements() {
	t.AwaitCancelled()
	t.StopAdmitting()
	t.admitted.Wait()
}

// End refuses all further work, and takes the turn when the statement in progress has returned. Call EndTurn afterwards.
func (t *Turns) End() {
	t.mu.Lock()
	t.ending, t.ended = true, true
	t.mu.Unlock()

	t.turn <- struct{}{}
}

// UnlessEnded is like IfActive for the result of admitted work. It reports whether it has called f.
func (t *Turns) UnlessEnded(f func()) bool {
	t.mu.Lock()
	defer t.mu.Unlock()

	if !t.ended {
		f()
	}
	return !t.ended
}

// EndTurn gives the turn to the next one who waits for it.
func (t *Turns) EndTurn() { <-t.turn }
