package recent

import (
	"fmt"
	"slices"
	"testing"
)

func TestRecentForgetsTheSilentCaller(t *testing.T) {
	r := List[int]{PerCaller: 3}
	for i := 1; i <= maxCallers; i++ {
		r.Add("busy", -i)
		r.Add(fmt.Sprint("caller-", i), i)
	}

	if got := r.Find(2, func(v int) bool { return v <= 1 }); !slices.Equal(got, []int{-maxCallers, 1 - maxCallers}) {
		t.Errorf("got %v, want the two newest of the busy caller, and nothing of the first other one", got)
	}
	if n := len(r.Find(10, func(int) bool { return true })); n != 3+maxCallers-1 {
		t.Errorf("%d values are kept", n)
	}
}
