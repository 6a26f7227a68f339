package request

import (
	"context"
	"errors"
	"net/http"
	"slices"
	"strings"

	"github.com/concordat-tx/concordat/sdk/go/internal/header"
)

// Call is a call to a service. Package concordat documents its fields.
type Call struct {
	Method        string
	Header        http.Header
	Send, EndHold SendFunc
	Repeatable    bool
	Redirects     []string
	CrossOrigin   bool
}

// Call makes a call, and records its receipts and tickets. It returns the error that must replace the response.
func (r *Request) Call(ctx context.Context, c Call) error {
	if err := r.Err(); err != nil {
		return err
	}
	if r.config.Test {
		c.Send(ctx, Try{Header: WithoutRun(c.Header)})
		return nil
	}
	if f := r.checkCall(c); f != nil {
		return r.Fail(f)
	}

	e := &effect{}
	if err := r.change(func() error {
		r.addEffect(e)
		r.calls++
		r.sum.Exposed = true
		return nil
	}); err != nil {
		return err
	}

	r.SetUndelivered(c.Redirects, nil) // this call follows them, so its result decides
	status, err := r.send(ctx, c, e)
	if !succeeded(status) {
		r.failRedirects(c.Redirects)
	}

	// The call has counted as in progress until its result was recorded, so that no prepare could slip in between.
	r.mu.Lock()
	defer r.mu.Unlock()
	r.calls--
	return err
}

// checkCall returns why a call must not be sent, or nil.
func (r *Request) checkCall(c Call) *Failure {
	switch {
	case len(r.config.Keys) == 0:
		return RollbackOnly("a call needs a signing key; set Config.SigningKeys or "+header.KeysVariable+", which 'concordat dev' prints", nil)
	case c.CrossOrigin: // the signed header is a credential: every service of the installation would accept it from that host
		return RollbackOnly("a redirect leads to another origin, which must not get the transaction's signed header; "+
			"call that URL directly, with concordat.Local if it takes no part", nil)
	case r.holding && c.EndHold == nil:
		return RollbackOnly("the adapter of this client cannot hold, because it does not set Call.EndHold; use concordat.Transport, or remove WithHold", nil)
	}
	return nil
}

// send returns the status of the response, or 0 if there is none.
func (r *Request) send(ctx context.Context, c Call, e *effect) (status int, err error) {
	if r.holding { // each call needs the tickets of the one before
		select {
		case r.callTurn <- struct{}{}:
			defer func() { <-r.callTurn }()
		case <-ctx.Done():
		case <-r.ctx.Done():
		}
		if err := r.mayContinue(ctx); err != nil {
			return 0, err
		}
	}

	tickets := r.currentTickets()
	reply, response, err := exchange{from: r, send: c.Send, method: c.Method, header: c.Header, repeatable: c.Repeatable || r.holding, tickets: tickets}.run(ctx)
	if gaveUp := (*Failure)(nil); errors.As(err, &gaveUp) {
		return 0, r.Fail(r.describe(gaveUp, reply, ""))
	} else if err != nil {
		return 0, err
	}

	if noResponse := reply.Status == 0 && !errors.Is(ctx.Err(), context.Canceled); noResponse || reply.isOutage() {
		r.unavailable.Store(true)
	}

	r.addReads(response.Reads)
	result, failure := r.readResponse(reply, response)
	if failure == nil && !r.expectsTickets(result.tickets, tickets) {
		failure = missingReceipt()
	}
	if failure == nil {
		r.noteNewHold(ctx, c, result.tickets)
		failure = r.addResult(result, e)
	}

	switch {
	case failure == nil:
		return reply.Status, nil
	case failure.Kind == ErrConflict: // the application gets the response, and the run is retried whatever it does
		if response.Reason != "" {
			failure.Message = "a service reports: " + response.Reason
		}
		_ = r.Fail(failure)
		return reply.Status, nil
	}
	return reply.Status, r.Fail(r.describe(failure, reply, response.Reason))
}

// callResult is what a call adds to the run.
type callResult struct {
	header   string // from which it was read
	receipts []string
	tickets  header.Tickets
	readOnly bool
}

// readResponse returns what a response adds to the run, or the failure that it causes.
func (r *Request) readResponse(reply Reply, response header.Response) (callResult, *Failure) {
	status, unsigned := reply.Status, response.Value == ""
	verb, _, _ := strings.Cut(response.Value, " ")
	if response.Unavailable {
		r.unavailable.Store(true)
	}

	switch {
	case verb == "failed":
		return callResult{}, r.parseFailure(response)
	case reply.isRefusal():
		return callResult{}, RollbackOnly("the service has refused to join the transaction", nil)
	case response.Malformed:
		return callResult{}, missingReceipt()
	case !succeeded(status) && response.ReadOnly: // a 404 is the result of a read, which must stay protected
		return callResult{tickets: response.Tickets, readOnly: true}, nil
	case !succeeded(status): // the application sees a failure, so nothing of this call may commit
		return callResult{}, nil
	case moved(status) && unsigned:
		return callResult{}, nil
	}

	receipts, ok := response.Receipts(r.name())
	if !ok {
		return callResult{}, missingReceipt()
	}
	return callResult{reply.Receipts[0], receipts, response.Tickets, response.ReadOnly}, nil
}

func missingReceipt() *Failure {
	return &Failure{Kind: ErrMissingReceipt, Message: "the response has no valid Concordat-Receipts, so its work may have been committed alone; " +
		"put the middleware around the service's router, let a cache in front of it pass requests with the header Concordat-Transaction, or make the call with concordat.Local"}
}

// addResult records the result of a call, and returns the failure that this causes, or nil.
func (r *Request) addResult(result callResult, e *effect) *Failure {
	r.mu.Lock()
	defer r.mu.Unlock()

	e.result = result
	e.hasBranches = len(result.receipts) > 0 || len(result.tickets) > 0 && !result.readOnly
	r.sum.Receipts = union(r.sum.Receipts, result.receipts)
	r.tickets, r.newTickets = r.tickets.With(result.tickets...), r.newTickets.With(result.tickets...)

	if len(r.tickets) > maxTickets {
		return tooManyTickets()
	}
	return r.writeAfterProtectedRead()
}

// failRedirects is called when a request that follows redirects has failed. The application sees one failed call, so the
// work of the earlier requests must not commit. headers has their receipts headers.
func (r *Request) failRedirects(headers []string) {
	r.mu.Lock()
	defer r.mu.Unlock()

	for _, e := range r.effects {
		if !e.hasBranches || e.result.header == "" || !slices.Contains(headers, e.result.header) {
			continue
		}

		e.hasBranches = len(e.result.tickets) > 0
		r.sum.Receipts = slices.DeleteFunc(slices.Clone(r.sum.Receipts), func(receipt string) bool { return slices.Contains(e.result.receipts, receipt) })
		if e.hasBranches && r.veto == nil { // other calls may have built on these tickets already
			r.veto = RollbackOnly("a call has written and then failed after a redirect, and its writes would commit; "+
				"return the error, or do not follow the redirect", nil)
		}
	}
}

// SetUndelivered records why the application has not got the responses with these receipts headers. nil takes that back.
func (r *Request) SetUndelivered(headers []string, cause error) {
	r.mu.Lock()
	defer r.mu.Unlock()

	for _, e := range r.effects {
		if e.result.header != "" && slices.Contains(headers, e.result.header) {
			e.undelivered = cause
		}
	}
}

// union appends the items that list does not have yet.
func union(list, items []string) []string {
	for _, item := range items {
		if !slices.Contains(list, item) {
			list = append(list, item)
		}
	}
	return list
}

func succeeded(status int) bool { return 0 < status && status < http.StatusBadRequest }

// moved reports whether a status says that nothing was done, and that the request belongs elsewhere.
func moved(status int) bool {
	return status == http.StatusMovedPermanently || status == http.StatusTemporaryRedirect || status == http.StatusPermanentRedirect
}
