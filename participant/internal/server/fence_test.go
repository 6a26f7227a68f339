package server_test

import (
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/participant/internal/server"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// TestRefusals sends messages that must change nothing.
func TestRefusals(t *testing.T) {
	tests := []struct {
		name        string
		want        rpc.ErrorReason
		prepareOnly bool
		change      func(p *pb.PrepareRequest)
	}{
		{"no fence", rpc.ReasonInvalidArgument, false, func(p *pb.PrepareRequest) { p.Fence = nil }},
		{"other cluster", rpc.ReasonWrongCluster, false, func(p *pb.PrepareRequest) { p.Fence.ClusterId = "c2" }},
		{"no cluster", rpc.ReasonInvalidArgument, false, func(p *pb.PrepareRequest) { p.Fence.ClusterId = "" }},
		{"older generation", rpc.ReasonWrongGeneration, false, func(p *pb.PrepareRequest) { p.Fence.Generation, p.Branch.Attempt.Generation, p.Priority = 0, 0, nil }},
		{"older term", rpc.ReasonStaleTerm, true, func(p *pb.PrepareRequest) { p.Fence.Term = 4 }},
		{"fence of another participant", rpc.ReasonWrongParticipant, false, func(p *pb.PrepareRequest) { p.Fence.Participant = "q" }},
		{"branch of another participant", rpc.ReasonWrongParticipant, false, func(p *pb.PrepareRequest) { p.Branch.Participant = "q" }},
		{"other incarnation", rpc.ReasonWrongIncarnation, false, func(p *pb.PrepareRequest) { p.Fence.Incarnation = "restored" }},
		{"below the floor", rpc.ReasonBelowFloor, true, func(p *pb.PrepareRequest) { p.Branch.Attempt.Sequence, p.Priority = 9, nil }},
		{"attempt of a later term", rpc.ReasonInvalidArgument, false, func(p *pb.PrepareRequest) { p.Branch.Attempt.Term = 6 }},
		{"no attempt", rpc.ReasonInvalidArgument, false, func(p *pb.PrepareRequest) { p.Branch.Attempt = nil }},
		{"empty id", rpc.ReasonInvalidArgument, false, func(p *pb.PrepareRequest) { p.Branch.Id = "" }},
		{"odd id", rpc.ReasonInvalidArgument, false, func(p *pb.PrepareRequest) { p.Branch.Id = "a/b" }},
		{"long id", rpc.ReasonInvalidArgument, false, func(p *pb.PrepareRequest) { p.Branch.Id = strings.Repeat("a", 49) }},
		{"short digest", rpc.ReasonInvalidArgument, false, func(p *pb.PrepareRequest) { p.Branch.Digest = p.Branch.Digest[1:] }},
		{"digest of another payload", rpc.ReasonInvalidArgument, true, func(p *pb.PrepareRequest) { p.Payload = []byte("add other") }},
		{"large payload", rpc.ReasonInvalidArgument, true, func(p *pb.PrepareRequest) { p.Payload = make([]byte, 64<<10+1) }},
		{"priority newer than the attempt", rpc.ReasonInvalidArgument, true, func(p *pb.PrepareRequest) { p.Priority.Sequence = 12 }},
	}
	for _, tt := range tests {
		subtest(t, tt.name, func(f *fixture) {
			f.open()
			f.term = 5
			f.floor = attempt(10)
			f.mustPrepare(nth(10))
			before, _ := f.c.Identity(f.Context())
			req := f.prepareRequest(nth(11))
			tt.change(req)
			f.fails(tt.want)(f.server.Prepare(f.Context(), req))
			if !tt.prepareOnly {
				f.fails(tt.want)(f.server.Commit(f.Context(), &pb.CommitRequest{Fence: req.Fence, Branch: req.Branch}))
				f.fails(tt.want)(f.server.Rollback(f.Context(), &pb.RollbackRequest{Fence: req.Fence, Branch: req.Branch}))
				decisions := []*pb.BranchDecision{{Branch: req.Branch, Outcome: pb.Outcome_ABORT}}
				f.fails(tt.want)(f.server.SettleBatch(f.Context(), &pb.SettleBatchRequest{Fence: req.Fence, Decisions: decisions}))
			}
			if after, err := f.c.Identity(f.Context()); err != nil || after != before || !f.c.entry("t11").IsZero() {
				f.Errorf("identity %+v, %v, was %+v; entry %+v", after, err, before, f.c.entry("t11"))
			}
		})
	}
}

func TestFenceRises(t *testing.T) {
	run(t, func(f *fixture) {
		f.open()
		f.mustPrepare(nth(1))
		f.term = 3
		f.mustPrepare(nth(1)) // the new leader asks again
		f.term = 2
		f.fails(rpc.ReasonStaleTerm)(f.prepare(nth(2)))
		f.mustSettle(f.commit(nth(1)))
		f.open()
		f.fails(rpc.ReasonStaleTerm)(f.prepare(nth(2)))

		// A new generation restarts the terms, and the new binding is stored.
		req := f.prepareRequest(nth(3))
		req.Fence.Generation = 2
		req.Fence.Term = 1
		if resp, err := f.server.Prepare(f.Context(), req); err != nil || resp.GetVote() != pb.Vote_VOTE_PREPARED {
			f.Fatalf("Prepare of a new generation: %v, %v", resp, err)
		}
		d, err := f.server.Describe(f.Context(), nil)
		if err != nil || d.GetGeneration() != 2 || d.GetTerm() != 1 || d.GetClusterId() != "c1" || d.GetName() != "p" || d.GetKind() != "counter" || d.GetPrepared() != 1 {
			f.Fatalf("Describe: %v, %v", d, err)
		}
		id, err := f.c.Identity(f.Context())
		if want := (resource.Binding{ClusterID: "c1", Generation: 2, Term: 1}); err != nil || id.Binding != want {
			f.Fatalf("durable binding %+v, %v; want %+v", id.Binding, err, want)
		}
	})
}

func TestConfigValidate(t *testing.T) {
	_, err := server.Open(t.Context(), server.Config{Name: "No Name"})
	if err == nil {
		t.Fatal("Open accepted an invalid configuration")
	}
	for _, field := range []string{"Name", "ResourceManager", "Cluster", "InquiryDelay", "AlertAfter", "ForgetEvery"} {
		if !strings.Contains(err.Error(), field) {
			t.Errorf("%q does not name %s", err, field)
		}
	}
}
