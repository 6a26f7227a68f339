package caller

import (
	"context"
	"fmt"
	"time"

	"github.com/concordat-tx/concordat/sdk/go/internal/cluster"
	"github.com/concordat-tx/concordat/sdk/go/internal/contexts"
	"github.com/concordat-tx/concordat/sdk/go/internal/request"
	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

const (
	defaultTimeout  = 10 * time.Second // the limit for one run
	defaultDeadline = 30 * time.Second // the limit for all runs together, if the context has no deadline
)

// transaction is the state of one call to Transaction or Submit, across all its runs.
type transaction struct {
	*Client
	Options
	submitted bool // whether it came from Submit, and so consists only of payloads
	outwaits  bool // whether it waits through an outage of the cluster, because its deadline is longer than the default

	begun             time.Time
	firstRun, lastRun time.Time // when they began
	retries           int
	repeatedCalls     int // the retries spent on calls that a proxy seems to have sent twice

	committed bool

	// The cluster never hears of a run that rolls back before asking to commit, so the caller reports it for the
	// console. The unlogged field identifies the node to report to. It is nil if the last run needs no report.
	unlogged *cluster.Status

	lastError   *wire.Error           // the most recent retryable error
	lastFailure cluster.FailureReport // the cause of the most recent failure
	lastCalls   *wire.CallLog         // the calls made by the last run
}

// isSerializable reports whether the transaction must be serializable across databases (see rule L17 in
// docs/design/serializable.md).
func (t *transaction) isSerializable() bool { return t.Isolation == "SERIALIZABLE" }

// join runs the nested function f as part of the existing request r. The function's work cannot be undone separately,
// so an error in f fails the whole run.
func (t *transaction) join(ctx context.Context, r *request.Request, f func(context.Context) error) (err error) {
	if err := r.Err(); err != nil {
		return err
	}

	err = errPanicked // replaced by any normal return
	defer func() {
		if err != nil {
			_ = r.SetRollbackOnly("rolled-back-by-code", wire.NestedFunctionFailed, err)
		}
	}()

	// The outer run has already begun, so reject options that it cannot honor.
	if t.ChosenID && t.ID != r.ID {
		return &wire.Error{ID: r.ID, Name: "wrong-context", Message: "a nested transaction joins the run, so it cannot choose the id " + t.ID + "; remove WithID, or use a context from concordat.Outside if this function may commit independently"}
	}
	if t.Hold && !r.AskedToHold() && t.test == nil {
		return r.Failures.Fail(wire.RollbackOnly("wrong-context", "a nested transaction has the hold option, but joins a transaction without it; set WithHold on the outermost one", nil))
	}
	if t.isSerializable() && !r.IsSerializable() {
		return r.Failures.Fail(wire.RollbackOnly("wrong-context", "a nested transaction asks for SERIALIZABLE, but joins a "+
			"transaction that is not serializable; set WithIsolation on the outermost one. To use that level in only "+
			"one database, ask for it in BeginTx or with Route.Isolation", nil))
	}
	if err := r.Branches.RaiseIsolation(t.Isolation); err != nil {
		return err
	}
	return f(ctx)
}

// execute validates the options and runs the transaction, including its retries, trace span and rollback report.
func (t *transaction) execute(ctx context.Context, f func(context.Context) error) (cluster.Result, error) {
	switch {
	case t.ChosenID && !wire.ValidID(t.ID):
		return cluster.Result{}, invalidID(t.ID)
	case t.Timeout < 0 || t.Timeout > wire.MaxTimeout:
		return cluster.Result{}, &wire.Error{Reason: "INVALID_ARGUMENT", Message: fmt.Sprintf("WithTimeout must be 0 to 60s, got %v", t.Timeout)}
	case t.MaxRetries < 0:
		return cluster.Result{}, &wire.Error{Reason: "INVALID_ARGUMENT", Message: fmt.Sprintf("WithMaxRetries must not be negative, got %d", t.MaxRetries)}
	}

	limit := t.deadlineByDefault()
	if t.test != nil {
		limit = request.TestTimeout
	}
	if deadline, ok := ctx.Deadline(); ok {
		t.outwaits = time.Until(deadline) > limit
	}
	ctx, cancel := contexts.WithDefaultTimeout(ctx, limit+wire.DebugAllowance)
	defer cancel()
	t.begun = time.Now()

	ctx, endSpan := t.tracer.Start(ctx, "concordat.transaction", nil)
	defer func() { // deferred so that panics are reported too
		t.reportRollback(ctx)
		endSpan(t.attributes(), !t.committed)
	}()
	return t.repeat(ctx, f)
}

// deadlineByDefault leaves enough time for at least one full run and its commit request.
func (t *transaction) deadlineByDefault() time.Duration {
	return max(defaultDeadline, t.Timeout+cluster.TryTimeout)
}

// attributes returns the attributes for the transaction's span.
func (t *transaction) attributes() map[string]any {
	attributes := map[string]any{"concordat.name": shortName(t.Name), "concordat.id": t.ID, "concordat.retries": t.retries}
	if t.lastFailure.Failure != "" {
		attributes["concordat.failure"] = t.lastFailure.Failure
	}
	return attributes
}
