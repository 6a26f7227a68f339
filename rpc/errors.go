package rpc

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"strings"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/protoadapt"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/internal/shell"
)

// Error is the error type of all calls. A handler returns it directly, gRPC sends it as a status with details, and
// FromError decodes it. Empty fields are not sent.
type Error struct {
	Reason ErrorReason
	// Message says what happened and what to do.
	Message string
	// Field and Limit name the invalid field and its allowed values.
	Field string
	Limit string
	// Txn is the id of the affected or blocking transaction.
	Txn string
	// Participant is the name of the affected participant.
	Participant string
	// LeaderID and LeaderAddress (its gRPC address) identify the leader.
	LeaderID      string
	LeaderAddress string
	// RetryAfter is the suggested minimum delay before a retry.
	RetryAfter time.Duration
	// Details holds additional metadata. Its keys must differ from those of the fields above.
	Details map[string]string

	cause error
}

// Errorf returns an Error. A cause wrapped with %w is visible to errors.Is in this process; only its text is sent.
func Errorf(reason ErrorReason, format string, args ...any) *Error {
	err := fmt.Errorf(format, args...)
	return &Error{Reason: reason, Message: err.Error(), cause: errors.Unwrap(err)}
}

// FieldErrorf returns an INVALID_ARGUMENT error for one field. limit describes the allowed values, such as "1 to
// 64 branches"; format describes the actual value.
func FieldErrorf(field, limit, format string, args ...any) *Error {
	return fieldError(&fsm.FieldError{Field: field, Limit: limit, Got: fmt.Sprintf(format, args...)})
}

// TxnErrorf is Errorf for an error about one transaction.
func TxnErrorf(id string, reason ErrorReason, format string, args ...any) *Error {
	e := Errorf(reason, format, args...)
	e.Txn = id
	return e
}

// ParticipantErrorf is Errorf for an error about one participant.
func ParticipantErrorf(name string, reason ErrorReason, format string, args ...any) *Error {
	e := Errorf(reason, format, args...)
	e.Participant = name
	return e
}

// QuotaError returns the OVERLOADED error for a request that a limit.Quota has rejected.
func QuotaError(refusal error) *Error {
	e := Errorf(ReasonOverloaded, "%w; try again later, with fewer at a time", refusal)
	e.RetryAfter = 250 * time.Millisecond
	return e
}

func fieldError(fe *fsm.FieldError) *Error {
	return &Error{Reason: ReasonInvalidArgument, Message: fe.Error(), Field: fe.Field, Limit: fe.Limit, cause: fe}
}

func (e *Error) Error() string { return string(e.Reason) + ": " + e.Message }

// Unwrap returns the cause, if the error was created in this process.
func (e *Error) Unwrap() error { return e.cause }

// Definite reports whether this call certainly had no effect. An earlier call with the same id may have had one.
func (e *Error) Definite() bool { return e.Reason.Definite() }

// Retryable reports whether a retry with the same id may succeed soon.
func (e *Error) Retryable() bool { return e.Reason.Retryable() && e.Details[DetailFinal] == "" }

// GRPCStatus returns the status that gRPC sends for e.
func (e *Error) GRPCStatus() *status.Status {
	st := status.New(e.Reason.Code(), e.Message)
	meta := make(map[string]string, len(e.Details)+4)
	maps.Copy(meta, e.Details)
	for key, value := range e.fields() {
		if *value != "" {
			meta[key] = *value
		}
	}
	details := []protoadapt.MessageV1{
		&errdetails.ErrorInfo{Reason: string(e.Reason), Domain: ErrorDomain, Metadata: meta},
	}
	if e.Field != "" {
		details = append(details, &errdetails.BadRequest{FieldViolations: []*errdetails.BadRequest_FieldViolation{
			{Field: e.Field, Description: e.Message},
		}})
	}
	if e.RetryAfter > 0 {
		details = append(details, &errdetails.RetryInfo{RetryDelay: durationpb.New(e.RetryAfter)})
	}
	full, err := st.WithDetails(details...)
	if err != nil {
		return st // happens only for code OK, which no reason has
	}
	return full
}

// fields returns the fields that are sent as ErrorInfo metadata, by key.
func (e *Error) fields() map[string]*string {
	return map[string]*string{
		"field": &e.Field, "limit": &e.Limit, "txn": &e.Txn, "participant": &e.Participant,
		"leader_id": &e.LeaderID, "leader_address": &e.LeaderAddress,
	}
}

// FromError converts err to an Error. It recognizes an Error, an UnknownOutcome, a field error, a gRPC status and
// a context error, wrapped or not. Any other error becomes INTERNAL. It returns nil for nil.
func FromError(err error) *Error {
	if err == nil {
		return nil
	}
	if u, ok := errors.AsType[*UnknownOutcome](err); ok {
		return u.wire()
	}
	if e, ok := errors.AsType[*Error](err); ok {
		return e
	}
	if fe, ok := errors.AsType[*fsm.FieldError](err); ok {
		return fieldError(fe)
	}
	if s, ok := errors.AsType[interface {
		error
		GRPCStatus() *status.Status
	}](err); ok && s.GRPCStatus().Code() != codes.OK {
		return fromStatus(s.GRPCStatus())
	}
	reason := ReasonInternal
	switch {
	case errors.Is(err, context.DeadlineExceeded):
		reason = ReasonDeadline
	case errors.Is(err, context.Canceled):
		reason = ReasonCancelled
	}
	return &Error{Reason: reason, Message: err.Error(), cause: err}
}

func fromStatus(st *status.Status) *Error {
	e := &Error{Reason: reasonOfCode(st.Code()), Message: dialCause(st.Message())}
	for _, d := range st.Details() {
		switch d := d.(type) {
		case *errdetails.ErrorInfo:
			if d.GetDomain() == ErrorDomain {
				e.Reason = ErrorReason(d.GetReason())
				e.Details = d.GetMetadata()
			}
		case *errdetails.RetryInfo:
			e.RetryAfter = d.GetRetryDelay().AsDuration()
		}
	}
	for key, value := range e.fields() {
		*value = e.Details[key]
		delete(e.Details, key)
	}
	switch st.Code() {
	case codes.DeadlineExceeded:
		e.cause = context.DeadlineExceeded
	case codes.Canceled:
		e.cause = context.Canceled
	}
	return e
}

// dialCause strips gRPC's boilerplate from the message of a dial error.
func dialCause(message string) string {
	if cause, ok := strings.CutPrefix(message, `connection error: desc = "transport: Error while dialing: `); ok {
		return strings.TrimSuffix(cause, `"`)
	}
	if cause, ok := strings.CutPrefix(message, `connection error: desc = "transport: authentication handshake failed: `); ok {
		return "TLS handshake: " + strings.TrimSuffix(cause, `"`)
	}
	if cause, ok := strings.CutPrefix(message, `connection error: desc = "error reading server preface: `); ok {
		return "the server closed the connection (" + strings.TrimSuffix(cause, `"`) + "); if it is running, check --credentials and --insecure"
	}
	return message
}

// ReasonOf returns FromError(err).Reason, or "" if err is nil.
func ReasonOf(err error) ErrorReason {
	if err == nil {
		return ""
	}
	return FromError(err).Reason
}

// UnknownOutcome is the error of a Submit whose transaction may be committed, aborted, running or never begun
// (P10). To learn the outcome, repeat the Submit with the same id, since and content, or call Abort with that id
// and since. NOT_FOUND from Get is not conclusive. If the reason of Err is MAY_HAVE_COMMITTED, only an operator
// can find the outcome.
type UnknownOutcome struct {
	ID    string // as sent
	Since uint64 // as sent
	Err   error  // why the client stopped waiting
}

func (u *UnknownOutcome) Error() string {
	if ReasonOf(u.Err) == ReasonMayHaveCommitted {
		return u.Err.Error() // neither a retry nor an abort helps
	}
	return fmt.Sprintf("the outcome of transaction %s is not known (%v); submit it again with the same id, "+
		"since %d and content, or abort the id", u.ID, u.Err, u.Since)
}

func (u *UnknownOutcome) Unwrap() error { return u.Err }

// GRPCStatus returns an OUTCOME_UNKNOWN status with the id and since.
func (u *UnknownOutcome) GRPCStatus() *status.Status { return u.wire().GRPCStatus() }

func (u *UnknownOutcome) wire() *Error {
	if ReasonOf(u.Err) == ReasonMayHaveCommitted {
		return FromError(u.Err)
	}
	return &Error{
		Reason: ReasonOutcomeUnknown, Message: u.Error(), Txn: u.ID,
		Details: map[string]string{"since": fmt.Sprint(u.Since)}, cause: u.Err,
	}
}

// DetachedError returns the error for a call that needs a participant without endpoints.
func DetachedError(name string) *Error {
	e := Errorf(ReasonParticipantUnavailable, "participant %s has not registered since this cluster was restored from a backup: "+
		"restart it with this cluster in --nodes; if it does not register itself, then run '%s'", name, shell.Command("concordat participants add", name, "--endpoint HOST:PORT"))
	e.Participant = name
	return e
}

// QuarantinedError returns the error for a call that needs a quarantined participant.
func QuarantinedError(name string) *Error {
	e := Errorf(ReasonParticipantUnavailable, "participant %s is quarantined, because it claimed a second time that the cluster has lost history; "+
		"if the nodes were restored, an operator runs '%s', and otherwise '%s'",
		name, shell.Command("concordat participants acknowledge", name, "--lift-quarantine"), shell.Command("concordat participants remove", name, "--give-up"))
	e.Participant = name
	return e
}
