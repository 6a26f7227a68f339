package request

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"sync/atomic"

	"github.com/concordat-tx/concordat/sdk/go/internal/branch"
	"github.com/concordat-tx/concordat/sdk/go/internal/hold"
	"github.com/concordat-tx/concordat/sdk/go/internal/localtx"
	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// This file handles outgoing calls. Each call carries the run's signed header, and the service describes its work in a
// signed response header. That header contains receipts if the service prepared its branches, or tickets if it holds
// them open for later calls. (A ticket is a token that identifies a hold.) A successful response without the header
// fails the run, because the service may have committed its work outside the transaction.

// Calls sends a request's calls to other services, and collects their receipts and tickets. It is safe for concurrent
// use.
type Calls struct {
	Log wire.CallLog // the calls made so far, for diagnostics

	sender    hold.Sender    // signs calls and records failures
	turns     *localtx.Turns // rejects new calls once the request has failed or ended
	effects   *Effects       // stores the result of each call until the request ends
	usedPool  func() bool    // reports whether the request has used a database itself
	test      bool           // test mode: calls carry no header
	inService bool           // the request is a service's handler, not the caller's function

	remotes    hold.Remotes  // the run's holds in other services, and their tickets
	sendLock   chan struct{} // a lock that serializes the calls if the run uses holds
	inProgress atomic.Int32  // the number of calls whose results have not been recorded yet

	unconfirmed atomic.Bool // a service did not confirm serializability; see serializable.go

	omitted atomic.Pointer[string] // a declined call whose write was discarded; see declined.go
}

func newCalls(scope *branch.Scope, turns *localtx.Turns, effects *Effects, usedPool func() bool, config Config) *Calls {
	cs := &Calls{turns: turns, effects: effects, usedPool: usedPool, test: config.Test, inService: config.inService(), sendLock: make(chan struct{}, 1)}
	cs.sender = hold.Sender{Scope: scope, Header: config.Run, Keys: config.Keys, InjectTrace: config.InjectTrace}
	cs.sender.Holding = config.Run.Hold && !cs.inService // in a service, enterHold sets this
	return cs
}

// Call is a call to a service. See adapter.Call for the fields.
type Call struct {
	Method, Host  string
	Header        http.Header
	Send, EndHold wire.SendFunc
	Repeatable    bool
	Redirects     []string
	CrossOrigin   bool

	URL          *url.URL          // nil if the client is bound to one server
	Destinations wire.Destinations // the hosts that URL may have, besides private ones
}

// Do makes the call as part of the run in ctx. Outside a run, it simply calls Send once.
func (c Call) Do(ctx context.Context) error {
	if r := From(ctx); r != nil {
		c.Method = cmp.Or(c.Method, http.MethodGet)
		return r.Calls.do(ctx, c)
	}

	if err := CheckLostContext(ctx); err != nil {
		return err
	}

	var try wire.Try
	if IsOutside(ctx) {
		try.Header = wire.WithoutRun(c.Header)
	}
	c.Send(ctx, try)
	return nil
}

// Undelivered tells the library that the application received an error after Do had accepted the response, for example
// because the body was cut off. The receipts argument is the Concordat-Receipts header, which identifies the response.
func (c Call) Undelivered(ctx context.Context, receipts []string, cause error) {
	if r := From(ctx); r != nil {
		r.Effects.setUndelivered(slices.Concat(c.Redirects, receipts), cause)
	}
}

// do makes a call and records its receipts and tickets. If it returns an error, that error replaces the response.
func (cs *Calls) do(ctx context.Context, c Call) error {
	if err := cs.turns.Err(); err != nil {
		return err
	}
	if cs.test {
		c.Send(ctx, wire.Try{Header: wire.WithoutRun(c.Header)})
		return nil
	}
	if f := cs.checkCall(c); f != nil {
		return cs.sender.Failures.Fail(f)
	}

	// Register the call before sending it. Exposed records that a service may now have a branch of this run, even if no
	// response arrives.
	e := &effect{}
	begin := func(sum *Summary) {
		sum.Exposed = true
		cs.inProgress.Add(1)
	}
	if err := cs.effects.add(e, begin); err != nil {
		return err
	}

	// The application sees a chain of redirects as one call, but this method runs once for each request in the chain.
	// Suppose that a POST is redirected to a GET. When the POST's response arrives, the adapter cannot tell whether the
	// HTTP client will follow the redirect. To be safe, the adapter marks the response as undelivered (see
	// Call.Undelivered).
	//
	// If the client does follow the redirect, this method runs again for the GET. c.Redirects then identifies the
	// POST's response, and we clear its mark. If the GET fails, the application sees a single failed call, so we
	// discard the POST's work too.
	cs.effects.setUndelivered(c.Redirects, nil)
	reply, err := cs.send(ctx, c, e)
	if !wire.Succeeded(reply.Status) && cs.effects.failRedirects(c.Redirects) {
		if cs.sender.Serializable {
			cs.forbidSuccessAfter("the call failed after a redirect, so the reads of its first request will not be " +
				"validated. Return the call's error, or do not follow the redirect")
		}
		cs.noteDroppedWrite(reply)
	}

	// Decrement only after recording the result, so that the request cannot prepare without it.
	cs.inProgress.Add(-1)
	return err
}

// checkCall returns why a call must not be sent, or nil.
func (cs *Calls) checkCall(c Call) *wire.Failure {
	switch {
	case len(cs.sender.Keys) == 0:
		return wire.RollbackOnly("no-signing-key", "a call in a transaction needs a signing key; set Config.SigningKeys or "+wire.KeysVariable+", which 'concordat dev' prints", nil)
	case c.CrossOrigin: // the other origin could use the signed header to call any of our services
		return wire.RollbackOnly("redirect", "a redirect leads to another origin, which must not receive the transaction's signed header; "+
			"call that URL directly, with concordat.Outside if its work may commit independently", nil)
	case c.URL != nil && !c.Destinations.Allow(c.URL):
		return wire.RollbackOnly("destination-not-listed", fmt.Sprintf("the host '%s' is not in the client's destinations, so the call was not sent. "+
			"If it is your own service, name it, as in concordat.Transport(base, %[1]q). A third party must not get the transaction's signed header: "+
			"if its work may commit independently, make the call with concordat.Outside", c.URL.Host), nil)
	case cs.sender.Holding && c.EndHold == nil:
		return wire.RollbackOnly("holds-not-supported", "the adapter of this client cannot hold transactions open, because it does not set Call.EndHold; use concordat.Transport, or remove WithHold", nil)
	}
	return nil
}

// send transmits a call, validates the response header, and stores the result in e. It returns the reply, whose
// status is 0 if there is no response.
func (cs *Calls) send(ctx context.Context, c Call, e *effect) (wire.Reply, error) {
	if cs.sender.Holding { // each call needs the previous call's tickets
		select {
		case cs.sendLock <- struct{}{}:
			defer func() { <-cs.sendLock }()
		case <-ctx.Done():
		case <-cs.sender.Ctx.Done():
		}
		if err := cs.turns.MayContinue(ctx); err != nil {
			return wire.Reply{}, err
		}
	}

	// An Exchange signs the call, and resends it if it reaches a busy replica or one that does not own the hold.
	tickets := cs.remotes.Known()
	logged := cs.Log.Begin(c.Host)
	reply, response, err := hold.Exchange{
		From: &cs.sender, Send: c.Send, Method: c.Method, Header: c.Header, Repeatable: c.Repeatable || cs.sender.Holding, Tickets: tickets,
	}.Run(ctx)
	cs.Log.End(logged, reply.ReportedStatus(), response)

	if gaveUp := (*wire.Failure)(nil); errors.As(err, &gaveUp) {
		return wire.Reply{}, cs.fail(gaveUp, reply, "")
	} else if err != nil {
		return wire.Reply{}, err
	}

	// Note an outage, so that the console does not attribute a resulting rollback to the application.
	if noResponse := reply.Status == 0 && !errors.Is(ctx.Err(), context.Canceled); noResponse || reply.IsOutage() {
		cs.sender.Failures.MarkUnavailable()
	}

	cs.sender.Reads.Add(response.Reads)
	cs.noteOmission(reply, response)
	result, failure := cs.readResponse(reply, response)
	if failure == nil && !cs.sender.ExpectsTickets(result.tickets, tickets) {
		failure = missingReceipt()
	}
	if failure == nil {
		cs.checkConfirmation(reply, response, result)
		cs.noteNewHold(ctx, c, result.tickets)
		failure = cs.addResult(result, e)
	}

	switch {
	case failure == nil:
		return reply, nil
	case failure.Kind == wire.ErrConflict: // return the response; the recorded conflict still forces a retry
		if response.Reason != "" {
			failure.Message = "a service reports: " + response.Reason
		}
		_ = cs.sender.Failures.Fail(failure)
		return reply, nil
	case failure.Kind == wire.ErrMissingReceipt:
		cs.Log.NoteMissingReceipt(logged)
	}
	return reply, cs.fail(failure, reply, response.Reason)
}

// fail records a failure caused by a response, and appends a description of the response to its message.
func (cs *Calls) fail(f *wire.Failure, reply wire.Reply, reason string) error {
	return cs.sender.Failures.Fail(f.Describe(reply, reason))
}

// callResult is what a call adds to the run.
type callResult struct {
	header   string // the raw receipts header, which also identifies the response
	receipts []string
	tickets  wire.Tickets
	readOnly bool // the call added no writes to the holds that its tickets identify
}

// readResponse returns what a response adds to the run, or the failure that it causes.
func (cs *Calls) readResponse(reply wire.Reply, response wire.Response) (callResult, *wire.Failure) {
	status := reply.Status
	unsigned := response.Value == ""
	verb, _, _ := strings.Cut(response.Value, " ")
	if response.Unavailable {
		cs.sender.Failures.MarkUnavailable()
	}

	switch {
	case verb == "failed":
		return callResult{}, wire.ParseFailure(response, func(participant string) string { return cs.secondCallAdvice(participant, response) })
	case reply.IsRefusal():
		return callResult{}, wire.RollbackOnly(cmp.Or(response.ErrorName, "service-failed"), "the service refused to join the transaction", nil)
	case response.Malformed:
		return callResult{}, missingReceipt()
	case !wire.Succeeded(status) && response.ReadOnly:
		// The call failed, but the application may still act on the response, for example by creating a row after a
		// 404. Keep the tickets, so that the next call continues in the same database transaction.
		return callResult{tickets: response.Tickets, readOnly: true}, nil
	case !wire.Succeeded(status): // the application sees a failure, so none of the call's work may commit
		return callResult{}, nil
	case wire.Moved(status) && unsigned: // a router redirected the call before any handler ran
		return callResult{}, nil
	}

	receipts, ok := response.Receipts(cs.sender.Run)
	if !ok {
		return callResult{}, missingReceipt()
	}
	return callResult{reply.Receipts[0], receipts, response.Tickets, response.ReadOnly}, nil
}

// secondCallAdvice suggests a remedy for ErrSecondCall, which a service reports if the run has already used the
// service's database in another branch. It infers the cause from the call log if possible, and otherwise falls back on
// the service's explanation or on generic advice.
func (cs *Calls) secondCallAdvice(participant string, response wire.Response) string {
	own := wire.OwnWork{InCaller: !cs.inService, AskedToHold: cs.sender.Header.Hold, UsedPool: cs.usedPool()}
	if advice := cs.Log.AdviceAfterSecondCall(participant, own); advice != "" {
		return advice
	}

	// The service may know more about the cause than this process does. Prefer its explanation in two cases:
	//
	//   - The run uses holds, which should have prevented the error.
	//   - The service may have made calls of its own or used several pools (response.Leaf is false).
	if serviceKnowsMore := cs.sender.Holding || !response.Leaf; serviceKnowsMore && response.Reason != "" {
		return "A service reports: " + response.Reason
	}
	return cs.sender.SecondCallAdvice
}

func missingReceipt() *wire.Failure {
	return &wire.Failure{Kind: wire.ErrMissingReceipt, Name: "missing-receipt", Message: "the response has no valid Concordat-Receipts header, so the service's work may have committed outside the transaction; put the middleware " +
		"around the service's router, bypass any cache for requests with the Concordat-Transaction header, or make the call with concordat.Outside if its work may commit independently"}
}

// addResult records the result of a call, and returns a failure if that result prevents the run from committing.
func (cs *Calls) addResult(result callResult, e *effect) *wire.Failure {
	cs.effects.addResult(e, result)
	if f := cs.remotes.AddTickets(result.tickets); f != nil {
		return f
	}
	return cs.writeAfterProtectedRead()
}

// ProtectedReads returns the participants that the run must no longer write to.
//
// A protected read is a read at an isolation level that prevents lost updates. The protection lasts only until the
// database transaction ends. After that, a write based on the read could overwrite a concurrent update. The list covers
// both this request's reads and those of the services that it called.
func (cs *Calls) ProtectedReads() []string { return cs.sender.Reads.Participants() }

// writeAfterProtectedRead returns a failure if the run has written to one of the participants in ProtectedReads.
//
// For example, one call reads a balance of 100 at REPEATABLE READ, and a second call sets it to 90. A deposit made
// between the calls would be lost. The database cannot notice, because it saw two separate transactions.
func (cs *Calls) writeAfterProtectedRead() *wire.Failure {
	sum := cs.effects.Summary()
	for _, participant := range cs.ProtectedReads() {
		wroteThere := func(receipt string) bool { return strings.HasPrefix(receipt, participant+"=") }
		if slices.ContainsFunc(sum.Receipts, wroteThere) || slices.ContainsFunc(sum.Own, wroteThere) {
			problem := "was read in one call and written in another, so its isolation level could not prevent a lost update"
			if cs.sender.Header.Hold {
				problem += ". " + wire.AdviceFailedCall
			}
			return wire.SecondCall(participant, problem, cs.Log.AdviceAfterProtectedRead(participant))
		}
	}
	return nil
}
