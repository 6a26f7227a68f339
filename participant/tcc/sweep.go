package tcc

import (
	"context"
	"maps"
	"time"

	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/participant/internal/store"
	"github.com/concordat-tx/concordat/participant/resource"
)

// abandonAfter is how long a reservation may stay open without a request, as happens if its attempt never
// began. Cancelling it is safe, because it was never voted PREPARED (P5) or is already rolled back.
const abandonAfter = 15 * time.Second

// sweepEntry tracks the open reservations of one id. Each change of the record replaces it.
type sweepEntry struct {
	count int
	due   time.Time // when the sweeper cancels them; only the sweeper changes it
}

// track updates m.opens from the durable record of id.
func (m *manager) track(id string, r store.Record) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if n := len(r.TCC.GetOpen()); n > 0 {
		m.opens[id] = &sweepEntry{count: n, due: time.Now().Add(m.options.abandonAfter)}
	} else {
		delete(m.opens, id)
	}
}

// openCount returns the number of open reservations.
func (m *manager) openCount() (n int) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, w := range m.opens {
		n += w.count
	}
	return n
}

// sweepEntry returns the entry of id, or nil.
func (m *manager) sweepEntry(id string) *sweepEntry {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.opens[id]
}

// sweep cancels reservations without a decision, until ctx ends (I3).
func (m *manager) sweep(ctx context.Context) {
	for retry.Sleep(ctx, m.options.abandonAfter/4) == nil {
		m.mu.Lock()
		due := maps.Clone(m.opens)
		m.mu.Unlock()
		maps.DeleteFunc(due, func(_ string, e *sweepEntry) bool { return e.due.After(time.Now()) })
		for id, e := range due {
			if err := m.abandon(ctx, id, e); err != nil {
				if ctx.Err() == nil {
					m.options.Logger.Warn("an open reservation could not be cancelled, trying again later", "txn", id, "error", err)
				}
				if e := m.sweepEntry(id); e != nil {
					e.due = time.Now().Add(m.options.abandonAfter)
				}
				break // the service is probably down, so the others would fail too
			}
		}
	}
}

// abandon cancels all open reservations of id, unless a request has changed its record since e.
func (m *manager) abandon(ctx context.Context, id string, e *sweepEntry) error {
	unlock, err := m.locks.Lock(ctx, id)
	if err != nil {
		return err
	}
	defer unlock()
	if m.sweepEntry(id) != e {
		return nil
	}
	var open []*reservation
	err = m.updateIf(id, func(r *record) (changed bool) {
		for _, o := range r.Open {
			if o.Cancelled {
				continue
			}
			// The tombstone rejects a late Prepare. If another attempt is held, Cancelled does that instead.
			if v := r.entry.OnRollback(o.Ref.Decode(id)); v.Step == resource.Tombstone {
				r.entry = v.Entry
			}
			o.Cancelled = true
			changed = true
		}
		open = r.Open
		return changed
	})
	for _, o := range open {
		if err != nil {
			return err
		}
		m.options.Logger.Info("cancelling a reservation without a decision", "txn", id, "attempt", o.Ref.Attempt.Decode())
		_, err = m.cancel(ctx, o.Ref.Decode(id), o)
	}
	return err
}
