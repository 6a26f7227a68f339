//go:build linux

package chaos

import (
	"math/rand/v2"
	"time"
)

// step is one fault or two concurrent faults.
type step struct {
	kinds  []kind
	hold   time.Duration // how long the faults last
	pause  time.Duration // delay before the faults
	random *rand.Rand    // for the faults' random choices
}

// schedule is a sequence of steps determined by the seed. Each round has every kind once, in random order. Kinds
// that had no effect are repeated at the end.
type schedule struct {
	random *rand.Rand
	kinds  []kind
	deck   []int // indexes of the kinds left in this round
	extra  int   // rounds for kinds whose effect was not seen
}

const maxExtra = 2

func newSchedule(seed uint64, kinds []kind) *schedule {
	s := &schedule{random: rand.New(rand.NewPCG(seed, 3)), kinds: kinds}
	s.deck = s.random.Perm(len(kinds))
	return s
}

// more reports whether there is a next step. If enough is true, no further full round starts.
func (s *schedule) more(enough bool, seen func(kind string) bool) bool {
	switch {
	case len(s.deck) > 0:
		return true
	case !enough:
		s.deck = s.random.Perm(len(s.kinds))
		return true
	case s.extra == maxExtra:
		return false
	}
	s.extra++
	for i, k := range s.kinds {
		if !seen(k.name) {
			s.deck = append(s.deck, i)
		}
	}
	return len(s.deck) > 0
}

func (s *schedule) next() step {
	k := s.kinds[s.deck[0]]
	s.deck = s.deck[1:]
	st := step{
		kinds:  []kind{k},
		hold:   time.Duration(k.from+s.random.IntN(k.to-k.from)) * time.Millisecond,
		pause:  time.Duration(s.random.IntN(600)) * time.Millisecond,
		random: rand.New(rand.NewPCG(s.random.Uint64(), 4)),
	}
	// Half of the time, pair a node fault with a participant fault. Faults at two nodes would stop all commits.
	other := s.kinds[s.random.IntN(len(s.kinds))]
	if a, b := k.on.side(), other.on.side(); s.random.IntN(2) == 0 && a != b && a != "" && b != "" {
		st.kinds = append(st.kinds, other)
	}
	return st
}
