// Package request is the core that the modules of the Go library share. It implements the rules of docs/design/libraries.
//
// A [Request] is the work of one handler, or of the caller's function. It has one [Branch] in each database, which is a
// real transaction on one connection. Each local transaction of the application is a [Tx]: a savepoint in the branch.
// A service that is asked to hold keeps its branches open for the next request of the run; see [Holder].
package request

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/concordat-tx/concordat/sdk/go/internal/header"
)

const (
	// MaxReceipts is the most branches that a run may have.
	MaxReceipts = 64
	// stepTimeout limits the steps that end a branch, which no cancellation interrupts.
	stepTimeout = 5 * time.Second
)

// Config describes a request.
type Config struct {
	Run       header.Run
	Keys      header.Keys    // sign its calls
	Incoming  *header.Signed // the header that a service has received; nil in a caller
	Isolation string         // of its branches; may be empty
	Test      bool           // test mode: branches are ordinary transactions, and calls take no part

	InjectTrace func(context.Context, http.Header) // adds the trace context to a call; may be nil
}

// Request is safe for concurrent use.
type Request struct {
	ID, Run string

	config  Config
	ctx     context.Context
	cancel  func()
	unwatch func() bool
	failed  chan struct{} // Fail closes it to wake the statements that wait for a writer

	// These do not change once the application's code runs.
	holding          bool // its calls ask services to hold
	secondCallAdvice string
	callTurn         chan struct{} // is held during a call, if the request is holding

	// turn is held while a connection is in use, and guards the next three fields. It is taken before mu.
	turn     chan struct{}
	branches []*Branch
	hold     *hold // that it is a call of, until it ends; may be nil
	kept     keptCall

	readOnly bool // see WasReadOnly; only the goroutine that responds uses it

	admitted   sync.WaitGroup // the statements that have begun, including those that wait
	statements atomic.Int32   // their number

	readsUnknown atomic.Bool // a branch or remote hold has ended without telling its protected reads
	unavailable  atomic.Bool // see Unavailable

	mu          sync.Mutex
	deadline    time.Time
	isolation   string
	independent bool

	ending   bool // no further work is admitted
	ended    bool // admitted work is refused too
	failure  *Failure
	veto     *Failure // becomes the failure if the application reports success
	usedPool bool
	calls    int // in progress
	effects  []*effect
	sum      Summary

	handlerWasClean bool // it has returned, and the request had no failure then

	tickets     header.Tickets // all that it knows
	newTickets  header.Tickets // that its calls have returned
	remoteHolds []*remoteHold  // that it must end
}

// Summary is what a request has done so far.
type Summary struct {
	Receipts []string // of its calls
	Own      []string // of its prepared branches
	Reads    []string // the participants of protected reads that have ended
	Payloads []Payload
	Exposed  bool // it has made a call or tried to prepare, so the run may have prepared branches
}

// Payload is a branch that its participant prepares.
type Payload struct {
	Participant string          `json:"participant"`
	Payload     json.RawMessage `json:"payload"`
}

// Start begins a request, which must be closed.
func Start(ctx context.Context, config Config) *Request {
	r := &Request{ID: config.Run.ID, Run: config.Run.Run, config: config, isolation: config.Isolation}
	r.turn, r.failed = make(chan struct{}, 1), make(chan struct{})
	r.deadline = time.Now().Add(config.Run.Timeout)
	r.ctx, r.cancel = context.WithDeadline(context.WithValue(ctx, key{}, r), r.deadline)

	r.secondCallAdvice = adviceHold
	if config.Run.Hold {
		r.holding = !r.inService() // a service's Holder decides
		r.secondCallAdvice, r.callTurn = adviceSameDatabase, make(chan struct{}, 1)
	}

	if handler, ok := ctx.Value(key{}).(*ordinary); ok {
		handler.runs.Add(1)
		cancel := r.cancel
		r.cancel = sync.OnceFunc(func() { cancel(); handler.runs.Add(-1) })
	}

	// A handler that hangs must not keep its locks.
	r.unwatch = context.AfterFunc(r.ctx, r.Rollback)
	return r
}

// name returns ID:RUN.
func (r *Request) name() string { return r.ID + ":" + r.Run }

func (r *Request) inService() bool { return r.config.Incoming != nil }

// Context returns the context for the application's work. It ends at the timeout, and when the request is closed.
func (r *Request) Context() context.Context { return r.ctx }

// Summary returns what the request has done so far.
func (r *Request) Summary() Summary {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.sum
}

// Remaining returns the time until the timeout.
func (r *Request) Remaining() time.Duration {
	r.mu.Lock()
	defer r.mu.Unlock()
	return time.Until(r.deadline)
}

// Active reports whether the request has not ended. It may have failed.
func (r *Request) Active() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return !r.ending && r.ctx.Err() == nil
}

// Err returns why the request accepts no more work, or nil.
func (r *Request) Err() error { return r.change(func() error { return nil }) }

// change calls f with mu held, unless the request accepts no more work.
func (r *Request) change(f func() error) error {
	r.mu.Lock()
	defer r.mu.Unlock()

	if err := r.refusal(r.ending); err != nil {
		return err
	}
	return f()
}

// interruption returns why work that has been admitted cannot go on, or nil.
func (r *Request) interruption() error {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.refusal(r.ended)
}

// refusal returns why work is refused, or nil. It needs mu.
func (r *Request) refusal(tooLate bool) error {
	cause := r.ctx.Err()
	if r.failure != nil {
		if !tooLate {
			return r.failure
		}
		cause = r.failure
	}
	if !tooLate && cause == nil {
		return nil
	}

	err := fmt.Errorf("%w: the request of transaction %s has ended; finish its work before the response starts, or "+
		"use concordat.Local(context.WithoutCancel(ctx)) for background work that commits by itself", ErrNoTransaction, r.ID)
	if cause != nil {
		return fmt.Errorf("%w: %w", err, cause)
	}
	return err
}

// Independent allows branches beside others of the run in the same database.
func (r *Request) Independent() error {
	return r.change(func() error {
		if r.usedPool && !r.independent {
			return errors.New("concordat: call Independent before the first statement of the request")
		}
		r.independent = true
		return nil
	})
}

// end refuses all further work, and takes the turn when the statement in progress has returned.
func (r *Request) end() {
	r.mu.Lock()
	r.ending, r.ended = true, true
	r.mu.Unlock()

	r.turn <- struct{}{}
}

func (r *Request) endTurn() { <-r.turn }

// awaitStatements admits no further work, and lets the statements finish that other goroutines have begun.
// They end at the request's timeout at the latest.
func (r *Request) awaitStatements() {
	r.mu.Lock()
	r.ending = true
	r.mu.Unlock()

	r.admitted.Wait()
}

// Prepare ends the request's work and prepares its branches. After an error, the branches that are not prepared are
// rolled back.
func (r *Request) Prepare() error { return r.finish(r.prepare) }

// finish ends the work of a request that has succeeded, and calls keep if nothing forbids its commit.
func (r *Request) finish(keep func() error) error {
	r.awaitStatements()
	r.end()
	defer r.endTurn()

	err := r.check()
	if err == nil {
		err = keep()
	}
	if err != nil {
		r.rollback()
	}

	if f := r.Failure(); f != nil {
		return f
	}
	return err
}

func (r *Request) prepare() error {
	if err := r.prepareRemoteHolds(); err != nil {
		return err
	}
	if r.inService() && len(r.Summary().Receipts)+len(r.branches) > MaxReceipts {
		return r.Fail(tooManyBranches())
	}

	// A service learns the outcome for its callbacks from one of its branches, which must therefore leave a marker.
	if r.inService() && r.hasCallbacks() {
		r.branchToWatch().watched = true
	}
	if err := r.each(max(r.Remaining(), stepTimeout), (*Branch).prepare); err != nil {
		return err
	}

	// Only now is it known in which databases the request itself has written.
	r.mu.Lock()
	f := r.writeAfterProtectedRead()
	r.mu.Unlock()
	if f != nil {
		return r.Fail(f)
	}
	return nil
}

func tooManyBranches() *Failure {
	return RollbackOnly(fmt.Sprintf("the request has more than %d branches; merge its calls", MaxReceipts), nil)
}

// check returns why the request must not be prepared, or nil.
func (r *Request) check() error {
	var lost *Failure
	for _, b := range r.branches {
		b.endWork()
		lost = cmp.Or(lost, b.lost)
	}
	hasCallbacks := r.hasCallbacks()
	hasBranch := len(r.branches) > 0 || r.hold != nil && len(r.hold.branches) > 0

	r.mu.Lock()
	defer r.mu.Unlock()
	unnoticed := slices.IndexFunc(r.effects, (*effect).wouldCommitUnnoticed)
	switch {
	case r.failure != nil:
	case !time.Now().Before(r.deadline):
		return context.DeadlineExceeded
	case r.ctx.Err() != nil:
		return r.ctx.Err()
	case lost != nil, r.veto != nil:
		r.failure = cmp.Or(lost, r.veto)
	case r.calls > 0: // its receipts would be missing from the commit
		r.failure = RollbackOnly("a call is still in progress; wait for all calls before you return", nil)
	case slices.ContainsFunc(r.effects, (*effect).wouldCommitAlone):
		r.failure = RollbackOnly("a local transaction or savepoint was rolled back, but a call or payload inside it would commit; "+
			"return an error, make the call outside that transaction, or declare the transaction ReadOnly", nil)
	case unnoticed >= 0:
		r.failure = RollbackOnly("a call has returned an error after its service had succeeded, so its writes would commit; "+
			"return that error instead of going on or repeating the call", r.effects[unnoticed].undelivered)
	case r.inService() && hasCallbacks && !hasBranch:
		r.failure = RollbackOnly("AfterCommit and AfterRollback need a statement on a wrapped pool, because a service learns the outcome from its database", nil)
	case r.inService() && len(r.sum.Receipts)+len(r.branches) > MaxReceipts:
		r.failure = tooManyBranches()
	default:
		return nil
	}
	return r.failure
}

// Rollback ends the request's work, and rolls back the branches that are not prepared.
func (r *Request) Rollback() {
	r.end()
	defer r.endTurn()
	r.rollback()
}

func (r *Request) rollback() {
	if r.hold != nil {
		r.undoCall()
	}
	_ = r.each(stepTimeout, func(b *Branch, ctx context.Context) error { b.rollback(ctx); return nil })
	dropAll(r.takeRemoteHolds(), 0)
}

// Settle commits or rolls back the prepared branches. The agents settle those for which it fails.
func (r *Request) Settle(commit bool) error {
	r.end()
	defer r.endTurn()
	return r.each(stepTimeout, func(b *Branch, ctx context.Context) error { return b.settle(ctx, commit) })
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
		b.release()
	}

	// A service that has succeeded has passed its callbacks on. Any other has returned no receipt, so nothing can commit.
	if r.inService() {
		r.TakeCallbacks().rolledBack(r.ID)
	}
}

// each calls f in parallel for the branches that are not done, and returns the first error. The turn must be held.
func (r *Request) each(timeout time.Duration, f func(*Branch, context.Context) error) error {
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
			errs[i] = f(open[i], ctx)
		}()
	}
	errs[0] = f(open[0], ctx)
	group.Wait()
	return cmp.Or(errs...)
}
