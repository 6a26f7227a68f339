package coordinator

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
		req.Fence = p.settleFence()
		return req
	}

	batch.done = func(err error) {
		// Results are matched by position, so with a wrong count none of them can be trusted.
		if n := len(response.GetResults()); err == nil && n != len(calls) {
			err = fmt.Errorf("the participant returned %d results for %d decisions", n, len(calls))
		}
		for i, c := range calls {
			if err != nil {
				c.done(err)
			} else {
				c.done(readResult(response.GetResults()[i], c.response.(*pb.SettleResponse)))
			}
		}

		p.batches.free()
		p.dispatchBatches()
	}
	p.start(batch)
}

// readResult stores a result in the response of its call. It returns an error if the branch is not settled.
func readResult(r *pb.SettleApplicationsResponse_Result, response *pb.SettleResponse) error {
	if fsm.Settled(r.GetSettled()) == fsm.Unsettled {
		return fmt.Errorf("the branch is not settled yet: %s", r.GetMessage())
	}
	response.Settled, response.Message = r.GetSettled(), r.GetMessage()
	return nil
}
