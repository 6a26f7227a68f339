package sqlbranch

import (
	"slices"

	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc"
)

// Overlay records changes to an id while a branch has its entry locked. Its methods return modified copies.
type Overlay struct {
	Branch          resource.Ref   // the name under which the branch was prepared
	Attempt         rpc.Attempt    // Branch.Attempt, or the newest attempt that took the branch over
	RollbackStarted bool           // a rollback has started; the branch must not be committed
	Refused         []resource.Ref // attempts refused while the entry was locked
	Forgotten       []resource.Ref // attempts forgotten while the entry was locked, all below Floor
	Floor           rpc.Attempt
	Result          []byte // the result of the vote; stored in its own column, not by Encode
}

// NewOverlay returns an overlay that holds only the branch's result.
func NewOverlay(branch resource.Ref, result []byte) Overlay {
	return Overlay{Branch: branch, Attempt: branch.Attempt, Result: result}
}

// Current returns the branch's reference under the attempt that now owns it.
func (o Overlay) Current() resource.Ref {
	return resource.Ref{ID: o.Branch.ID, Attempt: o.Attempt, Digest: o.Branch.Digest}
}

// StartRollback records the intent to roll back. Stored first, it distinguishes our rollback from a manual one.
func (o Overlay) StartRollback() Overlay {
	o.RollbackStarted = true
	return o
}

// Forget drops finished references below floor.
func (o Overlay) Forget(floor rpc.Attempt, refs []resource.Ref) Overlay {
	o.Forgotten = slices.Clone(o.Forgotten)
	for _, r := range refs {
		if r.ID == o.Branch.ID && r.Attempt.Less(floor) && !slices.Contains(o.Forgotten, r) {
			o.Forgotten = append(o.Forgotten, r)
		}
	}
	drop := func(r resource.Ref) bool { return slices.Contains(o.Forgotten, r) }
	o.Refused = slices.DeleteFunc(slices.Clone(o.Refused), drop)
	o.Floor = resource.Newer(o.Floor, floor)
	return o
}
