package deadlocks

import (
	"sync"
	"sync/atomic"
	"time"

	"github.com/concordat-tx/concordat/internal/receipt"
	"github.com/concordat-tx/concordat/node/internal/coordinator/recent"
)

// A database shows only the key of a run, and the leader first hears of most runs when they end. It learns an id in two ways.
// The caller of a chosen id names its run in the Check. Any other run is named by its Submit or Release, but these are
// hashed only while an ended wait needs a name.

// keptChecks is the number of checked runs that the leader remembers per caller.
const keptChecks = 8192

// Name is the transaction of a run.
type Name struct{ ID, Caller string }

// Run is a run that took part in an ended wait. Its name may become known later.
type Run struct {
	Key  uint64
	name atomic.Pointer[Name]
}

// Names finds the transactions of run keys. It is safe for concurrent use.
type Names struct {
	now     func() time.Time
	checked recent.List[checkedRun]

	wanting atomic.Bool // wanted is not empty
	mu      sync.Mutex  // guards wanted
	wanted  memory[*Run]
}

type checkedRun struct {
	Name
	key uint64
	at  time.Time
}

func newNames(now func() time.Time) *Names {
	return &Names{
		now: now, checked: recent.List[checkedRun]{PerCaller: keptChecks},
		wanted: memory[*Run]{maxAge: endingLife, maxEntries: 2 * keptEndings},
	}
}

// NoteCheck remembers a run that is about to begin.
func (n *Names) NoteCheck(name Name, run string) {
	n.checked.Add(name.Caller, checkedRun{name, receipt.RunKey(name.ID + ":" + run), n.now()})
}

// IsWanting reports whether NoteEnd has anything to do.
func (n *Names) IsWanting() bool { return n.wanting.Load() }

// NoteEnd names a run that is submitted or released, if it took part in a wait that was ended in the last minute.
func (n *Names) NoteEnd(name Name, run string) {
	key := receipt.RunKey(name.ID + ":" + run)
	n.mu.Lock()
	defer n.mu.Unlock()
	if e := n.wanted.get(key, n.now()); e != nil {
		e.value.name.Store(&name)
	}
	n.wanting.Store(len(n.wanted.entries) > 0)
}

// want returns a Run that NoteEnd will name, or nil for the key 0.
func (n *Names) want(key uint64) *Run {
	if key == 0 {
		return nil
	}

	n.mu.Lock()
	defer n.mu.Unlock()
	r := &Run{Key: key}
	if e := n.wanted.get(key, n.now()); e != nil {
		r = e.value
	}
	n.wanted.put(key, n.now(), r)
	n.wanting.Store(true)
	return r
}

// Of returns the name of a run, or the zero value if it is unknown. It may visit every checked run.
func (n *Names) Of(r *Run) Name {
	if name := r.name.Load(); name != nil {
		return *name
	}
	return n.Checked(map[uint64]bool{r.Key: true})[r.Key]
}

// Checked returns the names of those keys that belong to recently checked runs. It visits all of these.
func (n *Names) Checked(keys map[uint64]bool) map[uint64]Name {
	names := map[uint64]Name{}
	for _, r := range n.checked.Find(keptChecks, func(r checkedRun) bool { return keys[r.key] }) {
		names[r.key] = r.Name
	}
	return names
}

// MayBeRunning reports whether a run of the id was checked so recently that it can still have open branches.
func (n *Names) MayBeRunning(id string) bool {
	earliest := n.now().Add(-receipt.DebugTimeout)
	return len(n.checked.Find(1, func(r checkedRun) bool { return r.ID == id && r.at.After(earliest) })) > 0
}
