// Package request is the core that the modules of the Go library share. A request is the work of one handler, or of
// the caller's function: its branches, its calls and its failure. sdk/README.md has the rules L1 to L10.
package request

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"time"
)

// The limits of a run (L5, L9).
const (
	DefaultTimeout = 10 * time.Second
	MaxTimeout     = time.Minute
	MaxReceipts    = 64
	// longWait is the least lock timeout that counts as waiting long.
	longWait = 250 * time.Millisecond
	// stepTimeout limits the steps that end a branch, which no cancellation interrupts.
	stepTimeout = 5 * time.Second
)

// ErrNoTransaction means that work needs a run, and its context has none or one that has ended.
var ErrNoTransaction = errors.New("concordat: no transaction")

// Request is safe for concurrent use.
type Request struct {
	ID, Run string

	header    string        // that a service received; empty in a caller
	begun     time.Time     // of the transaction in a caller, of the request in a service
	firstWait time.Duration // the lock timeout of the first use; 0 if it must be short
	parallel  func()        // tells the client that the application makes parallel calls
	ctx       context.Context
	cancel    func()
	unwatch   func() bool

	// turn is held while a connection is in use, and guards branches. It is taken before mu.
	turn     chan struct{}
	branches []*Branch

	mu          sync.Mutex
	deadline    time.Time
	ended       bool
	failure     *Failure
	required    bool
	independent bool
	usedPool    bool
	uses        int
	calls       int  // in progress
	firstCall   bool // the first use is a call, and is in progress
	sum         Summary
}

// Summary is what a request has done so far.
type Summary struct {
	Receipts  []string // of its calls
	Own       []string // of its prepared branches
	Payloads  []Payload
	Callbacks []func()
	Exposed   bool // it has made a call or tried to prepare, so the run may have prepared branches
}

// Payload is a branch that its participant prepares.
type Payload struct {
	Participant string          `json:"participant"`
	Payload     json.RawMessage `json:"payload"`
}

type key struct{}

// local is the value of key in a context for work that takes no part.
type local struct{}

// From returns the request of ctx, or nil.
func From(ctx context.Context) *Request {
	r, _ := ctx.Value(key{}).(*Request)
	return r
}

// Local hides the request of ctx, and marks its work as local (L4).
func Local(ctx context.Context) context.Context { return context.WithValue(ctx, key{}, local{}) }

// IsLocal reports whether ctx is marked as local.
func IsLocal(ctx context.Context) bool { return ctx.Value(key{}) == local{} }

// Start begins the request of a caller. begun is when the first run of the transaction began. The request must be closed.
func Start(ctx context.Context, id, run string, begun time.Time, timeout, firstWait time.Duration, parallel func()) *Request {
	r := &Request{ID: id, Run: run, begun: begun, firstWait: firstWait, parallel: parallel, turn: make(chan struct{}, 1)}
	r.deadline = time.Now().Add(timeout)
	r.ctx, r.cancel = context.WithDeadline(context.WithValue(ctx, key{}, r), r.deadline)
	// A handler that hangs must not keep its locks.
	r.unwatch = context.AfterFunc(r.ctx, r.Rollback)
	return r
}

// Context returns the context for the application's work. It ends at the timeout, and when the request is closed.
func (r *Request) Context() context.Context { return r.ctx }

// Summary returns what the request has done so far.
func (r *Request) Summary() Summary {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.sum
}

// Err returns why the request accepts no more work, or nil.
func (r *Request) Err() error { return r.change(func() error { return nil }) }

// change calls f with mu held, unless the request accepts no more work.
func (r *Request) change(f func() error) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	switch {
	case r.failure != nil:
		return r.failure
	case r.ctx.Err() != nil:
		return fmt.Errorf("%w: the request of transaction %s has ended: %w", ErrNoTransaction, r.ID, r.ctx.Err())
	case r.ended:
		return fmt.Errorf("%w: the request of transaction %s has ended; finish its work before the response starts", ErrNoTransaction, r.ID)
	}
	return f()
}

// Require makes the request fail unless it uses a wrapped pool (L4).
func (r *Request) Require() error {
	return r.change(func() error { r.required = true; return nil })
}

// Independent allows branches beside others of the run in the same database (L3).
func (r *Request) Independent() error {
	return r.change(func() error {
		if r.usedPool && !r.independent {
			return errors.New("concordat: call Independent before the first statement of the request")
		}
		r.independent = true
		return nil
	})
}

// LimitTimeout lowers the timeout to d from now (L9).
func (r *Request) LimitTimeout(d time.Duration) error {
	return r.change(func() error {
		if r.uses > 0 {
			return errors.New("concordat: call LimitTimeout before the first statement or call of the request")
		}
		if deadline := time.Now().Add(d); deadline.Before(r.deadline) {
			r.deadline = deadline
			timer := time.AfterFunc(d, r.cancel)
			context.AfterFunc(r.ctx, func() { timer.Stop() })
		}
		return nil
	})
}

// Remaining returns the time until the timeout.
func (r *Request) Remaining() time.Duration {
	r.mu.Lock()
	defer r.mu.Unlock()
	return time.Until(r.deadline)
}

// AddPayload adds a branch to the Submit.
func (r *Request) AddPayload(p Payload) error {
	return r.change(func() error {
		if r.header != "" {
			return errors.New("concordat: a service cannot add a payload; call AddBranch in the function of Client.Transaction")
		}
		r.sum.Payloads = append(r.sum.Payloads, p)
		return nil
	})
}

// AfterCommit adds a callback (L7).
func (r *Request) AfterCommit(f func()) error {
	return r.change(func() error { r.sum.Callbacks = append(r.sum.Callbacks, f); return nil })
}

// use counts a call or the begin of a branch, and returns its lock timeout (L5). mu must be held.
func (r *Request) use() time.Duration {
	r.uses++
	if r.firstCall && r.parallel != nil {
		r.parallel()
	}
	if r.uses == 1 && r.firstWait > 0 {
		return r.firstWait
	}
	return r.shortWait()
}

func (r *Request) shortWait() time.Duration {
	wait := 10 * time.Millisecond
	if r.header == "" {
		wait += time.Since(r.begun) * 3 / 1000
	} else if r.firstWait < longWait {
		return r.firstWait // only the caller knows the transaction's age
	}
	return wait/2 + rand.N(wait)
}

// end refuses further work, and takes the turn when the statement in progress has returned.
func (r *Request) end() {
	r.mu.Lock()
	r.ended = true
	r.mu.Unlock()
	r.turn <- struct{}{}
}

func (r *Request) endTurn() { <-r.turn }

// Prepare ends the request's work and prepares its branches (L2). After an error, the branches that are not prepared
// are rolled back.
func (r *Request) Prepare() error {
	r.end()
	defer r.endTurn()
	err := r.check()
	if err == nil {
		watched := r.header != "" && len(r.Summary().Callbacks) > 0
		err = r.each(max(r.Remaining(), stepTimeout), func(ctx context.Context, b *Branch) error {
			return b.prepare(ctx, watched && b == r.branches[0])
		})
	}
	if err != nil {
		r.rollback()
	}
	if f := r.Failure(); f != nil {
		return f
	}
	return err
}

// check returns why the request must not be prepared, or nil.
func (r *Request) check() error {
	for _, b := range r.branches {
		b.endWork()
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	var why string
	switch {
	case r.failure != nil:
		return r.failure
	case !time.Now().Before(r.deadline):
		return context.DeadlineExceeded
	case r.ctx.Err() != nil:
		return r.ctx.Err()
	case r.calls > 0:
		why = "a call is still in progress; wait for all calls before you return"
	case r.required && !r.usedPool:
		why = "the handler requires a transaction but has used no wrapped pool, so its work may have been committed alone; pass the request's context to every statement"
	case r.header != "" && len(r.sum.Callbacks) > 0 && len(r.branches) == 0:
		why = "AfterCommit needs a statement on a wrapped pool, because a service learns the outcome from its database"
	case r.header != "" && len(r.sum.Receipts)+len(r.branches) > MaxReceipts:
		why = fmt.Sprintf("the request has more than %d branches; merge its calls", MaxReceipts)
	}
	for _, b := range r.branches {
		if b.lost != nil {
			r.failure = b.lost
			return r.failure
		}
	}
	if why != "" {
		r.failure = RollbackOnly(why, nil)
		return r.failure
	}
	return nil
}

// Rollback ends the request's work, and rolls back the branches that are not prepared.
func (r *Request) Rollback() {
	r.end()
	defer r.endTurn()
	r.rollback()
}

func (r *Request) rollback() {
	_ = r.each(stepTimeout, func(ctx context.Context, b *Branch) error { b.rollback(ctx); return nil })
}

// Settle commits or rolls back the prepared branches of a caller, and reports whether all of them are settled.
func (r *Request) Settle(commit bool) bool {
	r.end()
	defer r.endTurn()
	return r.each(stepTimeout, func(ctx context.Context, b *Branch) error { return b.settle(ctx, commit) }) == nil
}

// Close cancels the context, rolls back what is not prepared, and returns all connections to their pools. Settle still
// works afterwards, on other connections.
func (r *Request) Close() {
	r.unwatch()
	r.cancel()
	r.end()
	defer r.endTurn()
	r.rollback()
	for _, b := range r.branches {
		b.release(false)
	}
}

// each calls f in parallel for the branches that are not done, and returns the first error. The turn must be held.
func (r *Request) each(timeout time.Duration, f func(context.Context, *Branch) error) error {
	var open []*Branch
	for _, b := range r.branches {
		if b.state != done {
			open = append(open, b)
		}
	}
	if len(open) == 0 {
		return nil
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(r.ctx), timeout)
	defer cancel()
	errs := make([]error, len(open))
	var group sync.WaitGroup
	for i := 1; i < len(open); i++ {
		group.Add(1)
		go func() {
			defer group.Done()
			errs[i] = f(ctx, open[i])
		}()
	}
	errs[0] = f(ctx, open[0])
	group.Wait()
	return cmp.Or(errs...)
}
