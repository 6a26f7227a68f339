package server

import (
	"fmt"
	"strings"
	"testing"

	"github.com/hashicorp/go-hclog"

	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc"
)

// One alert lists all transactions of its kind, oldest first, until the last is resolved.
func TestAlertAggregatesTransactions(t *testing.T) {
	doubt := &inDoubtSet{}
	a := newAlerts("p", hclog.NewNullLogger(), newMetrics(&Server{doubt: doubt}), doubt)
	ref := func(n int) resource.Ref {
		return resource.Ref{ID: fmt.Sprint("t", n), Attempt: rpc.Attempt{Generation: 1, Term: 1, Sequence: uint64(n)}}
	}
	wantAlert := func(want uint64, first string) {
		t.Helper()
		list := a.list()
		if len(list) != 1 || list[0].Count != want || list[0].Transactions[0] != first {
			t.Errorf("alerts %+v, want %d transactions starting with %s", list, want, first)
		}
	}
	for _, n := range []int{3, 2, 4} {
		a.raise(noDecision, ref(n))
	}
	wantAlert(3, "t2")
	a.resolve(ref(2), branchAlerts...)
	wantAlert(2, "t3")
	a.resolve(ref(3), branchAlerts...)
	a.raise(noDecision, ref(1))
	wantAlert(2, "t1")
	a.resolve(ref(1), branchAlerts...)
	a.resolve(ref(4), branchAlerts...)
	if list := a.list(); len(list) != 0 {
		t.Errorf("left: %+v", list)
	}
}

// Branches whose decisions are lost for different reasons share one alert, which names each cause while it lasts.
func TestLostDecisionNamesItsCauses(t *testing.T) {
	doubt := &inDoubtSet{}
	a := newAlerts("p", hclog.NewNullLogger(), newMetrics(&Server{doubt: doubt}), doubt)
	wantCauses := func(count uint64, causes ...string) {
		t.Helper()
		list := a.list()
		if len(list) != 1 || list[0].Name != "lost_decision" || list[0].Count != count || strings.Count(list[0].Summary, "; cause ") != len(causes) {
			t.Fatalf("alerts %+v, want one with %d branches and the causes %v", list, count, causes)
		}
		for _, cause := range causes {
			if !strings.Contains(list[0].Summary, "; cause "+cause+": the cluster") {
				t.Errorf("%q does not explain the cause %s", list[0].Summary, cause)
			}
		}
	}
	first := resource.Ref{ID: "t1"}
	second := resource.Ref{ID: "t2"}

	a.raise(lostForgotten, first)
	a.raise(lostMismatch, second)
	wantCauses(2, "forgotten", "mismatch")

	a.raise(lostGeneration, first) // the cluster was restored meanwhile
	wantCauses(2, "generation", "mismatch")

	a.resolve(second, branchAlerts...)
	wantCauses(1, "generation")
}
