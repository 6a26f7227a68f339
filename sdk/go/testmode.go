package concordat

import (
	"github.com/concordat-tx/concordat/sdk/go/internal/caller"
	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// TestConfig configures [NewTestClient]. The zero value is valid.
type TestConfig struct {
	// ForceRetry forces one retry of every retryable transaction, by rolling back its first run after the function
	// succeeds. This exposes side effects that a retry would repeat.
	ForceRetry bool
	// OnBranch, if not nil, is called for each payload of a committed transaction. The payload is an
	// [encoding/json.RawMessage].
	OnBranch func(Branch)
}

// NewTestClient returns a client for application tests. It needs no cluster, agent or signing key, and works with
// database/sql mocks and any database that supports savepoints. This is the only way to enable test mode.
//
// Call it before [NewService] and [WrapDB]. For the rest of the process, they then accept a missing key and any driver,
// and routes with [Require] also serve requests without a transaction.
//
// A run becomes an ordinary transaction in each wrapped pool. If the function succeeds, these transactions commit
// separately, not atomically, and then the callbacks run. Calls carry no header and need no receipts. To test a handler
// in a transaction, call its ServeHTTP inside the function, with a request that carries the function's context.
//
// See docs/guides/testing.md for the differences from production.
func NewTestClient(config TestConfig) *Client {
	return &Client{caller: caller.NewTestClient(config.ForceRetry, func(p wire.Payload) {
		if config.OnBranch != nil {
			config.OnBranch(Branch{p.Participant, p.Payload})
		}
	})}
}
