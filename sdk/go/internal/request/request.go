// Package request tracks the work of one handler, or one run of a transaction function, and decides whether it may
// commit.
//
// A [Request] owns its [Branches], one per database, and its [Calls] to other services. Its [Effects] record the work
// that savepoints cannot undo. A [Service] starts a Request for each [Incoming] request that carries a valid header and
// targets a route that accepts transactions.
package request

import (
	"context"
	"net/http"
	"sync"
	"time"

	"github.com/concordat-tx/concordat/sdk/go/internal/branch"
	"github.com/concordat-tx/concordat/sdk/go/internal/localtx"
	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// Config describes a request.
type Config struct {
	Run         wire.Run
	Keys        wire.Keys    // the keys for signing calls
	Incoming    *wire.Signed // the header that the service received; nil in a caller
	Isolation   string       // the branches' isolation level; may be empty
	OnePhase    bool         // whether the caller allows a one-phase commit
	NoReadWaits bool         // whether reads go on without waiting for undecided branches
	Test        bool         // test mode: branches are ordinary transactions, and calls carry no header
	Survey      *wire.Survey // nil unless a survey runs the request, which also requires Test

	InjectTrace func(context.Context, http.Header) // adds the trace context to a call; may be nil
}

// A Request is the work of one handler, or of one run of the caller's function. It is safe for concurrent use.
type Request struct {
	ID, Run string // the ids of the transaction and of this run

	Branches *Branches
	Calls    *Calls
	Effects  *Effects
	Failures *wire.Failures

	config   Config
	scope    *localtx.Scope // the part of the request that packages branch, localtx and hold use
	deadline deadline
	cancel   func()      // cancels the request's context
	unwatch  func() bool // prevents cancellation of the context from triggering a rollback
}

// Start begins a request. Close the request when its work is done.
func Start(ctx context.Context, config Config) *Request {
	r := &Request{ID: config.Run.ID, Run: config.Run.Run, Failures: wire.NewFailures(), config: config}
	r.Failures.Survey = config.Survey
	handler, inOrdinaryRequest := ctx.Value(key{}).(*ordinary)

	r.deadline.at = time.Now().Add(config.Run.Timeout)
	ctx, r.cancel = context.WithDeadline(context.WithValue(ctx, key{}, r), r.deadline.at)

	// A handler that was called outside a transaction may begin one itself. It then has two contexts, its original one
	// and the run's, and a statement that used the original by mistake would escape the transaction. Record that the
	// handler has an active run, so that pools can reject such statements (see ForPool).
	if inOrdinaryRequest {
		handler.runs.Add(1)
		cancel := r.cancel
		r.cancel = sync.OnceFunc(func() { cancel(); handler.runs.Add(-1) })
	}

	scope := &branch.Scope{
		Ctx: ctx, Run: config.Run.Name(), Remaining: r.deadline.remaining,
		Waits: config.Run.Waits, LockWait: config.Run.LockWait, BeganMillis: config.Run.BeganMillis(),
		SecondCallAdvice: wire.AdviceHold, InCaller: !config.inService(), Serializable: config.Run.Serializable,
		Failures: r.Failures, Reads: &branch.ProtectedReads{WriteMayFollow: r.writeMayFollow},
	}

	// Beginning a second branch in the same database fails with an error that normally recommends the hold option. Give
	// different advice if the run already uses that option.
	if config.Run.Hold {
		scope.SecondCallAdvice = wire.AdviceRepeatedOrShared
	}

	// Turns makes the request's statements run one at a time, and rejects work once the request has ended.
	turns := localtx.NewTurns(ctx, r.ID, r.Failures)
	r.Effects = &Effects{turns: turns, failures: r.Failures, inService: config.inService()}
	r.Branches = newBranches(scope, turns, r.Effects, config)
	r.Calls = newCalls(scope, turns, r.Effects, r.Branches.hasUsedPool, config)
	r.scope = r.Branches.scope
	r.scope.SafeMethod = config.inService() && isSafeMethod(config.Incoming.Method) || inOrdinaryRequest && handler.safeMethod
	r.scope.NoReadWaits.Store(config.NoReadWaits || config.Test)

	// A handler that hangs must not keep its locks.
	r.unwatch = context.AfterFunc(ctx, r.Rollback)
	return r
}

func (c Config) inService() bool { return c.Incoming != nil }

// isHandler reports whether the request has a service's restrictions, which a survey applies too.
func (c Config) isHandler() bool { return c.inService() || c.Survey != nil }

// writeMayFollow reports whether the caller might still write data based on what this request has read.
//
// For example, this request returns a balance, and the caller updates the balance in a second call. The two calls use
// different database transactions, so a concurrent update could be lost. To prevent this, the response lists the
// databases that the request read, and the caller's library rejects writes to them.
//
// No write can follow if the run has failed, or if this request only ends a hold (Run.End). A serializable run needs no
// list either, because its reads stay protected: it commits only if all its branches are prepared, including the
// read-only ones.
func (r *Request) writeMayFollow() bool {
	return r.config.inService() && r.config.Run.End == "" && !r.Failures.RunHasFailed() && !r.IsSerializable()
}

// Context returns the context for the application's work. The context is cancelled when the request times out or is
// closed.
func (r *Request) Context() context.Context { return r.scope.Ctx }

// Remaining returns the time until the timeout.
func (r *Request) Remaining() time.Duration { return r.deadline.remaining() }

// Active reports whether the request is still open, even if it has failed.
func (r *Request) Active() bool { return r.scope.Turns.Active() }

// Err returns an error if the request accepts no more work.
func (r *Request) Err() error { return r.scope.Turns.Err() }

// AskedToHold reports whether the run uses the hold option, as far as this process knows.
func (r *Request) AskedToHold() bool { return r.config.Run.Hold }

// SetRollbackOnly fails the request on the application's behalf. An earlier failure is kept, because the application is
// probably just reacting to it, and a conflict must still trigger a retry.
func (r *Request) SetRollbackOnly(name, message string, cause error) error {
	if r.Failures.Failure() != nil {
		return nil
	}
	return r.scope.Turns.IfActive(func() error {
		_ = r.Failures.FailIfFirst(wire.RollbackOnly(name, message, cause))
		return nil
	})
}

// deadline is the time at which a request times out. A route or hold may move it earlier.
type deadline struct {
	mu sync.Mutex
	at time.Time
}

func (d *deadline) remaining() time.Duration {
	d.mu.Lock()
	defer d.mu.Unlock()
	return time.Until(d.at)
}

// limit moves the deadline to the given time if that is earlier, and reports whether it did.
func (d *deadline) limit(to time.Time) bool {
	d.mu.Lock()
	defer d.mu.Unlock()

	if !to.Before(d.at) {
		return false
	}
	d.at = to
	return true
}
