// Package hold keeps a service's branches open between the calls of one run.
//
// A service normally prepares its branch before it responds. A prepared branch accepts no more statements, so a second
// call could not see the first call's writes. With a hold, the service leaves the branch open and returns a ticket
// instead of a receipt. Each call that the hold serves is recorded as a step, and the ticket is a token that names the
// replica and the latest step.
//
// For example, a caller creates an order and then adds a line to it:
//
//  1. Replica A inserts the order, keeps the connection, and returns a ticket for step 1.
//  2. The second call carries that ticket, but reaches replica B. B answers "elsewhere" without running the handler,
//     and the caller's library resends the request.
//  3. A sets a savepoint, inserts the line, and returns a ticket for step 2. If this response is lost and the call is
//     repeated with the first ticket, A rolls back to the savepoint, so the line is inserted only once.
//  4. When the transaction function returns, the caller sends its latest ticket with end=prepare. A prepares the branch
//     and returns the receipt.
//
// In the service, a [Holder] keeps one [Hold] per run. On the calling side, [Remotes] tracks the tickets. See
// docs/design/libraries/hold.md for the specification.
package hold

import (
	"context"
	"slices"
	"sync/atomic"
	"time"

	"github.com/concordat-tx/concordat/sdk/go/internal/branch"
	"github.com/concordat-tx/concordat/sdk/go/internal/contexts"
	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// pingInterval is how often an idle hold checks its database connections.
const pingInterval = time.Second

// A Callback is an application function to call once the outcome is known.
type Callback = func(committed bool)

// A Hold keeps a service's branches open between the calls of one run. Each call is a separate request, which locks the
// hold with Holder.Enter, borrows the branches that it needs, and records a step when it responds. The exported methods
// require that lock, and Leave releases it.
//
// The service cannot know whether its response reached the caller. The next request presents the last ticket that the
// caller received, and any later steps are rolled back.
type Hold struct {
	holder *Holder
	run    string // the transaction id and run id, as ID:RUN

	ctx    context.Context // cancelled to end the hold
	cancel func()
	ended  chan struct{} // closed once the hold has been cleaned up

	// When the caller asks to drop (roll back) this hold, any holds that this service began in other services are
	// dropped too. dropWait is how long to wait for those services, as a time.Duration.
	dropWait atomic.Int64

	// mutex is locked by the request being served, and guards the fields below. It is a channel so that a wait can be
	// cancelled. A request must acquire its own lock (localtx.Turns) before this one.
	mutex    chan struct{}
	unlink   func() bool   // detaches the current request, so that ending the hold no longer cancels it
	borrowed []*heldBranch // the branches in use by the current request
	deadline time.Time     // when the hold expires; set by the first call
	timer    *time.Timer   // fires at the deadline; nil before the first step
	steps    []step        // the finished calls, oldest first
	branches []*heldBranch // one per pool that the calls have used

	// reads lists the databases that each request has read. A database is added when its branch ends. If the hold is
	// rolled back but the run continues, a write based on those reads could overwrite a concurrent update. Holder.Drop
	// therefore reports the databases to the caller, whose library then rejects writes to them by failing the run.
	reads []*branch.ProtectedReads
}

// Work is what a call adds to its hold, apart from its database changes.
type Work struct {
	Callbacks []Callback
	Remotes   []*Remote // the holds that the call began in other services
}

// A step is one execution of a call. A failed call is also a step, but its writes have been rolled back.
type step struct {
	id string // random; the step's ticket contains it
	Work
}

// workOf returns the work of these steps, in order.
func workOf(steps []step) (all Work) {
	for _, s := range steps {
		all.Callbacks = append(all.Callbacks, s.Callbacks...)
		all.Remotes = append(all.Remotes, s.Remotes...)
	}
	return all
}

// hasEnded returns the failure for a request whose ticket refers to a hold or step that no longer exists.
func hasEnded() *wire.Failure {
	return wire.HoldLost("hold-lost", "a service lost its hold on the transaction's earlier calls; it timed out, lost its connection or stopped, or a proxy "+
		"repeated a call", nil)
}

// newHold returns a hold that is serving its first request.
func newHold(holder *Holder, scope *branch.Scope, cancel func()) *Hold {
	h := &Hold{holder: holder, run: scope.Run, ended: make(chan struct{}), mutex: make(chan struct{}, 1)}
	h.ctx, h.cancel = context.WithCancel(context.Background())

	h.mutex <- struct{}{}
	h.serve(scope, cancel)
	go h.supervise()
	return h
}

// serve attaches a request to the hold, so that ending the hold calls cancel.
func (h *Hold) serve(scope *branch.Scope, cancel func()) {
	h.unlink = context.AfterFunc(h.ctx, cancel)
	h.reads = append(h.reads, scope.Reads)
}

// Leave unlocks the hold. The request must not use the hold or its branches afterwards.
func (h *Hold) Leave() {
	h.borrowed = nil
	h.unlink()
	h.unlock()
}

// Deadline returns when the hold expires. ok is false during the first call, which sets the deadline.
func (h *Hold) Deadline() (_ time.Time, ok bool) { return h.deadline, h.timer != nil }

// lock locks the hold. It returns false if ctx or the hold ends first.
func (h *Hold) lock(ctx context.Context) bool {
	select {
	case h.mutex <- struct{}{}:
		return true
	case <-h.ctx.Done():
	case <-ctx.Done():
	}
	return false
}

// unlock unlocks the hold. If all steps have been rolled back or handed over to be prepared, it also ends the hold.
func (h *Hold) unlock() {
	if len(h.steps) == 0 { // no valid ticket refers to this hold
		h.cancel()
	}
	<-h.mutex
}

// supervise runs on its own goroutine for the life of the hold, and rolls back any remaining work when the hold ends.
//
// Until then, it pings the hold's connections between calls. This matters if the response to the first call is lost:
// the caller then has no ticket with which to end the hold, so an agent terminates the hold's database sessions
// instead. The next ping fails, and supervise frees the connections without waiting for the hold to expire.
func (h *Hold) supervise() {
	for contexts.Sleep(h.ctx, pingInterval) && h.lock(h.ctx) {
		if slices.ContainsFunc(h.branches, (*heldBranch).IsBroken) {
			h.rewind(0) // keep no steps, which rolls back everything
		}
		h.unlock()
	}

	h.mutex <- struct{}{} // never unlocked again
	h.rewind(0)
	if h.timer != nil {
		h.timer.Stop()
	}
	h.holder.forget(h)
	close(h.ended)
}
