package wire

import (
	"cmp"
	"sync"
	"sync/atomic"
)

// An application can ignore an error, so returning one is not enough to stop a commit. The library also records each
// failure here, and checks the record before it prepares.
//
// Most failures take effect at once. A veto is a failure that takes effect only if the application reports success. For
// example, a handler must not succeed after one of its local transactions has read writes that were then rolled back.
// If the handler returns an error anyway, no harm is done, and its own error is reported unchanged.

// Failures records a request's failures, and keeps the one with the highest precedence. The request passes it to the
// lower layers, so that they need not depend on the request itself. It is safe for concurrent use.
type Failures struct {
	Survey *Survey // nil unless the request is part of a survey

	failed      chan struct{}
	unavailable atomic.Bool
	slowPool    atomic.Bool

	mu              sync.Mutex
	failure         *Failure
	veto            *Failure // becomes the failure if the application reports success
	handlerWasClean bool     // the handler returned before any failure was recorded
	invalidSQL      Pool     // where the last statement was rejected as invalid, or nil
}

// NestedFunctionFailed is the failure message recorded when a nested transaction function fails.
const NestedFunctionFailed = "a nested transaction function failed"

// NewFailures returns an empty collection.
func NewFailures() *Failures { return &Failures{failed: make(chan struct{})} }

// Failure returns the request's failure, or nil.
func (fs *Failures) Failure() *Failure {
	fs.mu.Lock()
	defer fs.mu.Unlock()
	return fs.failure
}

// Overriding returns the failure to report in place of own, the error that the transaction function returned. A
// recorded failure is usually the root cause of that error.
//
// It returns nil if there is no failure. It also returns nil if a nested transaction function failed and the outer
// function returned an error too, because the application then expects to get its own error back.
func (fs *Failures) Overriding(own error) *Failure {
	f := fs.Failure()
	if f != nil && f.Message == NestedFunctionFailed && own != nil {
		return nil
	}
	return f
}

// Failed returns a channel that is closed on the first failure.
func (fs *Failures) Failed() <-chan struct{} { return fs.failed }

// Fail records f unless there is a failure that takes precedence, and returns f.
func (fs *Failures) Fail(f *Failure) error {
	_ = fs.Survey.Refuse(f)

	fs.mu.Lock()
	defer fs.mu.Unlock()

	if fs.failure == nil {
		close(fs.failed)
	}
	if fs.failure == nil || f.outranks(fs.failure) {
		fs.failure = f
	}
	return f
}

// Replace records the true cause of a request's failure, whatever its precedence.
func (fs *Failures) Replace(f *Failure) {
	fs.mu.Lock()
	defer fs.mu.Unlock()
	fs.failure = f
}

// FailIfFirst records f unless the request has already failed, and returns the recorded failure.
func (fs *Failures) FailIfFirst(f *Failure) error {
	fs.mu.Lock()
	defer fs.mu.Unlock()

	if fs.failure == nil {
		_ = fs.Survey.Refuse(f)
		fs.failure = f
		close(fs.failed)
	}
	return fs.failure
}

// ForbidSuccess records a veto: a failure that takes effect only if the application reports success.
func (fs *Failures) ForbidSuccess(f *Failure) {
	fs.Survey.recordError("objection", f)

	fs.mu.Lock()
	defer fs.mu.Unlock()
	fs.veto = cmp.Or(fs.veto, f)
}

// Veto returns the first failure passed to ForbidSuccess, or nil.
func (fs *Failures) Veto() *Failure {
	fs.mu.Lock()
	defer fs.mu.Unlock()
	return fs.veto
}

// HandlerReturned records that the service's handler has returned. See RunHasFailed.
func (fs *Failures) HandlerReturned() {
	fs.mu.Lock()
	defer fs.mu.Unlock()
	fs.handlerWasClean = fs.failure == nil
}

// RunHasFailed reports whether the caller is certain to receive a failure, so that the run cannot continue.
//
// A failure recorded after the handler returned, such as a failed prepare, does not count. Some frameworks report a
// handler's error only after the library has tried to prepare. In that case, the adapter discards the later failure and
// sends an ordinary error response, so the caller can continue the run.
func (fs *Failures) RunHasFailed() bool {
	fs.mu.Lock()
	defer fs.mu.Unlock()
	return fs.failure != nil && !fs.handlerWasClean
}

// MarkUnavailable records that a database or service was unable to take part. This does not fail the run, because the
// application may continue without it. It lets the caller's diagnostic report distinguish an outage from a business
// error (see rule L14 in docs/design/libraries/caller.md).
func (fs *Failures) MarkUnavailable() { fs.unavailable.Store(true) }

// Unavailable reports whether MarkUnavailable was called.
func (fs *Failures) Unavailable() bool { return fs.unavailable.Load() }

// SetInvalidSQL records that the pool's database has rejected the application's last statement as invalid. A nil pool
// clears the record. Like MarkUnavailable, it affects only the caller's report.
func (fs *Failures) SetInvalidSQL(at Pool) {
	fs.mu.Lock()
	defer fs.mu.Unlock()
	fs.invalidSQL = at
}

// InvalidSQL returns the pool that was last passed to SetInvalidSQL.
func (fs *Failures) InvalidSQL() Pool {
	fs.mu.Lock()
	defer fs.mu.Unlock()
	return fs.invalidSQL
}

// MarkSlowPool records that the request waited long for a connection, whether or not it got one.
func (fs *Failures) MarkSlowPool() { fs.slowPool.Store(true) }

// ExhaustedResource describes the resource that the request found exhausted, or returns "" if there was none.
func (fs *Failures) ExhaustedResource() string {
	if f := fs.Failure(); f != nil && f.Conflict == Exhausted {
		if participant := f.Participant(); participant != "" {
			return f.Message + " (at " + participant + ")"
		}
		return f.Message
	}
	if fs.slowPool.Load() {
		return "the caller's pool had no free connection for over a second"
	}
	return ""
}
