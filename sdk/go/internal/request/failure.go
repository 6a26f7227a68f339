package request

import (
	"cmp"
	"errors"
	"slices"
	"strings"

	"github.com/concordat-tx/concordat/sdk/go/internal/header"
)

// The kinds of failures.
var (
	ErrConflict       = errors.New("concordat: conflict")
	ErrSecondCall     = errors.New("concordat: second call")
	ErrMissingReceipt = errors.New("concordat: missing receipt")
	ErrRollbackOnly   = errors.New("concordat: rollback-only")
)

// A later kind takes precedence over an earlier one. words has their names in a header.
var (
	kinds = []error{ErrConflict, ErrSecondCall, ErrMissingReceipt, ErrRollbackOnly}
	words = []string{"conflict", "second-call", "missing-receipt", "rollback-only"}
)

// The kinds of conflicts, as a header names them.
const (
	LockTimeout   = "lock-timeout"
	Deadlock      = "deadlock"
	Serialization = "serialization"
	LostHold      = "lost-hold"
)

var conflictMessages = map[string]string{
	LockTimeout:   "a branch waited longer than its lock timeout",
	Deadlock:      "a branch had a deadlock",
	Serialization: "a branch had a serialization failure",
	LostHold:      "a service has lost the hold with the work of earlier calls",
}

// Failure is why a run cannot commit.
type Failure struct {
	Kind     error
	Conflict string // the kind of conflict, if it is known
	Message  string
	Cause    error // may be nil

	// Either may say where it has happened. A pool may learn its participant only after the rollback.
	participant string
	pool        *Pool
}

// Participant returns where the failure has happened, or "".
func (f *Failure) Participant() string {
	if f.participant == "" && f.pool != nil {
		return f.pool.participant()
	}
	return f.participant
}

// fail records a new failure that has happened in the branch's database.
func (b *Branch) fail(f *Failure) error {
	f.pool = b.pool
	return b.r.Fail(f)
}

func (f *Failure) Error() string { return f.Kind.Error() + ": " + f.reason() }

func (f *Failure) reason() string {
	if f.Cause == nil {
		return f.Message
	}
	return f.Message + ": " + f.Cause.Error()
}

func (f *Failure) Is(target error) bool { return target == f.Kind }

func (f *Failure) Unwrap() error { return f.Cause }

// RollbackOnly returns a failure of that kind.
func RollbackOnly(message string, cause error) *Failure {
	return &Failure{Kind: ErrRollbackOnly, Message: message, Cause: cause}
}

func conflict(kind string, cause error) *Failure {
	message, known := conflictMessages[kind]
	if !known {
		kind, message = "", "a branch had a temporary failure"
	}
	return &Failure{Kind: ErrConflict, Conflict: kind, Message: message, Cause: cause}
}

func lostHold(message string, cause error) *Failure {
	return &Failure{Kind: ErrConflict, Conflict: LostHold, Message: message, Cause: cause}
}

func overlap(what string) *Failure {
	return RollbackOnly("local transactions overlap on the request's one connection to this database: "+what+
		"; run them one after the other, or use one transaction. A statement on the pool is a transaction too", nil)
}

// Failure returns the request's failure, or nil.
func (r *Request) Failure() *Failure {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.failure
}

// Unavailable reports whether a database or service could not take part in the request or its calls. That is no failure
// of the run, because the application may do without it. It tells an outage from a declined payment in the report (L14).
func (r *Request) Unavailable() bool { return r.unavailable.Load() }

// runHasFailed reports whether the request has a failure that its caller is sure to get. One from after the handler has
// returned may still be withdrawn.
func (r *Request) runHasFailed() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.failure != nil && !r.handlerWasClean
}

// Fail records f unless the request has a failure that takes precedence, and returns f.
func (r *Request) Fail(f *Failure) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.failure == nil {
		close(r.failed)
	}
	if r.failure == nil || f.outranks(r.failure) {
		r.failure = f
	}
	return f
}

// SetRollbackOnly fails the request on behalf of the application. An earlier failure stays: the application has
// probably only reacted to it, and a conflict must still lead to a retry.
func (r *Request) SetRollbackOnly(message string, cause error) error {
	if r.Failure() != nil {
		return nil
	}
	return r.change(func() error { r.failure = RollbackOnly(message, cause); return nil })
}

// forbidSuccess records a failure that counts only if the application does not fail by itself.
func (r *Request) forbidSuccess(f *Failure) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.veto = cmp.Or(r.veto, f)
}

func (f *Failure) outranks(other *Failure) bool {
	if f.Kind == other.Kind {
		return f.Conflict == LockTimeout && other.Conflict != LockTimeout
	}
	return slices.Index(kinds, f.Kind) > slices.Index(kinds, other.Kind)
}

func (f *Failure) response() header.Response {
	value := "failed " + words[slices.Index(kinds, f.Kind)] + " "
	if f.Kind == ErrSecondCall {
		return header.Response{Value: value + f.participant, Reason: f.reason()}
	}
	return header.Response{Value: strings.TrimSpace(value + f.Conflict), Participant: f.Participant(), Reason: f.reason()}
}

// parseFailure is the inverse of response.
func (r *Request) parseFailure(response header.Response) (f *Failure) {
	switch kind, detail, _ := strings.Cut(strings.TrimPrefix(response.Value, "failed "), " "); {
	case kind == "second-call" && header.ValidParticipant(detail):
		return r.secondCall(detail, "would need a second database transaction for this call")
	case kind == "conflict":
		f = conflict(detail, nil)
	case kind == "missing-receipt":
		f = &Failure{Kind: ErrMissingReceipt, Message: "a call of the service succeeded without receipts"}
	default:
		f = RollbackOnly("the service cannot commit", nil)
	}

	f.participant = response.Participant
	return f
}
