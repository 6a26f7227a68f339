package request

import (
	"context"
	"errors"
	"net/http"

	"github.com/concordat-tx/concordat/sdk/go/internal/hold"
	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// If the run uses WithHold, a called service keeps its branch open and returns a ticket, a token that identifies the
// hold, instead of a receipt. Before the run can commit, each hold must be prepared with one more request, sent as
// OPTIONS to the URL of the first call. The request that made that first call is responsible for sending it.

// noteNewHold records how to reach the service if the call began a hold there. A service lists its own ticket first.
func (cs *Calls) noteNewHold(ctx context.Context, c Call, returned wire.Tickets) {
	if len(returned) == 0 {
		return
	}
	if _, known := cs.remotes.Known().Find(returned[0].Name); known {
		return
	}

	begun := hold.NewRemote(ctx, &cs.sender, returned[0], c.Header, c.EndHold)
	if !cs.turns.UnlessEnded(func() { cs.remotes.Add(begun) }) { // the request ended before this response arrived
		go hold.DropAll([]*hold.Remote{begun}, 0)
	}
}

// prepareRemoteHolds prepares the holds that this request began, and collects their receipts.
func (cs *Calls) prepareRemoteHolds() error {
	holds := cs.remotes.Take()
	for i, h := range holds {
		if err := cs.prepareRemote(h); err != nil {
			hold.DropAll(holds[i:], 0)
			return err
		}
	}

	if cs.inService { // a service's remaining tickets belong to holds that other requests must end
		return nil
	}
	if f := cs.remotes.CheckDone(); f != nil {
		return cs.sender.Failures.Fail(f)
	}
	return nil
}

func (cs *Calls) prepareRemote(h *hold.Remote) error {
	reply, response, err := h.Prepare(&cs.sender, cs.remotes.Known())
	result, failure := cs.readResponse(reply, response)
	unsigned := response.Value == ""

	switch {
	case errors.As(err, &failure):
	case cs.sender.Ctx.Err() != nil:
		return cs.sender.Ctx.Err()
	case !unsigned && failure != nil:
	case reply.Status == 0, reply.Status >= http.StatusInternalServerError:
		failure = wire.HoldLost("the service "+h.Name()+" has not answered the request to prepare its work", nil)
	case unsigned, !wire.Succeeded(reply.Status):
		failure = wire.RollbackOnly("the request to prepare has not reached the library in the service "+h.Name()+". "+
			"A gateway, a router, or a CORS or authentication handler around the middleware has answered it; "+
			"let that pass OPTIONS requests with the header Concordat-Transaction", nil)
	case cs.sender.Serializable && !response.Serializable:
		failure = wire.RollbackOnly("the service "+h.Name()+" has prepared its work without confirming that it is serializable; upgrade its library", nil)
	default:
		cs.sender.Reads.Add(response.Reads)
		failure = cs.addResult(result, &effect{})
	}

	if failure != nil {
		return cs.fail(failure, reply, response.Reason)
	}
	return nil
}
