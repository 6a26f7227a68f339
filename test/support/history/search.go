package history

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/anishathalye/porcupine"
)

// SearchResult is the result of a linearizability check.
type SearchResult struct {
	Ops int // operations in completed searches
	// Illegal describes each non-linearizable history, TimedOut each search that hit its time limit. Both are
	// failures.
	Illegal, TimedOut []string
}

// OK reports whether all histories are linearizable.
func (s *SearchResult) OK() bool { return len(s.Illegal) == 0 && len(s.TimedOut) == 0 }

// search checks each history, spending at most limit on each.
func search(model porcupine.Model, histories map[string][]porcupine.Operation, limit time.Duration) *SearchResult {
	s := &SearchResult{}
	for _, name := range slices.Sorted(maps.Keys(histories)) {
		ops := histories[name]
		result := porcupine.CheckOperationsTimeout(model, ops, limit)
		if result == porcupine.Unknown {
			s.TimedOut = append(s.TimedOut, fmt.Sprintf("%s: search over %d operations timed out after %s", name, len(ops), limit))
			continue
		}
		s.Ops += len(ops)
		if result == porcupine.Illegal {
			var b strings.Builder
			slices.SortFunc(ops, func(a, b porcupine.Operation) int { return int(a.Call - b.Call) })
			for _, op := range ops[:min(len(ops), 200)] {
				fmt.Fprintf(&b, "\n  [%s, %s] %s", seconds(op.Call), seconds(op.Return), model.DescribeOperation(op.Input, op.Output))
			}
			s.Illegal = append(s.Illegal, fmt.Sprintf("%s: these %d operations are not linearizable:%s", name, len(ops), b.String()))
		}
	}
	return s
}

// RegisterOp is a set or a read of one key that is known to have happened. An
// absent key reads as "".
type RegisterOp struct {
	Key          string
	Set          bool
	Value        string
	Call, Return int64
}

// CheckRegisters checks that each key is a linearizable register. It spends at most limit per key.
func CheckRegisters(ops []RegisterOp, limit time.Duration) *SearchResult {
	histories := map[string][]porcupine.Operation{}
	for _, op := range ops {
		o := porcupine.Operation{Input: op.Set, Output: op.Value, Call: op.Call, Return: op.Return}
		histories["register "+op.Key] = append(histories["register "+op.Key], o)
	}
	return search(registerModel, histories, limit)
}

// registerModel's state is the register's value. The input is true for a write.
var registerModel = porcupine.Model{
	Init:              func() any { return "" },
	Step:              func(state, set, value any) (bool, any) { return set.(bool) || state == value, value },
	DescribeOperation: func(set, value any) string { return fmt.Sprintf("set=%v %q", set, value) },
}

// State is a transaction's state as reported by the coordinator.
type State string

// The states. A reader may miss a state but must never see a transaction return to an earlier one.
const (
	StateNotFound   State = "NOT_FOUND"
	StatePreparing  State = "PREPARING"
	StateCommitting State = "COMMITTING"
	StateCommitted  State = "COMMITTED"
	StateAborting   State = "ABORTING"
	StateAborted    State = "ABORTED"
)

// StateOp is one observation of a transaction's state. With AtLeast, the actual state may be a later one.
type StateOp struct {
	ID           string
	State        State
	AtLeast      bool
	Call, Return int64
}

// CheckStates checks that no transaction's state regresses and no decision changes. It spends at most limit per
// id.
func CheckStates(ops []StateOp, limit time.Duration) *SearchResult {
	histories := map[string][]porcupine.Operation{}
	for _, op := range ops {
		o := porcupine.Operation{Input: op.AtLeast, Output: op.State, Call: op.Call, Return: op.Return}
		histories["transaction "+op.ID] = append(histories["transaction "+op.ID], o)
	}
	return search(stateModel, histories, limit)
}

// later maps each state to the states that can follow it.
var later = map[State][]State{
	StateNotFound:   {StatePreparing, StateCommitting, StateCommitted, StateAborting, StateAborted},
	StatePreparing:  {StateCommitting, StateCommitted, StateAborting, StateAborted},
	StateCommitting: {StateCommitted},
	StateAborting:   {StateAborted},
}

func reaches(from, to State) bool { return from == to || slices.Contains(later[from], to) }

// stateModel's state is the latest observed state, a lower bound on the actual one.
var stateModel = porcupine.Model{
	Init: func() any { return StateNotFound },
	Step: func(state, atLeast, output any) (bool, any) {
		previous := state.(State)
		observed := output.(State)
		if reaches(previous, observed) {
			return true, observed
		}
		return atLeast.(bool) && reaches(observed, previous), previous
	},
	DescribeOperation: func(atLeast, state any) string { return fmt.Sprintf("%v, or later: %v", state, atLeast) },
}
