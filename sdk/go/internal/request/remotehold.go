package request

// This is the sender's side of held branches. The request whose call has begun a hold also ends it, because only that
// request knows an address of the service.

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"regexp"
	"slices"
	"sync"
	"time"

	"github.com/concordat-tx/concordat/sdk/go/internal/header"
)

const (
	maxTickets  = 32
	dropTimeout = time.Second // after which a hold is left to the agents
)

func tooManyTickets() *Failure {
	return RollbackOnly(fmt.Sprintf("more than %d services would hold work for this transaction; split it", maxTickets), nil)
}

// A remoteHold is a hold that a call has begun in another service.
type remoteHold struct {
	begunBy *Request
	ticket  header.Ticket // its first
	send    SendFunc
	header  http.Header
}

// AskedToHold reports whether the request's run has the option hold, as far as this process knows.
func (r *Request) AskedToHold() bool { return r.config.Run.Hold }

func (r *Request) currentTickets() header.Tickets {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.tickets
}

// expectsTickets reports whether an ordinary call may return these tickets. Any others stand for work that this request
// would never prepare.
func (r *Request) expectsTickets(returned, sent header.Tickets) bool {
	return !slices.ContainsFunc(returned, func(t header.Ticket) bool {
		before, _ := sent.Find(t.Name)
		return !r.holding || t.State != "" || before.State != ""
	})
}

// callOnly matches the headers that describe a body, a condition or an idempotency key. They would be wrong in the request
// that ends a hold: a gateway might wait for the body, or answer from its cache.
var callOnly = regexp.MustCompile(`(?i)^(content-.*|transfer-encoding|trailer|expect|(repr-)?digest|if-.*|range|.*idempotency.*)$`)

// noteNewHold remembers how to reach the service if the call has begun a hold there. A service lists its own ticket first.
func (r *Request) noteNewHold(callCtx context.Context, c Call, returned header.Tickets) {
	if len(returned) == 0 {
		return
	}
	if _, known := r.currentTickets().Find(returned[0].Name); known {
		return
	}

	h := &remoteHold{begunBy: r, ticket: returned[0], header: c.Header.Clone()}
	maps.DeleteFunc(h.header, func(name string, _ []string) bool { return callOnly.MatchString(name) })
	// The client may take credentials or a route from the context of the call.
	h.send = func(ctx context.Context, try Try) Reply { return c.EndHold(withValues{ctx, callCtx}, try) }

	r.mu.Lock()
	defer r.mu.Unlock()
	if r.ended { // the response has come too late for the rollback
		go dropAll([]*remoteHold{h}, 0)
	} else {
		r.remoteHolds = append(r.remoteHolds, h)
	}
}

// takeRemoteHolds passes on the duty to end the holds that the request has begun.
func (r *Request) takeRemoteHolds() []*remoteHold {
	r.mu.Lock()
	defer r.mu.Unlock()

	holds := r.remoteHolds
	r.remoteHolds = nil
	return holds
}

// prepareRemoteHolds exchanges tickets for receipts.
func (r *Request) prepareRemoteHolds() error {
	holds := r.takeRemoteHolds()
	for i, h := range holds {
		if err := r.prepareRemote(h); err != nil {
			dropAll(holds[i:], 0)
			return err
		}
	}
	if r.inService() { // its other tickets belong to holds that other requests have begun
		return nil
	}

	// The application has seen the work of each ticket succeed. Committing without one would split the transaction.
	for _, t := range r.currentTickets() {
		if t.State != header.Done {
			return r.Fail(RollbackOnly("the service "+t.Name+" has not prepared the work that it holds; "+
				"check that gateways send OPTIONS to the same service as the other methods of that URL", nil))
		}
	}
	return nil
}

func (r *Request) prepareRemote(h *remoteHold) error {
	reply, response, err := exchange{from: r, send: h.send, method: http.MethodOptions, header: h.header, repeatable: true, tickets: r.currentTickets(), end: header.Prepare}.run(r.ctx)
	result, failure := r.readResponse(reply, response)
	unsigned := response.Value == ""

	switch {
	case errors.As(err, &failure):
	case r.ctx.Err() != nil:
		return r.ctx.Err()
	case !unsigned && failure != nil:
	case reply.Status == 0, reply.Status >= http.StatusInternalServerError:
		failure = lostHold("the service "+h.ticket.Name+" has not answered the request to prepare its work", nil)
	case unsigned, !succeeded(reply.Status):
		failure = RollbackOnly("the request to prepare has not reached the library in the service "+h.ticket.Name+". Gateways and routers must pass OPTIONS, "+
			"and the library's middleware must come before authentication and CORS", nil)
	default:
		r.addReads(response.Reads)
		failure = r.addResult(result, &effect{})
	}

	if failure != nil {
		return r.Fail(r.describe(failure, reply, response.Reason))
	}
	return nil
}

// dropAll asks services to roll back their holds. It waits for the longer of patience and dropTimeout, and the agents
// end what it cannot reach. The request that has begun a hold learns of its protected reads.
func dropAll(holds []*remoteHold, patience time.Duration) {
	var group sync.WaitGroup
	for _, h := range holds {
		group.Add(1)
		go func() {
			defer group.Done()
			ctx, cancel := context.WithTimeout(context.WithoutCancel(h.begunBy.ctx), max(patience, dropTimeout))
			defer cancel()

			_, response, _ := exchange{from: h.begunBy, send: h.send, method: http.MethodOptions, header: h.header, repeatable: true, tickets: header.Tickets{h.ticket}, end: header.Drop}.run(ctx)
			switch {
			case !h.begunBy.writeMayFollow():
			case response.Value == header.ReceiptList(nil) && !response.Malformed:
				h.begunBy.addReads(response.Reads)
			default:
				h.begunBy.readsUnknown.Store(true)
			}
		}()
	}
	group.Wait()
}
