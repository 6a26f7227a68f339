package request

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

	"github.com/concordat-tx/concordat/sdk/go/internal/branch"
	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// A service lists the routes that may join transactions, each with options such as its isolation level. The middleware
// runs before the application's router, so it must match requests to those routes itself. It uses a private
// http.ServeMux for this.

// Mode controls how a route treats incoming transactions. The zero value refuses them.
type Mode int

// See concordat.Incoming for the meaning of each mode.
const (
	Accept Mode = iota + 1
	Require
	Ignore
)

// A Route contains the options for a group of requests. See concordat.Route for the fields.
type Route struct {
	Incoming    Mode
	Isolation   sql.IsolationLevel
	MaxTimeout  time.Duration
	Independent bool
	NoReadWaits bool

	DiscardDeclinedWrites bool
}

func (route Route) takesPart() bool { return route.Incoming == Accept || route.Incoming == Require }

// apply applies the route's options to a request. If Concordat's middleware is nested, each layer calls apply for the
// same request.
func (route Route) apply(r *Request) error {
	if err := r.Branches.RaiseIsolation(branch.LevelName(route.Isolation)); err != nil {
		return err
	}
	if route.NoReadWaits {
		r.scope.NoReadWaits.Store(true)
	}
	if route.Independent {
		if err := r.Branches.Independent(); err != nil {
			return err
		}
	}

	return r.scope.Turns.IfActive(func() error {
		if limit := route.MaxTimeout + wire.DebugAllowance; route.MaxTimeout > 0 && r.deadline.limit(time.Now().Add(limit)) {
			timer := time.AfterFunc(limit, r.cancel)
			context.AfterFunc(r.Context(), func() { timer.Stop() })
		}
		return nil
	})
}

// routeEntry is a configured route.
type routeEntry struct {
	http.Handler // embedded only so that a ServeMux can store the entry; never called
	Route
	warned sync.Map // the warnings already logged for this route; see Incoming.isFirstWarning
}

// ambiguousPath is the route for paths whose meaning varies from one router to another. It refuses transactions.
var ambiguousPath = &routeEntry{}

// whyNot returns the error that explains why the route refuses transactions.
func (e *routeEntry) whyNot(method, path string) error {
	if e == ambiguousPath {
		return wire.Errorf("route-not-enabled", `routers disagree about the path %s, so its route is unknown; send it without "%%2F", "/./" and "/../"`, path)
	}
	return wire.Errorf("route-not-enabled", "%s %s does not accept transactions; list it in ServiceConfig.Routes with Incoming: concordat.Require, or call it as outside work if it may commit independently", method, path)
}

// neverMatches detects patterns that ServeMux accepts, but that would silently match nothing here: patterns with a
// host, or with another router's wildcard syntax.
var neverMatches = regexp.MustCompile(`^[^/]*[^/\s]/|/[:*]`)

// router matches requests to configured routes.
type router struct {
	fallback *routeEntry
	routes   *http.ServeMux // its handlers are *routeEntry values; nil if there are no routes
}

func newRouter(config ServiceConfig) (*router, error) {
	if err := branch.CheckIsolation(branch.LevelName(config.Default.Isolation)); err != nil {
		return nil, err
	}

	s := &router{fallback: &routeEntry{Route: config.Default}}
	if len(config.Routes) > 0 {
		s.routes = http.NewServeMux()
	}
	for pattern, route := range config.Routes {
		if err := branch.CheckIsolation(branch.LevelName(route.Isolation)); err != nil {
			return nil, err
		}
		if neverMatches.MatchString(pattern) {
			return nil, fmt.Errorf("concordat: the route %q would never match; use no host, and write wildcards as {id} or {rest...}", pattern)
		}

		route.Incoming = cmp.Or(route.Incoming, config.Default.Incoming)
		if route.Incoming == 0 {
			return nil, fmt.Errorf("concordat: the route %q would not accept transactions; give it Incoming: concordat.Require, or remove it", pattern)
		}
		route.Isolation = cmp.Or(route.Isolation, config.Default.Isolation)
		route.MaxTimeout = cmp.Or(route.MaxTimeout, config.Default.MaxTimeout)
		route.Independent = route.Independent || config.Default.Independent
		route.NoReadWaits = route.NoReadWaits || config.Default.NoReadWaits
		route.DiscardDeclinedWrites = route.DiscardDeclinedWrites || config.Default.DiscardDeclinedWrites
		s.routes.Handle(pattern, &routeEntry{Route: route})
	}
	return s, nil
}

// route finds the options for a request.
//
// The application's router may interpret an unusual path differently than this one does. A caller could exploit the
// difference to run an unlisted route in a transaction, or to bypass a route's Require mode. The transaction is
// therefore refused if two interpretations of the path lead to different options.
func (s *router) route(method, escapedPath string, inTransaction bool) *routeEntry {
	// Some routers, such as gin, treat %2F as a slash, and only some resolve "." and "..".
	decoded, _ := url.PathUnescape(escapedPath)
	if inTransaction && slices.ContainsFunc(strings.Split(decoded, "/"), isDotSegment) {
		return ambiguousPath
	}
	if s.routes == nil {
		return s.fallback
	}

	asSent := s.match(method, escapedPath)
	asDecoded := s.match(method, (&url.URL{Path: decoded}).EscapedPath())
	switch {
	case inTransaction && asSent.Route != asDecoded.Route:
		return ambiguousPath
	case asDecoded.Incoming == Require: // escaping a slash must not bypass the requirement for a transaction
		return asDecoded
	}
	return asSent
}

func isDotSegment(segment string) bool { return segment == "." || segment == ".." }

// match looks up a path, ignoring repeated slashes. A trailing slash matters only if a pattern explicitly includes it.
func (s *router) match(method, escapedPath string) *routeEntry {
	find := func(escaped string) (*routeEntry, string, bool) {
		unescaped, _ := url.PathUnescape(escaped)
		handler, pattern := s.routes.Handler(&http.Request{Method: method, URL: &url.URL{Path: unescaped, RawPath: escaped}})
		entry, ok := handler.(*routeEntry)
		return entry, pattern, ok
	}

	// Look up the path both with and without a trailing slash. Given the patterns "/orders" and "/orders/", a request
	// for "/orders/" selects the second. Given "/orders" and "/", the same request selects "/orders", because "/"
	// matches only as a catch-all.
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
