package caller

import (
	"maps"
	"sync"
	"time"

	"github.com/concordat-tx/concordat/sdk/go/internal/cluster"
	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// The cluster finds deadlocks across databases, and the agents end the waits that last too long. This file chooses the
// wait policy and the lock wait with which a run tells them how long that is. See docs/design/deadlocks.md.

// deadlockMemory is how long transactions use short waits after one with the same name may have deadlocked.
const deadlockMemory = 10 * time.Second

// suspects tracks the names of transactions that are suspected of deadlocking across databases.
type suspects struct {
	mu    sync.Mutex
	since map[string]time.Time // the time of each name's latest deadlock or lock timeout
}

func (s *suspects) add(name string) {
	s.mu.Lock()
	defer s.mu.Unlock()

	if s.since == nil {
		s.since = map[string]time.Time{}
	}
	maps.DeleteFunc(s.since, func(_ string, since time.Time) bool { return time.Since(since) >= deadlockMemory })
	s.since[name] = time.Now()
}

func (s *suspects) contains(name string) bool {
	s.mu.Lock()
	defer s.mu.Unlock()

	since, ok := s.since[name]
	return ok && time.Since(since) < deadlockMemory
}

// waitPolicy chooses the next run's policy.
//
// Detection takes too long for hot rows, where each commit may cost several deadlocks. After a deadlock, runs therefore
// give up early for a while. Such a run cannot tell a slow statement from a hidden timeout, so the run after a slow
// statement waits longer, or it might never succeed.
func (t *transaction) waitPolicy() wire.WaitPolicy {
	wasSlow := t.lastError != nil && t.lastError.Name == wire.SlowStatement
	switch {
	case !t.mayRetry():
		return wire.LongWaits
	case t.suspects.contains(t.Name) && !wasSlow:
		return wire.ShortWaits
	}
	return wire.LimitedWaits
}

// lockWait chooses the lock wait of a run with this timeout. Random jitter lets one side of a deadlock survive.
func (t *transaction) lockWait(policy wire.WaitPolicy, timeout time.Duration) time.Duration {
	switch policy {
	case wire.LongWaits: // giving up would be final
		return between(timeout/4, timeout/2)
	case wire.ShortWaits: // the wait grows by 3 ms for each second of the transaction's age, so that older ones tend to win
		wait := 10*time.Millisecond + time.Since(t.begun)*3/1000
		return between(wait/2, wait*3/2)
	}
	return min(between(time.Second, 1500*time.Millisecond), timeout/2)
}

// noteContention takes the failure of a run, which may be nil. A run with short waits is expected to time out, so it
// does not prolong them.
func (t *transaction) noteContention(policy wire.WaitPolicy, f *wire.Failure) {
	if policy == wire.LimitedWaits && f != nil && f.IsContention() {
		t.suspects.add(t.Name)
	}
}

// endedWait returns the conflict that the response to a Release names, or nil.
func endedWait(id string, release cluster.Response) (f *wire.Failure) {
	switch release.Failure {
	case "DEADLOCK":
		f = wire.Conflict(wire.Deadlock, nil)
		f.Message = "the run was rolled back to break a deadlock with another transaction; see " + cluster.ExplainCommand(id)
	case "LOCK_TIMEOUT":
		f = wire.Conflict(wire.LockTimeout, nil)
	default:
		return nil
	}
	if wire.ValidParticipant(release.Participant) {
		f.At = release.Participant
	}
	return f
}
