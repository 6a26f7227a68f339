package concordat

import (
	"github.com/concordat-tx/concordat/sdk/go/internal/caller"
	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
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
// Call it before [NewService] and [WrapDB], which from then on accept a missing key and any driver in this process.
// Routes with [Require] then also serve requests without a transaction.
//
// A run is an ordinary transaction in each wrapped pool. If the function succeeds, they commit independently, which is
// not atomic, and the callbacks run. Calls have no header and need no receipts. To test a handler in a transaction, call
// its ServeHTTP in the function, with a request that has the function's context.
//
// docs/guides/testing.md says how the mode differs from production.
func NewTestClient(config TestConfig) *Client {
	return &Client{caller: caller.NewTestClient(config.ForceRetry, func(p wire.Payload) {
		if config.OnBranch != nil {
			config.OnBranch(Branch{p.Participant, p.Payload})
		}
	})}
}
