package wire

import (
	"cmp"
	"slices"
	"strings"
)

// A Failure is an error that prevents the whole run from committing, even if the application ignores it. A service
// reports it in its response header, for example as "failed conflict deadlock", and the caller reconstructs it from
// there. The kind of failure determines whether the caller retries. If a request fails in several ways, a permanent
// failure takes precedence over a conflict, since a retry would not help.

// kinds lists the kinds of failure in increasing order of precedence. words lists the corresponding names used in
// headers.
var (
	kinds = []error{ErrConflict, ErrSecondCall, ErrMissingReceipt, ErrRollbackOnly}
	words = []string{"conflict", "second-call", "missing-receipt", "rollback-only"}
)

// The kinds of conflict, as they appear in headers.
const (
	LockTimeout    = "lock-timeout"
	Deadlock       = "deadlock"
	Serialization  = "serialization"
	LostHold       = "lost-hold"
	Exhausted      = "exhausted"
	ConnectionLost = "connection-lost" // also the name of every failure that a terminated session may have caused
	Interrupted    = "interrupted"
)

// SlowStatement is the name of the conflict for a statement that may have hidden a lock timeout.
const SlowStatement = "slow-statement"

var conflicts = map[string]Failure{
	LockTimeout:    {Name: "lock-timeout", Message: "a branch waited too long for a lock"},
	Deadlock:       {Name: "deadlock", Message: "a branch was involved in a deadlock"},
	Serialization:  {Name: "serialization-failure", Message: "a branch had a serialization failure"},
	LostHold:       {Name: "hold-lost", Message: "a service lost its hold on the transaction's earlier calls"},
	Exhausted:      {Name: "pool-exhausted", Message: "a resource was exhausted"},
	ConnectionLost: {Name: "connection-lost", Message: "a branch lost its database connection, and was rolled back"},
	Interrupted:    {Name: "database-interrupted", Message: "a database was briefly unavailable"},
}

// Failure describes why a run cannot commit.
type Failure struct {
	Name     string // see errorname.go
	Kind     error
	Conflict string // the kind of conflict, if it is known
	Message  string
	Cause    error // may be nil

	// At names the participant in which the failure occurred. If the name was not configured, the pool may have to
	// fetch it from the database, which is possible only after the failed branch has rolled back. In that case At is
	// empty, and Pool supplies the name later.
	At   string
	Pool Pool
}

// A Pool knows the name of its database's participant, or returns "" until it does.
type Pool interface{ ParticipantName() string }

// Participant returns the participant in which the failure occurred, or "".
func (f *Failure) Participant() string {
	if f.At == "" && f.Pool != nil {
		return f.Pool.ParticipantName()
	}
	return f.At
}

func (f *Failure) Error() string { return withName(f.Kind.Error()+": "+f.reason(), f.Name) }

func (f *Failure) errorName() string { return f.Name }

// AsError returns the error for the application. id may be empty.
func (f *Failure) AsError(id string) *Error {
	return (&Error{Name: f.Name, ID: id, Participant: f.Participant(), Message: f.Message, Kind: f.Kind}).Because(f.Cause)
}

func (f *Failure) As(target any) bool { return AsPublic(f.AsError(""), target) }

func (f *Failure) reason() string {
	if f.Cause == nil {
		return f.Message
	}
	return f.Message + ": " + Unnamed(f.Cause)
}

func (f *Failure) Is(target error) bool { return target == f.Kind }

func (f *Failure) Unwrap() error { return f.Cause }

// RollbackOnly returns a failure of kind ErrRollbackOnly.
func RollbackOnly(name, message string, cause error) *Failure {
	return &Failure{Name: cmp.Or(NameOf(cause), name), Kind: ErrRollbackOnly, Message: message, Cause: cause}
}

// Conflict returns a failure of kind ErrConflict. An unrecognized kind yields a generic conflict.
func Conflict(kind string, cause error) *Failure {
	f, known := conflicts[kind]
	if !known {
		kind = ""
		f = Failure{Name: "conflict", Message: "the transaction had a conflict"}
	}
	return &Failure{Name: cmp.Or(NameOf(cause), f.Name), Kind: ErrConflict, Conflict: kind, Message: f.Message, Cause: cause}
}

// HoldLost returns the conflict for a service that has lost the work of earlier calls.
func HoldLost(name, message string, cause error) *Failure {
	return &Failure{Name: name, Kind: ErrConflict, Conflict: LostHold, Message: message, Cause: cause}
}

// Exhaustion returns the conflict for a run that found no free connection, thread or prepared transaction slot.
func Exhaustion(name, message string, cause error) *Failure {
	return &Failure{Name: name, Kind: ErrConflict, Conflict: Exhausted, Message: message, Cause: cause}
}

// ForLaterWork returns the error for statements and calls that the application attempts after f.
//
// For a conflict, it omits the database error. Many handlers retry their local transaction whenever they see a
// serialization failure. Only a new run can succeed, so such a handler would otherwise loop until the timeout.
func (f *Failure) ForLaterWork() *Failure {
	if f.Kind != ErrConflict || f.Cause == nil {
		return f
	}

	later := *f
	later.Message = "this run already failed because of an earlier conflict; return this error, so that the caller can retry the whole transaction"
	later.Cause = nil
	return &later
}

// IsContention reports whether f is a deadlock or a lock timeout.
func (f *Failure) IsContention() bool { return f.Conflict == Deadlock || f.Conflict == LockTimeout }

// outranks reports whether f should replace other as the request's failure. Among conflicts, contention wins, because
// it determines the wait policy of the caller's next runs.
func (f *Failure) outranks(other *Failure) bool {
	if f.Kind == other.Kind {
		return f.IsContention() && !other.IsContention()
	}
	return slices.Index(kinds, f.Kind) > slices.Index(kinds, other.Kind)
}

// Response returns the response header that reports the failure to the caller.
func (f *Failure) Response() Response {
	value := "failed " + words[slices.Index(kinds, f.Kind)] + " "
	if f.Kind == ErrSecondCall {
		return Response{Value: value + f.At, Reason: f.reason(), ErrorName: f.Name}
	}
	return Response{Value: strings.TrimSpace(value + f.Conflict), Participant: f.Participant(), Reason: f.reason(), ErrorName: f.Name}
}

// ParseFailure is the inverse of Failure.Response. advice returns the remedy to include in an ErrSecondCall.
func ParseFailure(response Response, advice func(participant string) string) (f *Failure) {
	switch kind, detail, _ := strings.Cut(strings.TrimPrefix(response.Value, "failed "), " "); {
	case kind == "second-call" && ValidParticipant(detail):
		return SecondCall(detail, "would need a second database transaction for this call", advice(detail))
	case kind == "conflict":
		f = Conflict(detail, nil)
	case kind == "missing-receipt":
		f = &Failure{Kind: ErrMissingReceipt, Name: "missing-receipt", Message: "a call made by the service succeeded without receipts"}
	default:
		f = RollbackOnly("service-failed", "the service cannot commit", nil)
	}

	f.Name = cmp.Or(response.ErrorName, f.Name)
	f.At = response.Participant
	return f
}
