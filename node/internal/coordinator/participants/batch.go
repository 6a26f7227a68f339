package participants

import (
	"context"
	"fmt"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/node/internal/twophase"
	"github.com/concordat-tx/concordat/rpc/pb"
)

const (
	// maxBatch limits the decisions of one SettleApplications, so that an agent can apply them within CallTimeout.
	maxBatch = 256
	// MaxBatches limits the batches of either kind in flight to one participant. Decisions that arrive meanwhile share the
	// next one, so batches grow with the load.
	MaxBatches = 4
	// ownDelay is how long a caller has to settle its own branches before their agents get the decisions (A5).
	// Decisions made within one ownWindow are sent together. With a shorter delay, agents would race busy callers for
	// the same branches, which adds load on the database.
	ownDelay, ownWindow = 200 * time.Millisecond, 200 * time.Millisecond
)

// delayedCalls collects the decisions of callers' own branches.
type delayedCalls struct {
	mu    sync.Mutex // guards the fields below, and every slice that calls has pointed to
	calls *[]*Call
	until time.Duration // when the window of calls ends
}

// batch queues a call that has a decision.
func (p *Client) batch(c *Call) {
	if !c.Own {
		p.batches.add(c)
		p.dispatchBatches()
		return
	}

	d := &p.delayed
	d.mu.Lock()
	defer d.mu.Unlock()
	if now := p.state.Now(); now > d.until {
		calls := new([]*Call)
		d.calls = calls
		d.until = now + ownWindow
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

func (p *Client) dispatchBatches() { p.batches.dispatch(MaxBatches, maxBatch, p.sendBatch) }

// sendBatch sends the decisions of calls in one message, and gives each call its result.
func (p *Client) sendBatch(all []*Call) {
	var calls []*Call
	req := &pb.SettleApplicationsRequest{}
	response := &pb.SettleApplicationsResponse{}
	for _, c := range all {
		if c.cancelled.Load() { // an operator has given up the branch
			c.Done(context.Canceled)
			continue
		}
		calls = append(calls, c)
		req.Decisions = append(req.Decisions, c.Decision)
	}

	batch := &Call{Op: twophase.Commit, Timeout: p.owner.CallTimeout, Response: response, Method: pb.Participant_SettleApplications_FullMethodName}
	batch.Request = func() proto.Message {
		req.Fence = p.SettleFence()
		return req
	}

	batch.Done = func(err error) {
		// Results are matched by position, so with a wrong count none of them can be trusted.
		if n := len(response.GetResults()); err == nil && n != len(calls) {
			err = fmt.Errorf("the participant returned %d results for %d decisions", n, len(calls))
		}
		for i, c := range calls {
			if err != nil {
				c.Done(err)
			} else {
				c.Done(readResult(response.GetResults()[i], c.Response.(*pb.SettleResponse)))
			}
		}

		p.batches.free()
		p.dispatchBatches()
	}
	p.Start(batch)
}

// readResult stores a result in the response of its call. It returns an error if the branch is not settled.
func readResult(r *pb.SettleApplicationsResponse_Result, response *pb.SettleResponse) error {
	if fsm.Settled(r.GetSettled()) == fsm.Unsettled {
		return fmt.Errorf("the branch is not settled yet: %s", r.GetMessage())
	}
	response.Settled = r.GetSettled()
	response.Message = r.GetMessage()
	return nil
}

// maxReleasing limits the rollbacks of released branches that wait for one participant. Each identity gets a share.
// The agent finds the other branches by itself.
const maxReleasing = 1024

// RollBackReleased sends the rollback of a branch that a caller has released, once. It does nothing if too many of that
// caller's rollbacks are waiting.
func (p *Client) RollBackReleased(caller string, d *pb.ApplicationDecision) {
	if p.releasing.Take(caller, 1) == nil {
		p.Start(&Call{Decision: d, Response: &pb.SettleResponse{}, Done: func(error) { p.releasing.Add(caller, -1) }})
	}
}
