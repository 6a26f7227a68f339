package request

import (
	"context"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"github.com/concordat-tx/concordat/sdk/go/internal/header"
)

const (
	maxSteps     = 256
	pingInterval = time.Second
)

// A hold keeps a service's branches open between the calls of one run. Each call is a Request of its own, which borrows
// the branches that it uses, and adds a step when it answers.
//
// The service cannot know whether a response has arrived. The next ticket tells it: all steps after that one are undone.
type hold struct {
	holder *Holder
	run    string // ID:RUN

	ctx    context.Context // ends when the hold must end
	cancel func()
	ended  chan struct{}

	dropPatience atomic.Int64 // how long a request with end=drop can wait for the remote holds, as a time.Duration

	// turn belongs to the request that is being served, and guards the fields below. A request takes its own turn first.
	turn     chan struct{}
	unlink   func() bool // keeps the end of ctx from cancelling that request
	deadline time.Time   // of the first call
	timer    *time.Timer // for the deadline; nil before the first step
	steps    []step
	branches []*Branch
	served   []*Request // they learn of the protected reads when their branches and remote holds end
}

// A step is one execution of a call. That of a failed call has no writes.
type step struct {
	id          string
	callbacks   Callbacks
	remoteHolds []*remoteHold // that it has begun
}

func holdHasEnded() *Failure {
	return lostHold("the service no longer has the work of this transaction's earlier calls; it has timed out, lost its connection or stopped, "+
		"or a proxy has repeated a call", nil)
}

// newHold returns a hold that is serving its first request.
func newHold(holder *Holder, r *Request) *hold {
	h := &hold{holder: holder, run: r.name(), ended: make(chan struct{}), turn: make(chan struct{}, 1)}
	h.ctx, h.cancel = context.WithCancel(context.Background())

	h.turn <- struct{}{}
	h.serve(r)
	go h.supervise()
	return h
}

// serve passes the turn to r, which calls leaveHold.
func (h *hold) serve(r *Request) {
	r.hold, h.unlink = h, context.AfterFunc(h.ctx, r.cancel)
	h.served = append(h.served, r)
}

func (r *Request) leaveHold() {
	h := r.hold
	r.hold, r.branches = nil, nil

	h.unlink()
	h.endTurn()
}

// takeTurn returns false if ctx or the hold ends first.
func (h *hold) takeTurn(ctx context.Context) bool {
	select {
	case h.turn <- struct{}{}:
		return true
	case <-h.ctx.Done():
	case <-ctx.Done():
	}
	return false
}

func (h *hold) endTurn() {
	if len(h.steps) == 0 { // no ticket leads here
		h.cancel()
	}
	<-h.turn
}

// supervise ends the hold when its time has come. Until then it checks the idle connections: an agent ends the sessions
// of a hold that its caller has lost, and their places in the pool must not stay taken until the timeout.
func (h *hold) supervise() {
	for Sleep(h.ctx, pingInterval) && h.takeTurn(h.ctx) {
		if slices.ContainsFunc(h.branches, (*Branch).isBroken) {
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

func (h *hold) indexOf(id string) int {
	return slices.IndexFunc(h.steps, func(s step) bool { return s.id == id })
}

// resume lets r continue from the end of a step.
func (h *hold) resume(r *Request, id string) error {
	if !h.takeTurn(r.ctx) {
		if err := r.ctx.Err(); err != nil {
			return err
		}
		return r.Fail(holdHasEnded())
	}

	// The sender has not seen the later steps succeed, so they must leave nothing.
	i := h.indexOf(id)
	if i < 0 || h.ctx.Err() != nil || !h.rewind(i+1) {
		h.endTurn()
		return r.Fail(holdHasEnded())
	}
	h.serve(r)

	r.mu.Lock()
	if h.deadline.Before(r.deadline) {
		r.deadline = h.deadline
	}
	r.mu.Unlock()

	if len(h.steps) == maxSteps && r.config.Run.End == "" {
		return r.Fail(RollbackOnly(fmt.Sprintf("the transaction has called this service more than %d times; do more in each call", maxSteps), nil))
	}
	return nil
}

// rewind undoes all work after the first n steps. If a branch cannot do that, it undoes everything, and returns false.
func (h *hold) rewind(n int) bool {
	ctx, cancel := context.WithTimeout(context.Background(), stepTimeout)
	defer cancel()

	for _, b := range h.branches {
		if b.rewind(ctx, n) != nil {
			h.rewind(0) // cannot fail, because it may close connections
			return false
		}
	}
	h.branches = slices.DeleteFunc(h.branches, func(b *Branch) bool { return b.state == done })

	var begun []*remoteHold
	var callbacks Callbacks
	for _, undone := range h.steps[n:] {
		begun = append(begun, undone.remoteHolds...)
		callbacks = append(callbacks, undone.callbacks...)
	}
	h.steps = h.steps[:n]
	dropAll(begun, time.Duration(h.dropPatience.Load()))
	callbacks.rolledBack(h.run)
	return true
}

// withdraw undoes a step whose ticket was never sent.
func (h *hold) withdraw(id string) {
	if !h.takeTurn(h.ctx) {
		return
	}
	defer h.endTurn()

	if i := h.indexOf(id); i >= 0 {
		h.rewind(i)
	}
}

// The methods below need the request's turn, and a request that has a hold.

// undoCall rolls back what the request has done to its hold.
func (r *Request) undoCall() {
	defer r.leaveHold()

	if r.runHasFailed() {
		r.hold.rewind(0)
	} else if !r.hold.rewind(len(r.hold.steps)) {
		_ = r.Fail(lostConnection(nil))
	}
}

// keepCall adds the work of a successful request to its hold.
func (r *Request) keepCall() error {
	for _, b := range r.branches {
		if err := b.checkHiddenWrite(); err != nil {
			return err
		}
	}

	readOnly, err := r.onlyRead()
	if err != nil {
		return err
	}
	return r.addStep(readOnly)
}

// keepFailedCall adds a failed request to its hold, without its writes and callbacks. In "GET gives 404, so POST", the
// caller relies on what the request has read, so that must stay in the same database transaction as the write.
func (r *Request) keepFailedCall() error {
	for _, b := range r.branches {
		b.closeRows() // may reveal a conflict
	}
	if f := r.Failure(); f != nil {
		return f
	}
	if err := r.ctx.Err(); err != nil {
		return err
	}

	if err := r.each(stepTimeout, func(b *Branch, ctx context.Context) error { return b.rollbackToCall(ctx, b.depth()) }); err != nil {
		return r.Fail(lostConnection(final(err)))
	}

	// A ticket stands for all steps up to its own, so even a read-only one could bring back the writes of an earlier call.
	if r.callsHaveWritten() {
		r.newTickets = nil
		dropAll(r.takeRemoteHolds(), r.Remaining())
		if r.readsUnknown.Load() {
			return r.Fail(unknownReads())
		}
	}

	r.TakeCallbacks().rolledBack(r.ID)
	r.mu.Lock()
	r.effects, r.sum.Receipts = nil, nil
	r.mu.Unlock()
	return r.addStep(true)
}

// addStep ends the request's use of its hold, and sets the tickets for the response.
func (r *Request) addStep(readOnly bool) error {
	h := r.hold
	for _, b := range r.branches {
		if err := b.endCall(); err != nil {
			return err
		}
	}

	s := step{callbacks: r.TakeCallbacks(), remoteHolds: r.takeRemoteHolds()}
	r.kept.readOnly, r.kept.tickets = readOnly, r.newTickets

	if hasWork := len(h.steps)+len(h.branches)+len(s.remoteHolds) > 0; hasWork {
		own := h.holder.issue(h)
		s.id = own.Step
		h.steps = append(h.steps, s)
		r.kept.tickets = header.Tickets{own}.With(r.newTickets...)
		r.kept.withdraw = func() { h.withdraw(s.id) }

		if h.timer == nil {
			left := r.Remaining()
			h.deadline, h.timer = time.Now().Add(left), time.AfterFunc(left, h.cancel)
		}
	}

	r.leaveHold()
	return nil
}

// onlyRead reports whether the request has done nothing that a commit would make visible.
func (r *Request) onlyRead() (bool, error) {
	wrote := r.hasCallbacks()
	for _, b := range r.branches { // all of them, because each needs the answer for its prepare
		if err := b.assessCall(); err != nil {
			return false, r.Fail(b.lost)
		}
		wrote = wrote || b.mayHaveWritten || b.watched
	}
	return !wrote && !r.callsHaveWritten(), nil
}

func (r *Request) callsHaveWritten() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.ContainsFunc(r.effects, func(e *effect) bool { return e.hasBranches })
}

// takeOverHold makes the work of all steps that of the request with end=prepare, which then ends like any other.
func (r *Request) takeOverHold() {
	h := r.hold
	steps, branches := h.steps, h.branches
	h.steps, h.branches = nil, nil
	r.leaveHold()

	r.branches = branches
	for _, b := range branches {
		b.joinCalls(r)
	}

	r.mu.Lock()
	defer r.mu.Unlock()
	r.newTickets = header.Tickets{{Name: h.holder.name, State: header.Done}}
	for _, s := range steps {
		r.remoteHolds = append(r.remoteHolds, s.remoteHolds...)
		for i := range s.callbacks {
			r.addEffect(&s.callbacks[i])
		}
	}
}
