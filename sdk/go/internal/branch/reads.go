package branch

// Without a hold, two calls to one database are two database transactions. The second could not see the writes of the
// first, so the database refuses it. And if the first has only read, a write of the second could lose an update at any
// isolation level. So services report the reads whose level promises to prevent that, the protected reads.

import (
	"context"
	"strings"
	"sync"
	"sync/atomic"

	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// ProtectedReads collects the protected reads that have ended in one request and its calls. It is safe for concurrent use.
type ProtectedReads struct {
	// WriteMayFollow reports whether the request's caller can still base a write on what the request has read.
	WriteMayFollow func() bool

	unknown atomic.Bool

	mu           sync.Mutex
	participants []string
}

// Add records reads in these participants.
func (r *ProtectedReads) Add(participants []string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.participants = wire.Union(r.participants, participants)
}

// Participants returns where reads were protected.
func (r *ProtectedReads) Participants() []string {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.participants
}

// MarkUnknown records that a branch or a remote hold has ended without telling its protected reads.
func (r *ProtectedReads) MarkUnknown() { r.unknown.Store(true) }

// Failure returns nil unless reads are unknown. The run cannot go on then, because any write could lose an update unnoticed.
func (r *ProtectedReads) Failure() *wire.Failure {
	if !r.unknown.Load() {
		return nil
	}
	return wire.HoldLost("a call has failed, and a service behind it has not reported what it had read", nil)
}

func (b *Branch) mustReportReads() bool {
	weakLevel := b.isolation == "READ COMMITTED" || b.isolation == "READ UNCOMMITTED"
	return !weakLevel && !b.independent && b.scope.Reads.WriteMayFollow()
}

// reportReads finds out whether the reads of a branch were protected. The branch has just ended without a receipt.
func (b *Branch) reportReads(ctx context.Context) error {
	if !b.mustReportReads() {
		return nil
	}

	level := "NULL"
	if b.isolation != "" {
		level = "'" + strings.ToLower(b.isolation) + "'"
	}

	participants, err := b.protocol.protectedReads(ctx, level)
	if participants != "" {
		b.scope.Reads.Add(strings.Split(participants, "+"))
	}
	return err
}

// reportReadsAfterRelease asks on another connection, for a failed request whose branch has released or lost its own.
func (b *Branch) reportReadsAfterRelease(ctx context.Context) error {
	if !b.Queried || !b.mustReportReads() {
		return nil
	}
	if err := b.reconnect(ctx); err != nil {
		return err
	}
	defer b.Release()

	err := b.reportReads(ctx)
	b.discard = err != nil
	return err
}
