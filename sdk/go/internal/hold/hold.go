// Package hold keeps a service's branches open between the calls of one run, so that the calls see each other's writes.
//
// In the service, a [Holder] has a [Hold] for each such run, and answers each call with a ticket for its step.
// In the sender, [Remotes] keeps those tickets, and exchanges them for receipts at the end.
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

const pingInterval = time.Second

// A Callback of the application waits for the outcome of the work around it.
type Callback = func(committed bool)

// A Hold keeps a service's branches open between the calls of one run. Each call is a request of its own, which gets the
// hold's turn from Holder.Enter, borrows the branches that it uses, and adds a step when it answers. The exported methods
// need that turn, and Leave gives it up.
//
// The service cannot know whether a response has arrived. The next ticket tells it: all steps after that one are undone.
type Hold struct {
	holder *Holder
	run    string // ID:RUN

	ctx    context.Context // ends when the hold must end
	cancel func()
	ended  chan struct{}

	dropPatience atomic.Int64 // how long a request with end=drop can wait for the remote holds, as a time.Duration

	// turn belongs to the request that is being served, and guards the fields below. A request takes its own turn first.
	turn     chan struct{}
	unlink   func() bool   // keeps the end of ctx from cancelling that request
	borrowed []*heldBranch // by that request
	deadline time.Time     // of the first call
	timer    *time.Timer   // for the deadline; nil before the first step
	steps    []step
	branches []*heldBranch
	reads    []*branch.ProtectedReads // of the requests that it has served, which learn of them when branches and remote holds end
}

// Work is what a call leaves in its hold, beside its statements.
type Work struct {
	Callbacks []Callback
	Remotes   []*Remote // the holds that it has begun in other services
}

// A step is one execution of a call. That of a failed call has no writes.
type step struct {
	id string
	Work
}

// workOf returns the work of these steps, in order.
func workOf(steps []step) (all Work) {
	for _, s := range steps {
		all.Callbacks, all.Remotes = append(all.Callbacks, s.Callbacks...), append(all.Remotes, s.Remotes...)
	}
	return all
}

func hasEnded() *wire.Failure {
	return wire.HoldLost("a service has lost its hold on the transaction's earlier calls; it has timed out, lost its connection or stopped, "+
		"or a proxy has repeated a call", nil)
}

// newHold returns a hold that is serving its first request.
func newHold(holder *Holder, scope *branch.Scope, cancel func()) *Hold {
	h := &Hold{holder: holder, run: scope.Run, ended: make(chan struct{}), turn: make(chan struct{}, 1)}
	h.ctx, h.cancel = context.WithCancel(context.Background())

	h.turn <- struct{}{}
	h.serve(scope, cancel)
	go h.supervise()
	return h
}

// serve passes the turn to a request, which cancel ends.
func (h *Hold) serve(scope *branch.Scope, cancel func()) {
	h.unlink = context.AfterFunc(h.ctx, cancel)
	h.reads = append(h.reads, scope.Reads)
}

// Leave ends the request's use of the hold and of its branches.
func (h *Hold) Leave() {
	h.borrowed = nil
	h.unlink()
	h.endTurn()
}

// Deadline returns when the hold ends, unless this is its first call.
func (h *Hold) Deadline() (_ time.Time, ok bool) { return h.deadline, h.timer != nil }

// takeTurn returns false if ctx or the hold ends first.
func (h *Hold) takeTurn(ctx context.Context) bool {
	select {
	case h.turn <- struct{}{}:
		return true
	case <-h.ctx.Done():
	case <-ctx.Done():
	}
	return false
}

func (h *Hold) endTurn() {
	if len(h.steps) == 0 { // no ticket leads here
		h.cancel()
	}
	<-h.turn
}

// supervise ends the hold when its time has come. Until then it checks the idle connections: an agent ends the sessions
// of a hold that its caller has lost, and their places in the pool must not stay taken until the timeout.
func (h *Hold) supervise() {
	for contexts.Sleep(h.ctx, pingInterval) && h.takeTurn(h.ctx) {
		if slices.ContainsFunc(h.branches, (*heldBranch).IsBroken) {
			h.rewind(0)
		}
		h.endTurn()
	}

	h.turn <- struct{}{} // for good
	h.rewind(0)
	if h.timer != nil {
		h.timer.Stop()
	}
	h.holder.forget(h)
	close(h.ended)
}
