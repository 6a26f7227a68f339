package server

import (
	"cmp"
	"slices"
	"time"

	"github.com/concordat-tx/concordat/participant/internal/sqldb"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// maxHolders limits the holders of one wait in a report. Only a shared lock has several.
const maxHolders = 64

// waitGraph has the sessions of one database by their ids.
type waitGraph map[string]*sqldb.Session

func newWaitGraph(sessions []sqldb.Session) waitGraph {
	g := make(waitGraph, len(sessions))
	for i := range sessions {
		g[sessions[i].ID] = &sessions[i]
	}
	return g
}

// obstacle says that one branch may be keeping another waiting. A branch is known by its run, which outlasts its prepare,
// or else by its session.
type obstacle struct {
	waiter, blocker string
	runKey          uint64
}

// obstacles has the time since which each has been present in every round.
type obstacles map[obstacle]time.Time

// lockWaits returns the waits of this participant's branches that could be part of a deadlock, or are overdue. It takes
// the obstacles of the previous round, and returns those of this one.
//
// A deadlock that no database shows, such as one through a mutex, needs one branch that blocks throughout the wait. So a
// run that will not be retried keeps waiting in a queue that moves, however long that is.
func (g waitGraph) lockWaits(earlier obstacles) (waits []*pb.LockWait, present obstacles) {
	now := time.Now()
	present = obstacles{}
	for _, s := range g {
		if !s.IsOwn || s.Wait == nil {
			continue
		}

		wait := &pb.LockWait{
			RunKey: s.RunKey, Session: s.ID, WaitMs: uint32(s.Wait.Duration.Milliseconds()), Began: uint32(s.Tag.Began), Protected: s.Tag.LockWait == 0,
		}
		branches, isBlind := g.blockersOf(s)
		for _, b := range branches {
			if b.RunKey != 0 && len(wait.Holders) < maxHolders {
				wait.Holders = append(wait.Holders, &pb.LockWait_Holder{RunKey: b.RunKey, Session: b.ID})
			}
		}

		if isBlind {
			branches = append(branches, g.branchesThatDoNotWait()...)
		}
		var longest time.Duration
		for _, b := range branches {
			o := obstacle{waiter: s.ID, runKey: b.RunKey}
			if b.RunKey == 0 {
				o.blocker = b.ID
			}
			present[o] = cmp.Or(earlier[o], now)
			longest = max(longest, now.Sub(present[o]))
		}

		wait.Overdue = !wait.GetProtected() && s.Wait.Duration >= s.Tag.LockWait && (s.Tag.MayRetry || longest >= s.Tag.LockWait)
		if wait.GetOverdue() || len(wait.GetHolders()) > 0 {
			waits = append(waits, wait)
		}
	}
	return waits, present
}

// branchesThatDoNotWait returns those at which a chain of waits could leave this database.
func (g waitGraph) branchesThatDoNotWait() (branches []*sqldb.Session) {
	for _, s := range g {
		if s.Kind != pb.Session_ORDINARY && s.Wait == nil {
			branches = append(branches, s)
		}
	}
	return branches
}

// blockersOf returns the other branches for which s waits, and whether a wait in that chain is blind. The chain
// leads through ordinary transactions, and through those that are merely ahead in a queue.
func (g waitGraph) blockersOf(s *sqldb.Session) (branches []*sqldb.Session, isBlind bool) {
	seen := map[string]bool{s.ID: true}
	for next := []*sqldb.Session{s}; len(next) > 0; next = next[1:] {
		wait := next[0].Wait
		if wait == nil {
			continue
		}
		isBlind = isBlind || wait.IsBlind

		for _, id := range slices.Concat(wait.Holders, wait.Ahead) {
			blocker := g[id]
			if blocker == nil || seen[id] {
				continue
			}
			seen[id] = true
			if len(wait.Holders) > 0 && blocker.Kind != pb.Session_ORDINARY {
				branches = append(branches, blocker)
			} else {
				next = append(next, blocker)
			}
		}
	}
	return branches, isBlind
}
