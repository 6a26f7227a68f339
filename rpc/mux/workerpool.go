package mux

import (
	"sync"
	"sync/atomic"
)

// maxIdle limits the idle workers of a stream to about the number of calls in a full frame.
const maxIdle = 256

// workerPool runs each call of a stream immediately in its own goroutine. It reuses idle goroutines because
// growing a new stack is much of the cost of a small call.
type workerPool struct {
	work chan *serverCall
	all  sync.WaitGroup
	idle atomic.Int32 // workers that wait for a call
}

// do runs c in an idle worker, or in a new one.
func (w *workerPool) do(c *serverCall) {
	select {
	case w.work <- c:
	default:
		w.all.Go(func() { w.worker(c) })
	}
}

func (w *workerPool) worker(c *serverCall) {
	for ok := true; ok; {
		c.run()
		if w.idle.Add(1) > maxIdle {
			w.idle.Add(-1)
			return
		}
		c, ok = <-w.work
		w.idle.Add(-1)
	}
}

// close stops the workers. All calls must have finished, and do must not be called again.
func (w *workerPool) close() {
	close(w.work)
	w.all.Wait()
}
