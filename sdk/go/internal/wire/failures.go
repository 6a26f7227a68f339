package wire

import (
	"cmp"
	"sync"
	"sync/atomic"
)

// Failures collects the failures of one request, and keeps the one that takes precedence. All parts that work for the
// request share it, so none of them needs to know the request. It is safe for concurrent use.
type Failures struct {
	failed      chan struct{}
	unavailable atomic.Bool

	mu              sync.Mutex
	failure         *Failure
	veto            *Failure // becomes the failure if the application reports success
	handlerWasClean bool     // it has returned, and there was no failure then
}

// NestedFunctionFailed is the message of the failure that a nested transaction function leaves if it fails.
const NestedFunctionFailed = "the function of a nested transaction failed"

// NewFailures returns an empty collection.
func NewFailures() *Failures { return &Failures{failed: make(chan struct{})} }

// Failure returns the request's failure, or nil.
func (fs *Failures) Failure() *Failure {
	fs.mu.Lock()
	defer fs.mu.Unlock()
	return fs.failure
}

// Overriding returns the failure that takes precedence over own, which the caller's function has returned, or nil.
// That of a nested function adds nothing to an error of the outer one.
func (fs *Failures) Overriding(own error) *Failure {
	f := fs.Failure()
	if f != nil && f.Message == NestedFunctionFailed && own != nil {
		return nil
	}
	return f
}

// Failed returns a channel that the first failure closes.
func (fs *Failures) Failed() <-chan struct{} { return fs.failed }

// Fail records f unless there is a failure that takes precedence, and returns f.
func (fs *Failures) Fail(f *Failure) error {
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

// FailIfFirst records f unless there is any failure, and returns the one that counts.
func (fs *Failures) FailIfFirst(f *Failure) error {
	fs.mu.Lock()
	defer fs.mu.Unlock()

	if fs.failure == nil {
		fs.failure = f
		close(fs.failed)
	}
	return fs.failure
}

// ForbidSuccess records a failure that counts only if the application does not fail by itself.
func (fs *Failures) ForbidSuccess(f *Failure) {
	fs.mu.Lock()
	defer fs.mu.Unlock()
	fs.veto = cmp.Or(fs.veto, f)
}

// Veto returns the first failure of ForbidSuccess, or nil.
func (fs *Failures) Veto() *Failure {
	fs.mu.Lock()
	defer fs.mu.Unlock()
	return fs.veto
}

// HandlerReturned says that later failures do not come from the handler of a service.
func (fs *Failures) HandlerReturned() {
	fs.mu.Lock()
	defer fs.mu.Unlock()
	fs.handlerWasClean = fs.failure == nil
}

// RunHasFailed reports whether there is a failure that the request's caller is sure to get. One from after the handler has
// returned may still be withdrawn.
func (fs *Failures) RunHasFailed() bool {
	fs.mu.Lock()
	defer fs.mu.Unlock()
	return fs.failure != nil && !fs.handlerWasClean
}

// MarkUnavailable records that a database or service could not take part in the request or its calls. That is no failure
// of the run, because the application may do without it. It tells an outage from a declined payment in the report (L14).
func (fs *Failures) MarkUnavailable() { fs.unavailable.Store(true) }

// Unavailable reports whether MarkUnavailable was called.
func (fs *Failures) Unavailable() bool { return fs.unavailable.Load() }
