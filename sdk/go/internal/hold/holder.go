package hold

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"

	"github.com/concordat-tx/concordat/sdk/go/internal/branch"
	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// The reasons why a service does not run a handler, although nothing has failed. The sender tries again.
var (
	ErrElsewhere = errors.New("concordat: another replica holds the work of this transaction")
	ErrBusy      = errors.New("concordat: this replica is stopping")
)

// A Holder has the holds of one service in this process. It is safe for concurrent use.
type Holder struct {
	ID string // random, so that neither a replica nor another service of the same name takes this one's tickets for its own

	name       string // may be empty
	maxHolds   int    // negative for the default
	rolledBack func(run string, callbacks []Callback)

	mu       sync.Mutex
	holds    map[*Hold]bool
	bySteps  map[string]*Hold // also by the steps that were undone
	draining bool
}

// NewHolder takes the options of a service. maxHolds is nil for the default. rolledBack gets the callbacks of steps that
// are undone, and must not wait for them.
func NewHolder(name string, maxHolds *int, rolledBack func(run string, callbacks []Callback)) (*Holder, error) {
	if name != "" && !wire.ValidServiceName(name) {
		return nil, fmt.Errorf("concordat: ServiceConfig.Name must be 1 to 64 of [A-Za-z0-9._-], got %q", name)
	}

	h := &Holder{ID: wire.Random(16), name: name, maxHolds: -1, rolledBack: rolledBack, holds: map[*Hold]bool{}, bySteps: map[string]*Hold{}}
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
func (h *Holder) IsElsewhere(run wire.Run) bool {
	ticket, _ := run.Tickets.Find(h.name)
	ignoresTickets := h.maxHolds == 0 && run.End == ""
	return ticket.Holder != "" && ticket.Holder != h.ID && !ignoresTickets
}

// find returns the hold that has issued this service's ticket, or nil if it has ended.
func (h *Holder) find(run wire.Run) *Hold {
	ticket, _ := run.Tickets.Find(h.name)

	h.mu.Lock()
	defer h.mu.Unlock()
	// Other services see the ticket too. It must not let another transaction read or commit this one's work.
	if found := h.bySteps[ticket.Step]; found != nil && found.run == run.Name() {
		return found
	}
	return nil
}

// Admission says how a service treats a request.
type Admission struct {
	Holding          bool         // the request needs a hold, which Enter gives it, and its calls ask other services to hold
	Tickets          wire.Tickets // for those calls
	SecondCallAdvice string       // if it was asked to hold and does not; otherwise empty
}

// Admit decides whether a request needs a hold. After a failure, the handler must not run.
func (h *Holder) Admit(run wire.Run) (Admission, *wire.Failure) {
	ticket, _ := run.Tickets.Find(h.name)
	tickets := run.Tickets.With(wire.Ticket{Name: h.name, State: wire.Busy})

	switch {
	case run.End != "": // it needs the hold of its ticket
	case !run.Hold:
		return Admission{}, nil
	case h.maxHolds == 0:
		return Admission{SecondCallAdvice: wire.AdviceMaxHolds}, nil
	case h.name == "":
		return Admission{}, wire.RollbackOnly("this service cannot hold, because it has no name; set ServiceConfig.Name for concordat.NewService", nil)
	case ticket.State == wire.Busy: // the hold is waiting for this request, which must not wait for the hold
		return Admission{SecondCallAdvice: wire.AdviceCallBack}, nil
	case len(tickets) > maxTickets:
		return Admission{}, tooManyTickets()
	}
	return Admission{Holding: true, Tickets: tickets}, nil
}

// Enter gives a request its hold, with the turn. cancel ends the request if the hold ends first.
// After an error the handler must not run, but the request must still leave a hold that is not nil.
func (h *Holder) Enter(run wire.Run, scope *branch.Scope, cancel func()) (*Hold, error) {
	ticket, hasTicket := run.Tickets.Find(h.name)
	if !hasTicket && run.End == "" {
		return h.begin(scope, cancel)
	}

	// Never begin a new hold in place of a lost one: the earlier calls would be missing from the commit.
	found := h.find(run)
	if found == nil {
		return nil, scope.Failures.Fail(hasEnded())
	}
	if err := found.resume(scope, cancel, ticket.Step); err != nil {
		return nil, err
	}

	if len(found.steps) == maxSteps && run.End == "" {
		return found, scope.Failures.Fail(tooManySteps())
	}
	return found, nil
}

func (h *Holder) begin(scope *branch.Scope, cancel func()) (*Hold, error) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.draining {
		return nil, ErrBusy
	}

	begun := newHold(h, scope, cancel)
	h.holds[begun] = true
	return begun, nil
}

// issue returns the ticket for a new step of a hold.
func (h *Holder) issue(to *Hold) wire.Ticket {
	ticket := wire.Ticket{Name: h.name, Holder: h.ID, Step: wire.Random(16)}

	h.mu.Lock()
	defer h.mu.Unlock()
	h.bySteps[ticket.Step] = to
	return ticket
}

func (h *Holder) forget(ended *Hold) {
	h.mu.Lock()
	defer h.mu.Unlock()

	delete(h.holds, ended)
	maps.DeleteFunc(h.bySteps, func(_ string, other *Hold) bool { return other == ended })
}

// Drop rolls back the hold of a request with end=drop. The response has the protected reads that have ended with it.
// Those of a hold that has ended earlier are unknown, which is a conflict.
func (h *Holder) Drop(run wire.Run) wire.Response {
	found := h.find(run)
	if found == nil || found.ctx.Err() != nil {
		return hasEnded().Response()
	}

	found.dropPatience.Store(int64(run.Timeout))
	found.cancel()
	<-found.ended

	response := wire.Response{Value: wire.ReceiptList(nil)}
	for _, reads := range found.reads {
		if f := reads.Failure(); f != nil {
			return f.Response()
		}
		response.Reads = wire.Union(response.Reads, reads.Participants())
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
