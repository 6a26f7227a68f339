package concordat

import (
	"context"
	"database/sql"
	"time"

	"github.com/concordat-tx/concordat/sdk/go/internal/request"
)

// Incoming controls how a route treats its callers' transactions. The zero value refuses them with status 403.
//
// The caller decides whether the route's work rolls back, and a rollback undoes only database changes. Before you
// enable a route, review its use of caches, files and messages, and any writes that must survive a rollback. See the
// guide "Adapting existing code".
type Incoming int

const (
	// Accept joins the transaction if the request has a valid header, and also serves requests without a transaction.
	Accept Incoming = iota + 1
	// Require is like Accept, but rejects requests without a transaction with status 400.
	Require
	// Ignore disregards the transaction header, so the request's work commits immediately. Use it for a route that only
	// handles gateway subrequests, such as nginx's auth_request, which carry a copy of the caller's header.
	Ignore
)

// A Route contains the options for a group of a [Service]'s requests.
type Route struct {
	// Incoming controls whether the route joins transactions.
	Incoming Incoming
	// Isolation is the isolation level for requests in a transaction. By default, the first statement or BeginTx
	// determines the level, and requesting a stricter one later fails the run.
	//
	// Only a SERIALIZABLE route can join a serializable transaction; see [WithIsolation]. Requests outside a
	// transaction keep their usual level. PostgreSQL detects serialization conflicts only among SERIALIZABLE
	// transactions. If the route uses PostgreSQL, first switch all code that writes to its tables to SERIALIZABLE, and
	// only then declare that level here.
	Isolation sql.IsolationLevel
	// MaxTimeout caps the run's timeout. The handler must return and the caller must commit within this time, or the
	// work is rolled back. In contrast, a context deadline limits only the handler.
	MaxTimeout time.Duration
	// Independent lets a request share a database with other branches of its transaction, for example when two services
	// use the same database. It is equivalent to calling [Independent] at the start of the handler, and carries the
	// same risks. The other branches must be independent too.
	Independent bool
	// NoReadWaits is like [WithNoReadWaits]. It also applies to the route's requests outside a transaction, which
	// otherwise wait for up to a second unless their method is GET or HEAD.
	NoReadWaits bool
	// DiscardDeclinedWrites lets a transaction commit without the writes that the handler committed, or made through its
	// own calls, before it responded with a 4xx status. Such writes are always rolled back. By default, the caller then
	// receives the response, but cannot commit.
	DiscardDeclinedWrites bool
}

func (r Route) internal() request.Route {
	modes := map[Incoming]request.Mode{Accept: request.Accept, Require: request.Require, Ignore: request.Ignore}
	return request.Route{
		Incoming: modes[r.Incoming], Isolation: r.Isolation, MaxTimeout: r.MaxTimeout, Independent: r.Independent,
		NoReadWaits: r.NoReadWaits, DiscardDeclinedWrites: r.DiscardDeclinedWrites,
	}
}

// ServiceConfig configures a [Service]. With the zero value, no route takes part.
type ServiceConfig struct {
	// Name identifies the service in the console, and is required for transactions that use [WithHold]. It must be 1 to
	// 64 characters from [A-Za-z0-9._-]. All replicas must use the same name, and no other service may use it.
	Name string
	// MaxHolds limits how many connections per pool can be held between calls. Zero disables holds. If it is nil, the
	// limit is three quarters of the pool size, or 8 for a pool of unlimited size.
	MaxHolds *int
	// Tracer records a span for each request in a transaction. It may be nil.
	Tracer Tracer
	// SigningKeys are the secrets shared by callers and services (CONCORDAT_SIGNING_KEYS, separated by commas). Each
	// key must be at least 32 printable ASCII characters. Incoming transactions are verified against all keys, and
	// outgoing calls are signed with the first. A key is required if any route accepts or requires transactions.
	// To keep the keys out of logs, they are neither encoded as JSON nor decoded from it.
	SigningKeys []string `json:"-"`
	// Default applies to requests that match no entry in Routes. The zero value refuses transactions. Set it to
	// Route{Incoming: Accept} to let all routes take part.
	Default Route
	// Routes lists the routes that take part, keyed by [http.ServeMux] patterns without a host: "POST /orders/{id}",
	// "/admin/", or "/shop.Orders/Create" for gRPC. Zero fields are inherited from Default. Incoming must be set either
	// on the route or in Default.
	Routes map[string]Route
}

// A Service joins the transactions of its callers. It is safe for concurrent use, and never talks to the cluster.
type Service struct{ service *request.Service }

func init() {
	request.ServiceOf = func(public any) *request.Service { return public.(*Service).service }
}

// NewService creates a Service. It returns an error for an invalid configuration, such as a missing or short key, or a
// pattern with a host or an :id wildcard. Like [http.ServeMux.Handle], it panics if a pattern is malformed or conflicts
// with another. Tests need no key if they call [NewTestClient] first.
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

// Drain begins a graceful shutdown. It refuses new holds, so that callers try another replica, and waits for the open
// holds to end. Call it before [http.Server.Shutdown], because callers must still be able to reach their holds.
//
// If ctx is done first, Drain rolls back the remaining holds and returns ctx's error. Their callers then get
// [ErrConflict] and retry.
func (s *Service) Drain(ctx context.Context) error { return s.service.Drain(ctx) }

// WaitForCallbacks waits until the [AfterCommit] and [AfterRollback] callbacks of all requests served so far have run
// or been discarded. During a graceful shutdown, call it after [http.Server.Shutdown] and before closing the pools.
//
// A callback cannot run until its transaction's outcome is known. If the outcome is still unknown one minute after the
// transaction's timeout, the callback is discarded. If ctx is done first, WaitForCallbacks returns ctx's error.
func WaitForCallbacks(ctx context.Context) error { return request.WaitForCallbacks(ctx) }
