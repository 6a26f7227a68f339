package server

import (
	"maps"
	"slices"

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

// lockWaits returns the waits of this participant's branches that could be part of a deadlock, or are overdue.
func (g waitGraph) lockWaits(suspects suspects) (waits []*pb.LockWait) {
	for _, s := range g {
		if !s.IsOwn || s.Wait == nil {
			continue
		}

		wait := &pb.LockWait{
			RunKey: s.RunKey, Session: s.ID, WaitMs: uint32(s.Wait.Duration.Milliseconds()), Began: uint32(s.Tag.Began), Protected: s.Tag.LockWait == 0,
		}
		branches, blind := g.blockersOf(s)
		for _, b := range branches {
			if b.RunKey != 0 && len(wait.Holders) < maxHolders {
				wait.Holders = append(wait.Holders, &pb.LockWait_Holder{RunKey: b.RunKey, Session: b.ID})
			}
		}

		if !wait.GetProtected() && s.Wait.Duration >= s.Tag.LockWait {
			wait.Overdue = s.Tag.MayRetry || len(branches) > 0 || slices.ContainsFunc(blind, suspects.mayBlock)
		}
		if wait.GetOverdue() || len(wait.GetHolders()) > 0 {
			waits = append(waits, wait)
		}
	}
	return waits
}

// blockersOf returns the other branches for which s waits, and the sessions of that chain whose waits are blind. The
// chain leads through ordinary transactions, and through those that are merely ahead in a queue.
func (g waitGraph) blockersOf(s *sqldb.Session) (branches []*sqldb.Session, blind []string) {
	seen := map[string]bool{s.ID: true}
	for next := []*sqldb.Session{s}; len(next) > 0; next = next[1:] {
		wait := next[0].Wait
		if wait == nil {
			continue
		}
		if wait.IsBlind {
			blind = append(blind, next[0].ID)
		}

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
	return branches, blind
}

// suspects has, for each session with a blind wait, the branches that have existed throughout that wait. The value says
// whether one does not wait in this database. A deadlock across databases needs such a branch, so without one the wait may last.
type suspects map[string]map[suspect]bool

// suspect is a branch's run, which outlasts its prepare, or else its session.
type suspect struct {
	runKey  uint64
	session string
}

func (s suspects) mayBlock(session string) bool {
	return slices.Contains(slices.Collect(maps.Values(s[session])), true)
}

// update returns the suspects after another look at the sessions.
func (s suspects) update(sessions []sqldb.Session) suspects {
	present := map[suspect]bool{}
	for _, b := range sessions {
		if key := (suspect{runKey: b.RunKey}); b.Kind != pb.Session_ORDINARY {
			if b.RunKey == 0 {
				key.session = b.ID
			}
			present[key] = present[key] || b.Wait == nil
		}
	}

	next := suspects{}
	for _, waiter := range sessions {
		if waiter.Wait == nil || !waiter.Wait.IsBlind {
			continue
		}
		next[waiter.ID] = maps.Clone(present)
		if earlier, isKnown := s[waiter.ID]; isKnown {
			maps.DeleteFunc(next[waiter.ID], func(key suspect, _ bool) bool { _, was := earlier[key]; return !was })
		}
	}
	return next
}
