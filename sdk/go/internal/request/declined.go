package request

import (
	"net/http"
	"slices"

	"github.com/concordat-tx/concordat/sdk/go/internal/localtx"
	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// A handler may record a declined card, commit, and respond with 402. Without a transaction, the record stays. In one,
// it is rolled back with the request, so the run must not go on to commit (rule L19 in
// docs/design/libraries/request.md). The service reports what it has discarded. The services in between pass that on,
// and only the caller fails, because only the caller knows whether the run is meant to commit.

// hasCommittedWrite reports whether the handler has committed a write, or made a call that wrote, on a route that does
// not allow such writes to be discarded. inBranch checks one branch. It requires the request lock.
func (in *Incoming) hasCommittedWrite(inBranch func(*localtx.Branch) bool) bool {
	r := in.request
	if in.route.DiscardDeclinedWrites || r.Failures.Failure() != nil {
		return false
	}
	return r.Effects.callsHaveWritten() || slices.ContainsFunc(r.Branches.list, inBranch)
}

// noteOmission records a write that the called service, or one further downstream, has discarded by declining a call.
func (cs *Calls) noteOmission(reply wire.Reply, response wire.Response) {
	call := response.Omitted
	if isDecline(reply) && response.Discarded && call == "" {
		call = reply.Source()
	}
	cs.omit(call)
}

// noteDroppedWrite handles a call that wrote before a redirect, and whose final reply has discarded that write.
func (cs *Calls) noteDroppedWrite(reply wire.Reply) {
	if isDecline(reply) && cs.sender.Failures.Failure() == nil { // a conflict must stay retryable
		cs.omit(reply.Source() + " after a redirect")
	}
}

func isDecline(reply wire.Reply) bool {
	return reply.Status >= http.StatusBadRequest && reply.Status < http.StatusInternalServerError
}

// omit keeps the run from committing without the write of the described call, unless the description is empty.
func (cs *Calls) omit(call string) {
	switch {
	case call == "":
	case cs.inService:
		cs.omitted.CompareAndSwap(nil, &call)
	default:
		cs.sender.Failures.ForbidSuccess(wire.RollbackOnly("write-before-decline", "a service committed a write and then declined the call, so the transaction would commit without that write ("+call+"); "+
			"return an error after that response, or make the handler roll back before it declines. If the write may be lost, give its route the option to "+
			"discard declined writes (in Go: Route.DiscardDeclinedWrites). If the handler wrote and then redirected, do not follow the redirect", nil))
	}
}

// omission returns the first call that noteOmission has recorded in a service, or "".
func (cs *Calls) omission() string {
	if call := cs.omitted.Load(); call != nil {
		return *call
	}
	return ""
}
