package sqlbranch

import (
	"fmt"
	"slices"

	"github.com/concordat-tx/concordat/participant"
)

// State is the stored state of one transaction id.
type State struct {
	Entry   participant.JournalEntry // the committed version of the entry row
	Held    []participant.Ref        // the prepared branches of the id: at most one
	Overlay *Overlay                 // nil if there is none
}

// Decode sets s.Entry and s.Overlay from the bodies of their rows.
func (s *State) Decode(id string, entry, overlay []byte) (err error) {
	if s.Entry, err = DecodeEntry(id, entry); err != nil {
		return fmt.Errorf("entry of %s: %w", id, err)
	}
	if s.Overlay, err = DecodeOverlay(id, overlay); err != nil {
		return fmt.Errorf("overlay of %s: %w", id, err)
	}
	return nil
}

// View is the result of Merge.
type View struct {
	Entry           participant.JournalEntry
	Branch          participant.Ref // the name under which Entry.Held was prepared
	RollbackStarted bool            // a rollback of Branch has started; the caller must complete it first
	NeedsFold       bool            // there is an overlay but no prepared branch
}

// Merge combines entry, prepared branch and overlay. Merging an already folded overlay again changes nothing.
func Merge(stored State) View {
	e := stored.Entry
	e.Held = nil
	o := stored.Overlay
	if o != nil {
		e = e.Forget(o.Floor, o.Forgotten)
	}
	var view View
	for _, branch := range stored.Held {
		// The list is read before the row: the branch may have been committed in between.
		if !slices.Contains(stored.Entry.Committed, branch) {
			view.Branch = branch
			e.Held = &participant.HeldBranch{Attempt: branch.Attempt, Digest: branch.Digest, Priority: branch.Attempt}
		}
	}
	switch {
	case o == nil:
	case e.Held != nil && o.Branch == view.Branch: // the overlay belongs to the prepared branch
		held := *e.Held
		held.Attempt, held.Priority, held.Result = o.Attempt, o.Attempt, o.Result
		e = refuse(e, o.Refused)
		e.Held, view.RollbackStarted = &held, o.RollbackStarted
	default: // the overlay was left by an earlier branch
		e = foldOverlay(e, *o)
		view.NeedsFold = e.Held == nil
	}
	view.Entry = e
	return view
}

// foldOverlay applies the overlay of a branch that is no longer prepared.
func foldOverlay(e participant.JournalEntry, o Overlay) participant.JournalEntry {
	if i := slices.Index(e.Committed, o.Branch); i >= 0 && o.Attempt != o.Branch.Attempt {
		// The commit belongs to the attempt that took the branch over.
		e.Committed = slices.Delete(slices.Clone(e.Committed), i, i+1)
		if !slices.Contains(e.Committed, o.Current()) {
			e.Committed = append(e.Committed, o.Current())
		}
		if e.Max.Less(o.Attempt) {
			e.Max = o.Attempt
		}
	}
	if o.RollbackStarted {
		e = refuse(e, []participant.Ref{o.Current()})
	}
	return refuse(e, o.Refused)
}

// refuse adds a tombstone for each of refs that is not committed.
func refuse(e participant.JournalEntry, refs []participant.Ref) participant.JournalEntry {
	held := e.Held
	e.Held = nil // OnRollback adds no tombstone while a branch is held
	for _, r := range refs {
		e = e.OnRollback(r).Entry
	}
	e.Held = held
	return e
}

// AfterCommit returns e as it will be after ref commits. e.OnPrepare must have returned Execute for ref.
func AfterCommit(e participant.JournalEntry, ref participant.Ref) participant.JournalEntry {
	return e.Hold(participant.Work{Ref: ref, Priority: ref.Attempt}, nil).OnCommit(ref).Entry
}

// ProvesCommit reports whether the committed version of the entry row records the commit of branch.
func ProvesCommit(visible participant.JournalEntry, branch participant.Ref) bool {
	return slices.Contains(visible.Committed, branch)
}
