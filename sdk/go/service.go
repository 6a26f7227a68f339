package concordat

import (
	"cmp"
	"context"
	"database/sql"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"path"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/concordat-tx/concordat/sdk/go/internal/header"
	"github.com/concordat-tx/concordat/sdk/go/internal/request"
)

// Incoming says what a route does with its callers' transactions.
type Incoming int

const (
	// Accept joins a transaction whose header it can verify, and also serves requests without one. It is the default.
	Accept Incoming = iota + 1
	// Require is like Accept, but answers a request without a transaction with status 400.
	Require
	// Refuse answers a request in a transaction with status 403. Whoever sends a transaction decides which parts of the
	// request's work commit. So refuse on a route that begins a transaction of its own and must decide it alone.
	Refuse
)

// A Route has the options for some requests of a [Service].
type Route struct {
	// Incoming says whether the route joins transactions.
	Incoming Incoming
	// Isolation is the isolation level of a request in a transaction. By default, the request's first statement or
	// BeginTx decides, and asking for a stricter level later fails the run.
	Isolation sql.IsolationLevel
	// MaxTimeout lowers the run's timeout. The handler must return and the caller must commit within that time, or the
	// work is rolled back. A deadline of the context limits only the handler.
	MaxTimeout time.Duration
	// AllowNoWork lets a request succeed that has used no wrapped pool and made no call. By default that fails the run
	// for POST, PUT, PATCH, DELETE and gRPC, and with [Require] for all methods, because the handler has probably lost
	// its context and committed outside the transaction.
	AllowNoWork bool
}

// ServiceConfig configures a [Service]. The zero value is valid.
type ServiceConfig struct {
	// SigningKeys are the secrets that callers and services share (CONCORDAT_SIGNING_KEYS, separated by commas). Each has
	// at least 32 printable ASCII characters. All verify incoming transactions, and the first signs the service's own
	// calls. Without a key, the service refuses every transaction.
	SigningKeys []string
	// Default applies to the requests that match none of Routes.
	Default Route
	// Routes has options by pattern of [http.ServeMux], without a host: "POST /orders/{id}", "/admin/", or for gRPC
	// "/shop.Orders/Create". A zero Incoming, Isolation or MaxTimeout is that of Default.
	//
	// The patterns are independent of the application's router, which may know other spellings of a path. So to keep
	// transactions out reliably, set [Refuse] in Default and list the routes that accept them.
	Routes map[string]Route
}

// A Service joins the transactions of its callers. It is safe for concurrent use, and never talks to the cluster.
type Service struct {
	keys     header.Keys
	fallback Route
	routes   *http.ServeMux // of routeEntry; nil if there are none
}

// routeEntry lets a ServeMux find a route. It is never served.
type routeEntry struct {
	http.Handler
	route Route
}

// neverMatches finds the patterns that a ServeMux accepts, but that would silently apply to no request: those with a
// host, or with a wildcard of another router.
var neverMatches = regexp.MustCompile(`^[^/]*[^/\s]/|/[:*]`)

// NewService returns an error for an invalid key or isolation level, and for a pattern with a host or with a wildcard
// such as :id. Like [http.ServeMux.Handle], it panics if a pattern is malformed or conflicts with another.
func NewService(config ServiceConfig) (*Service, error) {
	keys, err := header.LoadKeys(config.SigningKeys)
	if err != nil {
		return nil, err
	}
	if err := request.CheckIsolation(levelName(config.Default.Isolation)); err != nil {
		return nil, err
	}

	s := &Service{keys: keys, fallback: config.Default}
	if len(config.Routes) > 0 {
		s.routes = http.NewServeMux()
	}
	for pattern, route := range config.Routes {
		if err := request.CheckIsolation(levelName(route.Isolation)); err != nil {
			return nil, err
		}
		if neverMatches.MatchString(pattern) {
			return nil, fmt.Errorf("concordat: the route %q would never match; use no host, and write wildcards as {id} or {rest...}", pattern)
		}

		route.Incoming = cmp.Or(route.Incoming, config.Default.Incoming)
		route.Isolation = cmp.Or(route.Isolation, config.Default.Isolation)
		route.MaxTimeout = cmp.Or(route.MaxTimeout, config.Default.MaxTimeout)
		s.routes.Handle(pattern, routeEntry{route: route})
	}
	return s, nil
}

// route finds the options of a request. Routers disagree about unusual paths, and a caller must not use that to get past
// a route that refuses or requires transactions. So if two readings of the path have different options, neither is trusted.
func (s *Service) route(method, escapedPath string, inTransaction bool) Route {
	if s.routes == nil {
		return s.fallback
	}

	// Some routers, such as gin, take %2F for a slash. Not all resolve "." and "..".
	decoded, _ := url.PathUnescape(escapedPath)
	asSent, asDecoded := s.match(method, escapedPath), s.match(method, (&url.URL{Path: decoded}).EscapedPath())
	hasDots := slices.ContainsFunc(strings.Split(decoded, "/"), func(segment string) bool { return segment == "." || segment == ".." })

	switch {
	case inTransaction && (hasDots || asSent != asDecoded):
		return Route{Incoming: Refuse}
	case asDecoded.Incoming == Require:
		return asDecoded
	}
	return asSent
}

// match ignores a doubled slash, and a trailing one unless a pattern names just that.
func (s *Service) match(method, escapedPath string) Route {
	find := func(escaped string) (routeEntry, string, bool) {
		unescaped, _ := url.PathUnescape(escaped)
		handler, pattern := s.routes.Handler(&http.Request{Method: method, URL: &url.URL{Path: unescaped, RawPath: escaped}})
		entry, ok := handler.(routeEntry)
		return entry, pattern, ok
	}

	clean := path.Clean("/" + escapedPath)
	plain, _, hasPlain := find(clean)
	slashed, pattern, hasSlashed := find(clean + "/")
	slashIsMeant := strings.HasSuffix(escapedPath, "/") && strings.Count(pattern, "/") > strings.Count(clean, "/")

	switch {
	case hasSlashed && (slashIsMeant || !hasPlain):
		return slashed.route
	case hasPlain:
		return plain.route
	}
	return s.fallback
}

// Join begins to serve a request. It is for adapters of frameworks that cannot use [Service.Middleware].
// method and path select the [Route]; the path is escaped as in the request line, and an RPC counts as a POST.
// transaction has all values of [TransactionHeader].
//
// Run the handler with the returned context. If the request is not nil, finish it before the first byte of the response,
// and close it. It is nil if there is no transaction, or if an adapter further out has joined it.
//
// After an error, do not run the handler, and answer with the error's text. For [ErrRefused], use status 403 and set
// [ReceiptsHeader] to "refused". For [ErrNoTransaction], use status 400.
func (s *Service) Join(ctx context.Context, method, path string, transaction []string) (context.Context, *IncomingRequest, error) {
	route := s.route(method, path, len(transaction) > 0)
	options := request.Route{Required: route.Incoming == Require, AllowNoWork: route.AllowNoWork, Isolation: levelName(route.Isolation), MaxTimeout: route.MaxTimeout}

	// A context has a run only if somebody has passed it on: an adapter further out, or code that calls a handler
	// directly. Treating the latter as an ordinary request would commit its work alone.
	outer := request.From(ctx)
	joined := outer != nil && (outer.Serves(transaction) || len(transaction) == 0)

	refuse := func(why error) error {
		if joined {
			_ = outer.SetRollbackOnly("the request has reached a route that does not join", why)
		}
		return fmt.Errorf("%w: %w", ErrRefused, why)
	}

	switch {
	case route.Incoming == Refuse && (joined || len(transaction) > 0):
		return ctx, nil, refuse(errors.New("this route refuses its callers' transactions; call it outside the transaction, or as local work"))
	case joined && (len(transaction) == 0 || len(s.keys) == 0):
		return ctx, nil, outer.Apply(options)
	case len(transaction) == 0 && route.Incoming == Require:
		return ctx, nil, fmt.Errorf("%w: this request must be part of one, and has no header %s", ErrNoTransaction, TransactionHeader)
	case len(transaction) == 0:
		return request.Ordinary(ctx), nil, nil
	}

	run, signed, err := s.keys.Verify(transaction, time.Now())
	if err != nil {
		return ctx, nil, refuse(err)
	}
	if joined { // the keys of this service have verified it too
		return ctx, nil, outer.Apply(options)
	}

	r := request.Start(ctx, request.Config{Run: run, Keys: s.keys, Incoming: &signed})
	_ = r.Apply(options) // fails only if the request has ended already, which its statements and Finish report
	return r.Context(), &IncomingRequest{request: r, method: method}, nil
}

// An IncomingRequest is a request in a caller's transaction; see [Service.Join]. It is not safe for concurrent use.
type IncomingRequest struct {
	request *request.Request
	method  string
	failure *request.Failure // that the handler had before Finish
}

// Finish ends the request's work. It prepares if status, an HTTP status, is below 400, and otherwise rolls back. If the
// framework has reported an error, pass 500; if the caller gets a success nevertheless, call [SetRollbackOnly] first.
//
// Always send receipts in [ReceiptsHeader]. An error means that the work cannot commit. Replace the response by its
// text, with status 409 for [ErrConflict] and [ErrSecondCall], and otherwise 500. Call Finish only once.
func (in *IncomingRequest) Finish(status int) (receipts string, err error) {
	in.failure = in.request.Failure()
	return in.request.Respond(in.method, status)
}

// Withdraw takes Finish back, for a framework that reveals the handler's error only afterwards. It rolls back what was
// prepared, so the receipts of Finish must never be sent. status is that of the response, and the results replace those
// of Finish.
func (in *IncomingRequest) Withdraw(status int) (receipts string, err error) {
	_ = in.request.Settle(false) // if this fails, the agents roll back

	if status >= http.StatusBadRequest {
		return in.request.WithoutReceipts(in.failure), nil
	}
	failure := cmp.Or(in.failure, request.RollbackOnly("the handler has failed, but the response reports success; answer an error with a status of 400 or more", nil))
	return in.request.WithoutReceipts(failure), failure
}

// Close cancels the request's context, and rolls back unless Finish has prepared. Defer it, so that it follows a panic
// too. It may be called several times.
func (in *IncomingRequest) Close() { in.request.Close() }

// WaitForCallbacks waits until the [AfterCommit] callbacks of all requests that this process has served have run or were
// dropped. For a graceful stop, call it after [http.Server.Shutdown] and before closing the pools.
//
// That takes as long as the callers need to decide, and at most a minute beyond their timeouts. If ctx ends first, it
// returns that error.
func WaitForCallbacks(ctx context.Context) error { return request.WaitForCallbacks(ctx) }
