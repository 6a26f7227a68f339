package mux

import (
	"runtime"
	"slices"
	"sync"

	"google.golang.org/grpc/mem"
)

const (
	// maxFrame is the target size of a frame: large enough to amortize its cost, small enough to add little delay.
	maxFrame   = 256 << 10
	smallFrame = 4 << 10               // initial capacity of a buffer
	largeFrame = maxFrame + smallFrame // larger buffers are not pooled
	// maxQueuedFrames is the queue length at which the server stops reading requests.
	maxQueuedFrames = 8
)

// sendQueue batches messages into the next frame while the previous one is being sent.
type sendQueue struct {
	charge func(bytes int) // reports each change in the queue's size; see limit.Charger

	mu      sync.Mutex // guards the fields below
	changed *sync.Cond
	frames  []*[]byte // the last one is being filled
	closed  bool
}

func newSendQueue() *sendQueue {
	q := &sendQueue{charge: func(int) {}}
	q.changed = sync.NewCond(&q.mu)
	return q
}

// add lets encode append a message of about size bytes to a frame. If encode fails, the frame is unchanged.
func (q *sendQueue) add(size int, encode func(frame []byte) ([]byte, error)) error {
	defer q.changed.Broadcast()
	q.mu.Lock()
	defer q.mu.Unlock()
	if n := len(q.frames); n == 0 || len(*q.frames[n-1]) > 0 && len(*q.frames[n-1])+size > maxFrame {
		q.frames = append(q.frames, framePool.Get(smallFrame))
	}
	frame := q.frames[len(q.frames)-1]
	b, err := encode(*frame)
	if err == nil {
		q.charge(len(b) - len(*frame))
		*frame = b
	}
	return err
}

// waitNotFull blocks until the queue has capacity or is closed.
func (q *sendQueue) waitNotFull() {
	q.mu.Lock()
	defer q.mu.Unlock()
	for len(q.frames) >= maxQueuedFrames && !q.closed {
		q.changed.Wait()
	}
}

// close makes send return once the queue is empty.
func (q *sendQueue) close() {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.closed = true
	q.changed.Broadcast()
}

// drop discards the frames that were never sent.
func (q *sendQueue) drop() {
	q.mu.Lock()
	defer q.mu.Unlock()
	for _, frame := range q.frames {
		q.charge(-len(*frame))
	}
	q.frames = nil
}

// send sends frames until the queue is closed or the stream fails. RecvMsg reports the stream's error.
func (q *sendQueue) send(stream interface{ SendMsg(any) error }) {
	defer q.close()
	for frame := q.next(); frame != nil; frame = q.next() {
		if stream.SendMsg(mem.NewBuffer(frame, framePool)) != nil { // gRPC recycles it after the write
			return
		}
	}
}

// next waits for a frame to send. It returns nil if the queue is empty and closed.
func (q *sendQueue) next() *[]byte {
	q.mu.Lock()
	defer q.mu.Unlock()
	for len(q.frames) == 0 || len(*q.frames[0]) == 0 { // a frame is empty if encoding its first message failed
		if q.closed {
			return nil
		}
		q.changed.Wait()
	}
	q.mu.Unlock()
	runtime.Gosched() // other goroutines may have messages for the same frame
	q.mu.Lock()
	frame := q.frames[0]
	q.frames = slices.Delete(q.frames, 0, 1)
	q.charge(-len(*frame))
	if len(q.frames) == maxQueuedFrames-1 {
		q.changed.Broadcast()
	}
	return frame
}

var framePool mem.BufferPool = &bufferPool{}

type bufferPool struct{ pool sync.Pool }

// Get returns an empty buffer with a capacity of at least size.
func (p *bufferPool) Get(size int) *[]byte {
	if b, ok := p.pool.Get().(*[]byte); ok && cap(*b) >= size {
		*b = (*b)[:0]
		return b
	}
	return new(make([]byte, 0, size))
}

// Put recycles a buffer unless it exceeds largeFrame.
func (p *bufferPool) Put(b *[]byte) {
	if cap(*b) <= largeFrame {
		p.pool.Put(b)
	}
}
