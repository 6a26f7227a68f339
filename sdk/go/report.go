package concordat

// The cluster logs nothing about a transaction that rolls back before its Submit. So the caller reports it, for
// 'concordat tx list' and the console. A report has no SQL values and no messages, because those may be personal data.

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"time"

	"github.com/concordat-tx/concordat/sdk/go/internal/request"
)

const (
	maxReportedName = 100 // characters
	reportTimeout   = time.Second
)

type report struct {
	Name     string `json:"name"`
	Duration string `json:"duration"`
	Retries  int    `json:"retries"`
	failureReport
}

// failureReport says why and where a run has failed.
type failureReport struct {
	Failure     string `json:"failure,omitempty"`
	Participant string `json:"participant,omitempty"`
}

var (
	failureNames  = map[error]string{ErrConflict: "OTHER_CONFLICT", ErrSecondCall: "SECOND_CALL", ErrMissingReceipt: "MISSING_RECEIPT", ErrRollbackOnly: "ROLLBACK_ONLY"}
	conflictNames = map[string]string{
		request.Deadlock: "DEADLOCK", request.LockTimeout: "LOCK_TIMEOUT", request.Serialization: "SERIALIZATION_FAILURE", request.LostHold: "LOST_HOLD",
	}
)

// classify names the failure of a run that has ended before its Submit.
func classify(ctx context.Context, r *request.Request) string {
	switch f := r.Failure(); {
	case f != nil && f.Kind == ErrRollbackOnly && r.Unavailable():
		return "UNAVAILABLE"
	case f != nil:
		return cmp.Or(conflictNames[f.Conflict], failureNames[f.Kind])
	case canceled(ctx):
		return "CANCELED"
	case r.Remaining() <= 0 || over(ctx):
		return "RUN_TIMEOUT"
	case r.Unavailable():
		return "UNAVAILABLE"
	}
	return "APPLICATION_ERROR"
}

func canceled(ctx context.Context) bool { return errors.Is(ctx.Err(), context.Canceled) }

// noteFailure records a run that was rolled back before its Submit.
func (t *transaction) noteFailure(st *status, r *request.Request, failure string) {
	t.unlogged, t.lastFailure = st, failureReport{Failure: failure}
	if f := r.Failure(); f != nil {
		t.lastFailure.Participant = f.Participant()
	}
}

// noteCommitFailure records a run whose Submit has failed.
func (t *transaction) noteCommitFailure(ctx context.Context, st *status, err error) {
	t.unlogged, t.lastFailure = st, failureReport{Failure: "CLUSTER_ERROR"}
	if mayBeLogged := errors.Is(err, ErrAborted) || errors.Is(err, ErrUnknownOutcome) || errors.Is(err, ErrAlreadyCommitted); mayBeLogged {
		t.unlogged = nil
	}

	var e *Error
	if errors.As(err, &e) && (e.kind == ErrConflict || e.Reason == "CONFLICT") {
		t.lastFailure = failureReport{failureNames[ErrConflict], e.Participant}
	} else if canceled(ctx) {
		t.lastFailure.Failure = "CANCELED"
	}
}

// shortName keeps the end of the name, because that of a function starts with the path of its package.
func (t *transaction) shortName() string {
	name := []rune(t.name)
	return string(name[max(len(name)-maxReportedName, 0):])
}

func (t *transaction) report() *report {
	return &report{t.shortName(), seconds(time.Since(t.begun)), t.retries, t.lastFailure}
}

// reportRollback sends the report if the cluster knows nothing else about the end of the transaction. The report is only
// a diagnosis, so it gets one try.
func (t *transaction) reportRollback(ctx context.Context) {
	st := t.unlogged
	if st == nil || t.submitted {
		return
	}

	body, _ := json.Marshal(submission{Report: t.report()}) // strings and numbers always work
	send := func() {
		_ = t.try(context.WithoutCancel(ctx), reportTimeout, st.address+"/v1/transactions/"+t.id+":report", st.ClusterID+"/"+st.Timeline, body, &struct{}{})
	}
	if canceled(ctx) {
		go send()
	} else {
		send() // the process may be about to exit
	}
}
