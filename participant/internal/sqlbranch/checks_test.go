package sqlbranch

import (
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/internal/receipt"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

func TestCheckCluster(t *testing.T) {
	for _, tc := range []struct {
		own      string
		clusters map[string]string
		refused  bool
	}{
		{"c1", map[string]string{"q": "c2"}, true},
		{"c1", map[string]string{"p": "c2"}, true},
		{"c1", map[string]string{"p": "c1", "q": "c2"}, false},
		{"c1", map[string]string{"q": "c1", "r": ""}, false},
		{"", map[string]string{"p": "c1"}, false},
	} {
		if err := CheckCluster("p", tc.own, tc.clusters); (err != nil) != tc.refused {
			t.Errorf("%+v: %v", tc, err)
		}
	}
}

// An agent presumes the abort of a branch that it takes for its own.
func TestOnlyOwnBranchesAreOurs(t *testing.T) {
	owner := Owner{Cluster: "c1", Participant: "p"}
	for of, want := range map[Owner]pb.PreparedTransaction_Owner{owner: Ours, {Cluster: "c2", Participant: "p"}: OtherCluster, {Cluster: "c1", Participant: "q"}: OtherParticipant} {
		b := receipt.Branch{Owner: receipt.Owner{Cluster: receipt.Digest(of.Cluster), Participant: receipt.Digest(of.Participant)}}
		if got := owner.Whose(b); got != want {
			t.Errorf("%+v: %s, want %s", of, got, want)
		}
	}

	// The agent would settle the canonical name, and take this transaction for that branch.
	gid := owner.GID(resource.Ref{ID: "t", Attempt: rpc.Attempt{Generation: 1, Term: 1, Sequence: 1}})
	if _, got := owner.ParseGID(strings.Replace(gid, ":1.1.1:", ":01.1.1:", 1)); got != Foreign {
		t.Errorf("a name with a leading zero is %s", got)
	}
}

// The rollback and the takeover in a leftover overlay concern the earlier branch, not the one that is prepared now.
// Its refusals still hold.
func TestOverlayOfAnEarlierBranchIsNotInherited(t *testing.T) {
	ref := func(sequence uint64) resource.Ref {
		return resource.Ref{ID: "t", Attempt: rpc.Attempt{Generation: 1, Term: 1, Sequence: sequence}}
	}
	leftover := Overlay{Branch: ref(1), Attempt: ref(2).Attempt, RollbackStarted: true, Refused: []resource.Ref{ref(4)}}

	view := Merge(resource.JournalEntry{}, &leftover, ref(3))
	if view.RollbackStarted || view.Entry.OnCommit(ref(3)).Step != resource.Apply {
		t.Errorf("the prepared branch cannot commit: %+v", view)
	}
	if o := view.BranchOverlay(); o.RollbackStarted || o.Current() != ref(3) || len(o.Refused) != 1 {
		t.Errorf("its overlay is %+v", o)
	}
}
