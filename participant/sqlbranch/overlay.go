package sqlbranch

import (
	"slices"

	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/rpc"
)

// Overlay records changes to an id while a branch has its entry locked. Its methods return modified copies.
type Overlay struct {
	Branch          participant.Ref   // the name under which the branch was prepared
	Attempt         rpc.Attempt       // Branch.Attempt, or the newest attempt that took the branch over
	RollbackStarted bool              // a rollback has started; the branch must not be committed
	Refused         []participant.Ref // attempts refused while the entry was locked
	Forgotten       []participant.Ref // attempts forgotten while the entry was locked, all below Floor
	Floor           rpc.Attempt
	Result          []byte // the result of the vote; stored in its own column, not by Encode
}

// NewOverlay returns an overlay that holds only the branch's result.
func NewOverlay(branch participant.Ref, result []byte) Overlay {
	return Overlay{Branch: branch, Attempt: branch.Attempt, Result: result}
}

// OverlayFor returns the overlay for a prepared branch, given the stored overlay (nil if none). From the overlay
// of an earlier branch it keeps only the refused and forgotten attempts.
func OverlayFor(found *Overlay, held participant.Ref) Overlay {
	if found == nil {
		return NewOverlay(held, nil)
	}
	if found.Branch == held {
		return *found
	}
	o := NewOverlay(held, nil)
	o.Refused, o.Forgotten, o.Floor = found.Refused, found.Forgotten, found.Floor
	return o
}

// Current returns the branch's reference under the attempt that now owns it.
func (o Overlay) Current() participant.Ref {
	return participant.Ref{ID: o.Branch.ID, Attempt: o.Attempt, Digest: o.Branch.Digest}
}

// IsPlain reports whether o holds at most a result, so that folding it would not change the entry.
func (o Overlay) IsPlain() bool {
	return o.Attempt == o.Branch.Attempt && !o.RollbackStarted && len(o.Refused) == 0 && len(o.Forgotten) == 0
}

// TakeOver gives the branch to a newer attempt.
func (o Overlay) TakeOver(a rpc.Attempt) Overlay {
	o.Attempt = a
	return o
}

// Refuse records ref as refused.
func (o Overlay) Refuse(ref participant.Ref) Overlay {
	if !slices.Contains(o.Refused, ref) {
		o.Refused = append(slices.Clip(o.Refused), ref)
	}
	return o
}

// StartRollback records the intent to roll back. Stored first, it distinguishes our rollback from a manual one.
func (o Overlay) StartRollback() Overlay {
	o.RollbackStarted = true
	return o
}

// Forget drops finished references below floor.
func (o Overlay) Forget(floor rpc.Attempt, refs []participant.Ref) Overlay {
	o.Forgotten = slices.Clone(o.Forgotten)
	for _, r := range refs {
		if r.ID == o.Branch.ID && r.Attempt.Less(floor) && !slices.Contains(o.Forgotten, r) {
			o.Forgotten = append(o.Forgotten, r)
		}
	}
	drop := func(r participant.Ref) bool { return slices.Contains(o.Forgotten, r) }
	o.Refused = slices.DeleteFunc(slices.Clone(o.Refused), drop)
	if o.Floor.Less(floor) {
		o.Floor = floor
	}
	return o
}

// Encode returns the body of the overlay row.
func (o Overlay) Encode() []byte {
	b := appendAttempt(appendRef([]byte{formatVersion}, o.Branch), o.Attempt)
	flag := byte(0)
	if o.RollbackStarted {
		flag = 1
	}
	b = appendRefs(append(b, flag), o.Refused)
	return appendAttempt(appendRefs(b, o.Forgotten), o.Floor)
}

// DecodeOverlay reverses Encode. An empty body yields nil.
func DecodeOverlay(id string, body []byte) (*Overlay, error) {
	if len(body) == 0 {
		return nil, nil
	}
	r := newReader(id, body)
	o := &Overlay{Branch: r.ref(), Attempt: r.attempt(), RollbackStarted: r.flag(), Refused: r.refs(), Forgotten: r.refs(), Floor: r.attempt()}
	if err := r.end(); err != nil {
		return nil, err
	}
	return o, nil
}
