package caller

import (
	"cmp"
	"context"
	"sync"

	"github.com/concordat-tx/concordat/sdk/go/internal/cluster"
	"github.com/concordat-tx/concordat/sdk/go/internal/request"
	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// NewTestClient returns a client that needs no cluster, and whose branches are ordinary transactions. See
// concordat.TestConfig for the parameters.
func NewTestClient(forceRetry bool, onPayload func(wire.Payload)) *Client {
	request.TestMode.Store(true)
	return &Client{tracer: wire.OrNoTracer(nil), test: &testCluster{forceRetry: forceRetry, onPayload: onPayload}}
}

// testCluster takes the place of the cluster in test mode.
type testCluster struct {
	forceRetry bool
	onPayload  func(wire.Payload)
	committed  sync.Map // the set of committed ids
}

func (c *testCluster) get(id string) (cluster.Result, error) {
	if _, ok := c.committed.Load(id); !ok {
		return cluster.Result{ID: id}, &wire.Error{Name: "not-found", ID: id, Reason: "NOT_FOUND", Kind: wire.ErrNotFound}
	}
	return cluster.Result{ID: id, Committed: true}, nil
}

// runInTestMode is like run, but commits the branches directly instead of going through a cluster.
func (t *transaction) runInTestMode(ctx context.Context, f func(context.Context) error) (_ cluster.Result, retry bool, _ error) {
	if !t.ChosenID {
		t.ID = "test-" + wire.Random(20)
	}

	// Treat a repeated id as the cluster would: Client.Submit returns the original result, and Client.Transaction
	// fails.
	result, _ := t.test.get(t.ID)
	switch {
	case result.Committed && t.submitted:
		return result, false, nil
	case result.Committed:
		return cluster.Result{ID: t.ID}, false, wire.AlreadyCommitted(t.ID)
	}

	run := wire.Run{ID: t.ID, Run: wire.Random(15), Timeout: request.TestTimeout, Serializable: t.isSerializable()}
	run.LockWait = cmp.Or(t.Timeout, defaultTimeout)
	r := request.Start(ctx, request.Config{Run: run, Isolation: t.Isolation, Test: true})
	defer r.Close()

	rollback := func() {
		_ = r.Settle(false)
		runCallbacks(r, false)
	}
	if retry, err := t.work(ctx, r, f, func(error) { rollback() }); err != nil {
		return result, retry, err
	}

	// With ForceRetry, discard the first successful run, so that the test exposes side effects that a retry repeats.
	if t.test.forceRetry && t.retries == 0 && t.mayRetry() {
		rollback()
		return result, true, &wire.Error{ID: t.ID, Message: "test mode forced a retry (ForceRetry)", Kind: wire.ErrConflict}
	}

	if err := r.Settle(true); err != nil {
		return result, false, (&wire.Error{ID: t.ID}).Because(err)
	}

	t.test.committed.Store(t.ID, nil)
	for _, p := range r.Effects.Summary().Payloads {
		t.test.onPayload(p)
	}
	runCallbacks(r, true)
	return cluster.Result{ID: t.ID, Committed: true}, false, nil
}
