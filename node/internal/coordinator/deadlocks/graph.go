package deadlocks

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"github.com/concordat-tx/concordat/rpc/pb"
)

const (
	// beganUnit is the unit of pb.LockWait.Began, which wraps around after 65,536 of them.
	beganUnit = 16 * time.Millisecond
	// maxSkew is how far a caller's clock may be ahead of the leader's.
	maxSkew = time.Minute
)

// report holds the waits of one participant.
type report struct {
	received time.Time
	waits    []*pb.LockWait
}

// branch names a branch among those of all participants.
type branch struct{ participant, session string }

// run is a run that waits. One that does not wait cannot be in a cycle, and is not in the graph.
type run struct {
	key     uint64
	age     uint16 // of its transaction, in beganUnit and with an offset
	verdict verdict

	waits     []*wait
	protected []*wait // those of waits that are protected
	waiters   []edge  // the edges that lead to it
	visited   int     // the latest search that has followed its waits
}

type verdict int

const (
	unjudged verdict = iota
	survives
	dies
)

// wait is a branch that waits.
type wait struct {
	branch
	run         *run
	from, until time.Time // it has certainly waited in this period
	protected   bool
	blocks      bool // another wait is for a lock of this very branch
	holders     []edge
	visited     int // the latest search that has reached it
}

// edge says that a branch waits for a lock of a run.
type edge struct {
	waiter *wait
	holder *run
	// holding is the wait of the branch that has the lock, or nil if the holder waits only in other branches.
	holding *wait
}

// cycle is a deadlock, as its victim sees it.
type cycle struct {
	victim   *wait
	waitsFor *run  // the next run
	blocked  *wait // the wait of the previous run
}

// graph is the waits of all participants. It serves one call of cycles.
type graph struct {
	runs     []*run      // oldest first
	instants []time.Time // if some waits existed at one time, they existed at one of these
	searches int
	steps    int // the edges that were examined, which tests compare with the size of the graph
}

// newGraph joins the reports. It leaves out the runs that are being ended.
func newGraph(reports map[string]report, now time.Time, isEnding func(runKey uint64) bool) *graph {
	latest := uint16(now.Add(maxSkew).UnixMilli() / beganUnit.Milliseconds())
	runs := map[uint64]*run{}
	byBranch := map[branch]*wait{}
	var waits []*wait
	var sources []*pb.LockWait

	for _, participant := range slices.Sorted(maps.Keys(reports)) {
		received := reports[participant].received
		for _, source := range reports[participant].waits {
			key := source.GetRunKey()
			if isEnding(key) {
				continue
			}
			r := runs[key]
			if r == nil {
				r = &run{key: key, age: latest - uint16(source.GetBegan())}
				runs[key] = r
			}

			w := &wait{
				branch: branch{participant, source.GetSession()}, run: r, protected: source.GetProtected(),
				from: received.Add(-time.Duration(source.GetWaitMs()) * time.Millisecond), until: received,
			}
			r.waits = append(r.waits, w)
			if w.protected {
				r.protected = append(r.protected, w)
			}
			byBranch[w.branch] = w
			waits, sources = append(waits, w), append(sources, source)
		}
	}

	for i, w := range waits {
		for _, h := range sources[i].GetHolders() {
			e := edge{waiter: w, holder: runs[h.GetRunKey()]}
			if e.holder == nil {
				continue
			}
			if holding := byBranch[branch{w.participant, h.GetSession()}]; holding != nil && holding.run == e.holder {
				e.holding, holding.blocks = holding, true
			}
			w.holders = append(w.holders, e)
			e.holder.waiters = append(e.holder.waiters, e)
		}
	}

	oldestFirst := func(a, b *run) int { return cmp.Or(cmp.Compare(b.age, a.age), cmp.Compare(a.key, b.key)) }
	return &graph{runs: slices.SortedFunc(maps.Values(runs), oldestFirst), instants: instantsOf(waits)}
}

// instantsOf returns the first end of a wait after each beginning. If all waits are older than all reports, that is one instant.
func instantsOf(waits []*wait) (instants []time.Time) {
	ends := make([]time.Time, len(waits))
	for i, w := range waits {
		ends[i] = w.until
	}
	slices.SortFunc(ends, time.Time.Compare)

	for _, w := range waits {
		i, _ := slices.BinarySearchFunc(ends, w.from, time.Time.Compare)
		instants = append(instants, ends[i])
	}
	slices.SortFunc(instants, time.Time.Compare)
	return slices.CompactFunc(instants, time.Time.Equal)
}

// cycles returns one cycle for each victim. Without these victims, no cycle with an eligible run is left.
//
// A run is eligible in a cycle if its wait is not protected, and it blocks the previous run in another branch than the one
// that waits. The runs are judged from the oldest to the youngest, and one dies if it closes a cycle whose other eligible
// runs have all survived. So it is the youngest of them, and a cycle that has lost an older run needs no second victim.
func (g *graph) cycles() (found []cycle) {
	for _, r := range g.runs {
		r.verdict = survives
		for _, w := range r.waits {
			if c, ok := g.cycleOf(w); ok {
				r.verdict = dies
				found = append(found, c)
				break
			}
		}
	}
	return found
}

// cycleOf looks for a cycle of which w is the victim.
func (g *graph) cycleOf(w *wait) (_ cycle, ok bool) {
	// Most waits fail this test, which keeps long queues and chains cheap.
	mayClose := func(e edge) bool {
		g.steps++
		previous := e.waiter
		isPassable := previous.run.verdict == survives || previous.run.verdict == unjudged && (previous.protected || previous.blocks)
		return isPassable && e.holding != w
	}
	if w.protected || !slices.ContainsFunc(w.run.waiters, mayClose) {
		return cycle{}, false
	}

	for _, instant := range g.instants {
		if c, ok := g.search(w, instant); ok {
			return c, true
		}
	}
	return cycle{}, false
}

// search follows the waits that existed at an instant, breadth first, until one is for another branch of the victim's run.
// It passes through a run that is not judged yet only where that run is not eligible.
func (g *graph) search(victim *wait, instant time.Time) (_ cycle, ok bool) {
	type path struct {
		last  *wait
		first *run // the run for which the victim waits
	}
	var queue []path
	g.searches++
	visit := func(first *run, waits ...*wait) {
		for _, w := range waits {
			if w.visited != g.searches && !instant.Before(w.from) && !instant.After(w.until) {
				w.visited = g.searches
				queue = append(queue, path{w, first})
			}
		}
	}

	visit(nil, victim)
	for i := 0; i < len(queue); i++ {
		p := queue[i]
		for _, e := range p.last.holders {
			g.steps++
			r, first := e.holder, cmp.Or(p.first, e.holder)
			isNew := r.visited != g.searches
			r.visited = g.searches

			switch {
			case r == victim.run:
				if e.holding != victim {
					return cycle{victim: victim, waitsFor: first, blocked: p.last}, true
				}
			case r.verdict == survives && isNew:
				visit(first, r.waits...)
			case r.verdict == unjudged:
				if isNew {
					visit(first, r.protected...)
				}
				if e.holding != nil {
					visit(first, e.holding)
				}
			}
		}
	}
	return cycle{}, false
}
