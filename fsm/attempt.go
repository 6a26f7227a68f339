package fsm

import (
	"cmp"
	"fmt"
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

func attemptFrom(p *fsmpb.Attempt) Attempt {
	return Attempt{Generation: p.GetGeneration(), Term: p.GetTerm(), Sequence: p.GetSequence()}
}

// attemptSet holds every attempt that ever began (P3). Sequences are consecutive, so a term needs one interval,
// plus one for each gap left by a rejected or lost Begin.
type attemptSet struct {
	terms []termAttempts // ascending by generation, term
}

type termAttempts struct {
	generation uint32
	term       uint64
	begun      []interval // ascending, disjoint, not adjacent
}

// interval is first..last, both inclusive.
type interval struct{ first, last uint64 }

func (s *attemptSet) find(a Attempt) (int, bool) {
	return slices.BinarySearchFunc(s.terms, a, func(t termAttempts, a Attempt) int {
		return cmp.Or(cmp.Compare(t.generation, a.Generation), cmp.Compare(t.term, a.Term))
	})
}

// has reports whether a ever began.
func (s *attemptSet) has(a Attempt) bool {
	i, ok := s.find(a)
	if !ok {
		return false
	}
	_, ok = slices.BinarySearchFunc(s.terms[i].begun, a.Sequence, compareInterval)
	return ok
}

// newest returns the newest attempt that began in a's term. Its Sequence is 0 if there is none.
func (s *attemptSet) newest(a Attempt) Attempt {
	a.Sequence = 0
	if i, ok := s.find(a); ok {
		begun := s.terms[i].begun
		a.Sequence = begun[len(begun)-1].last
	}
	return a
}

// compareInterval compares an interval with a sequence. It returns 0 if the interval contains it.
func compareInterval(i interval, sequence uint64) int {
	switch {
	case i.last < sequence:
		return -1
	case i.first > sequence:
		return 1
	}
	return 0
}

// add inserts a, which must not be in the set.
func (s *attemptSet) add(a Attempt) {
	i, ok := s.find(a)
	if !ok {
		s.terms = slices.Insert(s.terms, i, termAttempts{generation: a.Generation, term: a.Term})
	}
	begun := s.terms[i].begun
	j, _ := slices.BinarySearchFunc(begun, a.Sequence, compareInterval)
	begun = slices.Insert(begun, j, interval{a.Sequence, a.Sequence})
	if j+1 < len(begun) && begun[j+1].first == a.Sequence+1 {
		begun[j].last = begun[j+1].last
		begun = slices.Delete(begun, j+1, j+2)
	}
	if j > 0 && begun[j-1].last+1 == a.Sequence {
		begun[j-1].last = begun[j].last
		begun = slices.Delete(begun, j, j+1)
	}
	s.terms[i].begun = begun
}

// clone returns a deep copy, for snapshots.
func (s *attemptSet) clone() attemptSet {
	c := attemptSet{terms: slices.Clone(s.terms)}
	for i := range c.terms {
		c.terms[i].begun = slices.Clone(c.terms[i].begun)
	}
	return c
}
