package byname

import (
	"time"

	"github.com/concordat-tx/concordat/internal/ending"
)

// Both alerts ask whether the share of faults stays above a threshold: a tenth for a name, and a half for a caller.
// A CUSUM detects that (E. S. Page, "Continuous Inspection Schemes", 1954): each fault adds a weight to a score, and any
// other result subtracts 1. Unlike a share over a time window, it works for a few transactions a minute as well as for
// thousands a second.

// weight is the number of other results that offset one fault. The threshold is therefore 1 / (weight + 1).
type weight = int64

const (
	nameWeight   weight = 9
	callerWeight weight = 1

	// The score is high once it equals the weight of ten faults. It stops growing at the weight of twenty, so that a bounded
	// number of other results brings it back to 0, however long the streak was.
	highFaults, maxFaults = 10, 20
	// calm is how long a streak outlasts a high score. Faults often come in clusters, as from a service in a crash loop,
	// and a busy application clears its score between them.
	calm = time.Minute
	// silence is the time without a fault that ends a streak, as when the application was stopped.
	silence = 5 * time.Minute
)

// streak is a period in which transactions have kept failing. The zero streak has not begun.
type streak struct {
	score         int64
	faults, total uint64
	lastFault     clock
	lastCause     Cause
	lastError     string // its ErrorName

	// isHigh means that the score has been high, first at highSince and most recently at lastHigh.
	isHigh              bool
	highSince, lastHigh clock
}

func (s *streak) add(e Ending, w weight, now clock) {
	if s.isOver(now) {
		*s = streak{}
	}

	s.total += uint64(e.Count)
	if e.Result != ending.Fault {
		s.score = max(s.score-int64(e.Count), 0)
		mayRecur := s.isHigh && now-s.lastHigh <= calm && exceeds(w, s.faults, s.total)
		if s.score == 0 && !mayRecur {
			*s = streak{}
		}
		return
	}

	s.faults += uint64(e.Count)
	s.lastFault = now
	s.lastCause, s.lastError = e.Cause, e.ErrorName
	s.score = min(s.score+w*int64(e.Count), w*maxFaults)
	if s.score < w*highFaults {
		return
	}

	if !s.isHigh {
		s.isHigh = true
		s.highSince = now
	}
	s.lastHigh = now
}

// exceeds reports whether the share of faults is above the threshold.
func exceeds(w weight, faults, total uint64) bool { return uint64(w+1)*faults > total }

func (s *streak) isOver(now clock) bool { return s.faults == 0 || now-s.lastFault > silence }

// isAlerting reports whether the faults have gone on for longer than after. A single burst, as during the restart of a
// database, therefore does not count.
func (s *streak) isAlerting(now clock, after time.Duration) bool {
	return s.isHigh && s.lastHigh-s.highSince > after && !s.isOver(now)
}
