package deadlocks

import "time"

// memory keeps a value for each run key, for a limited time and in bounded space.
type memory[V any] struct {
	maxAge     time.Duration
	maxEntries int

	entries map[uint64]*entry[V]
	order   []*entry[V] // oldest first; it includes those that were replaced
}

type entry[V any] struct {
	key   uint64
	at    time.Time
	value V
}

// put replaces the value of a run. To make room, it forgets the oldest.
func (m *memory[V]) put(key uint64, now time.Time, value V) {
	if m.entries == nil {
		m.entries = map[uint64]*entry[V]{}
	}
	e := &entry[V]{key, now, value}
	m.entries[key] = e
	m.order = append(m.order, e)
	m.expire(now)
}

// get returns nil if the run is unknown.
func (m *memory[V]) get(key uint64, now time.Time) *entry[V] {
	m.expire(now)
	return m.entries[key]
}

func (m *memory[V]) expire(now time.Time) {
	for len(m.order) > m.maxEntries || len(m.order) > 0 && now.Sub(m.order[0].at) > m.maxAge {
		if oldest := m.order[0]; m.entries[oldest.key] == oldest {
			delete(m.entries, oldest.key)
		}
		m.order[0] = nil
		m.order = m.order[1:]
	}
}
