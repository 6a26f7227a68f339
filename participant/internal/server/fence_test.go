package server_test

import (
	"context"
	"strings"
	"testing"

	"github.com/hashicorp/go-hclog"
	"google.golang.org/grpc"
	"google.golang.org/grpc/peer"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/participant/internal/branchref"
	"github.com/concordat-tx/concordat/participant/internal/server"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/access"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/certs"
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
		{"attempt of a later generation", rpc.ReasonInvalidArgument, false, func(p *pb.PrepareRequest) { p.Branch.Attempt.Generation = 2 }},
		{"attempt without a term", rpc.ReasonInvalidArgument, false, func(p *pb.PrepareRequest) { p.Branch.Attempt.Term, p.Priority = 0, nil }},
		{"attempt without a sequence", rpc.ReasonInvalidArgument, false, func(p *pb.PrepareRequest) { p.Branch.Attempt.Sequence, p.Priority = 0, nil }},
		{"no attempt", rpc.ReasonInvalidArgument, false, func(p *pb.PrepareRequest) { p.Branch.Attempt = nil }},
		{"empty id", rpc.ReasonInvalidArgument, false, func(p *pb.PrepareRequest) { p.Branch.Id = "" }},
		{"odd id", rpc.ReasonInvalidArgument, false, func(p *pb.PrepareRequest) { p.Branch.Id = "a/b" }},
		{"long id", rpc.ReasonInvalidArgument, false, func(p *pb.PrepareRequest) { p.Branch.Id = strings.Repeat("a", 49) }},
		{"short digest", rpc.ReasonInvalidArgument, false, func(p *pb.PrepareRequest) { p.Branch.Digest = p.Branch.Digest[1:] }},
		{"digest of another payload", rpc.ReasonInvalidArgument, true, func(p *pb.PrepareRequest) { p.Payload = []byte("add other") }},
		{"large payload", rpc.ReasonInvalidArgument, true, func(p *pb.PrepareRequest) {
			p.Payload = make([]byte, 64<<10+1)
			p.Branch = branchref.ToProto(work("t11", 11, string(p.Payload)).Ref, "p")
		}},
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

// fenced adapts a method of the Server to the table of TestEveryMethodChecksItsFence.
func fenced[Request proto.Message, Response any](method func(context.Context, Request) (Response, error), req Request) func(*pb.Fence) error {
	return func(f *pb.Fence) error {
		m := req.ProtoReflect()
		m.Set(m.Descriptor().Fields().ByName("fence"), protoreflect.ValueOfMessage(f.ProtoReflect()))
		_, err := method(context.Background(), req)
		return err
	}
}

// A rejected fence has no effect: it does not even name an instance or a watermark.
func TestEveryMethodChecksItsFence(t *testing.T) {
	runFailover(t, func(d *failover) {
		d.mustPrepare(nth(1))
		application := d.add(branchOf("a", 1))
		branch := branchref.ToProto(nth(1).Ref, "p")
		s := d.server
		methods := map[protoreflect.Name]func(*pb.Fence) error{
			"Prepare":            fenced(s.Prepare, d.prepareRequest(nth(2))),
			"Commit":             fenced(s.Commit, &pb.CommitRequest{Branch: branch}),
			"Rollback":           fenced(s.Rollback, &pb.RollbackRequest{Branch: branch}),
			"SettleBatch":        fenced(s.SettleBatch, &pb.SettleBatchRequest{}),
			"SettleApplications": fenced(s.SettleApplications, &pb.SettleApplicationsRequest{Decisions: []*pb.ApplicationDecision{presume(application)}}),
			"ListMarkers":        fenced(s.ListMarkers, &pb.ListMarkersRequest{Id: "a"}),
			"CheckCommits":       fenced(s.CheckCommits, &pb.CheckCommitsRequest{}),
			"Admit":              fenced(s.Admit, &pb.AdmitRequest{}),
			"Stamp":              fenced(s.Stamp, &pb.StampRequest{Step: pb.StampRequest_WRITE, Stamp: "A"}),
		}
		service := new(pb.Fence).ProtoReflect().Descriptor().ParentFile().Services().ByName("Participant").Methods()
		for i := range service.Len() {
			m := service.Get(i)
			hasFence := m.Input().Fields().ByName("fence") != nil && m.Name() != "Describe" // see Server.Describe
			if hasFence && methods[m.Name()] == nil {
				t.Errorf("%s is missing from the table", m.Name())
			}
		}

		d.enter(2)
		d.wantCalls("Use data/2")
		for name, tc := range map[string]struct {
			want   rpc.ErrorReason
			change func(*pb.Fence)
		}{
			"other cluster":     {rpc.ReasonWrongCluster, func(f *pb.Fence) { f.ClusterId = "c2" }},
			"long cluster id":   {rpc.ReasonInvalidArgument, func(f *pb.Fence) { f.ClusterId = strings.Repeat("c", 65) }},
			"other incarnation": {rpc.ReasonWrongIncarnation, func(f *pb.Fence) { f.Incarnation = "former" }},
			"other participant": {rpc.ReasonWrongParticipant, func(f *pb.Fence) { f.Participant = "q" }},
			"no term":           {rpc.ReasonInvalidArgument, func(f *pb.Fence) { f.Term = 0 }},
			"large epoch":       {rpc.ReasonInvalidArgument, func(f *pb.Fence) { f.Epoch = fsm.MaxEpoch + 1 }},
			"long instance":     {rpc.ReasonInvalidArgument, func(f *pb.Fence) { f.Instance = strings.Repeat("i", fsm.MaxInstanceBytes+1) }},
			"later floor":       {rpc.ReasonInvalidArgument, func(f *pb.Fence) { f.Floor = rpc.AttemptProto(rpc.Attempt{Generation: 1, Term: 2, Sequence: 1}) }},
			"older epoch":       {rpc.ReasonNotReady, func(f *pb.Fence) { f.Instance, f.Epoch, f.Watermark = "data/1", 1, 0 }},
		} {
			for method, call := range methods {
				f := d.fence()
				f.Instance, f.Epoch, f.Watermark = "data/3", 3, 99
				tc.change(f)
				if err := call(f); rpc.ReasonOf(err) != tc.want {
					t.Errorf("%s, %s: %v, want %s", method, name, err, tc.want)
				}
			}
		}

		older := d.fence()
		older.Generation, older.Instance, older.Epoch = 0, "data/3", 3
		withoutInstance, withoutEpoch := d.fence(), d.fence()
		withoutInstance.Instance = ""
		withoutEpoch.Epoch = 0
		for _, method := range []protoreflect.Name{"ListMarkers", "CheckCommits", "Admit", "Stamp"} {
			d.fails(rpc.ReasonWrongGeneration)(method, methods[method](older))
			d.fails(rpc.ReasonInvalidArgument)(method, methods[method](withoutInstance))
			d.fails(rpc.ReasonInvalidArgument)(method, methods[method](withoutEpoch))
		}

		d.wantCalls()
		want(d.fixture, "the required watermark", d.required.Load(), 0)
		d.wantKey(1, 0, true)
		d.wantKey(2, 0, false)
		d.wantPrepared("after the requests", application)
	})
}

// Only a leader's probe may redirect an agent, put it on standby, or read the problems of its database.
func TestOnlyANodeProbes(t *testing.T) {
	guard := access.NewGuard(auth.Node.Named("n1"), certs.For(auth.Node.Named("n1")), hclog.NewNullLogger())
	req := &pb.DescribeRequest{Nodes: map[string]string{"n1": "host:1"}}
	for _, caller := range []auth.Identity{auth.Node.Named("n1"), auth.Viewer.Named("v"), auth.Admin} {
		ctx := peer.NewContext(t.Context(), &peer.Peer{AuthInfo: auth.Info{Peer: certs.For(caller).Self()}})
		info := &grpc.UnaryServerInfo{FullMethod: pb.Participant_Describe_FullMethodName}
		isProbe, err := guard.Unary(ctx, req, info, func(ctx context.Context, _ any) (any, error) { return server.IsProbe(ctx, req), nil })
		if err != nil || isProbe != (caller.Role == auth.Node) {
			t.Errorf("%s: %v, %v", caller, isProbe, err)
		}
	}
}

// A stored fence never decreases, so a false one would lock the real cluster out. The agent's own node is in term 1
// of generation 1 of the cluster "example".
func TestImplausibleFenceNeedsConfirmation(t *testing.T) {
	nodes, stop := certs.FakeLeader()
	defer stop()
	self := auth.Participant.Named("p")
	cluster, err := client.New(nodes, rpc.WithCredentials(certs.For(self)))
	f := &fixture{T: t, cfg: server.DefaultConfig()}
	f.must(err)
	defer cluster.Close()

	f.cfg.Name = "p"
	f.cfg.ResourceManager = &counter{disk: newDisk()}
	f.cfg.Cluster = cluster
	f.cfg.Guard = access.NewGuard(self, certs.For(self), hclog.NewNullLogger())
	f.cfg.Guard.Leader = cluster
	f.open()
	for _, step := range []struct {
		cluster    string
		generation uint32
		term       uint64
		want       rpc.ErrorReason
	}{
		{"other", 0, 1, rpc.ReasonNotReady},
		{"other", 1, 1, rpc.ReasonNotReady},
		{"example", 2, 1, rpc.ReasonNotReady},
		{"example", 1, 2, rpc.ReasonNotReady},
		{"example", 1, 1, ""},
		{"example", 2, 1, rpc.ReasonNotReady},
		{"example", 1, 102, rpc.ReasonNotReady},
		{"example", 1, 101, ""}, // as after some elections
	} {
		fence := &pb.Fence{Participant: "p", ClusterId: step.cluster, Generation: step.generation, Term: step.term}
		f.fails(step.want)(f.server.SettleBatch(t.Context(), &pb.SettleBatchRequest{Fence: fence}))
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

// Without its identity, a Server would accept any cluster. Without its branches, it would never ask about them.
func TestOpenNeedsTheIdentityAndTheBranches(t *testing.T) {
	for cause, breakIt := range map[string]func(f *fixture){
		"read the identity": func(f *fixture) { f.c.kill() },
		"no incarnation":    func(f *fixture) { f.c.disk.identity.Incarnation = "" },
		"prepared branches": func(f *fixture) {
			f.rm.held = func(context.Context) ([]resource.PreparedBranch, error) { return nil, errBusy }
		},
	} {
		subtest(t, cause, func(f *fixture) {
			breakIt(f)
			if _, err := server.Open(f.Context(), f.cfg); err == nil || !strings.Contains(err.Error(), cause) {
				f.Errorf("got %v", err)
			}
		})
	}
}

// P14. A leader detects by this floor that its nodes were restored from older copies.
func TestStoredFloorSurvivesARestart(t *testing.T) {
	run(t, func(f *fixture) {
		f.open()
		f.mustPrepare(nth(1))
		f.floor = attempt(10)
		f.mustPrepare(nth(10))

		f.rm.forget = func(context.Context, rpc.Attempt, []resource.Ref) error { return errBusy }
		if f.server.StoreFloor(f.Context()) == nil {
			f.Error("a failed write has stored the floor")
		}
		f.rm.forget = f.c.Forget
		f.must(f.server.StoreFloor(f.Context()))

		f.open()
		f.floor = rpc.Attempt{}
		f.fails(rpc.ReasonBelowFloor)(f.prepare(nth(9)))

		// A new term is stored with its floor.
		f.term = 2
		f.floor = attempt(20)
		f.mustPrepare(nth(20))
		f.open()
		f.floor = rpc.Attempt{}
		f.fails(rpc.ReasonBelowFloor)(f.prepare(nth(19)))
	})
}
