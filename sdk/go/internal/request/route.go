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
)

// Mode says what a route does with its callers' transactions. With the zero value, it refuses them.
type Mode int

// Package concordat documents the modes, as the values of Incoming.
const (
	Accept Mode = iota + 1
	Require
	Ignore
)

// A Route has the options for some requests of a service. Package concordat documents its fields.
type Route struct {
	Incoming    Mode
	Isolation   sql.IsolationLevel
	MaxTimeout  time.Duration
	Independent bool
}

func (route Route) takesPart() bool { return route.Incoming == Accept || route.Incoming == Require }

// apply gives a request the options of the route. Each middleware that the request passes calls it.
func (route Route) apply(r *Request) error {
	if err := r.Branches.RaiseIsolation(branch.LevelName(route.Isolation)); err != nil {
		return err
	}
	if route.Independent {
		if err := r.Branches.Independent(); err != nil {
			return err
		}
	}

	return r.scope.Turns.IfActive(func() error {
		if route.MaxTimeout > 0 && r.deadline.limit(time.Now().Add(route.MaxTimeout)) {
			timer := time.AfterFunc(route.MaxTimeout, r.cancel)
			context.AfterFunc(r.Context(), func() { timer.Stop() })
		}
		return nil
	})
}

// routeEntry is a route of the configuration.
type routeEntry struct {
	http.Handler // so that a ServeMux can find it; it is never served
	Route
	warned sync.Map // see Incoming.isFirstWarning
}

// ambiguousPath is the route of a path that routers read in different ways. It refuses transactions.
var ambiguousPath = &routeEntry{}

// whyNot explains the refusal of a route that takes no part.
func (e *routeEntry) whyNot(method, path string) error {
	if e == ambiguousPath {
		return fmt.Errorf(`routers disagree about the path %s, so its route is unknown; send it without "%%2F", "/./" and "/../"`, path)
	}
	return fmt.Errorf("%s %s takes no part in transactions; name it in ServiceConfig.Routes with Incoming: concordat.Accept, or call it as outside work if it may commit alone", method, path)
}

// neverMatches finds the patterns that a ServeMux accepts, but that would silently apply to no request: those with a
// host, or with a wildcard of another router.
var neverMatches = regexp.MustCompile(`^[^/]*[^/\s]/|/[:*]`)

// router finds the route of a request.
type router struct {
	fallback *routeEntry
	routes   *http.ServeMux // of *routeEntry; nil if there are none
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
			return nil, fmt.Errorf("concordat: the route %q would take no part; give it Incoming: concordat.Accept, or remove it", pattern)
		}
		route.Isolation = cmp.Or(route.Isolation, config.Default.Isolation)
		route.MaxTimeout = cmp.Or(route.MaxTimeout, config.Default.MaxTimeout)
		route.Independent = route.Independent || config.Default.Independent
		s.routes.Handle(pattern, &routeEntry{Route: route})
	}
	return s, nil
}

// route finds the options of a request. Routers disagree about unusual paths, and a caller must not use that to reach a
// route that takes no part, or to evade one that requires a transaction. So if two readings of the path have different options,
// neither is trusted.
func (s *router) route(method, escapedPath string, inTransaction bool) *routeEntry {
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
func (s *router) match(method, escapedPath string) *routeEntry {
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
