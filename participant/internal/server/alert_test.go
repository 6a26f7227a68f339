package server

import (
	"fmt"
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
		a.raise(alertInDoubt, ref(n), "in doubt")
	}
	wantAlert(3, "t2")
	a.resolve(ref(2), branchAlerts...)
	wantAlert(2, "t3")
	a.resolve(ref(3), branchAlerts...)
	a.raise(alertInDoubt, ref(1), "in doubt")
	wantAlert(2, "t1")
	a.resolve(ref(1), branchAlerts...)
	a.resolve(ref(4), branchAlerts...)
	if list := a.list(); len(list) != 0 {
		t.Errorf("left: %+v", list)
	}
}
