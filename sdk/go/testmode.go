package concordat

import (
	"cmp"
	"context"
	"sync"

	"github.com/concordat-tx/concordat/sdk/go/internal/header"
	"github.com/concordat-tx/concordat/sdk/go/internal/request"
)

// TestConfig configures [NewTestClient]. The zero value is valid.
type TestConfig struct {
	// ForceRetry rolls back the first run of every transaction that may retry, after its function has succeeded. That
	// exposes side effects that a retry would repeat.
	ForceRetry bool
	// OnBranch, unless it is nil, receives each payload of a transaction that has committed, as a [encoding/json.RawMessage].
	OnBranch func(Branch)
}

// NewTestClient returns a client for the application's tests. It needs no cluster, agent or key, and works with any
// database that has savepoints, and with mocks of database/sql. Nothing else turns this mode on.
//
// A run is an ordinary transaction in each wrapped pool. If the function succeeds, they commit independently, which is
// not atomic, and the callbacks run. Calls have no header and need no receipts. To test a handler in a transaction, call
// its ServeHTTP in the function, with a request that has the function's context.
//
// The rules that need the agent's routines do not apply: second calls and what stored functions do go unnoticed, and
// SET LOCAL lasts until the end of the run.
func NewTestClient(config TestConfig) *Client {
	c := &Client{tracer: noTracer{}, test: &testCluster{TestConfig: config}}
	c.closed, c.close = context.WithCancel(context.Background())
	return c
}

// testCluster takes the place of the cluster in test mode.
type testCluster struct {
	TestConfig
	committed sync.Map // the keys are ids
}

func (c *testCluster) get(id string) (Result, error) {
	if _, ok := c.committed.Load(id); !ok {
		return Result{ID: id}, &Error{ID: id, Reason: "NOT_FOUND", kind: ErrNotFound}
	}
	return Result{ID: id, Committed: true}, nil
}

// runInTestMode is like run.
func (t *transaction) runInTestMode(ctx context.Context, f func(context.Context) error) (_ Result, retry bool, _ error) {
	if !t.chosen {
		t.id = "test-" + header.Random(20)
	}
	result, _ := t.test.get(t.id)
	switch {
	case result.Committed && t.submitted:
		return result, false, nil
	case result.Committed:
		return Result{ID: t.id}, false, alreadyCommitted(t.id)
	}

	run := header.Run{ID: t.id, Run: header.Random(15), Timeout: cmp.Or(t.timeout, defaultTimeout)}
	run.LockTimeout = run.Timeout
	r := request.Start(ctx, request.Config{Run: run, Isolation: t.isolation, Test: true})
	defer r.Close()

	rollback := func() {
		_ = r.Settle(false)
		runCallbacks(r, false)
	}
	if retry, err := t.work(ctx, r, f, rollback); err != nil {
		return result, retry, err
	}
	if t.test.ForceRetry && t.retries == 0 && t.mayRetry() {
		rollback()
		return result, true, &Error{ID: t.id, Message: "ForceRetry has rolled the run back", kind: ErrConflict}
	}
	if err := r.Settle(true); err != nil {
		return result, false, (&Error{ID: t.id}).because(err)
	}

	t.test.committed.Store(t.id, nil)
	if t.test.OnBranch != nil {
		for _, p := range r.Summary().Payloads {
			t.test.OnBranch(Branch{Participant: p.Participant, Payload: p.Payload})
		}
	}
	runCallbacks(r, true)
	return Result{ID: t.id, Committed: true}, false, nil
}
