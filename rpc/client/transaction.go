package client

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"time"

	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/interactive"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/rpc/tracing"
)

const (
	// The pause between two runs doubles from rerunMin to rerunMax. Shorter pauses waste the databases on losing runs.
	rerunMin = 5 * time.Millisecond
	rerunMax = time.Second
	// releaseTimeout limits a rollback, which continues after its context has ended.
	releaseTimeout = 2 * time.Second
)

var (
	// ErrAlreadyCommitted means that another call has committed the id given to WithID. This call changed nothing.
	ErrAlreadyCommitted = errors.New("a transaction with this id is already committed")
	// ErrTxDone is the error of Commit and Rollback after one of them has been called.
	ErrTxDone = errors.New("the transaction has already been committed or rolled back")
)

// TxOption configures an interactive transaction.
type TxOption func(*txOptions)

type txOptions struct {
	id          string
	priority    uint64
	idleTimeout time.Duration
	wait        pb.Wait
}

// WithID sets the transaction's id: 1 to 48 bytes of [A-Za-z0-9._-], or "" for a generated one. While the cluster
// retains the id, it has one outcome, however many processes use it (H10). Later calls return ErrAlreadyCommitted or
// the first *AbortError. Each run first looks the id up at a node.
func WithID(id string) TxOption { return func(o *txOptions) { o.id = id } }

// WithIdleTimeout sets how long a participant keeps its locks while it gets no call: 1 ms to 1 minute, by default 10 s.
func WithIdleTimeout(d time.Duration) TxOption { return func(o *txOptions) { o.idleTimeout = d } }

// WithWaitCompleted makes the commit wait until every participant has applied it, or until the deadline. Without it,
// a SQL query that takes no locks may still see the old data just after the commit.
func WithWaitCompleted() TxOption { return func(o *txOptions) { o.wait = pb.Wait_COMPLETED } }

func newTxOptions(opts []TxOption) txOptions {
	o := txOptions{priority: uint64(time.Now().UnixMicro()), idleTimeout: interactive.DefaultIdleTimeout}
	for _, opt := range opts {
		opt(&o)
	}
	return o
}

// Transaction runs fn and commits everything that services did for the calls with its context. If fn returns an
// error or panics, Transaction rolls back and passes that on. Its other errors are those of Begin and Tx.Commit.
//
// After CONFLICT, LOST or EXHAUSTED it runs fn again with the priority of the first run, until the deadline of ctx (by
// default rpc.DefaultDeadline). So fn must have no effects outside the transaction. It never runs fn again after an
// unknown outcome (H9).
//
// If ctx already carries a transaction, fn runs once as a part of it, and the options are ignored.
func (c *Client) Transaction(ctx context.Context, fn func(context.Context) error, opts ...TxOption) error {
	if outer := interactive.FromContext(ctx); outer != nil {
		return outer.Nest(ctx, fn)
	}
	ctx, cancel := withDefaultDeadline(ctx)
	defer cancel()
	o := newTxOptions(opts)
	for pause := rerunMin; ; pause = min(2*pause, rerunMax) {
		again, err := c.run(ctx, fn, o)
		if !again {
			return err
		}
		if ended := sleep(ctx, jitter(pause)); ended != nil {
			return fmt.Errorf("%w; the last run: %w", ended, err)
		}
	}
}

// run runs fn once, and reports whether another run is safe and may succeed.
func (c *Client) run(ctx context.Context, fn func(context.Context) error, o txOptions) (again bool, err error) {
	tx, err := c.begin(ctx, o)
	if err != nil {
		return false, err
	}
	ctx, span := tracing.Start(ctx, "run", tx.ID())
	defer func() { span.End(err) }()
	defer func() { _ = tx.Rollback(ctx) }() // if it fails, the branches end at their idle timeout
	err = fn(tx.Context(ctx))
	if report, cause := tx.scope.End(); report.Failure.Retryable() {
		return true, tx.abortError(report.Failure, cause)
	}
	if err != nil {
		return false, err
	}
	err = tx.Commit(ctx)
	abort, aborted := errors.AsType[*AbortError](err)
	// The cluster has logged this abort, so another run needs a new id.
	return aborted && o.id == "" && (abort.Reason == ReasonConflict || abort.Reason == ReasonLost || abort.Reason == ReasonExhausted), err
}

// Tx is one run of an interactive transaction. It is safe for concurrent use.
type Tx struct {
	client *Client
	scope  *interactive.Scope
	wait   pb.Wait
	newID  bool // the client has generated the id
	done   atomic.Bool
}

// Begin starts an interactive transaction that is not retried. The caller must call Commit or Rollback. Begin calls a
// node only with WithID, or as the client's first call. It fails if ctx already carries a transaction.
func (c *Client) Begin(ctx context.Context, opts ...TxOption) (*Tx, error) {
	if interactive.FromContext(ctx) != nil {
		return nil, errInTransaction
	}
	return c.begin(ctx, newTxOptions(opts))
}

func (c *Client) begin(ctx context.Context, o txOptions) (*Tx, error) {
	t := interactive.Transaction{ID: o.id, Run: rand.Text(), Priority: o.priority, IdleTimeout: o.idleTimeout}
	err := c.identify(ctx) // not at the commit, when locks are held
	if err != nil {
		return nil, err
	}
	if o.id == "" {
		t.ID, err = c.newID(ctx)
	} else {
		err = c.checkUnused(ctx, o.id)
	}
	if err != nil {
		return nil, err
	}
	if err := t.Check(); err != nil {
		return nil, err
	}
	return &Tx{client: c, scope: interactive.NewScope(t), wait: o.wait, newID: o.id == ""}, nil
}

// checkUnused returns nil if the cluster does not know the id. Otherwise it waits for the decision and returns
// ErrAlreadyCommitted or an *AbortError.
func (c *Client) checkUnused(ctx context.Context, id string) error {
	for {
		resp, err := c.Get(ctx, &pb.GetRequest{Id: id})
		switch {
		case rpc.ReasonOf(err) == rpc.ReasonNotFound:
			return nil
		case rpc.ReasonOf(err) == rpc.ReasonMayHaveCommitted:
			if rpc.FromError(err).Details[rpc.DetailPreparedAt] == "" {
				return nil // as Submit runs an id that the log lacks
			}
			return &rpc.UnknownOutcome{ID: id, Err: err}
		case resp.GetOutcome() == pb.Outcome_COMMIT:
			return ErrAlreadyCommitted
		case err != nil || resp.GetOutcome() == pb.Outcome_ABORT:
			return outcomeError(resp, err)
		}
		if err := sleep(ctx, jitter(retryMax)); err != nil {
			return &rpc.UnknownOutcome{ID: id, Since: resp.GetIndex(), Err: err}
		}
	}
}

// ID returns the transaction's id.
func (tx *Tx) ID() string { return tx.scope.ID }

// Context returns a context whose calls take part in the transaction.
func (tx *Tx) Context(ctx context.Context) context.Context {
	return interactive.NewContext(ctx, tx.scope)
}

// Commit commits the work of all calls, which must have returned. If there is none, it calls no node. After an
// *rpc.UnknownOutcome the transaction may still commit; see Client.ForceOutcome. After any other error, usually an
// *AbortError, it is rolled back.
func (tx *Tx) Commit(ctx context.Context) error {
	if tx.done.Swap(true) {
		return ErrTxDone
	}
	err := tx.submit(ctx)
	if _, unknown := errors.AsType[*rpc.UnknownOutcome](err); err != nil && !unknown {
		_ = tx.release(ctx) // if it fails, the branches end at their idle timeout
	}
	return err
}

func (tx *Tx) submit(ctx context.Context) error {
	report, cause := tx.scope.End()
	if report.Failure != 0 {
		return tx.abortError(report.Failure, cause)
	}
	if err := ctx.Err(); err != nil || len(report.Receipts) == 0 {
		return err
	}
	resp, err := tx.client.SubmitProto(ctx, &pb.SubmitRequest{Id: new(tx.ID()), Wait: tx.wait, Receipts: []string{report.String()}},
		func(o *submitOptions) { o.newID = tx.newID })
	if e, ok := errors.AsType[*rpc.Error](err); ok && e.Reason == rpc.ReasonIDReused { // another run was submitted first
		if used := tx.client.checkUnused(ctx, tx.ID()); used != nil {
			return used
		}
	}
	return outcomeError(resp, err)
}

// Rollback undoes the transaction's work and frees its locks. It takes at most 2 s, and works even if ctx has ended.
// After an error other than ErrTxDone, the remaining branches are rolled back at their idle timeout.
func (tx *Tx) Rollback(ctx context.Context) error {
	if tx.done.Swap(true) {
		return ErrTxDone
	}
	return tx.release(ctx)
}

func (tx *Tx) release(ctx context.Context) error {
	report, _ := tx.scope.End()
	if len(report.Receipts) == 0 {
		return nil
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), releaseTimeout)
	defer cancel()
	req := &pb.ReleaseRequest{Id: tx.ID(), Run: tx.scope.Run, Receipts: []string{report.String()}}
	resp, err := invokeAny(ctx, tx.client, pb.NewCoordinatorClient, pb.CoordinatorClient.Release, req)
	if pending := resp.GetPending(); len(pending) > 0 {
		return rpc.Errorf(rpc.ReasonParticipantUnavailable, "%s did not confirm the rollback; the locks end within %s", strings.Join(pending, ", "), tx.scope.IdleTimeout)
	}
	return err
}

var failureReasons = map[interactive.Failure]Reason{
	interactive.RollbackOnly: ReasonRollbackOnly, interactive.Exhausted: ReasonExhausted, interactive.Lost: ReasonLost,
	interactive.Conflict: ReasonConflict, interactive.Broken: ReasonRollbackOnly, interactive.MissingReceipt: ReasonMissingReceipt,
}

func (tx *Tx) abortError(f interactive.Failure, cause string) error {
	return &AbortError{ID: tx.ID(), Reason: failureReasons[f], Message: cause}
}
