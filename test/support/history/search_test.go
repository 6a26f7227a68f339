package history

import (
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"
)

const searchTimeout = time.Minute

// registers returns a linearizable history of overlapping writes and reads.
func registers(seed uint64, n int) (ops []RegisterOp) {
	r := rand.New(rand.NewPCG(seed, 2))
	values := make([]string, 4)
	now := int64(0)
	for i := range n {
		now += int64(2 + r.IntN(10))
		k := r.IntN(len(values))
		set := r.IntN(3) == 0
		if set {
			values[k] = strconv.Itoa(i)
		}
		ops = append(ops, RegisterOp{Key: strconv.Itoa(k), Set: set, Value: values[k], Call: now - int64(1+r.IntN(40)), Return: now + int64(1+r.IntN(40))})
	}
	return ops
}

func TestRegisters(t *testing.T) {
	for seed := range uint64(20) {
		ops := registers(seed, 600)
		if s := CheckRegisters(ops, searchTimeout); !s.OK() || s.Ops != 600 {
			t.Fatalf("seed %d: %+v", seed, s)
		}
		// Add a stale read.
		old := ops[300+slices.IndexFunc(ops[300:], func(o RegisterOp) bool { return o.Set })]
		end := ops[599].Return + 100
		s := CheckRegisters(append(ops, RegisterOp{Key: old.Key, Set: true, Value: "last", Call: end, Return: end + 1},
			RegisterOp{Key: old.Key, Value: old.Value, Call: end + 2, Return: end + 3}), searchTimeout)
		if len(s.Illegal) != 1 || !strings.Contains(s.Illegal[0], `"last"`) {
			t.Fatalf("seed %d: the stale read was not found: %+v", seed, s)
		}
	}
}

func TestSearchTimeoutIsFailure(t *testing.T) {
	var ops []RegisterOp
	for i := range 2000 { // concurrent writes and an impossible read force an exhaustive search
		ops = append(ops, RegisterOp{Key: "k", Set: true, Value: strconv.Itoa(i), Call: 1, Return: 10_000})
	}
	ops = append(ops, RegisterOp{Key: "k", Value: "never set", Call: 5, Return: 10_000})
	if s := CheckRegisters(ops, 20*time.Millisecond); s.OK() || len(s.TimedOut) != 1 {
		t.Fatalf("%+v", s)
	}
}

func TestStates(t *testing.T) {
	for states, valid := range map[string]bool{
		"NOT_FOUND PREPARING PREPARING COMMITTING COMMITTED COMMITTED": true,
		"NOT_FOUND PREPARING ABORTING ABORTED":                         true,
		"NOT_FOUND ABORTED":                                            true,
		"PREPARING >=COMMITTING COMMITTED":                             true,
		"COMMITTED >=COMMITTING COMMITTED":                             true,
		"PREPARING NOT_FOUND":                                          false,
		"COMMITTING PREPARING":                                         false,
		"COMMITTED COMMITTING":                                         false,
		"COMMITTING ABORTED":                                           false,
		"COMMITTED >=ABORTING":                                         false,
		">=COMMITTING PREPARING":                                       false,
	} {
		var ops []StateOp
		for i, s := range strings.Fields(states) {
			state, atLeast := strings.CutPrefix(s, ">=")
			ops = append(ops, StateOp{ID: "x", State: State(state), AtLeast: atLeast, Call: int64(10 * i), Return: int64(10*i + 5)})
		}
		if s := CheckStates(ops, searchTimeout); s.OK() != valid || len(s.TimedOut) > 0 {
			t.Errorf("%s: %+v", states, s)
		}
	}
	overlapping := []StateOp{{ID: "x", State: StateCommitted, Call: 1, Return: 9}, {ID: "x", State: StatePreparing, Call: 2, Return: 8}}
	if s := CheckStates(overlapping, searchTimeout); !s.OK() {
		t.Errorf("concurrent observations: %+v", s)
	}
}
