package server

import (
	"context"
	"slices"
	"sync"

	"github.com/concordat-tx/concordat/participant/resource"
)

// KeyedMutex is one mutex per transaction id. An id uses memory only while it is locked or waited for.
// The zero value is ready to use.
type KeyedMutex struct {
	mu   sync.Mutex         // guards keys
	keys map[string][]*call // the holder and the waiters of each id
}

type call struct {
	ref    resource.Ref
	cancel context.CancelFunc // nil unless the call is a Prepare
	held   chan struct{}      // shared by the calls of an id; capacity 1, full while locked
}

// Lock locks id. It fails if ctx has ended, or ends while it waits.
func (m *KeyedMutex) Lock(ctx context.Context, id string) (unlock func(), err error) {
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	return m.lock(ctx, resource.Ref{ID: id}, nil)
}

// lock locks ref.ID, waiting until ctx ends. A Prepare passes cancel for use by cancelPrepares.
func (m *KeyedMutex) lock(ctx context.Context, ref resource.Ref, cancel context.CancelFunc) (unlock func(), err error) {
	c := &call{ref, cancel, make(chan struct{}, 1)}
	m.mu.Lock()
	if m.keys == nil {
		m.keys = make(map[string][]*call)
	}
	calls := append(m.keys[ref.ID], c)
	m.keys[ref.ID], c.held = calls, calls[0].held
	m.mu.Unlock()
	select {
	case c.held <- struct{}{}:
		return func() { <-c.held; m.remove(c) }, nil
	case <-ctx.Done():
		m.remove(c)
		return nil, context.Cause(ctx)
	}
}

func (m *KeyedMutex) remove(c *call) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.keys[c.ref.ID] = slices.DeleteFunc(m.keys[c.ref.ID], func(o *call) bool { return o == c })
	if len(m.keys[c.ref.ID]) == 0 {
		delete(m.keys, c.ref.ID)
	}
}

// cancelPrepares cancels the running and waiting Prepares of ref, whose transaction is already decided.
func (m *KeyedMutex) cancelPrepares(ref resource.Ref) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, c := range m.keys[ref.ID] {
		if c.ref == ref && c.cancel != nil {
			c.cancel()
		}
	}
}
