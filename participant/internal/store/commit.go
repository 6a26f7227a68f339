package store

import (
	"cmp"
	"runtime"
	"time"

	"github.com/cockroachdb/pebble/v2"
)

// maxQueued limits the updates that wait for the committer. Further callers wait for room.
const maxQueued = 4096

// write is one queued update.
type write struct {
	apply  func(*Tx) error
	synced func()
	err    error
	result chan error
}

// update runs apply in the committer and returns once its writes are durable. apply sees all earlier updates,
// and must not have written anything if it returns a non-fatal error (I2). If the update succeeds, the committer
// calls synced after the sync and before update returns, in update order.
func (s *Store) update(apply func(*Tx) error, synced func()) error {
	w := &write{apply: apply, synced: synced, result: make(chan error, 1)}
	if !s.inUse.TryRLock() {
		return ErrClosed
	}
	s.queue <- w
	s.inUse.RUnlock()
	return <-w.result
}

// run is the committer. Updates that arrive during a sync form the next batch; it never waits to fill one.
func (s *Store) run() {
	defer close(s.stopped)
	for first := range s.queue {
		// Yield so that runnable goroutines can join the batch. This is cheaper than one sync for each.
		runtime.Gosched()
		batch := []*write{first}
		for range len(s.queue) {
			batch = append(batch, <-s.queue)
		}
		err := s.Failure()
		if err == nil {
			err = s.failIfFatal(s.syncBatch(batch))
		}
		complete(batch, err)
	}
}

// complete sends each write its result. err is the error of the whole batch.
func complete(batch []*write, err error) {
	for _, w := range batch {
		if w.err = cmp.Or(err, w.err); w.err == nil {
			w.synced()
		}
		w.result <- w.err
	}
}

// syncBatch applies a batch and makes it durable. An error is fatal (P15).
func (s *Store) syncBatch(batch []*write) error {
	b := s.db.NewIndexedBatch()
	defer func() { _ = b.Close() }() // fails only if already closed
	tx := &Tx{store: s, reader: b, batch: b}
	for _, w := range batch {
		if w.err = w.apply(tx); IsFatal(w.err) {
			return w.err
		}
	}
	if b.Empty() {
		return nil
	}
	start := time.Now()
	// Pebble reports errors of its log only to the logger, which sets Failure.
	err := s.options.Sync(func() error { return cmp.Or(s.db.Apply(b, pebble.Sync), s.Failure()) })
	if err != nil {
		return writeError(s.dir, err)
	}
	if o := s.options.SyncSeconds; o != nil {
		o.Observe(time.Since(start).Seconds())
	}
	s.Writes.Add(uint64(len(batch)))
	s.Syncs.Add(1)
	return nil
}
