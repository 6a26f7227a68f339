package resource

import (
	"slices"
	"time"

	"github.com/concordat-tx/concordat/rpc/pb"
)

// The journal makes a vote irrevocable (P5), makes repeated and late requests harmless (P6), and is forgotten only when
// no such request can do harm (P8). docs/design/protocol.md has these rules, and test/model checks them.

// JournalEntry is a participant's durable state for one transaction id. Its methods implement the rules
// for duplicate, late and reordered requests. They do no I/O and never modify the receiver; they return the
// entry to store. The zero value is the entry of an unknown id.
type JournalEntry struct {
	Held      *HeldBranch // the prepared branch, or nil
	Max       Attempt     // the newest attempt that was committed or refused
	Committed []Ref
	Refused   []Ref // rolled-back branches and tombstones
}

// HeldBranch is the prepared branch of an id. At most one attempt is held at a time.
type HeldBranch struct {
	Attempt  Attempt
	Digest   Digest
	Priority Attempt
	Result   []byte
}

// Branch returns h, which must be the held branch of id, as an element of Manager.Held.
func (h *HeldBranch) Branch(id string, since time.Time) PreparedBranch {
	return PreparedBranch{Ref: Ref{ID: id, Attempt: h.Attempt, Digest: h.Digest}, Priority: h.Priority, Since: since}
}

// PrepareStep is the action that a resource manager must perform for a Prepare.
type PrepareStep int

// The steps of OnPrepare.
const (
	// Execute: do the work, and store the entry returned by Hold in the same write.
	Execute PrepareStep = iota + 1
	// Repeat: this attempt is already held. Vote PREPARED with the stored result.
	Repeat
	// TakeOver: an older attempt holds the same work. Store Entry, then vote PREPARED with the stored result.
	TakeOver
	// Reject: store Entry if MustSave is set, then vote ABORTED with Code and Reason.
	Reject
)

// PrepareVerdict is the result of OnPrepare.
type PrepareVerdict struct {
	Step     PrepareStep
	Entry    JournalEntry
	MustSave bool // Entry has changed and must be durable before the vote
	Code     pb.Reason_Code
	Reason   string
}

// Vote returns the vote to send once Step is done. After Execute, set Entry to the result of Hold first.
func (v PrepareVerdict) Vote() Vote {
	if v.Step == Reject {
		return Aborted(v.Code, v.Reason)
	}
	return Prepared(v.Entry.Held.Result)
}

// OnPrepare returns the action for a Prepare of w. floor is the floor of the stored Binding.
//
// The server rejects Prepares below the floor, but another process may have raised the stored floor since.
// Voting ABORTED is safe then: no attempt below the floor is PREPARING, so no leader counts the vote.
func (e JournalEntry) OnPrepare(w Ref, floor Attempt) PrepareVerdict {
	refuse := func(code pb.Reason_Code, why string) PrepareVerdict {
		return PrepareVerdict{Step: Reject, Entry: e, Code: code, Reason: why}
	}
	switch {
	case e.Held != nil && e.Held.Attempt == w.Attempt:
		if e.Held.Digest != w.Digest {
			return refuse(pb.Reason_MISMATCH, "this attempt is held with other content")
		}
		return PrepareVerdict{Step: Repeat, Entry: e}
	case w.Attempt.Less(floor):
		return refuse(pb.Reason_SUPERSEDED, "the attempt is below the floor "+floor.String())
	case slices.ContainsFunc(e.Committed, func(r Ref) bool { return r.Attempt.Generation < w.Attempt.Generation }):
		// If the cluster's log still had this commit, the branch would have been forgotten by now (P14).
		return refuse(pb.Reason_MAY_HAVE_COMMITTED, "this id was committed here as attempt "+e.Committed[0].Attempt.String()+
			" before the cluster lost its history: the work is not done again")
	case e.Held != nil && e.Held.Attempt.Generation < w.Attempt.Generation:
		v := refuse(pb.Reason_MAY_HAVE_COMMITTED, "attempt "+e.Held.Attempt.String()+" was prepared before the cluster lost its history: an operator must settle it")
		if e.Max.Less(w.Attempt) {
			v.Entry = e.withRefused(w)
			v.MustSave = true
		}
		return v
	case e.isFinished(w.Attempt), !e.Max.Less(w.Attempt):
		return refuse(pb.Reason_SUPERSEDED, "attempt "+e.Max.String()+" of this id is finished or refused here")
	case e.Held == nil:
		return PrepareVerdict{Step: Execute, Entry: e}
	case w.Attempt.Less(e.Held.Attempt):
		return refuse(pb.Reason_SUPERSEDED, "the newer attempt "+e.Held.Attempt.String()+" is held")
	case e.Held.Digest != w.Digest:
		v := refuse(pb.Reason_MISMATCH, "attempt "+e.Held.Attempt.String()+" is held with other content")
		v.Entry = e.withRefused(w)
		v.MustSave = true
		return v
	}
	e.Held = new(*e.Held)
	e.Held.Attempt = w.Attempt
	return PrepareVerdict{Step: TakeOver, Entry: e, MustSave: true}
}

// Hold returns the entry with w as its prepared branch. Store it atomically with the work.
func (e JournalEntry) Hold(w Work, result []byte) JournalEntry {
	e.Held = &HeldBranch{Attempt: w.Attempt, Digest: w.Digest, Priority: w.Priority, Result: result}
	return e
}

// Inherit returns the entry with the older of priority and the held branch's priority, for use after a
// TakeOver. Under wait-die, making a lock holder younger would let more transactions wait and risk deadlock.
func (e JournalEntry) Inherit(priority Attempt) JournalEntry {
	if priority.Less(e.Held.Priority) {
		e.Held = new(*e.Held)
		e.Held.Priority = priority
	}
	return e
}

// SettleStep is the action that a resource manager must perform for a Commit or Rollback.
type SettleStep int

// The steps of OnCommit and OnRollback.
const (
	// Apply: commit or roll back the held branch, and store Entry in the same write.
	Apply SettleStep = iota + 1
	// AlreadySettled: the request is a duplicate. Change nothing.
	AlreadySettled
	// Tombstone: there is nothing to roll back. Store Entry, which rejects a late Prepare.
	Tombstone
	// OtherAttemptHeld: another attempt is held, or this attempt has a different digest. Change nothing.
	OtherAttemptHeld
	// HeuristicFound: the branch had the opposite or an unknown outcome. Change nothing.
	HeuristicFound
)

// SettleVerdict is the result of OnCommit and OnRollback. Perform Step, then return Settled and Message.
type SettleVerdict struct {
	Step    SettleStep
	Entry   JournalEntry
	Settled pb.Settled
	Message string
}

// OnCommit returns the action for a Commit of ref. An unknown branch never counts as committed.
func (e JournalEntry) OnCommit(ref Ref) SettleVerdict {
	switch {
	case slices.Contains(e.Committed, ref):
		return SettleVerdict{Step: AlreadySettled, Entry: e, Settled: pb.Settled_SETTLED_DONE}
	case e.holds(ref):
		next := JournalEntry{Max: Newer(e.Max, ref.Attempt), Refused: e.Refused}
		next.Committed = append(slices.Clip(e.Committed), ref)
		return SettleVerdict{Step: Apply, Entry: next, Settled: pb.Settled_SETTLED_DONE}
	case e.Held != nil:
		return SettleVerdict{Step: OtherAttemptHeld, Entry: e, Message: "attempt " + e.Held.Attempt.String() + " is held"}
	case slices.Contains(e.Refused, ref):
		return SettleVerdict{
			Step: HeuristicFound, Entry: e, Settled: pb.Settled_HEURISTIC_ROLLBACK,
			Message: "the branch was rolled back or refused here before the commit arrived",
		}
	}
	return SettleVerdict{
		Step: HeuristicFound, Entry: e, Settled: pb.Settled_HEURISTIC_HAZARD,
		Message: "no trace of the branch: nothing proves that it was committed",
	}
}

// OnRollback returns the action for a Rollback of ref.
func (e JournalEntry) OnRollback(ref Ref) SettleVerdict {
	switch {
	case slices.Contains(e.Committed, ref):
		return SettleVerdict{
			Step: HeuristicFound, Entry: e, Settled: pb.Settled_HEURISTIC_COMMIT,
			Message: "the branch was committed here before the rollback arrived",
		}
	case e.holds(ref):
		e.Held = nil
		return SettleVerdict{Step: Apply, Entry: e.withRefused(ref), Settled: pb.Settled_SETTLED_DONE}
	case e.Held != nil:
		return SettleVerdict{Step: OtherAttemptHeld, Entry: e, Message: "attempt " + e.Held.Attempt.String() + " is held"}
	case slices.Contains(e.Refused, ref):
		return SettleVerdict{Step: AlreadySettled, Entry: e, Settled: pb.Settled_SETTLED_DONE}
	case e.isFinished(ref.Attempt):
		// An attempt has only one digest (P3). A tombstone could mark it as both committed and refused.
		return SettleVerdict{Step: OtherAttemptHeld, Entry: e, Message: "this attempt is finished here with other content"}
	}
	return SettleVerdict{Step: Tombstone, Entry: e.withRefused(ref), Settled: pb.Settled_SETTLED_DONE}
}

// Forget returns the entry without the refs that are below floor. Delete the entry if it IsZero afterwards.
func (e JournalEntry) Forget(floor Attempt, refs []Ref) JournalEntry {
	drop := func(r Ref) bool { return r.Attempt.Less(floor) && slices.Contains(refs, r) }
	e.Committed = slices.DeleteFunc(slices.Clone(e.Committed), drop)
	e.Refused = slices.DeleteFunc(slices.Clone(e.Refused), drop)
	// Max is redundant once the floor has passed it.
	if len(e.Committed) == 0 && len(e.Refused) == 0 && e.Max.Less(floor) {
		e.Max = Attempt{}
	}
	return e
}

// IsZero reports whether the entry is empty and need not be stored.
func (e JournalEntry) IsZero() bool {
	return e.Held == nil && e.Max.IsZero() && len(e.Committed) == 0 && len(e.Refused) == 0
}

// Finished returns the committed and refused branches, which are the candidates for Forget.
func (e JournalEntry) Finished() []Ref {
	return append(slices.Clone(e.Committed), e.Refused...)
}

func (e JournalEntry) isFinished(a Attempt) bool {
	is := func(r Ref) bool { return r.Attempt == a }
	return slices.ContainsFunc(e.Committed, is) || slices.ContainsFunc(e.Refused, is)
}

// holds reports whether ref is the prepared branch.
func (e JournalEntry) holds(ref Ref) bool {
	return e.Held != nil && e.Held.Attempt == ref.Attempt && e.Held.Digest == ref.Digest
}

// withRefused returns e with ref recorded as refused. It keeps a held branch.
func (e JournalEntry) withRefused(ref Ref) JournalEntry {
	e.Max = Newer(e.Max, ref.Attempt)
	if !slices.Contains(e.Refused, ref) {
		e.Refused = append(slices.Clip(e.Refused), ref)
	}
	return e
}
