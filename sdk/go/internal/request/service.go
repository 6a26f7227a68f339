package request

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"slices"
	"time"

	"github.com/concordat-tx/concordat/sdk/go/internal/hold"
	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// ServiceConfig configures a Service. Package concordat documents its fields.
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

// Joined is what an adapter needs of a request that takes part in a transaction. Package concordat documents the methods, as
// those of IncomingRequest.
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
	holder *hold.Holder
	tracer wire.Tracer
}

// NewService returns an error for an invalid option.
func NewService(config ServiceConfig) (_ *Service, err error) {
	s := &Service{name: config.Name, tracer: wire.OrNoTracer(config.Tracer)}
	if s.keys, err = wire.LoadKeys(config.SigningKeys); err != nil {
		return nil, err
	}
	if s.router, err = newRouter(config); err != nil {
		return nil, err
	}
	if len(s.keys) == 0 && config.takesPart() && !TestMode.Load() {
		return nil, errors.New("concordat: this service has no signing key, but a route takes part in transactions; set ServiceConfig.SigningKeys or " +
			wire.KeysVariable + ", which 'concordat dev' prints. A test needs none if it calls concordat.NewTestClient first")
	}
	if s.holder, err = hold.NewHolder(config.Name, config.MaxHolds, rolledBack); err != nil {
		return nil, err
	}
	return s, nil
}

// Drain begins no more holds, and waits for the present ones. If ctx ends first, it rolls them back.
func (s *Service) Drain(ctx context.Context) error { return s.holder.Drain(ctx) }

// An Answer tells an adapter what to respond. Package concordat documents its fields.
type Answer struct {
	Status   int
	Receipts string
	Err      error
}

// newAnswer returns an answer with the given status, or with that of err.
func newAnswer(status int, receipts string, err error) *Answer {
	switch {
	case err == nil:
	case errors.Is(err, wire.ErrRollbackOnly): // even if a conflict has caused it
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

// Join verifies the header of a request, and begins to serve it. Package concordat documents the results.
func (s *Service) Join(ctx context.Context, method, path string, headers http.Header) (context.Context, Joined, *Answer) {
	transaction := headers[wire.TransactionName]

	// A context has a run only if it was passed on: by an adapter further out, or by code that calls a handler directly.
	// Treating the latter as an ordinary request would commit its work alone.
	if outer := From(ctx); outer != nil && (len(transaction) == 0 || serves(outer, transaction)) {
		if outer.config.Test {
			return s.joinTest(ctx, outer, method, path)
		}
		return ctx, nil, s.joinAgain(outer, method, path)
	}

	route := s.router.route(method, path, len(transaction) > 0)
	if len(transaction) == 0 || route.Incoming == Ignore {
		if route.Incoming == Require && !TestMode.Load() {
			return ctx, nil, newAnswer(0, "", fmt.Errorf("%w: this route requires a transaction, and the request has no header %s", wire.ErrNoTransaction, wire.TransactionName))
		}
		return Ordinary(ctx), nil, nil
	}

	run, signed, err := s.keys.Verify(method, transaction, time.Now())
	if err == nil && run.Serializable && run.End == "" {
		err = route.checkSerializable(method, path)
	}

	switch {
	case run.End == "" && !route.takesPart(): // the end of a hold belongs to the routes that have accepted its calls
		return ctx, nil, Refusal(route.whyNot(method, path))
	case err != nil:
		return ctx, nil, Refusal(err)
	case run.End != "" && method != http.MethodOptions:
		return ctx, nil, Refusal(errors.New("only an OPTIONS request can end a hold"))
	case s.holder.IsElsewhere(run):
		return ctx, nil, &Answer{http.StatusMisdirectedRequest, signed.SignResponse("elsewhere " + s.holder.ID), hold.ErrElsewhere}
	case run.End == wire.Drop:
		return ctx, nil, &Answer{Status: http.StatusOK, Receipts: signed.SignResponse(s.holder.Drop(run).String())}
	}

	traced, endSpan := s.tracer.Start(ctx, "concordat.request", headers)
	r := Start(traced, Config{Run: run, Keys: s.keys, Incoming: &signed, InjectTrace: s.tracer.Inject})
	in := &Incoming{request: r, service: s.name, method: method, path: path, route: route, endSpan: endSpan}

	err = in.enterHold(s.holder)
	if err == nil && run.End == "" {
		_ = route.apply(r) // its statements and Finish report the error
		in.releaseGoroutine = r.ClaimGoroutine()
		return r.Context(), in, nil
	}
	defer in.Close()

	switch {
	case errors.Is(err, hold.ErrBusy):
		return ctx, nil, &Answer{http.StatusTooManyRequests, signed.SignResponse("busy"), err}
	case run.End == wire.Prepare: // it reports the error of Admit too
		receipts, err := in.prepareHold()
		in.succeeded = err == nil
		return ctx, nil, newAnswer(http.StatusOK, receipts, err)
	}
	return ctx, nil, newAnswer(0, in.Finish(http.StatusInternalServerError).Receipts, err)
}

// serves reports whether r was begun for these values of the transaction header.
func serves(r *Request, transaction []string) bool {
	return r.config.Incoming != nil && slices.Equal(transaction, []string{r.config.Incoming.Value})
}

// joinAgain applies the keys and the route of this service to a request that is in a run already.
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
		_ = r.SetRollbackOnly("the request has reached a second middleware, which refuses the transaction", err)
		return Refusal(err)
	}

	if err := route.apply(r); err != nil {
		return newAnswer(0, "", err)
	}
	return nil
}

// Refusal returns the answer to a request whose transaction the service will not join.
func Refusal(why error) *Answer {
	return &Answer{http.StatusForbidden, wire.Refusal(why.Error()), fmt.Errorf("concordat: the transaction is refused: %w", why)}
}
