package transactions

import "sync"

// gate admits goroutines until it is closed. A goroutine may enter it again before it has left.
type gate struct {
	mu     sync.Mutex // guards closed, and the additions to inside
	closed bool
	inside sync.WaitGroup
}

// enter reports whether the gate is open. If so, the caller must call leave.
func (g *gate) enter() bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	if !g.closed {
		g.inside.Add(1)
	}
	return !g.closed
}

func (g *gate) leave() { g.inside.Done() }

// close closes the gate and waits until all have left.
func (g *gate) close() {
	g.mu.Lock()
	g.closed = true
	g.mu.Unlock()
	g.inside.Wait()
}
