package hold

// This file implements the calling side of holds. A service that keeps its branch open returns a ticket, a token that
// identifies the hold and its latest call. To end the hold, the library sends the ticket back in an OPTIONS request
// that asks the service either to prepare the work or to drop it (roll it back).
//
// The process that began a hold ends it. For example, if a handler in service A begins a hold by calling service B,
// A must send the OPTIONS request, because only A knows B's address.

import (
	"context"
	"maps"
	"net/http"
	"regexp"
	"sync"
	"time"

	"github.com/concordat-tx/concordat/sdk/go/internal/contexts"
	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

const dropTimeout = time.Second // how long to try dropping a hold before leaving it to the agents

// A Remote is a hold that a call has begun in another service.
type Remote struct {
	begunBy *Sender       // the request whose call began the hold
	ticket  wire.Ticket   // the hold's first ticket
	send    wire.SendFunc // sends OPTIONS to that call's URL
	header  http.Header   // that call's headers, which a gateway may need for routing or authentication
}

// callOnly matches the headers that describe a body, a condition, an idempotency key or a method override. They would
// be wrong in the request that ends a hold: a gateway might wait for the body, answer from its cache, or turn OPTIONS
// into the original method.
var callOnly = regexp.MustCompile(`(?i)^(content-.*|transfer-encoding|trailer|expect|(repr-)?digest|if-.*|range|.*idempotency.*|x-(http-)?method(-override)?)$`)

// NewRemote records how to reach a service that has just returned its first ticket. Pass the call's context and
// headers, and a function that sends OPTIONS to the call's URL.
func NewRemote(ctx context.Context, from *Sender, ticket wire.Ticket, headers http.Header, send wire.SendFunc) *Remote {
	h := &Remote{begunBy: from, ticket: ticket, header: headers.Clone()}
	maps.DeleteFunc(h.header, func(name string, _ []string) bool { return callOnly.MatchString(name) })

	// The client may take credentials or a route from the context of the call.
	h.send = func(later context.Context, try wire.Try) wire.Reply {
		return send(contexts.WithValues(later, ctx), try)
	}
	return h
}

// Name returns the service's name.
func (h *Remote) Name() string { return h.ticket.Name }

// Prepare asks the service to prepare its hold. The tickets must be the run's latest, because each service prepares its
// work up to the call that its ticket identifies. See Exchange.Run for the return values.
func (h *Remote) Prepare(from *Sender, tickets wire.Tickets) (wire.Reply, wire.Response, error) {
	return h.ending(from, tickets, wire.Prepare).Run(from.Ctx)
}

// ending returns the request that ends the hold. end is wire.Prepare or wire.Drop.
func (h *Remote) ending(from *Sender, tickets wire.Tickets, end string) Exchange {
	return Exchange{From: from, Send: h.send, Method: http.MethodOptions, Header: h.header, Repeatable: true, Tickets: tickets, end: end}
}

// DropAll asks services to roll back their holds, and waits for up to maxWait or dropTimeout, whichever is longer. If a
// service is unreachable, its database's agent ends the hold instead.
//
// The run may continue, and write something based on what a dropped hold read. That could lose an update, because the
// transaction that did the reading is gone. Each service therefore reports the databases that it read, and DropAll
// records them so that a later write to one of them fails (see branch.ProtectedReads).
func DropAll(holds []*Remote, maxWait time.Duration) {
	var group sync.WaitGroup
	for _, h := range holds {
		group.Go(func() {
			ctx, cancel := context.WithTimeout(context.WithoutCancel(h.begunBy.Ctx), max(maxWait, dropTimeout))
			defer cancel()

			_, response, _ := h.ending(h.begunBy, wire.Tickets{h.ticket}, wire.Drop).Run(ctx)
			switch {
			case !h.begunBy.Reads.WriteMayFollow(): // the run will not write again, so the reads do not matter
			case response.Value == wire.ReceiptList(nil) && !response.Malformed: // the service confirmed the rollback
				h.begunBy.Reads.Add(response.Reads)
			default: // the reads are unknown, so any later write could lose an update
				h.begunBy.Reads.MarkUnknown()
			}
		})
	}
	group.Wait()
}
