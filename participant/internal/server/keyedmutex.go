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
	mu   sync.Mutex // guards keys and their calls
	keys map[string]*key
}

type key struct {
	held  chan struct{} // capacity 1; full while locked
	calls []*call       // the holder and the waiters
}

type call struct {
	ref    resource.Ref
	cancel context.CancelFunc // nil unless the call is a Prepare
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
	c := &call{ref, cancel}
	m.mu.Lock()
	if m.keys == nil {
		m.keys = make(map[string]*key)
	}
	k := m.keys[ref.ID]
	if k == nil {
		k = &key{held: make(chan struct{}, 1)}
		m.keys[ref.ID] = k
	}
	k.calls = append(k.calls, c)
	m.mu.Unlock()
	select {
	case k.held <- struct{}{}:
		return func() { <-k.held; m.remove(k, c) }, nil
	case <-ctx.Done():
		m.remove(k, c)
		return nil, context.Cause(ctx)
	}
}

func (m *KeyedMutex) remove(k *key, c *call) {
	m.mu.Lock()
	defer m.mu.Unlock()
	k.calls = slices.DeleteFunc(k.calls, func(o *call) bool { return o == c })
	if len(k.calls) == 0 {
		delete(m.keys, c.ref.ID)
	}
}

// cancelPrepares cancels the running and waiting Prepares of ref, whose transaction is already decided.
func (m *KeyedMutex) cancelPrepares(ref resource.Ref) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if k := m.keys[ref.ID]; k != nil {
		for _, c := range k.calls {
			if c.ref == ref && c.cancel != nil {
				c.cancel()
			}
		}
	}
}
