package reports

import (
	"slices"
	"sync"
	"time"

	"github.com/concordat-tx/concordat/node/internal/coordinator/recent"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// An agent that finds a branch past its timeout cannot tell a dead caller from a slow one. A slow caller turns up
// later, and its report has the name and the true cause. So an abandoned run is listed at once, but it is counted and
// logged only if its caller stays silent.

// maxUncounted limits the runs that wait for their callers. Beyond it, the oldest is counted early.
const maxUncounted = 10_000

type abandonedRuns struct {
	latest recent.List[*reported] // by the participant whose agent has found the run

	mu        sync.Mutex  // guards uncounted, and makes the lookup and insertion of a run atomic
	uncounted []*reported // oldest first
}

// patience is how long after its timeout a caller may turn up without being counted as dead.
func (s *Store) patience() time.Duration { return 2 * s.AlertAfter }

// NoteAbandoned records a run that the leader has refused because a branch at participant outlived its timeout.
// Several agents may find the same run, and it is recorded once.
func (s *Store) NoteAbandoned(participant, id, run string) {
	if rec, _ := s.State.Run(id, run); rec != nil { // its Submit came just before the refusal
		return
	}

	a := &s.abandoned
	a.mu.Lock()
	defer a.mu.Unlock()

	// The caller's report can arrive although its Release was lost. It then names no run.
	isSame := func(r *reported) bool { return r.id == id && (r.run == run || r.run == "") }
	isReleased := func(r release) bool { return r.id == id && r.run == run }
	if len(a.latest.Find(1, isSame))+len(s.faults.Find(1, isSame))+len(s.rolledBack.Find(1, isSame))+len(s.released.Find(1, isReleased)) > 0 {
		return
	}

	r := &reported{id: id, run: run, report: &pb.Report{Failure: pb.Report_ABANDONED, Participant: participant}, endedAt: time.Now()}
	a.latest.Add(participant, r)
	if a.uncounted = append(a.uncounted, r); len(a.uncounted) > maxUncounted {
		s.countOldestAbandoned()
	}
}

// noteCallerLives withdraws an abandoned run whose caller has turned up. If run is "", it withdraws every run of the id.
func (a *abandonedRuns) noteCallerLives(id, run string) {
	a.mu.Lock()
	defer a.mu.Unlock()

	isSame := func(r *reported) bool { return r.id == id && (r.run == run || run == "") }
	for _, r := range a.latest.Find(keptRollbacks, isSame) {
		r.isWithdrawn.Store(true)
	}
	a.uncounted = slices.DeleteFunc(a.uncounted, isSame)
}

// countAbandoned counts the runs whose callers have been silent for at least the given time.
func (s *Store) countAbandoned(silence time.Duration) {
	a := &s.abandoned
	a.mu.Lock()
	defer a.mu.Unlock()
	for len(a.uncounted) > 0 && time.Since(a.uncounted[0].endedAt) >= silence {
		s.countOldestAbandoned()
	}
}

// countOldestAbandoned needs s.abandoned.mu.
func (s *Store) countOldestAbandoned() {
	a := &s.abandoned
	s.count(a.uncounted[0])
	a.uncounted[0] = nil
	a.uncounted = a.uncounted[1:]
}
