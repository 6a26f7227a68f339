package concordat

import "github.com/concordat-tx/concordat/sdk/go/internal/wire"

// The kinds of errors, for [errors.Is]. Except after ErrAlreadyCommitted and ErrUnknownOutcome, a transaction that
// returns an error has committed nothing.
//
// The cause and remedy of each message are in
// https://github.com/concordat-tx/concordat/blob/main/docs/reference/errors.md.
var (
	// ErrConflict means a lock timeout, a deadlock, a serialization failure, a service that has lost the work that it held,
	// or a run that the cluster has refused, as after a database's failover. [Client.Transaction] retries, and returns it
	// only when no retry is left.
	ErrConflict = wire.ErrConflict
	// ErrSecondCall means that two calls have used one database in separate database transactions. For one service,
	// see [WithHold]. For two, or a service and the caller, see [Route.Independent].
	ErrSecondCall = wire.ErrSecondCall
	// ErrMissingReceipt means that a call succeeded without receipts, so the service may have committed its work alone.
	ErrMissingReceipt = wire.ErrMissingReceipt
	// ErrRollbackOnly means that something else forbids the commit. The message says what.
	ErrRollbackOnly = wire.ErrRollbackOnly
	// ErrAborted means that the cluster has logged ABORT, for example because a participant rejected its payload.
	ErrAborted = wire.ErrAborted
	// ErrAlreadyCommitted means that another call has committed the id of [WithID].
	ErrAlreadyCommitted = wire.ErrAlreadyCommitted
	// ErrUnknownOutcome means that the transaction commits or rolls back completely, and [Client.Get] tells which.
	// If its [Error.Reason] starts with HEURISTIC, a database has lost a branch or somebody has settled one by hand: the
	// work may be done in part, and an operator must check the data. If it is ONE_PHASE, the answer to a one-phase commit
	// was lost: the cluster has no record, so only the data tell. See [WithOnePhaseCommit].
	ErrUnknownOutcome = wire.ErrUnknownOutcome
	// ErrNoTransaction means that the work needs a run, and its context has none or one that has ended.
	ErrNoTransaction = wire.ErrNoTransaction
	// ErrNotFound means that the cluster does not know the id. A delayed Submit may still begin it.
	ErrNotFound = wire.ErrNotFound
)

// Error is an error of a [Client], other than one that the transaction's function returned. It wraps its kind, if it has
// one, and its causes.
type Error struct {
	// ID is the id of the transaction, if it has one.
	ID string
	// Reason is the cluster's code for an abort, such as CONDITION, or for an error, such as PERMISSION_DENIED.
	Reason string
	// Participant is the participant in which the transaction failed, if that is known.
	Participant string
	// Message says what happened.
	Message string

	kind   error
	causes []error
}

func (e *Error) Error() string { return e.internal().Error() }

// Unwrap returns the kind and the causes.
func (e *Error) Unwrap() []error { return e.internal().Unwrap() }

func (e *Error) internal() *wire.Error {
	return &wire.Error{ID: e.ID, Reason: e.Reason, Participant: e.Participant, Message: e.Message, Kind: e.kind, Causes: e.causes}
}
