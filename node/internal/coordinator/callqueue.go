package coordinator

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/node/internal/twophase"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

const (
	// maxSettling limits the Commits and Rollbacks in flight to one participant, which may have thousands pending
	// after an outage. Prepares bypass the limit: they may wait for a lock that only a queued Commit releases.
	maxSettling = 256
	// slowCall is how long a Prepare may stay unanswered before the participant is probed.
	slowCall = time.Second
)

// call is one RPC to a participant.
type call struct {
	op       twophase.Op
	method   string
	request  func() proto.Message // builds the request at send time, so that its fence is current
	response proto.Message
	timeout  time.Duration // sent to the participant; also enforced locally for Commit and Rollback
	done     func(error)   // called exactly once, even if the call is cancelled
	// decision replaces method, request and timeout if the call is a part of a batch.
	decision *pb.ApplicationDecision
	own      bool // the branch's caller settles it, so the decision waits for ownDelay

	timedOut atomic.Bool
	// cancel and send each set one of these and then read the other, so at least one of them cancels the RPC.
	cancelled atomic.Bool
	cancelRPC atomic.Value // a func(), once the call is sent
}

// cancel cancels c, which may be nil.
func (c *call) cancel() {
	if c == nil {
		return
	}
	c.cancelled.Store(true)
	if cancelRPC, sent := c.cancelRPC.Load().(func()); sent {
		cancelRPC()
	}
}

// callQueue holds the calls to one participant that wait for a slot.
type callQueue struct {
	mu          sync.Mutex // guards the fields below
	waiting     []*call
	inFlight    int  // slots in use
	dispatching bool // a goroutine is running dispatch
}

func (q *callQueue) add(calls ...*call) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.waiting = append(q.waiting, calls...)
}

// dispatch passes waiting calls to send, at most perSlot at a time, while one of the slots is free. Each send takes
// a slot until free is called, and must not keep the slice. Only one goroutine dispatches at a time.
func (q *callQueue) dispatch(slots, perSlot int, send func([]*call)) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.dispatching {
		return
	}
	q.dispatching = true
	for len(q.waiting) > 0 && q.inFlight < slots {
		calls := q.waiting[:min(len(q.waiting), perSlot)]
		q.waiting = q.waiting[len(calls):]
		q.inFlight++
		q.mu.Unlock()
		send(calls)
		clear(calls) // do not let the backing array keep the transactions alive
		q.mu.Lock()
	}
	q.dispatching = false
}

func (q *callQueue) free() {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.inFlight--
}

// start sends a Prepare, or queues a Commit or Rollback. If the participant is down, the call fails unsent.
func (p *participantClient) start(c *call) {
	switch {
	case c.decision != nil:
		p.batch(c)
	case c.op == twophase.Prepare:
		p.send(c)
	default:
		p.calls.add(c)
		p.dispatch()
	}
}

// invoke starts a call and waits until it ends or ctx is done. The response may be read only after a success.
func (p *participantClient) invoke(ctx context.Context, c *call) error {
	done := make(chan error, 1)
	c.done = func(err error) { done <- err }
	p.start(c)
	select {
	case err := <-done:
		return err
	case <-ctx.Done():
		return ctx.Err()
	}
}

func (p *participantClient) dispatch() {
	p.calls.dispatch(maxSettling, 1, func(calls []*call) { p.send(calls[0]) })
}

func (p *participantClient) send(c *call) {
	conn, err := p.connection()
	if c.cancelled.Load() {
		err = context.Canceled
	}
	if err != nil {
		p.finishCall(c, err)
		return
	}
	p.sent.Store(true)
	limit := c.timeout
	if c.op == twophase.Prepare {
		limit = slowCall
	}
	timer := time.AfterFunc(limit, func() {
		p.requestProbe()
		if c.op != twophase.Prepare { // the driver times out Prepares
			c.timedOut.Store(true)
			c.cancel()
		}
	})
	cancelRPC := conn.InvokeAsync(c.method, c.request(), c.response, c.timeout, func(err error) {
		timer.Stop()
		p.finishCall(c, err)
	})
	c.cancelRPC.Store(cancelRPC)
	if c.cancelled.Load() {
		cancelRPC()
	}
}

// finishCall frees the call's slot and reports its result.
func (p *participantClient) finishCall(c *call, err error) {
	if c.timedOut.Load() && err != nil {
		err = rpc.Errorf(rpc.ReasonDeadline, "no answer within %s", c.timeout)
	}
	if c.op != twophase.Prepare {
		p.calls.free()
	}
	if err == nil {
		p.lastResponse.Store(int64(p.l.now()))
	} else if IsUnreachable(err) && !errors.Is(err, twophase.ErrDown) { // a participant that is down is probed anyway
		p.requestProbe()
	}
	c.done(err)
	p.dispatch()
}

const (
	// maxBatch limits the decisions of one SettleApplications, so that an agent can apply them within CallTimeout.
	maxBatch = 256
	// maxBatches limits the batches of either kind in flight to one participant. Decisions that arrive meanwhile share the
	// next one, so batches grow with the load.
	maxBatches = 4
	// ownDelay is how long a caller has to settle its own branches before their agents get the decisions (A5). The
	// decisions of ownWindow wait together. With less, agents compete with busy callers, which costs the database.
	ownDelay, ownWindow = 200 * time.Millisecond, 200 * time.Millisecond
)

// delayedCalls collects the decisions of callers' own branches.
type delayedCalls struct {
	mu    sync.Mutex // guards the fields below, and every slice that calls has pointed to
	calls *[]*call
	until time.Duration // when the window of calls ends
}

// batch queues a call that has a decision.
func (p *participantClient) batch(c *call) {
	if !c.own {
		p.batches.add(c)
		p.dispatchBatches()
		return
	}
	d := &p.delayed
	d.mu.Lock()
	defer d.mu.Unlock()
	if now := p.l.now(); now > d.until {
		calls := new([]*call)
		d.calls, d.until = calls, now+ownWindow
		time.AfterFunc(ownWindow+ownDelay, func() {
			d.mu.Lock()
			p.batches.add(*calls...)
			*calls = nil
			d.mu.Unlock()
			p.dispatchBatches()
		})
	}
	*d.calls = append(*d.calls, c)
}

func (p *participantClient) dispatchBatches() { p.batches.dispatch(maxBatches, maxBatch, p.sendBatch) }

// sendBatch sends the decisions of calls in one message, and gives each call its result.
func (p *participantClient) sendBatch(all []*call) {
	var calls []*call
	req, response := &pb.SettleApplicationsRequest{}, &pb.SettleApplicationsResponse{}
	for _, c := range all {
		if c.cancelled.Load() { // an operator has given up the branch
			c.done(context.Canceled)
			continue
		}
		calls, req.Decisions = append(calls, c), append(req.Decisions, c.decision)
	}
	batch := &call{op: twophase.Commit, timeout: p.l.Config.CallTimeout, response: response, method: pb.Participant_SettleApplications_FullMethodName}
	batch.request = func() proto.Message {
		req.Fence = p.l.settleFence(p.name)
		return req
	}
	batch.done = func(err error) {
		if n := len(response.GetResults()); err == nil && n != len(calls) {
			err = fmt.Errorf("the participant returned %d results for %d decisions", n, len(calls))
		}
		for i, c := range calls {
			if err != nil {
				c.done(err)
			} else if r := response.GetResults()[i]; fsm.Settled(r.GetSettled()) == fsm.Unsettled {
				c.done(fmt.Errorf("the branch is not settled yet: %s", r.GetMessage()))
			} else {
				ack := c.response.(*pb.SettleResponse)
				ack.Settled, ack.Message = r.GetSettled(), r.GetMessage()
				c.done(nil)
			}
		}
		p.batches.free()
		p.dispatchBatches()
	}
	p.start(batch)
}
