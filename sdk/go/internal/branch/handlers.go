package branch

import (
	"context"
	"time"
)

// An error handler in stored code can catch a lock timeout, and skip a write without an error. All that the library sees
// is a statement that has taken as long as that timeout. Before such a branch ends, the library therefore asks the
// database whether it has such handlers. See "Error handlers" in docs/design/libraries/branch.md.

// NoteDuration records how long an application statement has taken. It does not need the request lock.
func (b *Branch) NoteDuration(d, lockTimeout time.Duration) {
	if d >= max(lockTimeout.Truncate(b.Dialect.lockTimeoutUnit), time.Second) {
		b.Effects.hasSlowStatement.Store(true)
	}
}

// needsPrepare is that of the protocol, but first fails if a handler may have hidden a lock timeout.
func (b *Branch) needsPrepare(ctx context.Context) (bool, error) {
	if b.Effects.hasSlowStatement.Load() {
		if err := b.Exec(ctx, b.protocol.checkSlowStatement()...); err != nil {
			return false, err
		}
	}
	return b.protocol.needsPrepare(ctx)
}
