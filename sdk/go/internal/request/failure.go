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

// Failure is why a run cannot commit.
type Failure struct {
	Kind        error
	Participant string // of a second call
	LockTimeout bool   // the conflict is a wait that has timed out
	Message     string
	Cause       error // may be nil
}

func (f *Failure) Error() string {
	text := f.Kind.Error() + ": " + f.Message
	if f.Cause != nil {
		text += ": " + f.Cause.Error()
	}
	return text
}

func (f *Failure) Is(target error) bool { return target == f.Kind }

func (f *Failure) Unwrap() error { return f.Cause }

// RollbackOnly returns a failure of that kind.
func RollbackOnly(message string, cause error) *Failure {
	return &Failure{Kind: ErrRollbackOnly, Message: message, Cause: cause}
}

func conflict(cause error) *Failure {
	return &Failure{Kind: ErrConflict, Message: "a branch had a deadlock or a serialization failure", Cause: cause}
}

func lockTimeout(cause error) *Failure {
	return &Failure{Kind: ErrConflict, LockTimeout: true, Message: "a branch waited longer than its lock timeout", Cause: cause}
}

func overlap(what string) *Failure {
	return RollbackOnly("local transactions overlap on the request's one connection to this database: "+what+
		"; run them one after the other, or use one transaction. A statement on the pool is a transaction too", nil)
}

func secondCall(participant string) *Failure {
	return &Failure{Kind: ErrSecondCall, Participant: participant, Message: "the run has a branch in participant " + participant +
		" already, whose work this one could not see; merge the calls, or call Independent in the handler"}
}

// Failure returns the request's failure, or nil.
func (r *Request) Failure() *Failure {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.failure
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
		return f.LockTimeout && !other.LockTimeout
	}
	return slices.Index(kinds, f.Kind) > slices.Index(kinds, other.Kind)
}

func (f *Failure) header() string {
	if f.LockTimeout {
		return "failed conflict lock-timeout"
	}
	return strings.TrimSpace("failed " + words[slices.Index(kinds, f.Kind)] + " " + f.Participant)
}

// parseFailure is the inverse of header.
func parseFailure(text string) *Failure {
	switch participant, isSecondCall := strings.CutPrefix(text, "failed second-call "); {
	case text == "failed conflict":
		return conflict(nil)
	case text == "failed conflict lock-timeout":
		return lockTimeout(nil)
	case isSecondCall && header.ValidParticipant(participant):
		return secondCall(participant)
	case text == "failed missing-receipt":
		return &Failure{Kind: ErrMissingReceipt, Message: "a call of the service succeeded without receipts"}
	}
	return RollbackOnly("the service cannot commit", nil)
}
