package concordat

import (
	"context"
	"database/sql"
	"time"

	"github.com/concordat-tx/concordat/sdk/go/internal/request"
)

// Incoming says what a route does with its callers' transactions. With the zero value, it refuses them with status 403.
//
// Only the database rolls back, and the caller decides whether it does. So before a route takes part, check it for
// caches, files, messages and writes that must stay: see the guide "Adapting existing code".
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
	// BeginTx decides, and asking for a stricter level later fails the run. Only a route with SERIALIZABLE joins a
	// serializable transaction; see [WithIsolation]. Ordinary requests keep their level, so in PostgreSQL, move every
	// writer of the route's tables to SERIALIZABLE before you declare it.
	Isolation sql.IsolationLevel
	// MaxTimeout lowers the run's timeout. The handler must return and the caller must commit within that time, or the
	// work is rolled back. A deadline of the context limits only the handler.
	MaxTimeout time.Duration
	// Independent lets a request run beside other work of its transaction in the same database, as when two services share
	// one. It is like calling [Independent] first in the handler, and has the same risks. The other work must declare it too.
	Independent bool
}

func (r Route) internal() request.Route {
	modes := map[Incoming]request.Mode{Accept: request.Accept, Require: request.Require, Ignore: request.Ignore}
	return request.Route{Incoming: modes[r.Incoming], Isolation: r.Isolation, MaxTimeout: r.MaxTimeout, Independent: r.Independent}
}

// ServiceConfig configures a [Service]. With the zero value, no route takes part.
type ServiceConfig struct {
	// Name lets the service take part in transactions that call it several times; see [WithHold]. It has 1 to 64 of
	// [A-Za-z0-9._-], is the same in all replicas, and differs from that of every other service. The console shows it too.
	Name string
	// MaxHolds limits how many connections of each pool such transactions keep between their calls. If it is nil, the limit
	// is three quarters of the pool's size, or 8 for a pool without a limit. 0 turns holding off.
	MaxHolds *int
	// Tracer records a span for each request in a transaction. It may be nil.
	Tracer Tracer
	// SigningKeys are the secrets that callers and services share (CONCORDAT_SIGNING_KEYS, separated by commas). Each has
	// at least 32 printable ASCII characters. All verify incoming transactions, and the first signs the service's own
	// calls. A service needs one if any route accepts or requires transactions.
	SigningKeys []string
	// Default applies to the requests that match none of Routes. With its zero value they refuse transactions, and with
	// Route{Incoming: Accept} all routes take part.
	Default Route
	// Routes names the routes that take part, by pattern of [http.ServeMux] without a host: "POST /orders/{id}", "/admin/",
	// or for gRPC "/shop.Orders/Create". A zero field is that of Default, and one of the two must set Incoming.
	Routes map[string]Route
}

// A Service joins the transactions of its callers. It is safe for concurrent use, and never talks to the cluster.
type Service struct{ service *request.Service }

// NewService returns an error for an invalid option, such as a missing or short key, or a pattern with a host or with a
// wildcard such as :id. A test needs no key if it has called [NewTestClient] before.
// Like [http.ServeMux.Handle], it panics if a pattern is malformed or conflicts with another.
func NewService(config ServiceConfig) (*Service, error) {
	routes := map[string]request.Route{}
	for pattern, route := range config.Routes {
		routes[pattern] = route.internal()
	}

	service, err := request.NewService(request.ServiceConfig{
		Name: config.Name, MaxHolds: config.MaxHolds, Tracer: config.Tracer, SigningKeys: config.SigningKeys, Default: config.Default.internal(), Routes: routes,
	})
	if err != nil {
		return nil, err
	}
	return &Service{service}, nil
}

// Drain is the first step of a graceful stop. The service begins no more holds, so callers try another replica, and Drain
// waits until the transactions whose work it holds have ended. Their remaining calls must still arrive, so call it before
// [http.Server.Shutdown].
//
// If ctx ends first, Drain rolls that work back, and returns the error of ctx. The callers then get [ErrConflict], and retry.
func (s *Service) Drain(ctx context.Context) error { return s.service.Drain(ctx) }

// WaitForCallbacks waits until the callbacks of [AfterCommit] and [AfterRollback] of all requests that this process has served
// have run or were dropped. For a graceful stop, call it after [http.Server.Shutdown] and before closing the pools.
//
// That takes as long as the callers need to decide, and at most a minute beyond their timeouts. If ctx ends first, it
// returns that error.
func WaitForCallbacks(ctx context.Context) error { return request.WaitForCallbacks(ctx) }
