package sqlbranch

import (
	"fmt"
	"slices"

	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc"
)

// View is the state of one transaction id.
type View struct {
	Row     resource.JournalEntry // the committed version of the entry row
	Overlay *Overlay              // nil if there is none

	Entry           resource.JournalEntry // row, overlay and prepared branch, merged
	Branch          resource.Ref          // the name under which Entry.Held was prepared
	RollbackStarted bool                  // a rollback of Branch has started; the caller must complete it first
	NeedsFold       bool                  // there is an overlay but no prepared branch
}

// Decode is Merge for the bodies of the rows. The body of a missing row is empty.
func Decode(id string, entry, overlay []byte, prepared ...resource.Ref) (View, error) {
	row, err := decodeEntry(id, entry)
	if err != nil {
		return View{}, fmt.Errorf("entry of %s: %w", id, err)
	}
	o, err := decodeOverlay(id, overlay)
	if err != nil {
		return View{}, fmt.Errorf("overlay of %s: %w", id, err)
	}
	return Merge(row, o, prepared...), nil
}

// Merge combines entry row, overlay and at most one prepared branch. The caller must list the prepared branches
// before it reads the rows. Merging an already folded overlay again changes nothing.
func Merge(row resource.JournalEntry, o *Overlay, prepared ...resource.Ref) View {
	view := View{Row: row, Overlay: o}
	e := row
	if o != nil {
		e = e.Forget(o.Floor, o.Forgotten)
	}
	for _, branch := range prepared {
		if !view.ProvesCommit(branch) { // it may have been committed since it was listed
			view.Branch = branch
			e.Held = &resource.HeldBranch{Attempt: branch.Attempt, Digest: branch.Digest}
		}
	}
	switch {
	case o == nil:
	case e.Held != nil && o.Branch == view.Branch: // the overlay belongs to the prepared branch
		e = refuse(e, o.Refused)
		e.Held.Attempt = o.Attempt
		view.RollbackStarted = o.RollbackStarted
	default: // the overlay was left by an earlier branch
		e = foldOverlay(e, *o)
		view.NeedsFold = e.Held == nil
	}
	view.Entry = e
	return view
}

// ProvesCommit reports whether the entry row records the commit of branch.
func (v View) ProvesCommit(branch resource.Ref) bool {
	return slices.Contains(v.Row.Committed, branch)
}

// BranchOverlay returns the overlay for the prepared branch. From the overlay of an earlier branch it keeps only the
// refused and forgotten attempts.
func (v View) BranchOverlay() Overlay {
	o := NewOverlay(v.Branch, nil)
	if v.Overlay != nil && v.Overlay.Branch == v.Branch {
		o = *v.Overlay
	} else if v.Overlay != nil {
		o.Refused = v.Overlay.Refused
		o.Forgotten = v.Overlay.Forgotten
		o.Floor = v.Overlay.Floor
	}
	return o
}

// OnPrepare returns the journal's verdict on a Prepare of ref. If MustSave is set, the caller must make the returned
// overlay durable before it votes.
func (v View) OnPrepare(ref resource.Ref, floor rpc.Attempt) (resource.PrepareVerdict, Overlay) {
	verdict := v.Entry.OnPrepare(ref, floor)
	o := v.BranchOverlay()
	if verdict.Step == resource.TakeOver {
		o.Attempt = ref.Attempt
	} else if verdict.MustSave && !slices.Contains(o.Refused, ref) {
		o.Refused = append(slices.Clip(o.Refused), ref)
	}
	return verdict, o
}

// foldOverlay applies the overlay of a branch that is no longer prepared.
func foldOverlay(e resource.JournalEntry, o Overlay) resource.JournalEntry {
	if i := slices.Index(e.Committed, o.Branch); i >= 0 && o.Attempt != o.Branch.Attempt {
		// The commit belongs to the attempt that took the branch over.
		e.Committed = slices.Delete(slices.Clone(e.Committed), i, i+1)
		if !slices.Contains(e.Committed, o.Current()) {
			e.Committed = append(e.Committed, o.Current())
		}
		e.Max = resource.Newer(e.Max, o.Attempt)
	}
	if o.RollbackStarted {
		e = refuse(e, []resource.Ref{o.Current()})
	}
	return refuse(e, o.Refused)
}

// refuse adds a tombstone for each of refs that is not committed.
func refuse(e resource.JournalEntry, refs []resource.Ref) resource.JournalEntry {
	held := e.Held
	e.Held = nil // OnRollback adds no tombstone while a branch is held
	for _, r := range refs {
		e = e.OnRollback(r).Entry
	}
	e.Held = held
	return e
}

// AfterCommit returns the body of the entry row for the time after ref commits. e.OnPrepare must have returned Execute
// for ref.
func AfterCommit(e resource.JournalEntry, ref resource.Ref) []byte {
	return EncodeEntry(e.Hold(participant.Work{Ref: ref}, nil).OnCommit(ref).Entry)
}
