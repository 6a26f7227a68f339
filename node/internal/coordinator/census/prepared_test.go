package census

import (
	"fmt"
	"testing"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/internal/receipt"
	"github.com/concordat-tx/concordat/node/internal/coordinator/interactive"
	"github.com/concordat-tx/concordat/node/internal/coordinator/replicated"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// The leader settles what a page lists, so a participant must not slip in a branch that was not asked for.
func TestPageListsOnlyWhatWasAskedFor(t *testing.T) {
	c := &Census{Runs: interactive.New(interactive.Deps{State: &replicated.State{ClusterDigest: receipt.Digest("cluster")}})}
	application := func(cluster, participant, id string) string {
		owner := receipt.Owner{Cluster: receipt.Digest(cluster), Participant: receipt.Digest(participant), Generation: 1, Epoch: 1}
		return fmt.Sprintf("%s:run00001:%s:1000:ffffffffffff", id, owner)
	}

	type request = pb.ListPreparedRequest
	type page = pb.ListPreparedResponse
	for name, change := range map[string]func(*request, *page){
		"":                          func(*request, *page) {},
		"another participant":       func(_ *request, p *page) { p.Branches[0].Branch.Participant = "shop" },
		"another id":                func(r *request, _ *page) { r.Id = "u" },
		"an earlier id":             func(r *request, _ *page) { r.After = "t" },
		"an invalid id":             func(_ *request, p *page) { p.Branches[0].Branch.Id = "a\n" },
		"no digest":                 func(_ *request, p *page) { p.Branches[0].Branch.Digest = nil },
		"a branch twice":            func(_ *request, p *page) { p.Branches[1] = p.Branches[0] },
		"an endless list":           func(_ *request, p *page) { p.Branches, p.More = nil, true },
		"a name of another id":      func(_ *request, p *page) { p.Branches[1].Application = application("cluster", "bank", "u") },
		"a name of another owner":   func(_ *request, p *page) { p.Branches[1].Application = application("cluster", "shop", "t") },
		"a name of another cluster": func(_ *request, p *page) { p.Branches[1].Application = application("other", "bank", "t") },
	} {
		req := &request{Participant: "bank"}
		listed := &page{Branches: []*pb.PreparedBranch{
			{Branch: &pb.BranchRef{Id: "t", Participant: "bank", Digest: make([]byte, fsm.DigestBytes)}},
			{Branch: &pb.BranchRef{Id: "t", Participant: "bank"}, Application: application("cluster", "bank", "t")},
		}}
		change(req, listed)
		if err := c.checkPage(req, listed); (err == nil) != (name == "") {
			t.Errorf("%q: got %v", name, err)
		}
	}
}
