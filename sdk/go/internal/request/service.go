package request

import (
	"cmp"
	"context"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"time"
)

// Route has the options of a service for one request. A zero field changes nothing.
type Route struct {
	Required    bool
	AllowNoWork bool
	Isolation   string
	MaxTimeout  time.Duration
}

// Serves reports whether the request was begun for these values of the transaction header.
func (r *Request) Serves(values []string) bool {
	return r.inService() && slices.Equal(values, []string{r.config.Incoming.Value})
}

// Apply sets the options of a route. Each middleware that the request passes calls it.
func (r *Request) Apply(route Route) error {
	if err := r.RaiseIsolation(route.Isolation); err != nil {
		return err
	}

	return r.change(func() error {
		r.required = r.required || route.Required
		r.allowNoWork = r.allowNoWork || route.AllowNoWork

		if deadline := time.Now().Add(route.MaxTimeout); route.MaxTimeout > 0 && deadline.Before(r.deadline) {
			r.deadline = deadline
			timer := time.AfterFunc(route.MaxTimeout, r.cancel)
			context.AfterFunc(r.ctx, func() { timer.Stop() })
		}
		return nil
	})
}

// Respond ends the request of a service, and returns the value of the receipts header. If the handler has succeeded but
// its work cannot commit, it also returns the error that must replace the response.
func (r *Request) Respond(method string, status int) (string, error) {
	if !succeeded(status) {
		r.Rollback()
		return r.WithoutReceipts(r.Failure()), nil
	}

	r.awaitStatements()
	if !moved(status) {
		r.expectWork(method)
	}
	if err := r.Prepare(); err != nil {
		return r.WithoutReceipts(r.Failure()), err
	}

	if callbacks := r.Callbacks(); len(callbacks) > 0 {
		r.branches[0].watch(callbacks)
	}

	sum := r.Summary()
	receipts := slices.Concat(sum.Own, sum.Receipts)
	if len(receipts) == 0 {
		return r.WithoutReceipts(nil), nil
	}
	return r.config.Incoming.SignResponse(strconv.Itoa(len(receipts)) + " " + strings.Join(receipts, " ")), nil
}

// WithoutReceipts returns the value of the receipts header for a request with nothing to commit. f may be nil.
func (r *Request) WithoutReceipts(f *Failure) string {
	if f != nil {
		return r.config.Incoming.SignResponse(f.header())
	}
	return r.config.Incoming.SignResponse("none")
}

// expectWork vetoes a request that should have changed something, but of whose work the library has seen nothing.
// Its handler has probably lost the context, and committed outside the transaction.
func (r *Request) expectWork(method string) {
	r.mu.Lock()
	defer r.mu.Unlock()

	expected := r.required || slices.Contains([]string{http.MethodPost, http.MethodPut, http.MethodPatch, http.MethodDelete}, method)
	seen := r.usedPool || r.sum.Exposed
	if expected && !seen && !r.allowNoWork {
		r.veto = cmp.Or(r.veto, RollbackOnly("the handler has succeeded, but has used no wrapped pool and made no call, so its work may have committed already; "+
			"wrap the pool and pass the request's context to every statement (with gin: c.Request.Context()), or set Route.AllowNoWork if there is no such work", nil))
	}
}
