package rpc

import (
	"cmp"

	"google.golang.org/grpc/codes"
)

// ErrorReason says why a call failed. It is sent as the reason of a google.rpc.ErrorInfo, and its meaning is
// stable. It differs from pb.Reason, which explains an abort: an abort is a response, not an error.
type ErrorReason string

// ErrorDomain is the domain of every ErrorInfo that Concordat sends.
const ErrorDomain = "concordat"

// The error reasons. The table below gives the properties of each.
const (
	// ReasonInvalidArgument: a field has an invalid value; Field names it, and Limit describes the allowed values.
	ReasonInvalidArgument ErrorReason = "INVALID_ARGUMENT"
	// ReasonIDReused: the id belongs to a transaction with different content.
	ReasonIDReused ErrorReason = "ID_REUSED"
	// ReasonNotFound: the id or name is unknown. A delayed Submit may still start the transaction (P10).
	ReasonNotFound ErrorReason = "NOT_FOUND"
	// ReasonExpired: the cluster has no record of the id, but the transaction may already have run. Some records from
	// after the request's since position have expired or been lost (P10).
	ReasonExpired ErrorReason = "EXPIRED"
	// ReasonRunRefused: the run was abandoned by its caller, timed out at an agent, or was prepared in a database that
	// has since restarted or failed over. Its branches are rolled back, and the id is still free (A3).
	ReasonRunRefused ErrorReason = "RUN_REFUSED"
	// ReasonMayHaveCommitted: the cluster has lost part of its log, which may have recorded this transaction's commit.
	// Retrying does not help, and using a new id may run the work twice. DetailPreparedAt lists the participants known
	// to still have a prepared branch (P10).
	ReasonMayHaveCommitted ErrorReason = "MAY_HAVE_COMMITTED"
	// ReasonNotLeader: this node is not the leader. LeaderAddress gives the leader's address, if it is known.
	ReasonNotLeader ErrorReason = "NOT_LEADER"
	// ReasonNoLeader: the node does not know the leader, or cannot reach it.
	ReasonNoLeader ErrorReason = "NO_LEADER"
	// ReasonNotReady: the new leader is still applying the log, or checking it with the participants.
	ReasonNotReady ErrorReason = "NOT_READY"
	// ReasonOutcomeUnknown: the transaction may or may not have begun; retry with the same id (P10).
	ReasonOutcomeUnknown ErrorReason = "OUTCOME_UNKNOWN"
	// ReasonParticipantUnavailable: a participant is not responding at any of its addresses, or too many of its
	// branches are still waiting to receive their decision.
	ReasonParticipantUnavailable ErrorReason = "PARTICIPANT_UNAVAILABLE"
	// ReasonParticipantUnknown: the registry has no participant of that name.
	ReasonParticipantUnknown ErrorReason = "PARTICIPANT_UNKNOWN"
	// ReasonParticipantDraining: the participant is being removed and accepts no new branches.
	ReasonParticipantDraining ErrorReason = "PARTICIPANT_DRAINING"
	// ReasonOverloaded: a queue is full, or the caller has used up its share of a limit. RetryAfter suggests how long
	// to wait.
	ReasonOverloaded ErrorReason = "OVERLOADED"
	// ReasonDiskReserve: the disk is nearly full; new work is rejected until space is freed.
	ReasonDiskReserve ErrorReason = "DISK_RESERVE"
	// ReasonStaleTerm: the message is from an older term than the participant has seen (P14).
	ReasonStaleTerm ErrorReason = "STALE_TERM"
	// ReasonWrongCluster: the message is from another cluster (P14).
	ReasonWrongCluster ErrorReason = "WRONG_CLUSTER"
	// ReasonWrongGeneration: the request belongs to another generation of the cluster. For example, it may date from
	// before a restore (P14).
	ReasonWrongGeneration ErrorReason = "WRONG_GENERATION"
	// ReasonWrongParticipant: the message is meant for another participant (P14).
	ReasonWrongParticipant ErrorReason = "WRONG_PARTICIPANT"
	// ReasonWrongIncarnation: the participant's data has been replaced or restored since it was registered (P14).
	ReasonWrongIncarnation ErrorReason = "WRONG_INCARNATION"
	// ReasonBelowFloor: the attempt is below the floor (P8).
	ReasonBelowFloor ErrorReason = "BELOW_FLOOR"
	// ReasonOtherHeld: another attempt of the id is held and must be settled first (P6).
	ReasonOtherHeld ErrorReason = "OTHER_HELD"
	// ReasonLocked: a read timed out waiting for a prepared transaction, whose id is in Txn (P13).
	ReasonLocked ErrorReason = "LOCKED"
	// ReasonShuttingDown: the process is shutting down and did not execute the call.
	ReasonShuttingDown ErrorReason = "SHUTTING_DOWN"
	// ReasonDeadline: the deadline expired before the response arrived. This does not stop the work.
	ReasonDeadline ErrorReason = "DEADLINE"
	// ReasonCancelled: the caller cancelled the call before the response arrived. This does not stop the work.
	ReasonCancelled ErrorReason = "CANCELLED"
	// ReasonNotDecided: the transaction cannot be resolved by hand, because the cluster has not decided its outcome
	// yet.
	ReasonNotDecided ErrorReason = "NOT_DECIDED"
	// ReasonConflictingState: the current state does not allow the request.
	ReasonConflictingState ErrorReason = "CONFLICTING_STATE"
	// ReasonUnreachable: no connection could be made, so nothing was sent.
	ReasonUnreachable ErrorReason = "UNREACHABLE"
	// ReasonConnectionLost: the connection or the server was lost during the call.
	ReasonConnectionLost ErrorReason = "CONNECTION_LOST"
	// ReasonUnauthenticated: the caller's certificate or token is missing, unknown, expired or revoked.
	ReasonUnauthenticated ErrorReason = "UNAUTHENTICATED"
	// ReasonPermissionDenied: the caller's role or grant does not allow the request.
	ReasonPermissionDenied ErrorReason = "PERMISSION_DENIED"
	// ReasonUnimplemented: the server does not implement this method.
	ReasonUnimplemented ErrorReason = "UNIMPLEMENTED"
	// ReasonInternal: the call failed because of a bug. See the log of the process that returned the error.
	ReasonInternal ErrorReason = "INTERNAL"
)

// Keys of Error.Details for MAY_HAVE_COMMITTED and EXPIRED. Each value is a list of participants, separated by commas.
const (
	DetailPreparedAt = "prepared_at" // they hold a branch of the id for an operator
	DetailSilent     = "silent"      // they did not answer, and may hold one
)

// DetailFinal is the key of Error.Details that marks an error as not worth a retry, whatever its reason. See RetryKey.
const DetailFinal = "final"

type reasonInfo struct {
	code     codes.Code
	definite bool // the call had no effect
	retry    bool // the client retries automatically, with the same id
}

// reasons holds the properties of every reason. OUTCOME_UNKNOWN avoids UNAVAILABLE, which gRPC retry policies and
// service meshes retry by default: retrying a Submit that has no id would run a second transaction.
var reasons = map[ErrorReason]reasonInfo{
	ReasonInvalidArgument:        {codes.InvalidArgument, true, false},
	ReasonIDReused:               {codes.AlreadyExists, true, false},
	ReasonNotFound:               {codes.NotFound, true, false},
	ReasonExpired:                {codes.FailedPrecondition, true, false},
	ReasonRunRefused:             {codes.FailedPrecondition, true, false},
	ReasonMayHaveCommitted:       {codes.Unknown, false, false},
	ReasonNotLeader:              {codes.Unavailable, true, true},
	ReasonNoLeader:               {codes.Unavailable, true, true},
	ReasonNotReady:               {codes.Unavailable, true, true},
	ReasonOutcomeUnknown:         {codes.Unknown, false, true},
	ReasonParticipantUnavailable: {codes.Unavailable, true, false},
	ReasonParticipantUnknown:     {codes.FailedPrecondition, true, false},
	ReasonParticipantDraining:    {codes.FailedPrecondition, true, false},
	ReasonOverloaded:             {codes.ResourceExhausted, true, true},
	ReasonDiskReserve:            {codes.ResourceExhausted, true, false},
	ReasonStaleTerm:              {codes.FailedPrecondition, true, false},
	ReasonWrongCluster:           {codes.FailedPrecondition, true, false},
	ReasonWrongGeneration:        {codes.FailedPrecondition, true, false},
	ReasonWrongParticipant:       {codes.FailedPrecondition, true, false},
	ReasonWrongIncarnation:       {codes.FailedPrecondition, true, false},
	ReasonBelowFloor:             {codes.FailedPrecondition, true, false},
	ReasonOtherHeld:              {codes.Unavailable, true, true},
	ReasonLocked:                 {codes.Unavailable, true, true},
	ReasonShuttingDown:           {codes.Unavailable, true, true},
	ReasonDeadline:               {codes.DeadlineExceeded, false, true},
	ReasonCancelled:              {codes.Canceled, false, true},
	ReasonNotDecided:             {codes.FailedPrecondition, true, false},
	ReasonConflictingState:       {codes.FailedPrecondition, true, false},
	ReasonUnreachable:            {codes.Unavailable, true, true},
	ReasonConnectionLost:         {codes.Unavailable, false, true},
	ReasonUnauthenticated:        {codes.Unauthenticated, true, false},
	ReasonPermissionDenied:       {codes.PermissionDenied, true, false},
	ReasonUnimplemented:          {codes.Unimplemented, true, false},
	ReasonInternal:               {codes.Internal, false, false},
}

// info returns the properties of r. An unknown reason, from a newer version, is treated as INTERNAL.
func (r ErrorReason) info() reasonInfo { return cmp.Or(reasons[r], reasons[ReasonInternal]) }

// Code returns the canonical gRPC code of the reason.
func (r ErrorReason) Code() codes.Code { return r.info().code }

// Definite reports whether a call that failed with r certainly had no effect.
func (r ErrorReason) Definite() bool { return r.info().definite }

// Retryable reports whether a retry with the same id may succeed soon.
func (r ErrorReason) Retryable() bool { return r.info().retry }

// reasonOfCode returns the reason for a status without an ErrorInfo, created by gRPC or a third-party server.
// UNAVAILABLE is not definite, because the request may have been sent. Neither is RESOURCE_EXHAUSTED, because the
// oversized message may have been the response.
func reasonOfCode(c codes.Code) ErrorReason { return cmp.Or(codeReasons[c], ReasonInternal) }

var codeReasons = map[codes.Code]ErrorReason{
	codes.InvalidArgument:  ReasonInvalidArgument,
	codes.NotFound:         ReasonNotFound,
	codes.Unavailable:      ReasonConnectionLost,
	codes.DeadlineExceeded: ReasonDeadline,
	codes.Canceled:         ReasonCancelled,
	codes.Unauthenticated:  ReasonUnauthenticated,
	codes.PermissionDenied: ReasonPermissionDenied,
	codes.Unimplemented:    ReasonUnimplemented,
}
