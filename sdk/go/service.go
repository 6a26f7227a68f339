package concordat

import (
	"cmp"
	"context"
	"database/sql"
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
	// Refuse answers a request in a transaction with status 403. The caller decides which parts of the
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
	// Name lets the service take part in transactions that call it several times; see [WithHold]. It has 1 to 64 of
	// [A-Za-z0-9._-], is the same in all replicas, and differs from that of every other service.
	Name string
	// MaxHolds limits how many connections of each pool such transactions keep between their calls. If it is nil, the limit
	// is three quarters of the pool's size, or 8 for a pool without a limit. 0 turns holding off.
	MaxHolds *int
	// Tracer records a span for each request in a transaction. It may be nil.
	Tracer Tracer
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
	holder   *request.Holder
	tracer   Tracer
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

// NewService returns an error for an invalid option, such as a short key, or a pattern with a host or with a wildcard
// such as :id. Like [http.ServeMux.Handle], it panics if a pattern is malformed or conflicts with another.
func NewService(config ServiceConfig) (*Service, error) {
	keys, err := header.LoadKeys(config.SigningKeys)
	if err != nil {
		return nil, err
	}
	if err := request.CheckIsolation(levelName(config.Default.Isolation)); err != nil {
		return nil, err
	}

	holder, err := request.NewHolder(config.Name, config.MaxHolds)
	if err != nil {
		return nil, err
	}

	s := &Service{keys: keys, holder: holder, tracer: orNoTracer(config.Tracer), fallback: config.Default}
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

// Drain is the first step of a graceful stop. The service begins no more holds, so callers try another replica, and Drain
// waits until the transactions whose work it holds have ended. Their remaining calls must still arrive, so call it before
// [http.Server.Shutdown].
//
// If ctx ends first, Drain rolls that work back, and returns the error of ctx. The callers then get [ErrConflict], and retry.
func (s *Service) Drain(ctx context.Context) error { return s.holder.Drain(ctx) }

// WaitForCallbacks waits until the [AfterCommit] callbacks of all requests that this process has served have run or were
// dropped. For a graceful stop, call it after [http.Server.Shutdown] and before closing the pools.
//
// That takes as long as the callers need to decide, and at most a minute beyond their timeouts. If ctx ends first, it
// returns that error.
func WaitForCallbacks(ctx context.Context) error { return request.WaitForCallbacks(ctx) }
