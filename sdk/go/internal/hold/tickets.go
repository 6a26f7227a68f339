package hold

import (
	"slices"
	"sync"

	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// Remotes is what one request knows about the holds of other services: their tickets, and which of them it must end.
// It is safe for concurrent use, and the zero value is empty.
type Remotes struct {
	mu       sync.Mutex
	known    wire.Tickets
	returned wire.Tickets // those that its calls have returned, and that its response passes on
	toEnd    []*Remote
}

// Inherit sets the tickets that have come with the request.
func (r *Remotes) Inherit(tickets wire.Tickets) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.known = tickets
}

// Known returns the tickets for the next call.
func (r *Remotes) Known() wire.Tickets {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.known
}

// Returned returns the tickets for the response.
func (r *Remotes) Returned() wire.Tickets {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.returned
}

// SetReturned replaces the tickets for the response.
func (r *Remotes) SetReturned(tickets ...wire.Ticket) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.returned = tickets
}

// AddTickets records the tickets of a response, and returns the failure that this causes, or nil.
func (r *Remotes) AddTickets(tickets wire.Tickets) *wire.Failure {
	r.mu.Lock()
	defer r.mu.Unlock()

	r.known, r.returned = r.known.With(tickets...), r.returned.With(tickets...)
	if len(r.known) > maxTickets {
		return tooManyTickets()
	}
	return nil
}

// Add gives the request the duty to end these holds.
func (r *Remotes) Add(holds ...*Remote) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.toEnd = append(r.toEnd, holds...)
}

// Take passes that duty on.
func (r *Remotes) Take() []*Remote {
	r.mu.Lock()
	defer r.mu.Unlock()

	holds := r.toEnd
	r.toEnd = nil
	return holds
}

// CheckDone is for a caller that has prepared its holds. The application has seen the work of each ticket succeed, so
// committing without one would split the transaction.
func (r *Remotes) CheckDone() *wire.Failure {
	for _, t := range r.Known() {
		if t.State != wire.Done {
			return wire.RollbackOnly("the service "+t.Name+" has not prepared the work that it holds; "+
				"check that gateways send OPTIONS to the same service as the other methods of that URL", nil)
		}
	}
	return nil
}

// ExpectsTickets reports whether an ordinary call may return these tickets. Any others stand for work that this request
// would never prepare.
func (s *Sender) ExpectsTickets(returned, sent wire.Tickets) bool {
	return !slices.ContainsFunc(returned, func(t wire.Ticket) bool {
		before, _ := sent.Find(t.Name)
		return !s.Holding || t.State != "" || before.State != ""
	})
}
