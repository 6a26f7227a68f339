package caller

import (
	"maps"
	"sync"
	"time"
)

// deadlockMemory is how long the transactions of a name avoid long waits after one of them has timed out.
const deadlockMemory = 10 * time.Second

// suspects are the names of the transactions that probably deadlock across databases.
type suspects struct {
	mu    sync.Mutex
	since map[string]time.Time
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

// lockTimeout chooses how long the next run waits for a lock. If suspicious is true, reaching that limit is a sign of a
// deadlock.
//
// A run must wait in the database's queue, or it never gets a popular row. But no database sees a deadlock across two
// databases, and only this timeout ends one. The jitter lets one side survive.
func (t *transaction) lockTimeout(timeout time.Duration) (_ time.Duration, suspicious bool) {
	switch {
	case !t.mayRetry():
		return between(timeout/4, timeout/2), false
	case t.suspects.contains(t.Name): // give up early, but let older transactions win
		wait := 10*time.Millisecond + time.Since(t.begun)*3/1000
		return between(wait/2, wait*3/2), false
	}
	// MariaDB rounds anything below a second down to zero.
	return min(between(time.Second, 1500*time.Millisecond), timeout/2), true
}
