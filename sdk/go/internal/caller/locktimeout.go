package caller

import (
	"maps"
	"sync"
	"time"
)

// Two transactions can deadlock across two databases, with each database seeing only an ordinary lock wait. The library
// breaks such deadlocks with lock timeouts: the run that times out first rolls back and is retried.

// deadlockMemory is how long the library remembers that a transaction may have deadlocked. During this time,
// transactions with the same name use short lock timeouts.
const deadlockMemory = 10 * time.Second

// suspects tracks the names of transactions that are suspected of deadlocking across databases.
type suspects struct {
	mu    sync.Mutex
	since map[string]time.Time // the time of each name's latest suspicious lock timeout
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

// lockTimeout chooses the next run's lock timeout. suspicious reports whether reaching it would suggest a deadlock.
//
// The choice is a trade-off. To acquire a heavily contended row, a run must stay in the database's lock queue, which
// calls for a long timeout. But no database can detect a deadlock that spans two databases, and breaking one quickly
// calls for a short timeout. Runs therefore use a long timeout by default, and a short one if a transaction with the
// same name has recently timed out. Random jitter lets one side of a deadlock survive.
func (t *transaction) lockTimeout(timeout time.Duration) (_ time.Duration, suspicious bool) {
	switch {
	case !t.mayRetry(): // a timeout would be final, so wait as long as is reasonable
		return between(timeout/4, timeout/2), false
	case t.suspects.contains(t.Name): // a deadlock is likely, so give up early
		// The wait grows by 3 ms for each second of the transaction's age, so that older transactions tend to win.
		wait := 10*time.Millisecond + time.Since(t.begun)*3/1000
		return between(wait/2, wait*3/2), false
	}

	// Wait at least a second if the run's timeout allows it, because MariaDB rounds anything shorter down to zero.
	return min(between(time.Second, 1500*time.Millisecond), timeout/2), true
}
