package sdk

import (
	"net/http"
	"slices"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
	"github.com/concordat-tx/concordat/test/support/seed"
)

// plan is one transaction of TestAllOrNothing, and what its callers have reported.
//
// A plan is a random tree of requests: the transaction's function calls services, which may call others. Each request
// inserts uniquely named entries into a ledger table. Afterwards the test expects all of the entries, or none.
//
// The exception is an optional call, whose failure the sender catches. To record whether it succeeded, the sender writes
// a witness entry after it:
//
//	write t.1
//	call A { write t.2 }
//	try { call B { write t.4 }; write t.3 }
//
// If this commits, t.1 and t.2 must exist, and t.4 must exist exactly if its witness t.3 does.
type plan struct {
	name    string
	id      string // if it is chosen
	members []*member

	hold        bool // it has the option hold, and so may call a service several times
	independent bool // its services declare their calls independent, and so may share a database
	diamond     bool // the function calls two services, and both call a third. They are the first three members

	// users has the databases in use, each with the service that may use it again, or nil.
	users map[*Database]*member
	// senders has the origin of each call to a service that is not optional. nil is the transaction's function.
	senders map[*member][]*member

	entries []entry
	traits  map[string]bool // the features that the work outside optional calls covers
	reports []Response      // Message is nil if the caller has not answered
}

func newPlan(members []*member) *plan {
	members = slices.Clone(members)
	seed.Rand.Shuffle(len(members), func(i, j int) { members[i], members[j] = members[j], members[i] })

	hold := oneIn(2)
	return &plan{
		name: Unique("t"), members: members, hold: hold, independent: !hold && oneIn(6), diamond: hold && len(members) >= 3 && oneIn(2),
		users: map[*Database]*member{}, senders: map[*member][]*member{}, traits: map[string]bool{},
	}
}

// entry is a row of the ledger.
type entry struct {
	name      string
	witness   string // of the innermost optional call around it, or empty
	isWitness bool
	hot       hotRow // to which it also adds 1, if any
}

type hotRow struct {
	*Database
	row int64
}

func (p *plan) newName() string { return Unique(p.name + ".") }

// position is the place of a request in the tree.
type position struct {
	path    []*member // from the transaction's caller to the member that handles the request
	witness string    // of the innermost optional call on the path, or empty
}

func (at position) handler() *member { return at.path[len(at.path)-1] }
func (at position) inService() bool  { return len(at.path) > 1 }
func (at position) isRequired() bool { return at.witness == "" }

func (p *plan) write(pool string, e entry) Step {
	p.entries = append(p.entries, e)
	return Exec(pool, "INSERT INTO ledger VALUES ('"+e.name+"')")
}

// free returns the pools of m that a request may use without being a second call.
func (p *plan) free(m *member) []string {
	return slices.DeleteFunc([]string{"a", "b"}, func(pool string) bool {
		user, used := p.users[m.databases[pool]]
		return used && user != m
	})
}

// request returns the steps of a request, including those of the requests that it sends.
func (p *plan) request(at position) []Step {
	steps, pools := p.writes(at)
	calls, optional := p.calls(at, pools)

	// Optional calls come last and in sequence, because their witnesses need a branch that has already begun.
	switch {
	case len(calls) > 1 && !optional && oneIn(2):
		steps = append(steps, Parallel(calls...).With("cancel", oneIn(2)))
	case !optional && oneIn(2):
		steps = append(calls, steps...)
	default:
		steps = append(steps, calls...)
	}

	if at.inService() && p.independent {
		steps = append([]Step{Op("independent")}, steps...)
	}
	if oneIn(30) {
		steps = append(steps, Fail(http.StatusInternalServerError))
	}
	return steps
}

// writes returns a request's own work, and the pools that it uses.
func (p *plan) writes(at position) (steps []Step, pools []string) {
	m := at.handler()
	inService := at.inService()

	// A diamond needs three of the four databases, so its requests take as few as they can.
	if !inService && (p.diamond || oneIn(3)) {
		return nil, nil
	}
	pools = p.free(m)
	if len(pools) > 1 && (p.diamond || !oneIn(4)) {
		pools = []string{pick(pools)}
	}

	for _, pool := range pools {
		d := m.databases[pool]
		switch {
		case inService && p.hold: // a later call to the same service continues the branch
			p.users[d] = m
		case inService && p.independent: // the database stays free for other calls
		default:
			p.users[d] = nil
		}

		if at.isRequired() {
			p.traits["at "+d.Participants[0]] = true
		}
		e := entry{name: p.newName(), witness: at.witness}
		if oneIn(6) && !p.independent {
			e.hot = hotRow{d, 1 + seed.Rand.Int64N(hotRows)}
			steps = append(steps, Begin(pool, Add(pool, e.hot.row, 1), p.write(pool, e)))
		} else {
			steps = append(steps, p.write(pool, e))
		}
	}
	return steps, pools
}

// callees returns the services that a request calls. The transaction's function has depth 0.
func (p *plan) callees(depth int) []*member {
	first, second := pick(p.members), pick(p.members)
	switch {
	case depth == 2:
		return nil
	case p.diamond && depth == 0:
		return p.members[:2]
	case p.diamond:
		return p.members[2:3]
	case depth == 1:
		return pick([][]*member{{}, {first}})
	case p.hold:
		return pick([][]*member{{first, first}, {first, first, first}, {first, second, first}})
	}
	return pick([][]*member{{}, {first}, {first, second}, {first, second}})
}

// calls returns the calls of a request that has written through pools, and whether it catches the failure of any.
func (p *plan) calls(at position, pools []string) (calls []Step, optional bool) {
	for _, callee := range p.callees(len(at.path) - 1) {
		callsBackIntoHold := p.hold && slices.Contains(at.path[1:], callee)
		if callsBackIntoHold || len(p.free(callee)) == 0 {
			continue
		}

		// Without the header, the route /required refuses the call. Another route would commit it alone.
		url := callee.front + "/required"
		onward := position{path: append(slices.Clip(at.path), callee), witness: at.witness}
		if len(pools) > 0 && oneIn(3) {
			// The witness is in a branch that has begun, so it cannot fail unless the whole request does.
			e := entry{name: p.newName(), witness: at.witness, isWitness: true}
			onward.witness = e.name
			call := Call(url, p.request(onward)...)
			calls = append(calls, Try(call, p.write(pools[0], e)))
			optional = true
			continue
		}

		if at.isRequired() {
			p.noteCall(at, callee)
		}
		calls = append(calls, Call(url, p.request(onward)...))
	}
	return calls, optional
}

// noteCall adds the traits of a call that is not optional.
func (p *plan) noteCall(at position, callee *member) {
	p.traits["through a service in "+callee.language] = true
	if p.independent {
		p.traits["with independent calls"] = true
	}

	var sender *member
	if at.inService() {
		sender = at.handler()
		p.traits["with a nested call"] = true
	}
	if !p.hold {
		return
	}

	for _, earlier := range p.senders[callee] {
		p.traits["with repeated calls to "+callee.language] = true
		if sender != nil && earlier != nil && earlier != sender {
			p.traits["with a diamond"] = true
		}
	}
	p.senders[callee] = append(p.senders[callee], sender)
}
