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

// Decode sets f.Entry and f.Overlay from the bodies of their rows.
func (f *State) Decode(id string, entry, overlay []byte) (err error) {
	if f.Entry, err = DecodeEntry(id, entry); err != nil {
		return fmt.Errorf("entry of %s: %w", id, err)
	}
	if f.Overlay, err = DecodeOverlay(id, overlay); err != nil {
		return fmt.Errorf("overlay of %s: %w", id, err)
	}
	return nil
}

// View is the result of Merge.
type View struct {
	Entry     participant.JournalEntry
	Branch    participant.Ref // the name under which Entry.Held was prepared
	Undone    bool            // a rollback of Branch has started; the caller must complete it first
	NeedsFold bool            // there is an overlay but no prepared branch
}

// Merge combines entry, prepared branch and overlay. Merging an already folded overlay again changes nothing.
func Merge(f State) View {
	e := f.Entry
	e.Held = nil
	o := f.Overlay
	if o != nil {
		e = e.Forget(o.Floor, o.Forgotten)
	}
	var m View
	for _, branch := range f.Held {
		// The list is read before the row: the branch may have been committed in between.
		if !slices.Contains(f.Entry.Committed, branch) {
			m.Branch = branch
			e.Held = &participant.HeldBranch{Attempt: branch.Attempt, Digest: branch.Digest, Priority: branch.Attempt}
		}
	}
	switch {
	case o == nil:
	case e.Held != nil && o.Branch == m.Branch:
		held := *e.Held
		held.Attempt, held.Priority, held.Result = o.Attempt, o.Attempt, o.Result
		e = refuse(e, o.Refused)
		e.Held, m.Undone = &held, o.Undone
	default:
		held := e.Held
		e.Held = nil
		e = foldOverlay(e, *o)
		e.Held, m.NeedsFold = held, held == nil
	}
	m.Entry = e
	return m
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
	if o.Undone {
		e = refuse(e, []participant.Ref{o.Current()})
	}
	return refuse(e, o.Refused)
}

// refuse adds a tombstone for each of refs that is not committed.
func refuse(e participant.JournalEntry, refs []participant.Ref) participant.JournalEntry {
	held := e.Held
	e.Held = nil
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
