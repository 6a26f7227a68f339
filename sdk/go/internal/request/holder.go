package request

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"

	"github.com/concordat-tx/concordat/sdk/go/internal/header"
)

// The reasons why a service does not run a handler, although nothing has failed. The sender tries again.
var (
	ErrElsewhere = errors.New("concordat: another replica holds the work of this transaction")
	ErrBusy      = errors.New("concordat: this replica is stopping")
)

// A Holder has the holds of one service in this process. It is safe for concurrent use.
type Holder struct {
	ID string // random, so that neither a replica nor another service of the same name takes this one's tickets for its own

	name     string // may be empty
	maxHolds int    // negative for the default

	mu       sync.Mutex
	holds    map[*hold]bool
	bySteps  map[string]*hold // also by the steps that were undone
	draining bool
}

// NewHolder takes the options of a service. maxHolds is nil for the default.
func NewHolder(name string, maxHolds *int) (*Holder, error) {
	if name != "" && !header.ValidServiceName(name) {
		return nil, fmt.Errorf("concordat: ServiceConfig.Name must be 1 to 64 of [A-Za-z0-9._-], got %q", name)
	}

	h := &Holder{ID: header.Random(16), name: name, maxHolds: -1, holds: map[*hold]bool{}, bySteps: map[string]*hold{}}
	if maxHolds != nil {
		if h.maxHolds = *maxHolds; h.maxHolds < 0 {
			return nil, fmt.Errorf("concordat: ServiceConfig.MaxHolds must not be negative, got %d", h.maxHolds)
		}
		if h.maxHolds > 0 && name == "" {
			return nil, errors.New("concordat: this service cannot hold, because it has no name; set ServiceConfig.Name, or remove MaxHolds")
		}
	}
	return h, nil
}

// IsElsewhere reports whether a request must go to another replica.
func (h *Holder) IsElsewhere(run header.Run) bool {
	ticket, _ := run.Tickets.Find(h.name)
	ignoresTickets := h.maxHolds == 0 && run.End == ""
	return ticket.Holder != "" && ticket.Holder != h.ID && !ignoresTickets
}

// find returns the hold that has issued this service's ticket, or nil if it has ended.
func (h *Holder) find(run header.Run) *hold {
	ticket, _ := run.Tickets.Find(h.name)

	h.mu.Lock()
	defer h.mu.Unlock()
	// Other services see the ticket too. It must not let another transaction read or commit this one's work.
	if found := h.bySteps[ticket.Step]; found != nil && found.run == run.ID+":"+run.Run {
		return found
	}
	return nil
}

// Admit gives a request that has just started its hold, if it needs one. After an error, the handler must not run.
func (h *Holder) Admit(r *Request) error {
	run := r.config.Run
	ticket, hasTicket := run.Tickets.Find(h.name)
	tickets := run.Tickets.With(header.Ticket{Name: h.name, State: header.Busy})

	switch {
	case run.End != "": // it needs the hold of its ticket
	case !run.Hold:
		return nil
	case h.maxHolds == 0:
		r.secondCallAdvice = adviceMaxHolds
		return nil
	case h.name == "":
		return r.Fail(RollbackOnly("this service cannot hold work between calls, because it has no name; set ServiceConfig.Name for concordat.NewService", nil))
	case ticket.State == header.Busy: // the hold is waiting for this request, which must not wait for the hold
		r.secondCallAdvice = adviceCallBack
		return nil
	case len(tickets) > maxTickets:
		return r.Fail(tooManyTickets())
	}
	r.holding, r.tickets = true, tickets

	return r.inTurn(r.ctx, func() error {
		if !hasTicket && run.End == "" {
			return h.begin(r)
		}
		// Never begin a new hold in place of a lost one: the earlier calls would be missing from the commit.
		found := h.find(run)
		if found == nil {
			return r.Fail(holdHasEnded())
		}
		return found.resume(r, ticket.Step)
	})
}

func (h *Holder) begin(r *Request) error {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.draining {
		return ErrBusy
	}

	h.holds[newHold(h, r)] = true
	return nil
}

// issue returns the ticket for a new step of a hold.
func (h *Holder) issue(to *hold) header.Ticket {
	ticket := header.Ticket{Name: h.name, Holder: h.ID, Step: header.Random(16)}

	h.mu.Lock()
	defer h.mu.Unlock()
	h.bySteps[ticket.Step] = to
	return ticket
}

func (h *Holder) forget(ended *hold) {
	h.mu.Lock()
	defer h.mu.Unlock()

	delete(h.holds, ended)
	maps.DeleteFunc(h.bySteps, func(_ string, other *hold) bool { return other == ended })
}

// Drop rolls back the hold of a request with end=drop. The response has the protected reads that have ended with it.
// Those of a hold that has ended earlier are unknown, which is a conflict.
func (h *Holder) Drop(run header.Run) header.Response {
	found := h.find(run)
	if found == nil || found.ctx.Err() != nil {
		return holdHasEnded().response()
	}

	found.dropPatience.Store(int64(run.Timeout))
	found.cancel()
	<-found.ended

	response := header.Response{Value: header.ReceiptList(nil)}
	for _, r := range found.served {
		if r.readsUnknown.Load() {
			return unknownReads().response()
		}
		response.Reads = union(response.Reads, r.Summary().Reads)
	}
	return response
}

// Drain begins no more holds, and waits for the present ones. If ctx ends first, it rolls them back.
func (h *Holder) Drain(ctx context.Context) (err error) {
	h.mu.Lock()
	h.draining = true
	holds := slices.Collect(maps.Keys(h.holds))
	h.mu.Unlock()

	for _, open := range holds {
		select {
		case <-open.ended:
		case <-ctx.Done():
			open.cancel()
			err = ctx.Err()
		}
	}
	for _, open := range holds {
		<-open.ended
	}
	return err
}
