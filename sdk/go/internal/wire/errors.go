package wire

import (
	"context"
	"errors"
	"strings"
)

// The kinds of failure that prevent a run from committing.
var (
	ErrConflict       = errors.New("concordat: conflict")
	ErrSecondCall     = errors.New("concordat: second call")
	ErrMissingReceipt = errors.New("concordat: missing receipt")
	ErrRollbackOnly   = errors.New("concordat: rollback-only")
)

// The remaining sentinel errors. All of them are documented in package concordat.
var (
	ErrNoTransaction    = errors.New("concordat: no transaction")
	ErrOverloaded       = errors.New("concordat: overloaded")
	ErrAborted          = errors.New("concordat: aborted")
	ErrAlreadyCommitted = errors.New("concordat: already committed")
	ErrUnknownOutcome   = errors.New("concordat: unknown outcome")
	ErrNotFound         = errors.New("concordat: not found")
)

// JobAdvice is appended to the errors and warnings about a missing or expired context, because they are often caused by
// a background job that the request started.
const JobAdvice = "For a background job, use concordat.AfterCommit or a job queue in the database, because the request's rows are not visible before the commit; only " +
	"the queue survives a crash (see docs/guides/job-queues.md). Use concordat.Outside only for work that needs none of those rows and may commit independently"

// Error describes the failure of a transaction or of a request to the cluster. Package concordat converts it to
// concordat.Error, which documents the fields.
type Error struct {
	Name                             string // if it is empty, the causes determine the name
	ID, Reason, Participant, Message string

	Kind   error // the matching sentinel error, or nil
	Causes []error
}

func (e *Error) Error() string {
	text := "concordat"
	if e.Kind != nil {
		text = e.Kind.Error()
	}
	if e.ID != "" {
		text += ": transaction " + e.ID
	}
	if e.Reason != "" {
		text += ": " + e.Reason
		if e.Participant != "" {
			text += " at " + e.Participant
		}
	}
	if e.Message != "" {
		text += ": " + e.Message
	}

	// Append each cause, unless it would repeat what the text already says.
	for _, cause := range e.Causes {
		if cause := strings.TrimPrefix(Unnamed(cause), "concordat: "); !strings.Contains(text, cause) && (e.Message == "" || !strings.Contains(cause, e.Message)) {
			text += ": " + cause
		}
	}
	return withName(text, e.ErrorName())
}

// ErrorName returns the name of the error, or "" if it has none.
func (e *Error) ErrorName() string {
	if e.Name != "" {
		return e.Name
	}
	for _, cause := range e.Causes {
		name := NameOf(cause)
		switch {
		case name != "":
		case errors.Is(cause, context.Canceled):
			name = "cancelled"
		case errors.Is(cause, context.DeadlineExceeded):
			name = "transaction-timeout"
		default:
			continue
		}
		return name
	}
	return ""
}

func (e *Error) errorName() string { return e.ErrorName() }

// Unwrap returns the kind and the causes.
func (e *Error) Unwrap() []error {
	if e.Kind == nil {
		return e.Causes
	}
	return append([]error{e.Kind}, e.Causes...)
}

// Because adds a cause, unless it is nil.
func (e *Error) Because(cause error) *Error {
	if cause != nil {
		e.Causes = append(e.Causes, cause)
	}
	return e
}

// AlreadyCommitted returns the error for a transaction whose id, set with WithID, has already committed.
func AlreadyCommitted(id string) error {
	return &Error{Name: "already-committed", ID: id, Message: "another call has already committed this transaction id", Kind: ErrAlreadyCommitted}
}
