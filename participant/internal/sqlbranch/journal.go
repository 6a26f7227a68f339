package sqlbranch

import (
	"cmp"
	"iter"
	"slices"
	"sync"
	"time"

	"github.com/concordat-tx/concordat/participant/resource"
)

// Cursor is the position of Finished in the journal. The zero value is at the start.
type Cursor struct {
	mu    sync.Mutex // guards after
	after string     // the next page starts after this id
}

// Finished returns up to limit finished references. Successive calls cycle through the journal. page must read the first
// limit ids that follow after, in order. For each, it scans id, entry and overlay into dest and calls add.
func (c *Cursor) Finished(limit int, page func(after string, dest []any, add func() error) error) (refs []resource.Ref, err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	var id string
	var entry, overlay []byte
	for {
		start := c.after
		n := 0
		err = page(start, []any{&id, &entry, &overlay}, func() error {
			view, err := Decode(id, entry, overlay)
			if err != nil {
				return err
			}
			if o := view.Overlay; o != nil { // its branch may still be prepared, and is then not finished
				view = Merge(view.Row, o, o.Branch)
			}
			refs = append(refs, view.Entry.Finished()...)
			c.after = id
			n++
			return nil
		})
		if err == nil && n < limit {
			c.after = ""
		}
		if err != nil || n > 0 || start == c.after {
			return refs[:min(len(refs), limit)], err
		}
	}
}

// Listing maps each prepared branch that a database lists, under its original name, to the time since which it has been
// prepared.
type Listing map[resource.Ref]time.Time

// Held returns the branches under their current attempts, oldest first. overlays is keyed by id.
func (l Listing) Held(overlays map[string][]byte) (held []resource.PreparedBranch, _ error) {
	for ref, since := range l {
		view, err := Decode(ref.ID, nil, overlays[ref.ID], ref)
		if err != nil {
			return nil, err
		}
		ref.Attempt = view.Entry.Held.Attempt
		held = append(held, resource.PreparedBranch{Ref: ref, Priority: ref.Attempt, Since: since})
	}
	slices.SortFunc(held, func(a, b resource.PreparedBranch) int {
		return cmp.Or(a.Attempt.Compare(b.Attempt), cmp.Compare(a.ID, b.ID))
	})
	return held, nil
}

// ByID groups references by their transaction id.
func ByID(refs iter.Seq[resource.Ref]) map[string][]resource.Ref {
	byID := map[string][]resource.Ref{}
	for r := range refs {
		byID[r.ID] = append(byID[r.ID], r)
	}
	return byID
}
