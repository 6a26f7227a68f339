package participants

import (
	"context"
	"errors"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"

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

// Call is one RPC to a participant.
type Call struct {
	Op       twophase.Op
	Method   string
	Request  func() proto.Message // builds the request at send time, so that its fence (see doc.go) is current
	Response proto.Message
	Timeout  time.Duration // sent to the participant; also enforced locally for Commit and Rollback
	Done     func(error)   // called exactly once, even if the call is cancelled
	// Decision replaces Method, Request and Timeout if the call is a part of a batch.
	Decision *pb.ApplicationDecision
	Own      bool // the branch's caller settles it, so the decision waits for ownDelay

	timedOut atomic.Bool
	// Cancel and send each set one of these and then read the other, so at least one of them cancels the RPC.
	cancelled atomic.Bool
	cancelRPC atomic.Value // a func(), once the call is sent
}

// Cancel cancels c, which may be nil.
func (c *Call) Cancel() {
	if c == nil {
		return
	}
	c.cancelled.Store(true)
	if cancelRPC, sent := c.cancelRPC.Load().(func()); sent {
		cancelRPC()
	}
}

// SettleCall returns a Commit or Rollback call for a branch. If an application has prepared the branch itself,
// application is the name of that "application branch". Otherwise it is "".
func (p *Client) SettleCall(ref *pb.BranchRef, application string, op twophase.Op) (*Call, *pb.SettleResponse) {
	response := &pb.SettleResponse{}
	outcome := pb.Outcome_ABORT
	c := &Call{Op: op, Timeout: p.owner.CallTimeout, Response: response, Method: pb.Participant_Rollback_FullMethodName}
	if op == twophase.Commit {
		c.Method = pb.Participant_Commit_FullMethodName
		outcome = pb.Outcome_COMMIT
	}
	switch {
	case application != "":
		c.Decision = &pb.ApplicationDecision{Branch: application, Outcome: outcome}
		response.Branch = ref
	case op == twophase.Commit:
		c.Request = func() proto.Message { return &pb.CommitRequest{Fence: p.SettleFence(), Branch: ref} }
	default:
		c.Request = func() proto.Message { return &pb.RollbackRequest{Fence: p.SettleFence(), Branch: ref} }
	}
	return c, response
}

// Start sends a Prepare, or queues a Commit or Rollback. If the participant is down, the call fails unsent.
func (p *Client) Start(c *Call) {
	switch {
	case c.Decision != nil:
		p.batch(c)
	case c.Op == twophase.Prepare:
		p.send(c)
	default:
		p.calls.add(c)
		p.dispatch()
	}
}

// Invoke starts a call and waits until it ends or ctx is done. The response may be read only after a success.
func (p *Client) Invoke(ctx context.Context, c *Call) error {
	done := make(chan error, 1)
	c.Done = func(err error) { done <- err }
	p.Start(c)
	select {
	case err := <-done:
		return err
	case <-ctx.Done():
		return ctx.Err()
	}
}

func (p *Client) dispatch() {
	p.calls.dispatch(maxSettling, 1, func(calls []*Call) { p.send(calls[0]) })
}

func (p *Client) send(c *Call) {
	// The fence names an epoch, which is the number of one start of the database's server. The leader may use that server only
	// once it has admitted it, after a check for lost commits (F2 of docs/design/failover.md). Pending checks this, and must
	// be called after the request is built. Otherwise a new epoch could begin between the two steps and end up in the fence.
	var request proto.Message
	conn, err := p.Connection()
	if err == nil {
		request = c.Request()
		err = p.Pending()
	}
	if c.cancelled.Load() {
		err = context.Canceled
	}
	if err != nil {
		p.finishCall(c, err)
		return
	}
	p.sent.Store(true)
	p.markBusy()
	start := time.Now()
	limit := slowCall
	adapts := c.Op != twophase.Prepare && p.hasDatabase.Load()
	if adapts {
		c.Timeout = p.settleTimeout.Get(c.Timeout)
	}
	if c.Op != twophase.Prepare {
		limit = c.Timeout
	}
	timer := time.AfterFunc(limit, func() {
		p.RequestProbe()
		if c.Op != twophase.Prepare { // the driver times out Prepares
			c.timedOut.Store(true)
			c.Cancel()
		}
	})
	cancelRPC := conn.InvokeAsync(c.Method, request, c.Response, c.Timeout, func(err error) {
		timer.Stop()
		if adapts {
			p.settleTimeout.Observe(time.Since(start))
		}
		p.finishCall(c, err)
	})
	c.cancelRPC.Store(cancelRPC)
	if c.cancelled.Load() {
		cancelRPC()
	}
}

// finishCall frees the call's slot and reports its result.
func (p *Client) finishCall(c *Call, err error) {
	if c.timedOut.Load() && err != nil {
		err = rpc.Errorf(rpc.ReasonDeadline, "no answer within %s", c.Timeout)
	}
	if c.Op != twophase.Prepare {
		p.calls.free()
	}
	if err == nil {
		p.lastResponse.Store(int64(p.state.Now()))
	} else if IsUnreachable(err) && !errors.Is(err, twophase.ErrDown) { // a participant that is down is probed anyway
		p.RequestProbe()
	}
	if withdrawn := c.cancelled.Load() && !c.timedOut.Load(); err != nil && !withdrawn {
		p.NoteFailure()
	}
	c.Done(err)
	p.dispatch()
}
