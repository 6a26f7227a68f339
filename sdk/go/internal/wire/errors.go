package wire

import (
	"errors"
	"strings"
)

// The kinds of failures.
var (
	ErrConflict       = errors.New("concordat: conflict")
	ErrSecondCall     = errors.New("concordat: second call")
	ErrMissingReceipt = errors.New("concordat: missing receipt")
	ErrRollbackOnly   = errors.New("concordat: rollback-only")
)

// The other kinds of errors. Package concordat documents all kinds.
var (
	ErrNoTransaction    = errors.New("concordat: no transaction")
	ErrAborted          = errors.New("concordat: aborted")
	ErrAlreadyCommitted = errors.New("concordat: already committed")
	ErrUnknownOutcome   = errors.New("concordat: unknown outcome")
	ErrNotFound         = errors.New("concordat: not found")
)

// JobAdvice is part of every error and warning that a background job can get.
const JobAdvice = "For a background job, use concordat.AfterCommit or a job queue in the database, because the request's rows are not visible before the commit; " +
	"only the queue survives a crash (see docs/guides/job-queues.md). Use concordat.Outside only for work that needs none of those rows and may commit alone"

// Error is why a whole transaction, or a request to the cluster, has failed. Package concordat turns it into its own Error,
// and documents the fields.
type Error struct {
	ID, Reason, Participant, Message string

	Kind   error // may be nil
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
	for _, cause := range e.Causes {
		if cause := strings.TrimPrefix(cause.Error(), "concordat: "); !strings.Contains(text, cause) && (e.Message == "" || !strings.Contains(cause, e.Message)) {
			text += ": " + cause
		}
	}
	return text
}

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

// AlreadyCommitted returns the error for a chosen id that is used up.
func AlreadyCommitted(id string) error {
	return &Error{ID: id, Message: "another call has committed it", Kind: ErrAlreadyCommitted}
}
