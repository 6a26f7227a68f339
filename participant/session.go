package participant

import (
	"context"
	"errors"
	"net"

	"github.com/concordat-tx/concordat/rpc/interactive"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Interactive is an optional interface for a ResourceManager that takes part in interactive transactions
// (docs/interactive-protocol.md). Its Do method, whose argument types are its own, calls OpenBranches.Do.
//
// Its Prepare must handle Work.Interactive, and its Held should set PreparedBranch.Interactive.
type Interactive interface {
	// OpenBranches returns the same table on every call.
	OpenBranches() *OpenBranches
	// Begin starts the local transaction of an open branch. The Session outlives ctx. Begin returns ErrInUse if the
	// journal has the id, or if another process has a branch of it (H4).
	Begin(ctx context.Context, t interactive.Transaction) (Session, error)
	// Waiters returns, for each session, the names of what waits for its locks. The sessions may be in use or closed.
	Waiters(ctx context.Context, sessions []Session) ([][]string, error)
}

// Session is the local transaction of an open branch. Its methods are called one at a time.
type Session interface {
	// Run calls operation, and undoes its changes if it fails (H2). It should release the branch's locks as soon as
	// ctx ends. If the session cannot continue, Run returns a Refusal with the code CONFLICT or LOST, after which
	// the transaction runs again, or an error that wraps ErrBroken.
	Run(ctx context.Context, operation func() error) error
	// Prepare is like ResourceManager.Prepare, except that the work is already done. It is called at most once.
	Prepare(ctx context.Context, w Work) (Vote, error)
	// Close rolls back the transaction unless it is prepared. It is called exactly once.
	Close()
}

// SharedSession is a Session in which other processes can run operations (H4).
type SharedSession interface {
	// Serve is called inside Run. It executes the statements of Operation.Remote until conn is closed.
	Serve(ctx context.Context, conn net.Conn) error
}

// Operation is one call of a resource manager's Do method. At most one of its functions is called.
type Operation struct {
	// Local runs it inside Session.Run.
	Local func(Session) error
	// Remote runs it over a connection to SharedSession.Serve at the branch's owner. Its errors have the same
	// meaning as those of Session.Run. Only a Database needs it.
	Remote func(net.Conn) error
}

var (
	// ErrInUse is the error of Interactive.Begin for an id that cannot open a branch.
	ErrInUse = Conflict("the transaction id was already submitted, or another run is using it")
	// ErrLost is the reason to vote ABORTED on receipts whose branch is neither open nor prepared.
	ErrLost = Abort(pb.Reason_LOST, "the branch is not open: it timed out, was released, or ended with its process; run the transaction again")
	// ErrBroken reports that an operation misused its session. The transaction cannot commit and is not run again.
	ErrBroken = errors.New("the operation left the session unusable")
)

// EndsBranch reports whether Session.Run ends its branch by returning err. It need not undo the operation then.
func EndsBranch(err error) bool { return failureOf(err) != 0 }

// failureOf returns what an operation's error means for its transaction: 0 if the branch stays open.
func failureOf(err error) interactive.Failure {
	if errors.Is(err, ErrBroken) {
		return interactive.RollbackOnly
	}
	if r, ok := errors.AsType[*Refusal](err); ok {
		return interactive.FailureOf(r.Code)
	}
	return 0
}
