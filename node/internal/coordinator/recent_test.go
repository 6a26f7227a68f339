package coordinator

import (
	"fmt"
	"slices"
	"testing"
)

func TestRecentForgetsTheSilentCaller(t *testing.T) {
	r := recent[int]{perCaller: 3}
	for i := 1; i <= maxRecentCallers; i++ {
		r.add("busy", -i)
		r.add(fmt.Sprint("caller-", i), i)
	}

	if got := r.find(2, func(v int) bool { return v <= 1 }); !slices.Equal(got, []int{-maxRecentCallers, 1 - maxRecentCallers}) {
		t.Errorf("got %v, want the two newest of the busy caller, and nothing of the first other one", got)
	}
	if n := len(r.find(10, func(int) bool { return true })); n != 3+maxRecentCallers-1 {
		t.Errorf("%d values are kept", n)
	}
}
