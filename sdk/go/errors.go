package concordat

import "github.com/concordat-tx/concordat/sdk/go/internal/wire"

// Sentinel errors for use with [errors.Is]. A transaction that returns an error has committed nothing, unless the error
// is ErrAlreadyCommitted or ErrUnknownOutcome.
//
// For the cause and remedy of each error, by its name, see
// https://github.com/concordat-tx/concordat/blob/main/docs/reference/errors.md.
var (
	// ErrConflict indicates a failure that a retry may fix: a lock timeout, a deadlock, a serialization failure, a lost
	// connection or hold, a database that was briefly unavailable, an exhausted resource such as a connection pool, or a
	// refusal by the cluster. [Client.Transaction] returns it only when it cannot retry any more.
	ErrConflict = wire.ErrConflict
	// ErrOverloaded means that the function was never called, because a resource is exhausted and too many transactions
	// with the same name are waiting for it. A server should respond with status 503. The error does not say whether an
	// earlier call has committed the id passed to [WithID].
	ErrOverloaded = wire.ErrOverloaded
	// ErrSecondCall means that two calls used the same database in separate database transactions. If both went to one
	// service, see [WithHold]. If two services, or a service and the caller, share a database, see [Route.Independent].
	ErrSecondCall = wire.ErrSecondCall
	// ErrMissingReceipt means that a call succeeded but returned no receipts, so the service may have committed its
	// work outside the transaction.
	ErrMissingReceipt = wire.ErrMissingReceipt
	// ErrRollbackOnly means that the run cannot commit for some other reason, which the message explains.
	ErrRollbackOnly = wire.ErrRollbackOnly
	// ErrAborted means that the cluster decided to abort, for example because a participant rejected its payload.
	ErrAborted = wire.ErrAborted
	// ErrAlreadyCommitted means that a transaction with the id passed to [WithID] has already committed.
	ErrAlreadyCommitted = wire.ErrAlreadyCommitted
	// ErrUnknownOutcome means that the caller could not determine whether the transaction committed. Normally it still
	// commits or rolls back atomically, and [Client.Get] reports the outcome. [Error.Reason] identifies two exceptions:
	//
	//   - A reason that starts with HEURISTIC: a database lost a branch, or a branch was settled by hand. The
	//     transaction may have partially committed, and an operator must check the data.
	//   - ONE_PHASE: the response to a one-phase commit was lost. The cluster keeps no record of such commits, so you
	//     must inspect the data. See [WithOnePhaseCommit].
	ErrUnknownOutcome = wire.ErrUnknownOutcome
	// ErrNoTransaction means that the operation requires a run, but its context has none or the run has ended.
	ErrNoTransaction = wire.ErrNoTransaction
	// ErrNotFound means that the cluster does not know the id. A delayed request could still start the transaction.
	ErrNotFound = wire.ErrNotFound
)

// Error is the type of all errors from a [Client], except those returned by the transaction function itself. It wraps
// the matching sentinel error, if any, and the underlying causes. [errors.As] also finds an Error in the library's
// errors from statements and calls.
type Error struct {
	// ErrorName is the stable name of the error, such as "second-call". The error's text ends with it, and it is the
	// heading of an entry in the error reference. It is empty for an invalid argument.
	ErrorName string
	// ID is the id of the transaction, if it has one.
	ID string
	// Reason is the cluster's code for an abort, such as CONDITION, or for an error, such as PERMISSION_DENIED.
	Reason string
	// Participant is the participant in which the transaction failed, if that is known.
	Participant string
	// Message describes what happened.
	Message string

	kind   error
	causes []error
}

func (e *Error) Error() string { return e.internal().Error() }

// Unwrap returns the sentinel error and the causes.
func (e *Error) Unwrap() []error { return e.internal().Unwrap() }

func publicError(e *wire.Error) *Error {
	return &Error{e.ErrorName(), e.ID, e.Reason, e.Participant, e.Message, e.Kind, e.Causes}
}

func init() {
	wire.AsPublic = func(e *wire.Error, target any) bool {
		public, ok := target.(**Error)
		if ok {
			*public = publicError(e)
		}
		return ok
	}
}

func (e *Error) internal() *wire.Error {
	return &wire.Error{Name: e.ErrorName, ID: e.ID, Reason: e.Reason, Participant: e.Participant, Message: e.Message, Kind: e.kind, Causes: e.causes}
}
