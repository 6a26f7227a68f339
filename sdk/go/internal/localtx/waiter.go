package localtx

import (
	"context"
	"time"
)

// waiter is a statement that waits for another local transaction to end. A branch's waiters form a queue, and only the
// first watches that transaction, so that a commit does not wake them all.
type waiter struct {
	goroutine string
	front     chan struct{}
	isFirst   bool
}

func (b *Branch) newWaiter() *waiter {
	if b.front == nil {
		b.front = make(chan struct{}, 1)
	}
	return &waiter{goroutine: GoroutineID(), front: b.front}
}

// await waits up to d until the waiter is the first, and the writer has ended. The writer cannot make progress without
// the request lock, which serializes the request's statements, so await releases that lock while it waits.
func (w *waiter) await(ctx context.Context, writer *Tx, d time.Duration) {
	timer := time.NewTimer(d)
	defer timer.Stop()

	scope := writer.scope
	scope.Turns.EndTurn()                             // release the request lock
	defer func() { scope.Turns.turn <- struct{}{} }() // reacquire it

	for {
		front, ended := w.front, writer.ended
		if w.isFirst {
			front = nil
		} else {
			ended = nil
		}

		select {
		case front <- struct{}{}:
			w.isFirst = true
			continue
		case <-ended:
		case <-scope.Failures.Failed():
		case <-timer.C:
		case <-ctx.Done():
		}
		return
	}
}

func (w *waiter) leave() {
	if w.isFirst {
		<-w.front
	}
}
