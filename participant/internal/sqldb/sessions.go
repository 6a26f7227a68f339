package sqldb

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/concordat-tx/concordat/rpc/pb"
)

// SessionLister is an optional interface for an ApplicationDatabase that shows what is running.
type SessionLister interface {
	// ListSessions returns the open application branches, the sessions that wait for a lock, and their blockers. It is
	// read-only, and safe for concurrent use.
	ListSessions(ctx context.Context) ([]*pb.Session, error)
}

// WaitEnder is an optional interface for an ApplicationDatabase whose branches have no lock timeout
// (docs/design/deadlocks.md). The Server never calls its methods concurrently.
type WaitEnder interface {
	// ReadWaits returns the sessions that wait for a lock, and their blockers. It may omit a wait that has just begun, and
	// all of them if no branch waits. If a Wait is blind, it also returns all branches, open and prepared.
	// While the database is busy, the Server calls it ten times a second.
	ReadWaits(ctx context.Context) ([]Session, error)
	// EndWaits terminates those of the sessions that still run the same branch and still wait, and returns their ids.
	EndWaits(ctx context.Context, sessions []Session) (ended []string, err error)
}

// ErrWaitsHidden is an error of ReadWaits. The server has not shown its waits this time.
var ErrWaitsHidden = errors.New("the server has not refreshed its list of transactions")

// Session is a transaction in the database. Its first three fields are those of pb.Session.
type Session struct {
	ID     string
	Kind   pb.Session_Kind
	RunKey uint64

	Tag    WaitTag // of an open branch whose run is known
	IsOwn  bool    // it is an open branch of this participant
	Handle string  // identifies that branch to EndWaits
	Age    time.Duration
	Wait   *Wait // nil unless it waits for a lock
}

// Wait is a session's wait for one lock.
type Wait struct {
	Duration time.Duration // so far, at least
	// Holders are the sessions that hold a conflicting lock. Only if there are none, Ahead has those that precede this one
	// in the lock's queue.
	Holders, Ahead []string
	// IsBlind means that the server does not name the blockers.
	IsBlind bool
}

// WaitTag is what the routine begin_branch shows about the waits of a branch.
type WaitTag struct {
	// Began is the start of the transaction's first run, as in pb.LockWait.
	Began uint16
	// MayRetry says whether the caller may run the transaction again.
	MayRetry bool
	// LockWait is that of the run. It is 0 if the agent must not end the branch before its timeout.
	LockWait time.Duration
}

// ParseWaitTag reads 16 bits of Began, one of MayRetry, and 15 of LockWait in units of 2 ms.
func ParseWaitTag(bits uint32) WaitTag {
	return WaitTag{Began: uint16(bits >> 16), MayRetry: bits&0x8000 != 0, LockWait: time.Duration(bits&0x7fff) * 2 * time.Millisecond}
}

// Proto returns the sessions as an operator sees them.
func Proto(sessions []Session) []*pb.Session {
	list := make([]*pb.Session, len(sessions))
	for i, s := range sessions {
		list[i] = &pb.Session{Id: s.ID, Kind: s.Kind, RunKey: s.RunKey, AgeMs: uint32(s.Age.Milliseconds())}
		if w := s.Wait; w != nil {
			list[i].WaitMs = new(uint32(w.Duration.Milliseconds()))
			list[i].AgeMs = max(list[i].AgeMs, list[i].GetWaitMs())
			list[i].Blockers = slices.Concat(w.Holders, w.Ahead)
		}
	}
	return list
}
