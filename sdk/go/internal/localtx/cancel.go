package localtx

// When the context passed to BeginTx is cancelled, database/sql rolls the transaction back on a background goroutine.
// The application already considers the transaction over. Further work in the request must wait for that rollback, or
// it would appear to overlap with the transaction.

import "context"

// RollsBackAfter tells the library that database/sql will roll back tx in the background when ctx is done, so that
// AwaitCancelled can wait for that rollback. Call it before the transaction's first statement.
func (tx *Tx) RollsBackAfter(ctx context.Context) {
	turns := tx.scope.Turns
	if ctx.Done() == nil || ctx.Done() == turns.ctx.Done() { // ctx cannot end before the request does
		return
	}

	tx.ctx = ctx
	turns.cancellable.Store(tx, make(chan struct{}))
}

func (tx *Tx) isCancelled() bool { return tx != nil && tx.ctx != nil && tx.ctx.Err() != nil }

// signalEnded wakes the goroutines that are waiting for this transaction in AwaitCancelled.
func (tx *Tx) signalEnded() {
	if returned, ok := tx.scope.Turns.cancellable.LoadAndDelete(tx); ok {
		close(returned.(chan struct{}))
	}
}

// AwaitCancelled waits until all cancelled transactions have rolled back. To avoid a deadlock, do not call it in these
// cases:
//
//   - The goroutine holds the request lock (see turns.go), which the rollback needs.
//   - The goroutine is executing a statement of the cancelled transaction. database/sql waits for that statement before
//     it rolls back.
func (t *Turns) AwaitCancelled() {
	for tx, returned := range t.cancellable.Range {
		if !tx.(*Tx).isCancelled() {
			continue
		}

		select {
		case <-returned.(chan struct{}):
		case <-t.failures.Failed():
		case <-t.ctx.Done():
		}
	}
}
