package sdk

import (
	"net/http"
	"slices"

	"github.com/concordat-tx/concordat/test/support/seed"
)

// plan is one transaction of TestAllOrNothing, and what its callers have reported.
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
	traits  map[string]bool // of the work that is not optional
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

// entry is a piece of work.
type entry struct {
	name string
	// If a request catches the failure of a call, it writes a witness after the call has succeeded. The work of that
	// call must be applied exactly if the witness is.
	witness  string
	optional bool   // it is itself a witness
	hot      hotRow // to which it also adds 1, if any
}

type hotRow struct {
	*Database
	row int64
}

func (p *plan) newName() string { return Unique(p.name + ".") }

func (p *plan) has(trait, witness string) {
	if witness == "" {
		p.traits[trait] = true
	}
}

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

// request returns the steps of the last member of path, which leads from the transaction's caller through services.
func (p *plan) request(path []*member, witness string) []Step {
	inService := len(path) > 1
	steps, pools := p.writes(path[len(path)-1], inService, witness)
	calls, optional := p.calls(path, pools, witness)

	switch {
	case len(calls) > 1 && !optional && oneIn(2):
		steps = append(steps, Parallel(calls...).With("cancel", oneIn(2)))
	case !optional && oneIn(2):
		steps = append(calls, steps...)
	default:
		steps = append(steps, calls...)
	}

	if inService && p.independent {
		steps = append([]Step{Op("independent")}, steps...)
	}
	if oneIn(30) {
		steps = append(steps, Fail(http.StatusInternalServerError))
	}
	return steps
}

// writes returns a request's own work, and the pools that it uses.
func (p *plan) writes(m *member, inService bool, witness string) (steps []Step, pools []string) {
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
		case inService && p.hold:
			p.users[d] = m
		case !inService || !p.independent:
			p.users[d] = nil
		}

		p.has("at "+d.Participants[0], witness)
		e := entry{name: p.newName(), witness: witness}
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
	case p.diamond:
		return [][]*member{p.members[:2], p.members[2:3]}[depth]
	case depth == 1:
		return pick([][]*member{{}, {first}})
	case p.hold:
		return pick([][]*member{{first, first}, {first, first, first}, {first, second, first}})
	}
	return pick([][]*member{{}, {first}, {first, second}, {first, second}})
}

// calls returns the calls of a request that has written through pools, and whether it catches the failure of any.
func (p *plan) calls(path []*member, pools []string, witness string) (calls []Step, optional bool) {
	for _, callee := range p.callees(len(path) - 1) {
		callsBackIntoHold := p.hold && slices.Contains(path[1:], callee)
		if callsBackIntoHold || len(p.free(callee)) == 0 {
			continue
		}

		// Without the header, the route /required refuses the call. Another route would commit it alone.
		url, onward := callee.front+"/required", append(slices.Clip(path), callee)
		if len(pools) > 0 && oneIn(3) {
			// The witness is in a branch that has begun, so it cannot fail unless the whole request does.
			e := entry{name: p.newName(), witness: witness, optional: true}
			calls, optional = append(calls, Try(Call(url, p.request(onward, e.name)...), p.write(pools[0], e))), true
			continue
		}

		if witness == "" {
			p.noteCall(path, callee)
		}
		calls = append(calls, Call(url, p.request(onward, witness)...))
	}
	return calls, optional
}

// noteCall adds the traits of a call that is not optional.
func (p *plan) noteCall(path []*member, callee *member) {
	p.traits["through a service in "+callee.language] = true
	if p.independent {
		p.traits["with independent calls"] = true
	}

	var sender *member
	if len(path) > 1 {
		sender, p.traits["with a nested call"] = path[len(path)-1], true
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
