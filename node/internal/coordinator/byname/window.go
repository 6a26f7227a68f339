package byname

import (
	"iter"
	"math"
	"time"

	"github.com/concordat-tx/concordat/internal/ending"
)

// A sliding window consists of the current slot and those of the minute before it.
const (
	slotLength = 10 * time.Second
	slots      = 1 + int64(time.Minute/slotLength)
)

// clock is the time since a table was created. Unlike the wall clock, it never jumps.
type clock = time.Duration

// windowLength returns the time that a window covers.
func windowLength(now clock) time.Duration { return time.Minute + now%slotLength }

// window holds a value for each recent slot.
type window[T any] [slots]struct {
	number int64
	value  T
}

// at returns the value of the current slot.
func (w *window[T]) at(now clock) *T {
	number := int64(now / slotLength)
	slot := &w[number%slots]
	if slot.number != number {
		var zero T
		slot.number, slot.value = number, zero
	}
	return &slot.value
}

// all yields the values of the slots that are still in the window.
func (w *window[T]) all(now clock) iter.Seq[*T] {
	return func(yield func(*T) bool) {
		oldest := int64(now/slotLength) - slots + 1
		for i := range w {
			if w[i].number >= oldest && !yield(&w[i].value) {
				return
			}
		}
	}
}

// The histogram of a summary has exponential buckets from 1 ms to 2 minutes, so a quantile in that range is within 9 %.
const (
	bucketsPerDoubling = 4
	buckets            = 17 * bucketsPerDoubling
)

// summary counts the transactions of one slot.
type summary struct {
	commits, rollbacks, faults uint64
	durations                  [buckets]uint32
}

func (s *summary) add(e Ending) {
	switch e.Result {
	case ending.Commit:
		s.commits += uint64(e.Count)
	case ending.Rollback:
		s.rollbacks += uint64(e.Count)
	case ending.Fault:
		s.faults += uint64(e.Count)
	}

	if e.Duration > 0 {
		bucket := int(bucketsPerDoubling * math.Log2(float64(e.Duration)/float64(time.Millisecond)))
		s.durations[min(max(bucket, 0), buckets-1)]++
	}
}

func (s *summary) merge(other *summary) {
	s.commits += other.commits
	s.rollbacks += other.rollbacks
	s.faults += other.faults
	for i, n := range other.durations {
		s.durations[i] += n
	}
}

// quantile returns the middle of the bucket that holds a quantile, in seconds, or nil if no duration is known.
func (s *summary) quantile(q float64) *float64 {
	var total, below float64
	for _, n := range s.durations {
		total += float64(n)
	}

	for i, n := range s.durations {
		if below += float64(n); n > 0 && below >= q*total {
			return new(math.Exp2((float64(i)+0.5)/bucketsPerDoubling) * time.Millisecond.Seconds())
		}
	}
	return nil
}
