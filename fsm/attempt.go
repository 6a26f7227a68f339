package fsm

import (
	"cmp"
	"fmt"
	"math"
	"slices"

	"github.com/concordat-tx/concordat/fsm/fsmpb"
)

// Attempt identifies one execution of a transaction (P3). The leader of Term assigns it. Sequence counts from 1
// within each generation and term.
type Attempt struct {
	Generation uint32
	Term       uint64
	Sequence   uint64
}

// IsZero reports whether a is the zero Attempt.
func (a Attempt) IsZero() bool { return a == Attempt{} }

// Compare orders attempts by generation, term and sequence; the older is less.
func (a Attempt) Compare(b Attempt) int {
	return cmp.Or(
		cmp.Compare(a.Generation, b.Generation),
		cmp.Compare(a.Term, b.Term),
		cmp.Compare(a.Sequence, b.Sequence),
	)
}

// Less reports whether a is older than b.
func (a Attempt) Less(b Attempt) bool { return a.Compare(b) < 0 }

// String formats a as generation.term.sequence.
func (a Attempt) String() string {
	return fmt.Sprintf("%d.%d.%d", a.Generation, a.Term, a.Sequence)
}

func (a Attempt) proto() *fsmpb.Attempt {
	return &fsmpb.Attempt{Generation: a.Generation, Term: a.Term, Sequence: a.Sequence}
}

func attemptFrom(p *fsmpb.Attempt) Attempt {
	return Attempt{Generation: p.GetGeneration(), Term: p.GetTerm(), Sequence: p.GetSequence()}
}

// attemptSet holds every attempt that ever began (P3), as ascending intervals that neither overlap nor touch.
// Sequences are consecutive, so a term needs one interval, plus one for each gap left by a rejected or lost Begin.
type attemptSet []interval

// interval is a range of attempts within one term, from first through the sequence number last.
type interval struct {
	first Attempt
	last  uint64
}

// end returns the attempt that follows the interval.
func (i interval) end() Attempt { return Attempt{i.first.Generation, i.first.Term, i.last + 1} }

// find returns the position of the interval that contains a, or else of the first one after a.
func (s attemptSet) find(a Attempt) (int, bool) {
	return slices.BinarySearchFunc(s, a, func(i interval, a Attempt) int {
		nearest := i.first
		nearest.Sequence = min(max(a.Sequence, i.first.Sequence), i.last)
		return nearest.Compare(a)
	})
}

// has reports whether a ever began.
func (s attemptSet) has(a Attempt) bool {
	_, found := s.find(a)
	return found
}

// last returns the newest attempt that ever began, or zero.
func (s attemptSet) last() Attempt {
	if len(s) == 0 {
		return Attempt{}
	}
	i := s[len(s)-1]
	return Attempt{i.first.Generation, i.first.Term, i.last}
}

// newest returns the newest attempt that began in a's term. Its Sequence is 0 if there is none.
func (s attemptSet) newest(a Attempt) Attempt {
	a.Sequence = math.MaxUint64
	i, found := s.find(a)
	if found {
		return a
	}
	a.Sequence = 0
	if i > 0 && s[i-1].first.Generation == a.Generation && s[i-1].first.Term == a.Term {
		a.Sequence = s[i-1].last
	}
	return a
}

// add inserts a, which must not be in the set.
func (s *attemptSet) add(a Attempt) {
	i, _ := s.find(a)
	set := slices.Insert(*s, i, interval{a, a.Sequence})
	for _, j := range []int{i + 1, i} { // join it with its neighbours
		if j > 0 && j < len(set) && set[j-1].end() == set[j].first {
			set[j-1].last = set[j].last
			set = slices.Delete(set, j, j+1)
		}
	}
	*s = set
}
