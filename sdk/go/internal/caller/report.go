package caller

// The cluster knows nothing about a transaction that rolls back before asking to commit (the Submit request), so the
// caller reports it for 'concordat tx list' and the console. Reports omit SQL values and error messages, which may
// contain personal data.

import (
	"cmp"
	"context"
	"errors"
	"time"

	"github.com/concordat-tx/concordat/sdk/go/internal/cluster"
	"github.com/concordat-tx/concordat/sdk/go/internal/request"
	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

const (
	maxReportedName  = 100 // characters
	maxReportedCalls = 16

	// slowTransaction is the duration from which a Submit says where the time went.
	slowTransaction = time.Second

	failurePanic      = "PANIC"
	failureInvalidSQL = "INVALID_SQL"
)

var (
	failureNames = map[error]string{
		wire.ErrConflict: "OTHER_CONFLICT", wire.ErrSecondCall: "SECOND_CALL", wire.ErrMissingReceipt: "MISSING_RECEIPT", wire.ErrRollbackOnly: "ROLLBACK_ONLY",
	}
	conflictNames = map[string]string{
		wire.Deadlock: "DEADLOCK", wire.LockTimeout: "LOCK_TIMEOUT", wire.Serialization: "SERIALIZATION_FAILURE", wire.LostHold: "LOST_HOLD",
		wire.Exhausted: "EXHAUSTED", wire.ConnectionLost: "UNAVAILABLE", wire.Interrupted: "DATABASE_INTERRUPTED",
	}
)

// classify returns the failure code for a run that ended before its Submit, and the name of the library's error behind
// it, if there is one. own is the function's error, if any.
//
// A panic takes precedence, followed by a failure that the library recorded, cancellation, timeouts, outages and invalid
// SQL. The rollback is the application's choice only if none of these explains it.
func classify(ctx context.Context, r *request.Request, own error) (failure, errorName string) {
	switch f := r.Failures.Overriding(own); {
	case own == errPanicked:
		return failurePanic, ""
	case f != nil && f.Kind == wire.ErrRollbackOnly && r.Failures.Unavailable():
		return "UNAVAILABLE", f.Name
	case f != nil && f.Kind == wire.ErrRollbackOnly && r.Failures.InvalidSQL() != nil:
		return failureInvalidSQL, f.Name
	case f != nil:
		return failureCode(f), f.Name
	case canceled(ctx):
		return "CANCELED", "cancelled"
	case r.Remaining() <= 0 || over(ctx):
		return "RUN_TIMEOUT", "transaction-timeout"
	case r.Failures.Unavailable():
		return "UNAVAILABLE", wire.NameOf(own)
	case r.Failures.InvalidSQL() != nil:
		return failureInvalidSQL, wire.NameOf(own)
	}
	return "APPLICATION_ERROR", wire.NameOf(own)
}

func failureCode(f *wire.Failure) string {
	return cmp.Or(conflictNames[f.Conflict], failureNames[f.Kind])
}

func canceled(ctx context.Context) bool { return errors.Is(ctx.Err(), context.Canceled) }

// noteRun records that a run begins.
func (t *transaction) noteRun(r *request.Request, now time.Time) {
	t.lastCalls = &r.Calls.Log
	t.lastRun = now
	t.firstRun = cmp.Or(t.firstRun, t.lastRun)
}

// noteFailure records why a run was rolled back before its Submit. When the transaction ends, reportRollback sends this
// information to the node that st describes. It sends nothing if the cluster has logged a later run by then.
func (t *transaction) noteFailure(st *cluster.Status, r *request.Request, failure, errorName string) {
	t.unlogged = st
	t.lastFailure = cluster.FailureReport{Failure: failure, ErrorName: errorName}
	if pool := r.Failures.InvalidSQL(); pool != nil && failure == failureInvalidSQL {
		t.lastFailure.Participant = pool.ParticipantName()
	} else if f := r.Failures.Failure(); f != nil {
		t.lastFailure.Participant = f.Participant()
	}
}

// noteCommitFailure records a run whose Submit or one-phase commit has failed.
func (t *transaction) noteCommitFailure(ctx context.Context, st *cluster.Status, err error) {
	t.unlogged = st
	t.lastFailure = cluster.FailureReport{Failure: "CLUSTER_ERROR"}

	// Send no report if the cluster may have its own record of the transaction.
	if mayBeLogged := errors.Is(err, wire.ErrAborted) || errors.Is(err, wire.ErrUnknownOutcome) || errors.Is(err, wire.ErrAlreadyCommitted); mayBeLogged {
		t.unlogged = nil
	}

	var e *wire.Error
	switch errors.As(err, &e); {
	case e != nil && (e.Kind == wire.ErrConflict || e.Reason == "CONFLICT"):
		t.lastFailure = cluster.FailureReport{Failure: failureNames[wire.ErrConflict], Participant: e.Participant}
	case e != nil && e.Reason == reasonOnePhase:
		t.lastFailure.Failure = "UNAVAILABLE"
	case canceled(ctx):
		t.lastFailure.Failure = "CANCELED"
	}
	t.lastFailure.ErrorName = wire.NameOf(err)
}

// shortName truncates a name from the front, because a function's name starts with its long package path.
func shortName(name string) string {
	if len(name) <= maxReportedName {
		return name
	}
	characters := []rune(name)
	return string(characters[max(len(characters)-maxReportedName, 0):])
}

// report returns the report, or nil if there is nothing to report. It takes the client's unreported counts, so the
// result must be sent.
func (t *transaction) report(withCalls bool) *cluster.Report {
	rejections, successes := t.rejections.take(), t.successes.take()
	if !t.submitted {
		report := &cluster.Report{
			Name: shortName(t.Name), Duration: cluster.Seconds(time.Since(t.begun)), Retries: t.retries, FailureReport: t.lastFailure,
			Rejections: rejections, Successes: successes,
		}
		if withCalls {
			t.addCalls(report)
		}
		return report
	}
	if t.Name == "" && rejections == nil && successes == nil {
		return nil
	}
	return &cluster.Report{Name: shortName(t.Name), Rejections: rejections, Successes: successes}
}

// countSuccess records that the transaction has succeeded without a Submit.
func (t *transaction) countSuccess() {
	if !t.submitted {
		t.successes.add(t.Name, 1)
	}
}

// addCalls adds the last run's most recent calls, and the timing.
func (t *transaction) addCalls(report *cluster.Report) {
	calls := t.lastCalls.Calls()
	report.Timing = &cluster.Timing{
		Waited: cluster.Seconds(t.firstRun.Sub(t.begun)), LastRun: cluster.Seconds(time.Since(t.lastRun)), InCalls: cluster.Seconds(wire.TimeInCalls(calls)),
	}
	report.OmittedCalls = max(0, len(calls)-maxReportedCalls)

	for _, call := range calls[report.OmittedCalls:] {
		report.Calls = append(report.Calls, cluster.CallReport{Service: call.Service(), Status: call.Status, Duration: cluster.Seconds(call.Duration()), Receipt: call.ReceiptProblem()})
	}
}

// reportRollback reports a rollback that the cluster has no other record of.
func (t *transaction) reportRollback(ctx context.Context) {
	st := t.unlogged
	if st == nil || t.submitted { // a transaction from Client.Submit has no function to report on
		return
	}

	// After a cancellation, the application wants to stop, so do not make it wait. A panic, however, may end the process
	// before another goroutine has sent the report.
	if canceled(ctx) && t.lastFailure.Failure != failurePanic {
		go t.cluster.Report(ctx, st, t.ID, t.report(true))
	} else {
		t.cluster.Report(ctx, st, t.ID, t.report(true)) // wait, because the process may be about to exit
	}
}
