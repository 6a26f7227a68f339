package cluster

import (
	"testing"

	"github.com/hashicorp/raft"
)

func TestTermAt(t *testing.T) {
	logs, err := raft.NewLogCache(4, raft.NewInmemStore())
	check(t, err)
	check(t, logs.StoreLogs([]*raft.Log{{Index: 1, Term: 1}, {Index: 2, Term: 2}, {Index: 3, Term: 5}}))
	check(t, logs.DeleteRange(1, 1))
	for index, want := range map[uint64]struct {
		term  uint64
		exact bool
	}{1: {2, false}, 2: {2, true}, 3: {5, true}, 4: {0, false}} {
		if term, exact := (&Replica{logs: logs}).TermAt(index); term != want.term || exact != want.exact {
			t.Errorf("index %d: %d, %v; want %v", index, term, exact, want)
		}
	}
}
