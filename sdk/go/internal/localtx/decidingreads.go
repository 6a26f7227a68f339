package localtx

// A read decides a write if a branch has followed it with a write to a table that it names. Only such reads are worth a
// wait, so each pool learns their shapes from its branches. See docs/design/libraries/reads.md.

import (
	"container/list"
	"hash/maphash"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/concordat-tx/concordat/sdk/go/internal/branch"
	"github.com/concordat-tx/concordat/sdk/go/internal/localtx/sqltext"
)

const (
	maxPoolShapes      = 4096
	maxTargets         = 8  // of one shape
	trialRuns          = 20 // how often a new shape waits, in case it turns out to decide a write
	maxSkippedBranches = 256
)

// decidingReads is a pool's memory. It is safe for concurrent use.
type decidingReads struct {
	// deciding counts the shapes with targets for which an ordinary request would wait.
	deciding atomic.Int32

	mu      sync.Mutex
	shapes  map[shapeKey]*readShape
	byUse   list.List // of the same shapes, with the most recently used first
	skipped []string  // the branches on which an ordinary request has given up, with the oldest first
}

type shapeKey struct {
	shape      sqltext.Shape
	safeMethod bool // an ORM sends the same text in a GET request, where no write follows
}

// A readShape is what a pool knows of a shape. Its pool's mutex guards the fields that change.
type readShape struct {
	key     shapeKey
	names   []uint64 // the sorted hashes of its identifiers
	runs    int      // up to trialRuns
	targets []sqltext.Target
	element *list.Element // in byUse, or nil once the pool has forgotten the shape
}

var nameSeed = maphash.MakeSeed()

func (r *readShape) hasName(hash uint64) bool {
	_, found := slices.BinarySearch(r.names, hash)
	return found
}

func decidingReadsOf(p *branch.Pool) *decidingReads {
	if p.DecidingReads.Load() == nil {
		p.DecidingReads.CompareAndSwap(nil, &decidingReads{shapes: map[shapeKey]*readShape{}})
	}
	return p.DecidingReads.Load().(*decidingReads)
}

// noteRead counts a plain read of a branch. It returns the targets that the read decides, and whether it waits.
func (d *decidingReads) noteRead(traits sqltext.Traits, safeMethod bool) (_ *readShape, targets []sqltext.Target, waits bool) {
	key := shapeKey{traits.Shape(), safeMethod}
	d.mu.Lock()
	defer d.mu.Unlock()

	r := d.shapes[key]
	if r == nil {
		r = d.add(key, traits)
	}
	d.byUse.MoveToFront(r.element)

	isNew := r.runs < trialRuns
	if isNew {
		r.runs++
	}
	return r, r.targets, len(r.targets) > 0 || isNew && traits.HasFrom()
}

func (d *decidingReads) add(key shapeKey, traits sqltext.Traits) *readShape {
	if len(d.shapes) == maxPoolShapes {
		d.forget(d.byUse.Back().Value.(*readShape))
	}

	var names []uint64
	for name := range traits.Names() {
		names = append(names, maphash.String(nameSeed, name))
	}
	slices.Sort(names)

	r := &readShape{key: key, names: slices.Clone(slices.Compact(names))}
	r.element = d.byUse.PushFront(r)
	d.shapes[key] = r
	return r
}

func (d *decidingReads) forget(r *readShape) {
	if len(r.targets) > 0 && !r.key.safeMethod {
		d.deciding.Add(-1)
	}
	d.byUse.Remove(r.element)
	r.element = nil
	delete(d.shapes, r.key)
}

func (d *decidingReads) forgetAll() {
	d.mu.Lock()
	defer d.mu.Unlock()
	for _, r := range d.shapes {
		d.forget(r)
	}
}

// noteWrite learns that a branch has followed these reads with a write.
func (d *decidingReads) noteWrite(reads []*readShape, target sqltext.Target) {
	hash := maphash.String(nameSeed, target.Table)
	d.mu.Lock()
	defer d.mu.Unlock()

	for _, r := range reads {
		if r.element == nil || len(r.targets) == maxTargets || !r.hasName(hash) || slices.Contains(r.targets, target) {
			continue
		}
		if len(r.targets) == 0 && !r.key.safeMethod {
			d.deciding.Add(1)
		}
		r.targets = append(r.targets, target.Clone())
	}
}

// lookUp returns the targets that an ordinary request's read decides, and the branches that it must not wait for.
func (d *decidingReads) lookUp(shape sqltext.Shape) (targets []sqltext.Target, skipped []string) {
	d.mu.Lock()
	defer d.mu.Unlock()

	r := d.shapes[shapeKey{shape: shape}]
	if r == nil {
		return nil, nil
	}
	d.byUse.MoveToFront(r.element)
	return r.targets, slices.Clone(d.skipped)
}

// skip records a branch on which an ordinary request has given up.
func (d *decidingReads) skip(branch string) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if !slices.Contains(d.skipped, branch) {
		d.skipped = appendBounded(d.skipped, branch, maxSkippedBranches)
	}
}

// skipOnly forgets the skipped branches that a complete list of the undecided ones lacks.
func (d *decidingReads) skipOnly(undecided []string) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.skipped = slices.DeleteFunc(d.skipped, func(branch string) bool { return !slices.Contains(undecided, branch) })
}

// appendBounded appends an element, and drops the first if there would be more than limit.
func appendBounded[T any](elements []T, element T, limit int) []T {
	if len(elements) == limit {
		elements = slices.Delete(elements, 0, 1)
	}
	return append(elements, element)
}
