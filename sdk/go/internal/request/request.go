// Package request is the work of one handler, or of one run of the caller's function, and decides whether it may commit.
//
// A [Request] has [Branches], one in each database, makes [Calls] to other services, and notes the [Effects] that no
// savepoint undoes. A [Service] begins one for each [Incoming] request that has a valid header and a route that takes part.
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
	Run       wire.Run
	Keys      wire.Keys    // sign its calls
	Incoming  *wire.Signed // the header that a service has received; nil in a caller
	Isolation string       // of its branches; may be empty
	OnePhase  bool         // a caller allows a one-phase commit
	Test      bool         // test mode: branches are ordinary transactions, and calls take no part

	InjectTrace func(context.Context, http.Header) // adds the trace context to a call; may be nil
}

// A Request is the work of one handler, or of one run of the caller's function. It is safe for concurrent use.
type Request struct {
	ID, Run string

	Branches *Branches
	Calls    *Calls
	Effects  *Effects
	Failures *wire.Failures

	config   Config
	scope    *localtx.Scope // what the other parts know about it
	deadline deadline
	cancel   func()
	unwatch  func() bool
}

// Start begins a request, which must be closed.
func Start(ctx context.Context, config Config) *Request {
	r := &Request{ID: config.Run.ID, Run: config.Run.Run, Failures: wire.NewFailures(), config: config}
	handler, inOrdinaryRequest := ctx.Value(key{}).(*ordinary)

	r.deadline.at = time.Now().Add(config.Run.Timeout)
	ctx, r.cancel = context.WithDeadline(context.WithValue(ctx, key{}, r), r.deadline.at)
	if inOrdinaryRequest {
		handler.runs.Add(1)
		cancel := r.cancel
		r.cancel = sync.OnceFunc(func() { cancel(); handler.runs.Add(-1) })
	}

	scope := &branch.Scope{
		Ctx: ctx, Run: config.Run.Name(), LockTimeout: config.Run.LockTimeout, Remaining: r.deadline.remaining,
		SecondCallAdvice: wire.AdviceHold, InCaller: !config.inService(), Serializable: config.Run.Serializable,
		Failures: r.Failures, Reads: &branch.ProtectedReads{WriteMayFollow: r.writeMayFollow},
	}
	if config.Run.Hold {
		scope.SecondCallAdvice = wire.AdviceRepeatedOrShared
	}

	turns := localtx.NewTurns(ctx, r.ID, r.Failures)
	r.Effects = &Effects{turns: turns, failures: r.Failures}
	r.Branches = newBranches(scope, turns, r.Effects, config)
	r.Calls = newCalls(scope, turns, r.Effects, r.Branches.hasUsedPool, config)
	r.scope = r.Branches.scope

	// A handler that hangs must not keep its locks.
	r.unwatch = context.AfterFunc(ctx, r.Rollback)
	return r
}

func (c Config) inService() bool { return c.Incoming != nil }

// writeMayFollow reports whether the request's caller can still base a write on what the request has read.
// A serializable run cannot commit after any read that has ended, so it needs no report of them.
func (r *Request) writeMayFollow() bool {
	return r.config.inService() && r.config.Run.End == "" && !r.Failures.RunHasFailed() && !r.IsSerializable()
}

// Context returns the context for the application's work. It ends at the timeout, and when the request is closed.
func (r *Request) Context() context.Context { return r.scope.Ctx }

// Remaining returns the time until the timeout.
func (r *Request) Remaining() time.Duration { return r.deadline.remaining() }

// Active reports whether the request has not ended. It may have failed.
func (r *Request) Active() bool { return r.scope.Turns.Active() }

// Err returns why the request accepts no more work, or nil.
func (r *Request) Err() error { return r.scope.Turns.Err() }

// AskedToHold reports whether the request's run has the option hold, as far as this process knows.
func (r *Request) AskedToHold() bool { return r.config.Run.Hold }

// SetRollbackOnly fails the request on behalf of the application. An earlier failure stays: the application has
// probably only reacted to it, and a conflict must still lead to a retry.
func (r *Request) SetRollbackOnly(message string, cause error) error {
	if r.Failures.Failure() != nil {
		return nil
	}
	return r.scope.Turns.IfActive(func() error {
		_ = r.Failures.FailIfFirst(wire.RollbackOnly(message, cause))
		return nil
	})
}

// deadline is the timeout of a request, which a route or a hold may bring forward.
type deadline struct {
	mu sync.Mutex
	at time.Time
}

func (d *deadline) remaining() time.Duration {
	d.mu.Lock()
	defer d.mu.Unlock()
	return time.Until(d.at)
}

// limit reports whether it has brought the deadline forward.
func (d *deadline) limit(to time.Time) bool {
	d.mu.Lock()
	defer d.mu.Unlock()

	if !to.Before(d.at) {
		return false
	}
	d.at = to
	return true
}
