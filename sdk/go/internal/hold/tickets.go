package hold

import (
	"slices"
	"sync"

	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// A service that keeps its branch open between calls returns a ticket, a token that identifies the hold and its latest
// call. The next call may come from any other service in the run, so tickets travel in both directions: a request sends
// all the tickets it knows with each call, and passes new tickets back in its own response. Once a hold is prepared,
// its ticket is marked as done.

// Remotes is a request's view of the holds in other services: their tickets, and the holds that this request must end.
// It is safe for concurrent use, and the zero value is ready to use.
type Remotes struct {
	mu       sync.Mutex
	known    wire.Tickets // the latest ticket of every service, to send with the next call
	returned wire.Tickets // tickets from this request's calls, to forward in its response
	toEnd    []*Remote    // the holds that this request began, and must therefore prepare or roll back
}

// Inherit sets the tickets that arrived with the request.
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

// AddTickets records the tickets from a response. It returns a failure if the run now has too many holds.
func (r *Remotes) AddTickets(tickets wire.Tickets) *wire.Failure {
	r.mu.Lock()
	defer r.mu.Unlock()

	r.known = r.known.With(tickets...)
	r.returned = r.returned.With(tickets...)
	if len(r.known) > maxTickets {
		return tooManyTickets()
	}
	return nil
}

// Add makes the request responsible for ending these holds.
func (r *Remotes) Add(holds ...*Remote) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.toEnd = append(r.toEnd, holds...)
}

// Take removes and returns the holds that the request must end.
func (r *Remotes) Take() []*Remote {
	r.mu.Lock()
	defer r.mu.Unlock()

	holds := r.toEnd
	r.toEnd = nil
	return holds
}

// CheckDone verifies, in the caller, that every hold has been prepared. The application saw the calls in each hold
// succeed, so committing without their work would break atomicity.
func (r *Remotes) CheckDone() *wire.Failure {
	for _, t := range r.Known() {
		if t.State != wire.Done {
			return wire.RollbackOnly("hold-not-prepared", "the service "+t.Name+" did not prepare the work that it holds; check that gateways send "+
				"OPTIONS to the same service as the other methods of that URL", nil)
		}
	}
	return nil
}

// ExpectsTickets checks the tickets in the response to one of the application's calls against the tickets that were
// sent with the call. An unexpected ticket stands for work that this request would never ask the service to prepare.
// ExpectsTickets returns false if the response contains tickets and any of the following is true:
//
//   - The call did not ask for a hold at all.
//   - A returned ticket carries a state instead of identifying a call. The states are "done", for a hold that is
//     already prepared, and "busy", for a service that is waiting further up the chain of calls.
//   - A returned ticket comes from a service that was already in one of those states.
func (s *Sender) ExpectsTickets(returned, sent wire.Tickets) bool {
	return !slices.ContainsFunc(returned, func(t wire.Ticket) bool {
		before, _ := sent.Find(t.Name)
		return !s.Holding || t.State != "" || before.State != ""
	})
}
