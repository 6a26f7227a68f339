// Package seed is the source of all random choices in tests, so that a run can be repeated. It is not public: its API
// may change in any release. A seed fixes the inputs and the faults, but not the order in which goroutines and
// processes run.
package seed

import (
	"cmp"
	"math/rand/v2"
	"os"
	"strconv"
	"sync"
)

// Value is $TEST_SEED, or 1. 'make test SEED=7' sets it, and 'make soak' chooses a new one.
var Value = func() uint64 {
	v, err := strconv.ParseUint(cmp.Or(os.Getenv("TEST_SEED"), "1"), 10, 64)
	if err != nil {
		panic("TEST_SEED: " + err.Error())
	}
	return v
}()

// Rand is seeded with Value. It is safe for concurrent use.
var Rand = rand.New(&lockedSource{source: rand.NewPCG(Value, 0)})

type lockedSource struct {
	sync.Mutex
	source rand.Source
}

func (s *lockedSource) Uint64() uint64 {
	s.Lock()
	defer s.Unlock()
	return s.source.Uint64()
}
