package request

import (
	"context"
	"errors"
	"net/http"

	"github.com/concordat-tx/concordat/sdk/go/internal/hold"
	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// If the run uses WithHold, a called service keeps its branch open and returns a ticket (a token that identifies the
// hold) instead of a receipt. Before the run can commit, each hold must be prepared with one more request, sent as
// OPTIONS to the URL of the first call. The same process sends both requests: if A calls B and B calls C, A
// sends it to B, and B sends it to C.

// noteNewHold checks whether a call began a new hold in the service that it reached. If so, it saves the call's address
// and headers for the request that will end the hold.
//
// The first ticket in a response belongs to the responding service. The hold is new if this request does not yet have a
// ticket from that service.
func (cs *Calls) noteNewHold(ctx context.Context, c Call, returned wire.Tickets) {
	if len(returned) == 0 {
		return
	}
	if _, known := cs.remotes.Known().Find(returned[0].Name); known {
		return
	}

	begun := hold.NewRemote(ctx, &cs.sender, returned[0], c.Header, c.EndHold)

	// If the request ended before this response arrived, it will never prepare the hold, so roll the hold back.
	if !cs.turns.UnlessEnded(func() { cs.remotes.Add(begun) }) {
		go hold.DropAll([]*hold.Remote{begun}, 0)
	}
}

// prepareRemoteHolds prepares the holds that this request began, and collects their receipts.
//
// If a hold fails to prepare, that hold and the remaining ones are rolled back.
func (cs *Calls) prepareRemoteHolds() error {
	holds := cs.remotes.Take()
	for i, h := range holds {
		if err := cs.prepareRemote(h); err != nil {
			hold.DropAll(holds[i:], 0)
			return err
		}
	}

	// Only the caller can verify that every hold in the run is prepared. A service cannot, because some of its tickets
	// identify holds that other requests began and may not have prepared yet.
	if cs.inService {
		return nil
	}
	if f := cs.remotes.CheckDone(); f != nil {
		return cs.sender.Failures.Fail(f)
	}
	return nil
}

// prepareRemote asks one service to prepare its hold, and records the receipts. Any other result fails the run, because
// the application has already seen the hold's calls succeed.
func (cs *Calls) prepareRemote(h *hold.Remote) error {
	reply, response, err := h.Prepare(&cs.sender, cs.remotes.Known())
	result, failure := cs.readResponse(reply, response)
	unsigned := response.Value == ""

	switch {
	case errors.As(err, &failure): // the library gave up resending the request
	case cs.sender.Ctx.Err() != nil:
		return cs.sender.Ctx.Err()
	case !unsigned && failure != nil: // the service's signed header reports a failure or is malformed
	case reply.Status == 0, reply.Status >= http.StatusInternalServerError:
		failure = wire.HoldLost("hold-lost", "the service "+h.Name()+" did not respond to the prepare request", nil)
	case unsigned, !wire.Succeeded(reply.Status):
		failure = wire.RollbackOnly("hold-not-prepared", "the prepare request did not reach the library in the service "+h.Name()+". A "+
			"gateway, a router, or a CORS or authentication handler around the middleware responded instead. Configure it to "+
			"forward OPTIONS requests with the Concordat-Transaction header", nil)
	case cs.sender.Serializable && !response.Serializable:
		failure = wire.RollbackOnly("not-serializable", "the service "+h.Name()+" prepared its work without confirming that it is serializable; upgrade its library", nil)
	default:
		// The hold is prepared. Its read-only branches have ended, so a later write based on their reads could lose an
		// update. Record their databases, so that such a write can be rejected.
		cs.sender.Reads.Add(response.Reads)
		failure = cs.addResult(result, &effect{})
	}

	if failure != nil {
		return cs.fail(failure, reply, response.Reason)
	}
	return nil
}
