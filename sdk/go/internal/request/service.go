package request

import (
	"context"
	"errors"
	"maps"
	"net/http"
	"slices"
	"time"

	"github.com/concordat-tx/concordat/sdk/go/internal/hold"
	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// This file is the entry point for a service's incoming requests. Join verifies the signed transaction header, checks
// that the route accepts transactions, and starts a Request for the handler. It answers two kinds of request without
// running the handler: calls whose hold is in another replica, and the OPTIONS requests with which a caller prepares or
// rolls back a hold.

// ServiceConfig configures a Service. See concordat.ServiceConfig for the fields.
type ServiceConfig struct {
	Name        string
	MaxHolds    *int
	Tracer      wire.Tracer
	SigningKeys []string
	Default     Route
	Routes      map[string]Route
}

func (c ServiceConfig) takesPart() bool {
	return c.Default.takesPart() || slices.ContainsFunc(slices.Collect(maps.Values(c.Routes)), Route.takesPart)
}

// Joined is an adapter's interface to a request in a transaction. See adapter.IncomingRequest for the methods.
type Joined interface {
	Matched(pattern string)
	Finish(status int) Answer
	Withdraw(status int) Answer
	Close()
}

// A Service joins the transactions of its callers. It is safe for concurrent use.
type Service struct {
	name   string
	keys   wire.Keys
	router *router
	holder *hold.Holder // the holds that this process keeps open
	tracer wire.Tracer

	rejections, refusals rejectionLog
}

// ServiceOf unwraps a *concordat.Service for the package adapter. The package concordat sets it, and so need not
// export a method that applications would see.
var ServiceOf func(public any) *Service

// NewService validates the configuration and returns a Service.
func NewService(config ServiceConfig) (_ *Service, err error) {
	s := &Service{name: config.Name, tracer: wire.OrNoTracer(config.Tracer)}
	if s.keys, err = wire.LoadKeys(config.SigningKeys); err != nil {
		return nil, err
	}
	if s.router, err = newRouter(config); err != nil {
		return nil, err
	}
	if len(s.keys) == 0 && config.takesPart() && !TestMode.Load() {
		return nil, wire.Errorf("no-signing-key", "concordat: this service has no signing key, but a route takes part in transactions; set ServiceConfig.SigningKeys or "+
			wire.KeysVariable+", which 'concordat dev' prints. A test needs no key if it calls concordat.NewTestClient first")
	}
	if s.holder, err = hold.NewHolder(config.Name, config.MaxHolds, rolledBack); err != nil {
		return nil, err
	}
	return s, nil
}

// Drain refuses new holds and waits for the open ones to end. If ctx ends first, it rolls them back.
func (s *Service) Drain(ctx context.Context) error { return s.holder.Drain(ctx) }

// An Answer is the response that an adapter must send. See adapter.Answer for the fields.
type Answer struct {
	Status   int
	Receipts string
	Err      error
}

// newAnswer returns an Answer. If err is not nil, it determines the status.
func newAnswer(status int, receipts string, err error) *Answer {
	switch {
	case err == nil:
	case errors.Is(err, wire.ErrRollbackOnly): // checked first, because it may wrap a conflict
		status = http.StatusInternalServerError
	case errors.Is(err, wire.ErrConflict), errors.Is(err, wire.ErrSecondCall):
		status = http.StatusConflict
	case errors.Is(err, wire.ErrNoTransaction):
		status = http.StatusBadRequest
	default:
		status = http.StatusInternalServerError
	}
	return &Answer{status, receipts, err}
}

// Join verifies a request's header and joins its transaction. If it returns an Answer, the adapter must send that
// instead of running the handler. Otherwise the handler runs with the returned context. If the returned Joined is not
// nil, the adapter must use it to finish the request afterwards. See adapter.Join for details.
func (s *Service) Join(ctx context.Context, method, path string, headers http.Header) (context.Context, Joined, *Answer) {
	transaction := headers[wire.TransactionName]

	// The context already contains a run if an outer adapter joined it, or if code in a run calls the handler directly.
	// In either case, the handler must stay in that run, or its work would commit outside the transaction.
	if outer := From(ctx); outer != nil && (len(transaction) == 0 || serves(outer, transaction)) {
		if outer.config.Survey != nil {
			return ctx, nil, nil
		}
		if outer.config.Test {
			return s.joinTest(ctx, outer, method, path)
		}
		return ctx, nil, s.joinAgain(outer, method, path)
	}

	route := s.router.route(method, path, len(transaction) > 0)
	if len(transaction) == 0 || route.Incoming == Ignore {
		if route.Incoming == Require && !TestMode.Load() {
			s.rejections.add(method, path)
			return ctx, nil, newAnswer(0, "", wire.Errorf("transaction-required", "%w: this route requires a transaction, and the request has no %s header", wire.ErrNoTransaction, wire.TransactionName))
		}
		if file := surveyFile(); file != "" && route.Incoming != Ignore {
			return beginSurvey(ctx, file, route.Route, method, path)
		}
		return ordinaryContext(ctx, method, route.Route), nil, nil // mark the context, so that wrapped pools accept it without a transaction
	}

	// run.End is empty for an application's call. When the caller's library ends a hold, it sends a request with End
	// set to Prepare or Drop (roll back). No handler runs for that request.
	run, signed, err := s.keys.Verify(method, transaction, time.Now())
	if err == nil && run.Serializable && run.End == "" {
		err = route.checkSerializable(method, path)
	}

	switch {
	case run.End == "" && !route.takesPart(): // ending a hold is exempt: its calls already passed this check
		return ctx, nil, s.Refuse(headers, route.whyNot(method, path))
	case err != nil:
		return ctx, nil, s.Refuse(headers, err)
	case run.End != "" && method != http.MethodOptions:
		return ctx, nil, s.Refuse(headers, wire.Errorf("invalid-header", "only an OPTIONS request can end a hold"))
	case s.holder.IsElsewhere(run): // another replica owns the hold, and the caller will resend the request
		return ctx, nil, &Answer{http.StatusMisdirectedRequest, signed.SignResponse("elsewhere " + s.holder.ID), hold.ErrElsewhere}
	case run.End == wire.Drop:
		return ctx, nil, &Answer{Status: http.StatusOK, Receipts: signed.SignResponse(s.holder.Drop(run).String())}
	}

	traced, endSpan := s.tracer.Start(ctx, "concordat.request", headers)
	r := Start(traced, Config{Run: run, Keys: s.keys, Incoming: &signed, InjectTrace: s.tracer.Inject})
	in := &Incoming{request: r, service: s.name, method: method, path: path, route: route, endSpan: endSpan}

	err = in.enterHold(s.holder)
	if err == nil && run.End == "" { // the usual case: let the handler run
		_ = route.apply(r) // any error is returned later, by the handler's statements and by Finish
		in.releaseGoroutine = r.ClaimGoroutine()
		return r.Context(), in, nil
	}

	// No handler will run, either because this request prepares a hold or because enterHold failed to begin or resume
	// one.
	defer in.Close()

	switch {
	case errors.Is(err, hold.ErrBusy):
		return ctx, nil, &Answer{http.StatusTooManyRequests, signed.SignResponse("busy"), err}
	case run.End == wire.Prepare: // prepareHold also reports any error from enterHold
		receipts, err := in.prepareHold()
		in.succeeded = err == nil
		in.logFailure(err)
		return ctx, nil, newAnswer(http.StatusOK, receipts, err)
	}
	return ctx, nil, newAnswer(0, in.Finish(http.StatusInternalServerError).Receipts, err)
}

// serves reports whether r was started for this transaction header.
func serves(r *Request, transaction []string) bool {
	return r.config.Incoming != nil && slices.Equal(transaction, []string{r.config.Incoming.Value})
}

// joinAgain applies this service's keys and route options to a request that is already in a run, as happens with two
// nested middlewares. It returns nil if the handler may run.
func (s *Service) joinAgain(r *Request, method, path string) *Answer {
	route := s.router.route(method, path, true)

	var err error
	if !route.takesPart() {
		err = route.whyNot(method, path)
	} else if signed := r.config.Incoming; signed != nil && len(s.keys) > 0 {
		_, _, err = s.keys.Verify(signed.Method, []string{signed.Value}, time.Now())
	}
	if err == nil && r.IsSerializable() {
		err = route.checkSerializable(method, path)
	}
	if err != nil {
		_ = r.SetRollbackOnly("middleware-twice", "the request reached a second middleware, which refuses the transaction", err)
		return refusal(err) // the outer middleware logs the failure
	}

	if err := route.apply(r); err != nil {
		return newAnswer(0, "", err)
	}
	return nil
}

// Refuse logs that the service will not join a request's transaction, and returns the answer.
func (s *Service) Refuse(headers http.Header, why error) *Answer {
	s.refusals.addRefusal(headers.Get(wire.TransactionName), why)
	return refusal(why)
}

func refusal(why error) *Answer {
	return &Answer{http.StatusForbidden, wire.Refusal(why), wire.Errorf("route-not-enabled", "concordat: the transaction is refused: %w", why)}
}
