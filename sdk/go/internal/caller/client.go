// Package caller runs an application's function as a transaction. Each execution of the function is a run. The package
// submits successful runs to the cluster, retries after conflicts, and reports rollbacks for the console.
package caller

import (
	"context"
	"fmt"
	"reflect"
	"runtime"
	"sync"
	"time"

	"github.com/concordat-tx/concordat/sdk/go/internal/branch"
	"github.com/concordat-tx/concordat/sdk/go/internal/cluster"
	"github.com/concordat-tx/concordat/sdk/go/internal/contexts"
	"github.com/concordat-tx/concordat/sdk/go/internal/request"
	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// A Client runs transactions. It is safe for concurrent use.
type Client struct {
	cluster  *cluster.Client // nil in test mode
	test     *testCluster    // nil except in test mode
	keys     wire.Keys
	tracer   wire.Tracer
	limiter  limiter
	suspects suspects // the transaction names that are likely to deadlock; see waits.go
	warned   sync.Map // the transaction names for which the subtransaction warning has been logged

	rejections, successes counts // for the next report; see counts.go
}

// NewClient returns a client that commits through the given cluster, and signs calls with the first key.
func NewClient(at *cluster.Client, keys wire.Keys, tracer wire.Tracer) *Client {
	return &Client{cluster: at, keys: keys, tracer: tracer, rejections: counts{maxEntries: maxRejections}, successes: counts{maxEntries: maxSuccesses}}
}

// Options configure one transaction. See the corresponding With functions in package concordat.
type Options struct {
	ID          string // the id passed to WithID, or else the id generated for the current run
	ChosenID    bool   // whether the application chose the id with WithID
	Timeout     time.Duration
	MaxRetries  int
	Name        string
	Isolation   string
	Hold        bool
	OnePhase    bool
	NoReadWaits bool
}

// Transaction runs f as a transaction, and retries it after conflicts. If ctx already belongs to a run, f becomes part
// of that run instead.
func (c *Client) Transaction(ctx context.Context, f func(ctx context.Context) error, options Options) (cluster.Result, error) {
	t := &transaction{Client: c, Options: options}
	if err := branch.CheckIsolation(t.Isolation); err != nil {
		return cluster.Result{}, (&wire.Error{Reason: "INVALID_ARGUMENT"}).Because(err)
	}
	if r := request.From(ctx); r != nil {
		return cluster.Result{ID: r.ID}, t.join(ctx, r, f)
	}

	if t.Name == "" {
		t.Name = runtime.FuncForPC(reflect.ValueOf(f).Pointer()).Name()
	}
	return t.execute(ctx, f)
}

// Submit commits a transaction that consists only of payloads, which the add function supplies.
func (c *Client) Submit(ctx context.Context, add func(context.Context) error, options Options) (cluster.Result, error) {
	t := &transaction{Client: c, Options: options, submitted: true}
	return t.execute(ctx, add)
}

// Get returns the result of a committed transaction, or an error that describes the transaction's state.
func (c *Client) Get(ctx context.Context, id string) (cluster.Result, error) {
	if !wire.ValidID(id) {
		return cluster.Result{ID: id}, invalidID(id)
	}
	if c.test != nil {
		return c.test.get(id)
	}

	ctx, cancel := contexts.WithDefaultTimeout(ctx, defaultDeadline)
	defer cancel()
	return c.cluster.Get(ctx, id)
}

func invalidID(id string) error {
	return &wire.Error{Reason: "INVALID_ARGUMENT", Message: fmt.Sprintf("id must be 1 to 48 characters from [A-Za-z0-9._-], not only dots; got %.64q", id)}
}
