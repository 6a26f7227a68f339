package branch

import (
	"fmt"
	"time"

	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// A branch normally has no lock timeout that can fire within its run, because an error handler in stored code could catch
// it, and skip a write without an error. The exception is a timed branch, for which every statement that is as slow as
// that timeout fails the run. See "Lock waits" in docs/design/libraries/branch.md.

// checkedWaits is the wait policy of a branch whose session the agent must not terminate because of a lock wait.
const checkedWaits wire.WaitPolicy = "checked"

func (b *Branch) waitPolicy() wire.WaitPolicy {
	if b.SessionLocks.mayPredate {
		return checkedWaits
	}
	return b.scope.Waits
}

// isTimed reports whether the run's lock wait also determines the branch's lock timeout in the database.
func (b *Branch) isTimed() bool {
	policy := b.waitPolicy()
	return policy == checkedWaits || policy == wire.ShortWaits && b.Dialect.timesShortWaits
}

// LockTimeout returns the lock timeout of a timed branch, or 0 for any other.
func (b *Branch) LockTimeout() time.Duration {
	switch {
	case !b.isTimed():
		return 0
	case b.Dialect.timesShortWaits:
		return b.scope.LockWait
	}
	return max(b.scope.LockWait.Truncate(time.Second), time.Second)
}

// LimitLockWaits restores the limit on lock waits with which the branch began, unless the session's is shorter.
func (b *Branch) LimitLockWaits() error { return b.Send(b.protocol.limitLockWaits()...) }

// CheckDuration fails the run if a handler may have hidden a lock timeout in a statement that took this long. timeout
// is the result of LockTimeout. CheckDuration does not need the request lock.
func (b *Branch) CheckDuration(took, timeout time.Duration) {
	if timeout == 0 || took < timeout || b.scope.hasEnded() {
		return
	}

	f := wire.Conflict(wire.LockTimeout, nil)
	f.Name = wire.SlowStatement
	f.Message = fmt.Sprintf("a statement took as long as its lock timeout of %v, which an error handler in stored code may have caught", timeout.Round(time.Millisecond))
	_ = b.Fail(f)
}
