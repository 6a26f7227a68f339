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
	"sync"
	"time"

	"github.com/concordat-tx/concordat/sdk/go/internal/header"
	"github.com/concordat-tx/concordat/sdk/go/internal/request"
)

// Incoming says what a route does with its callers' transactions. With the zero value, it refuses them with status 403.
//
// Only the database rolls back, and the caller decides whether it does. So before a route takes part, check it for
// caches, files, messages and writes that must stay: see the guide "Existing code inside a transaction".
type Incoming int

const (
	// Accept joins a transaction whose header it can verify, and also serves requests without one.
	Accept Incoming = iota + 1
	// Require is like Accept, but answers a request without a transaction with status 400.
	Require
	// Ignore serves every request as if it had no transaction, so its work commits at once. It is for a route that only
	// handles a gateway's subrequests, such as those of nginx's auth_request, which carry a copy of the caller's header.
	Ignore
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
}

// ServiceConfig configures a [Service]. With the zero value, no route takes part.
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
	// Default applies to the requests that match none of Routes. With its zero value they refuse transactions, and with
	// Route{Incoming: Accept} all routes take part.
	Default Route
	// Routes names the routes that take part, by pattern of [http.ServeMux] without a host: "POST /orders/{id}", "/admin/",
	// or for gRPC "/shop.Orders/Create". A zero field is that of Default, and one of the two must set Incoming.
	Routes map[string]Route
}

// A Service joins the transactions of its callers. It is safe for concurrent use, and never talks to the cluster.
type Service struct {
	keys     header.Keys
	holder   *request.Holder
	tracer   Tracer
	fallback *routeEntry
	routes   *http.ServeMux // of *routeEntry; nil if there are none
}

// routeEntry is a route of the configuration.
type routeEntry struct {
	http.Handler // so that a ServeMux can find it; it is never served
	Route
	warned sync.Map // has the method and pattern of each request without work that was logged
}

// ambiguousPath is the route of a path that routers read in different ways. It refuses transactions.
var ambiguousPath = &routeEntry{}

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

	s := &Service{keys: keys, holder: holder, tracer: orNoTracer(config.Tracer), fallback: &routeEntry{Route: config.Default}}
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
		if route.Incoming == 0 {
			return nil, fmt.Errorf("concordat: the route %q would take no part; give it Incoming: concordat.Accept, or remove it", pattern)
		}
		route.Isolation = cmp.Or(route.Isolation, config.Default.Isolation)
		route.MaxTimeout = cmp.Or(route.MaxTimeout, config.Default.MaxTimeout)
		s.routes.Handle(pattern, &routeEntry{Route: route})
	}
	return s, nil
}

// route finds the options of a request. Routers disagree about unusual paths, and a caller must not use that to reach a
// route that takes no part, or to evade one that requires a transaction. So if two readings of the path have different options,
// neither is trusted.
func (s *Service) route(method, escapedPath string, inTransaction bool) *routeEntry {
	// Some routers, such as gin, take %2F for a slash. Not all resolve "." and "..".
	decoded, _ := url.PathUnescape(escapedPath)
	if inTransaction && slices.ContainsFunc(strings.Split(decoded, "/"), isDotSegment) {
		return ambiguousPath
	}
	if s.routes == nil {
		return s.fallback
	}

	asSent, asDecoded := s.match(method, escapedPath), s.match(method, (&url.URL{Path: decoded}).EscapedPath())
	switch {
	case inTransaction && asSent.Route != asDecoded.Route:
		return ambiguousPath
	case asDecoded.Incoming == Require:
		return asDecoded
	}
	return asSent
}

func isDotSegment(segment string) bool { return segment == "." || segment == ".." }

// match ignores a doubled slash, and a trailing one unless a pattern names just that.
func (s *Service) match(method, escapedPath string) *routeEntry {
	find := func(escaped string) (*routeEntry, string, bool) {
		unescaped, _ := url.PathUnescape(escaped)
		handler, pattern := s.routes.Handler(&http.Request{Method: method, URL: &url.URL{Path: unescaped, RawPath: escaped}})
		entry, ok := handler.(*routeEntry)
		return entry, pattern, ok
	}

	clean := path.Clean("/" + escapedPath)
	plain, _, hasPlain := find(clean)
	slashed, pattern, hasSlashed := find(clean + "/")
	slashIsMeant := strings.HasSuffix(escapedPath, "/") && strings.Count(pattern, "/") > strings.Count(clean, "/")

	switch {
	case hasSlashed && (slashIsMeant || !hasPlain):
		return slashed
	case hasPlain:
		return plain
	}
	return s.fallback
}

// Drain is the first step of a graceful stop. The service begins no more holds, so callers try another replica, and Drain
// waits until the transactions whose work it holds have ended. Their remaining calls must still arrive, so call it before
// [http.Server.Shutdown].
//
// If ctx ends first, Drain rolls that work back, and returns the error of ctx. The callers then get [ErrConflict], and retry.
func (s *Service) Drain(ctx context.Context) error { return s.holder.Drain(ctx) }

// WaitForCallbacks waits until the callbacks of [AfterCommit] and [AfterRollback] of all requests that this process has served
// have run or were dropped. For a graceful stop, call it after [http.Server.Shutdown] and before closing the pools.
//
// That takes as long as the callers need to decide, and at most a minute beyond their timeouts. If ctx ends first, it
// returns that error.
func WaitForCallbacks(ctx context.Context) error { return request.WaitForCallbacks(ctx) }
