package hold

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"

	"github.com/concordat-tx/concordat/sdk/go/internal/branch"
	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// This file matches incoming requests to the holds that this process keeps open. A hold records each call as a step.
// The response to the call carries a token called a ticket, which identifies the service, this replica (the holder) and
// the step. The run's next request presents the ticket so that it can continue in the hold's open branches. A final
// request, with end=prepare or end=drop in its header, prepares the hold or rolls it back.

// These errors ask the sender to try again. The handler has not run, and the run has not failed.
var (
	ErrElsewhere = wire.Errorf("holder-unreachable", "concordat: another replica holds the work of this transaction")
	ErrBusy      = wire.Errorf("service-busy", "concordat: this replica is stopping")
)

// A Holder tracks one service's holds in this process. It is safe for concurrent use.
type Holder struct {
	ID string // random, to distinguish this holder from other replicas and from other services with the same name

	name       string // the service's name; may be empty
	maxHolds   int    // the limit on held branches per pool; 0 disables holds, and negative selects the default
	rolledBack func(run string, callbacks []Callback)

	mu       sync.Mutex
	holds    map[*Hold]bool   // the open holds
	bySteps  map[string]*Hold // keyed by step id, including steps that were rolled back
	draining bool             // the service is shutting down, and begins no new holds
}

// NewHolder returns a service's Holder. A nil maxHolds selects the default. When steps are rolled back, the Holder
// calls rolledBack with the callbacks registered during those steps. rolledBack must not wait for the callbacks to
// finish.
func NewHolder(name string, maxHolds *int, rolledBack func(run string, callbacks []Callback)) (*Holder, error) {
	if name != "" && !wire.ValidServiceName(name) {
		return nil, fmt.Errorf("concordat: ServiceConfig.Name must be 1 to 64 characters from [A-Za-z0-9._-], got %q", name)
	}

	h := &Holder{ID: wire.Random(16), name: name, maxHolds: -1, rolledBack: rolledBack, holds: map[*Hold]bool{}, bySteps: map[string]*Hold{}}
	if maxHolds != nil {
		if h.maxHolds = *maxHolds; h.maxHolds < 0 {
			return nil, fmt.Errorf("concordat: ServiceConfig.MaxHolds must not be negative, got %d", h.maxHolds)
		}
		if h.maxHolds > 0 && name == "" {
			return nil, wire.Errorf("holds-not-supported", "concordat: this service cannot hold transactions open, because it has no name; set ServiceConfig.Name, or remove MaxHolds")
		}
	}
	return h, nil
}

// IsElsewhere reports whether a request must go to another replica.
func (h *Holder) IsElsewhere(run wire.Run) bool {
	ticket, _ := run.Tickets.Find(h.name)

	// A replica with holds disabled serves a request even if the ticket names another replica, unless the request asks
	// to end a hold.
	ignoresTickets := h.maxHolds == 0 && run.End == ""
	return ticket.Holder != "" && ticket.Holder != h.ID && !ignoresTickets
}

// find returns the hold that issued this service's ticket, or nil if that hold has ended.
func (h *Holder) find(run wire.Run) *Hold {
	ticket, _ := run.Tickets.Find(h.name)

	h.mu.Lock()
	defer h.mu.Unlock()
	// The hold must also belong to the request's run. Other services see the ticket, and could otherwise use it to read
	// or commit this run's work from another transaction.
	if found := h.bySteps[ticket.Step]; found != nil && found.run == run.Name() {
		return found
	}
	return nil
}

// Admission describes how a service must handle a request with respect to holds.
type Admission struct {
	Holding          bool         // whether the request runs in a hold; if so, its outgoing calls ask for holds too
	Tickets          wire.Tickets // the tickets to send with those calls
	SecondCallAdvice string       // why no hold was granted; reported if the run then uses a database in two calls
}

// Admit decides whether a request needs a hold. If it returns a failure, the handler must not run.
func (h *Holder) Admit(run wire.Run) (Admission, *wire.Failure) {
	ticket, _ := run.Tickets.Find(h.name)

	// To detect a chain of calls that loops back to this service, replace this service's ticket with a "busy" mark in
	// the handler's outgoing calls. A request that has looped back then arrives with that mark.
	tickets := run.Tickets.With(wire.Ticket{Name: h.name, State: wire.Busy})

	switch {
	case run.End != "": // a request to end a hold skips the checks below
	case !run.Hold:
		return Admission{}, nil
	case h.maxHolds == 0:
		return Admission{SecondCallAdvice: wire.AdviceMaxHolds}, nil
	case h.name == "":
		return Admission{}, wire.RollbackOnly("holds-not-supported", "this service cannot hold transactions open, because it has no name; set ServiceConfig.Name for concordat.NewService", nil)
	case ticket.State == wire.Busy:
		// This service called another one, which is now calling back. The first request still has the hold locked, so
		// waiting for it would deadlock. Serve this request without a hold.
		return Admission{SecondCallAdvice: wire.AdviceCallBack}, nil
	case len(tickets) > maxTickets:
		return Admission{}, tooManyTickets()
	}
	return Admission{Holding: true, Tickets: tickets}, nil
}

// Enter finds or begins the request's hold and locks it. If the hold ends during the request, cancel is called. After
// an error, the handler must not run, but the request must still call Leave if the returned hold is not nil.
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

	// Lock the hold, and undo any steps after the ticket's step, since the caller never saw them succeed.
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

// Drop handles an end=drop request by rolling back the hold.
//
// The run may continue afterwards, which creates a risk of lost updates. Suppose that a call in the hold read a
// balance, and the run later writes a new balance based on it. A strict isolation level would normally guard against a
// concurrent change, but that protection ends with the rollback.
//
// The response therefore lists the databases that the hold read at such a level, and the caller rejects later writes to
// them. If the hold has already ended, the list is no longer available, so the response reports a conflict.
func (h *Holder) Drop(run wire.Run) wire.Response {
	found := h.find(run)
	if found == nil || found.ctx.Err() != nil {
		return hasEnded().Response()
	}

	// Cancelling the hold makes Hold.supervise roll it back, along with any holds that it began in other services.
	// dropWait limits the wait for those services to the run's timeout.
	found.dropWait.Store(int64(run.Timeout))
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

// Drain refuses new holds and waits for the open ones to end. If ctx ends first, it rolls them back.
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
