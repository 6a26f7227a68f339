package branch

// Without a hold, two service calls that use the same database run in separate database transactions. If the first call
// wrote, Concordat rejects the second. If the first call only read, its branch ends when the call returns. The second
// call could then cause a lost update at any isolation level. For example, the first call reads a balance of 10,
// another transaction changes it to 20, and the second call overwrites it with 11.
//
// A read is called protected if its isolation level promises to prevent lost updates. A service reports such reads to
// its caller, so that a later write to the same database fails instead of breaking that promise.

import (
	"cmp"
	"context"
	"strings"
	"sync"
	"sync/atomic"

	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// ProtectedReads lists the participants in which a branch made protected reads and has since ended. It covers both the
// request's own branches and those of the services that the request called. It is safe for concurrent use.
type ProtectedReads struct {
	// WriteMayFollow reports whether the request's caller can still base a write on what the request has read.
	WriteMayFollow func() bool

	unknown atomic.Bool // the list may be incomplete; see MarkUnknown

	mu           sync.Mutex
	participants []string
}

// Add records reads in these participants.
func (r *ProtectedReads) Add(participants []string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.participants = wire.Union(r.participants, participants)
}

// Participants returns the participants recorded so far.
func (r *ProtectedReads) Participants() []string {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.participants
}

// MarkUnknown records that a branch, or a hold in another service, ended without reporting its protected reads.
func (r *ProtectedReads) MarkUnknown() { r.unknown.Store(true) }

// Failure returns a failure if MarkUnknown was called, because any later write could then cause a lost update.
func (r *ProtectedReads) Failure() *wire.Failure {
	if !r.unknown.Load() {
		return nil
	}
	return wire.HoldLost("hold-lost", "a call failed, and a downstream service did not report what it had read", nil)
}

// mustReportReads reports whether the branch's reads may need protection. It returns false in these cases:
//
//   - The isolation level allows lost updates anyway.
//   - The application accepted that risk by declaring the branch independent.
//   - The run will not write again.
func (b *Branch) mustReportReads() bool {
	level := cmp.Or(b.isolation.level, b.isolation.sessionLevel)
	weakLevel := level == "READ COMMITTED" || level == "READ UNCOMMITTED"
	return !weakLevel && !b.independent && b.scope.Reads.WriteMayFollow()
}

// reportReads records the branch's reads if they were protected. Call it when the branch ends without a receipt.
func (b *Branch) reportReads(ctx context.Context) error {
	if !b.mustReportReads() {
		return nil
	}

	// Ask the database whether the level prevents lost updates, because that depends on its configuration. A NULL level
	// means the session's default.
	level := "NULL"
	if known := cmp.Or(b.isolation.level, b.isolation.sessionLevel); known != "" {
		level = "'" + strings.ToLower(known) + "'"
	}

	participants, err := b.protocol.protectedReads(ctx, level)
	if participants != "" {
		b.scope.Reads.Add(strings.Split(participants, "+"))
	}
	return err
}

// reportReadsAfterRelease calls reportReads on a newly acquired connection. It is used when a request fails after its
// branch has released or lost the original connection.
func (b *Branch) reportReadsAfterRelease(ctx context.Context) error {
	if !b.Effects.Queried || !b.mustReportReads() { // a branch that ran only DML has no reads to report
		return nil
	}
	if err := b.reconnect(ctx); err != nil {
		return err
	}
	defer b.Release()

	err := b.reportReads(ctx)
	b.discard = err != nil // do not reuse a connection that has failed
	return err
}
