package wire

import (
	"slices"
	"strings"
)

// A service that holds its branch open between calls has no receipt to return yet. It returns a ticket instead, written
// as SERVICE@HOLDER.STEP, where the holder identifies the replica and the step identifies the call. The caller sends
// the ticket with later requests. The ticket tells a replica whether it owns the hold, and which call the caller last
// saw succeed.

// The states that a ticket can carry instead of a step. When service A calls service B, A marks its own ticket as Busy.
// If B then calls A, the mark stops that request from waiting for A's hold, which would deadlock.
const (
	Busy = "busy" // the service is waiting for the call that carries this ticket
	Done = "done" // the service has prepared its hold
)

// A Ticket represents the work that a service holds open, up to and including one call. Step identifies that call, and
// Holder identifies the replica that served it.
type Ticket struct {
	Name         string // the service's name
	Holder, Step string // empty if State is set
	State        string // Busy, Done or empty
}

// ValidServiceName reports whether name may appear in a ticket.
func ValidServiceName(name string) bool { return valid(name, 1, 64, "._-") }

func (t Ticket) String() string {
	if t.State != "" {
		return t.Name + "@" + t.State
	}
	return t.Name + "@" + t.Holder + "." + t.Step
}

func parseTicket(text string) (Ticket, bool) {
	name, rest, _ := strings.Cut(text, "@")
	if rest == Busy || rest == Done {
		return Ticket{Name: name, State: rest}, ValidServiceName(name)
	}

	holder, step, _ := strings.Cut(rest, ".")
	return Ticket{Name: name, Holder: holder, Step: step}, ValidServiceName(name) && valid(holder, 16, 16, "") && valid(step, 16, 16, "")
}

// Tickets contains at most one ticket per service. It is never modified in place, so it is safe to share.
type Tickets []Ticket

func (ts Tickets) index(name string) int {
	return slices.IndexFunc(ts, func(t Ticket) bool { return t.Name == name })
}

// Find returns the ticket of a service.
func (ts Tickets) Find(name string) (Ticket, bool) {
	if i := ts.index(name); i >= 0 {
		return ts[i], true
	}
	return Ticket{}, false
}

// With returns a copy that includes the newer tickets, replacing any older tickets from the same services.
func (ts Tickets) With(newer ...Ticket) Tickets {
	ts = slices.Clone(ts)
	for _, t := range newer {
		if i := ts.index(t.Name); i >= 0 {
			ts[i] = t
		} else {
			ts = append(ts, t)
		}
	}
	return ts
}

func (ts Tickets) String() string {
	texts := make([]string, len(ts))
	for i, t := range ts {
		texts[i] = t.String()
	}
	return strings.Join(texts, "+")
}

// tickets parses a header's hold parameter. ok is false if a ticket is malformed or a service appears twice.
func (p parameters) tickets() (ts Tickets, ok bool) {
	texts, ok := p.list("hold")
	for _, text := range texts {
		t, wellFormed := parseTicket(text)
		if !wellFormed || ts.index(t.Name) >= 0 {
			return nil, false
		}
		ts = append(ts, t)
	}
	return ts, ok
}
