package participant

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net"
	"slices"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/rpc"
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
		return interactive.Broken
	}
	if r, ok := errors.AsType[*Refusal](err); ok {
		return interactive.FailureOf(r.Code)
	}
	return 0
}

const (
	// takeoverGrace is how long a prepared interactive branch waits for a new attempt after a failover (H7).
	takeoverGrace = 10 * time.Second
	maxWaiters    = 20 // listed per open branch
)

// Advertise tells the Server its registered address, host:port. From then on an Interactive resource manager can
// open branches. Serve calls it; a process that calls Open itself must call it before it serves.
func (s *Server) Advertise(endpoint string) {
	s.peers.endpoint = endpoint
	s.open.start(s)
}

// deferAborts replaces the answer ABORT by WAIT for interactive branches that voted recently (H7). Their Begin may
// have been lost in a failover. The repeated Submit can take them over, but could not execute them again.
func (s *Server) deferAborts(ctx context.Context, answers map[Ref]pb.BranchOutcome_Answer) {
	if s.open.rm == nil || !slices.Contains(slices.Collect(maps.Values(answers)), pb.BranchOutcome_ABORT) {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, cleanupTimeout)
	defer cancel()
	held, _ := s.rm.Held(ctx) // after an error the branches are rolled back, which is safe
	for _, h := range held {
		if h.Interactive && time.Since(h.Since) < takeoverGrace && answers[h.Ref] == pb.BranchOutcome_ABORT {
			answers[h.Ref] = pb.BranchOutcome_WAIT
		}
	}
}

// Release rolls back an open branch, here or at its owner. It succeeds if there is none.
func (s *Server) Release(ctx context.Context, req *pb.ReleaseBranchRequest) (*pb.ReleaseBranchResponse, error) {
	if err := s.checkRun(req.GetParticipant(), req.GetId(), req.GetRun()); err != nil {
		return nil, err
	}
	s.open.release(req.GetId(), req.GetRun())
	if !isForwarded(ctx) {
		for _, address := range s.peers.find(ctx, req.GetOwner()) {
			forward(ctx, s.peers, address, peerTimeout, pb.ParticipantClient.Release, req) // the idle timeout covers a failure
		}
	}
	return &pb.ReleaseBranchResponse{}, nil
}

// checkRun validates the fields by which a request names an open branch.
func (s *Server) checkRun(participant, id, run string) error {
	if participant != s.cfg.Name {
		return rpc.Errorf(rpc.ReasonWrongParticipant, "the request is for participant %q, this is %q", participant, s.cfg.Name)
	}
	if err := fsm.CheckID("id", id); err != nil {
		return err
	}
	return interactive.CheckRun(run)
}

// ListOpen lists the open branches of this endpoint, and what waits for their locks.
func (s *Server) ListOpen(ctx context.Context, _ *pb.ListOpenRequest) (*pb.ListOpenResponse, error) {
	resp := &pb.ListOpenResponse{}
	var sessions []Session
	for _, b := range s.open.snapshot() {
		one := &pb.OpenBranch{Id: b.ID, Owner: s.peers.endpoint, AgeSeconds: time.Since(b.opened).Seconds(), Operations: uint32(b.count)}
		if !b.running {
			one.IdleSeconds = time.Since(b.idleSince).Seconds()
		}
		resp.Branches, sessions = append(resp.Branches, one), append(sessions, b.session)
	}
	if len(sessions) == 0 {
		return resp, nil
	}
	ctx, cancel := context.WithTimeout(ctx, cleanupTimeout)
	defer cancel()
	waiters, err := s.open.rm.Waiters(ctx, sessions)
	if err != nil {
		s.log.Warn("cannot list what waits for the open branches", "error", err)
	}
	for i, names := range waiters {
		resp.Branches[i].Blocks = names[:min(len(names), maxWaiters)]
	}
	return resp, nil
}

// watchOpen keeps an alert active for each branch that has been open for longer than AlertAfter.
func (s *Server) watchOpen(ctx context.Context) {
	var alerted []string
	for Sleep(ctx, min(s.cfg.AlertAfter, time.Second)) == nil {
		var list *pb.ListOpenResponse
		if s.oldestOpen() >= s.cfg.AlertAfter {
			list, _ = s.ListOpen(ctx, nil)
		}
		var overdue []string
		for _, b := range list.GetBranches() {
			if ref := (Ref{ID: b.GetId()}); b.GetAgeSeconds() >= s.cfg.AlertAfter.Seconds() {
				overdue = append(overdue, ref.ID)
				detail := fmt.Sprintf("%s has been open at %s for %.0f s and blocks %v", ref.ID, b.GetOwner(), b.GetAgeSeconds(), b.GetBlocks())
				s.alerts.raise(alertOpen, ref, "an open branch keeps its locks: check its caller", "detail", detail)
				s.alerts.recordFailures(alertOpen, ref, 0, errors.New(detail))
			}
		}
		for _, id := range alerted {
			if !slices.Contains(overdue, id) {
				s.alerts.resolve(Ref{ID: id}, alertOpen)
			}
		}
		alerted = overdue
	}
}

// oldestOpen returns the age of the oldest open branch, or 0.
func (s *Server) oldestOpen() time.Duration {
	if list := s.open.snapshot(); len(list) > 0 {
		return time.Since(list[0].opened)
	}
	return 0
}

// countBlocked returns the number of waiters for the locks of open branches.
func (s *Server) countBlocked() (n int) {
	list, _ := s.ListOpen(context.Background(), nil)
	for _, b := range list.GetBranches() {
		n += len(b.GetBlocks())
	}
	return n
}
