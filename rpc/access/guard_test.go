package access

import (
	"context"
	"net"
	"net/http/httptest"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/go-hclog"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/protobuf/proto"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/pb"
)

const (
	allowed         rpc.ErrorReason = ""
	denied                          = rpc.ReasonPermissionDenied
	unauthenticated                 = rpc.ReasonUnauthenticated
)

// fixture is a Guard and its leader. It has no connections that could be closed, so only the checks per call apply.
type fixture struct {
	*testing.T
	ca      *auth.CA
	guard   *Guard
	mu      sync.Mutex  // guards policy while Follow runs
	policy  *fsm.Policy // at the leader
	down    error       // returned by the leader
	records []*pb.AuditRecord
}

func newFixture(t *testing.T, self string) *fixture {
	ca, err := auth.NewCA()
	if err != nil {
		t.Fatal(err)
	}
	f := &fixture{T: t, ca: ca, policy: &fsm.Policy{}}
	own := f.issue(self)
	f.guard = NewGuard(own.Self().Identity, own, hclog.NewNullLogger())
	f.guard.Leader = f
	f.change(func(p *fsm.Policy) {
		p.Grants["client/shop"] = &fsm.Grant{Identity: "client/shop", Participants: []string{"a"}, Read: []string{"b"}, IDPrefix: "shop-"}
	})
	return f
}

func (f *fixture) GetPolicy(context.Context, *pb.GetPolicyRequest) (*pb.Policy, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	p := PolicyProto(f.policy)
	p.Members = []string{"n1", "n2"}
	return p, f.down
}

func (f *fixture) RecordAudit(_ context.Context, r *pb.AuditRecord) (*pb.RecordAuditResponse, error) {
	f.records = append(f.records, proto.CloneOf(r))
	return nil, f.down
}

// change changes the policy at the leader only, and returns it.
func (f *fixture) change(change func(*fsm.Policy)) *fsm.Policy {
	f.policy = f.policy.Clone()
	f.policy.Version++
	change(f.policy)
	return f.policy
}

func (f *fixture) issue(identity string) *auth.Credentials {
	id, _ := auth.ParseIdentity(identity)
	c, err := f.ca.Issue(auth.Request{Identity: id, Validity: time.Hour})
	if err != nil {
		f.Fatal(err)
	}
	return c
}

// from returns the context of a call with a new certificate and the metadata pairs.
func (f *fixture) from(identity string, pairs ...string) context.Context {
	ctx := peer.NewContext(f.Context(), &peer.Peer{Addr: &net.TCPAddr{}, AuthInfo: auth.Info{Peer: f.issue(identity).Self()}})
	return metadata.NewIncomingContext(ctx, metadata.Pairs(pairs...))
}

// call checks the result of a unary call, and that the handler runs only if the call is allowed.
func (f *fixture) call(ctx context.Context, method string, req any, want rpc.ErrorReason) {
	f.Helper()
	ran := false
	_, err := f.guard.Unary(ctx, req, &grpc.UnaryServerInfo{FullMethod: "/concordat.v1." + method}, func(context.Context, any) (any, error) {
		ran = true
		return nil, nil
	})
	if rpc.ReasonOf(err) != want || ran != (want == allowed) {
		f.Errorf("%s %v: got %v and ran=%v, want %q", method, req, err, ran, want)
	}
}

// Each denied request differs from an allowed one in one field.
func TestConditions(t *testing.T) {
	f := newFixture(t, "node/n1")
	shop, a, n2 := f.from("client/shop"), f.from("participant/a"), f.from("node/n2")
	own := proto.String("shop-1")
	other := proto.String("bank-1")
	endpoints := []string{"h:1"}
	branches := []*pb.Branch{{Participant: "a"}, {Participant: "b"}}
	receipts := []string{"a=BRANCH", "b=BRANCH"}
	check := func(ctx context.Context, method string, good any, bad ...any) {
		t.Helper()
		f.call(ctx, method, good, allowed)
		for _, req := range bad {
			f.call(ctx, method, req, denied)
		}
	}
	check(shop, "Coordinator/Submit", &pb.SubmitRequest{Branches: branches[:1]}, &pb.SubmitRequest{Branches: branches}, &pb.SubmitRequest{Id: other, Branches: branches[:1]})
	check(shop, "Coordinator/Submit", &pb.SubmitRequest{Id: own, Receipts: receipts[:1]}, &pb.SubmitRequest{Id: own, Receipts: receipts})
	check(shop, "Coordinator/Submit", &pb.SubmitRequest{Id: own, OwnReceipts: receipts[:1]}, &pb.SubmitRequest{Id: own, OwnReceipts: receipts})
	check(shop, "Coordinator/Release", &pb.ReleaseRequest{Id: *own, Receipts: receipts}, &pb.ReleaseRequest{Id: *other})
	check(shop, "Coordinator/Check", &pb.CheckRequest{Id: *own}, &pb.CheckRequest{Id: *other})
	check(shop, "Coordinator/Report", &pb.ReportRequest{Id: *own}, &pb.ReportRequest{Id: *other})
	check(shop, "Coordinator/Abort", &pb.AbortRequest{Id: *own}, &pb.AbortRequest{Id: *other})
	check(shop, "KV/Read", &pb.ReadRequest{Participant: "b"}, &pb.ReadRequest{Participant: "a"}, &pb.ReadRequest{})
	check(a, "Coordinator/Outcomes", &pb.OutcomesRequest{Participant: "a"}, &pb.OutcomesRequest{Participant: "b"})
	check(a, "Coordinator/ApplicationOutcomes", &pb.ApplicationOutcomesRequest{Participant: "a"}, &pb.ApplicationOutcomesRequest{Participant: "b"})
	check(a, "Coordinator/ReportWaits", &pb.ReportWaitsRequest{Participant: "a"}, &pb.ReportWaitsRequest{Participant: "b"})
	check(a, "Cluster/AddParticipant", &pb.AddParticipantRequest{Name: "a"}, &pb.AddParticipantRequest{Name: "b"}, &pb.AddParticipantRequest{Name: "a", AcceptIncarnation: true})
	check(a, "Cluster/RemoveParticipant", &pb.RemoveParticipantRequest{Name: "a", Endpoints: endpoints}, &pb.RemoveParticipantRequest{Name: "a"},
		&pb.RemoveParticipantRequest{Name: "b", Endpoints: endpoints}, &pb.RemoveParticipantRequest{Name: "a", Endpoints: endpoints, GiveUp: true})
	check(n2, "Access/RecordAudit", &pb.AuditRecord{Recorder: "node/n2"}, &pb.AuditRecord{Recorder: "node/n1"})
	check(n2, "Cluster/Announce", &pb.AnnounceRequest{Node: &pb.NodeInfo{Id: "n2"}}, &pb.AnnounceRequest{Node: &pb.NodeInfo{Id: "n3"}})
	f.call(f.from("node/n9", callerKey, "node/n2 certificate:1 99999999999999"), "Cluster/Announce", &pb.AnnounceRequest{Node: &pb.NodeInfo{Id: "n2"}}, denied)
	f.call(f.from("operator/ann"), "Cluster/WithoutARow", nil, denied)

	// A participant uses its own name, not the one in the request.
	f = newFixture(t, "participant/a")
	f.call(f.from("client/shop"), "KV/Read", &pb.ReadRequest{Participant: "b"}, denied)
	f.call(f.from("participant/b"), "Participant/Commit", &pb.CommitRequest{Fence: &pb.Fence{Participant: "b"}}, denied)
}

func TestOnlyANodeMayNameTheCaller(t *testing.T) {
	const ann = "operator/ann certificate:1f 99999999999999"
	f := newFixture(t, "node/n1")
	for _, forger := range []string{"client/shop", "viewer/v", "participant/a"} {
		f.call(f.from(forger, callerKey, ann), "Coordinator/Retry", nil, denied)
	}
	f.call(peer.NewContext(f.from("node/n2", callerKey, ann), &peer.Peer{Addr: &net.TCPAddr{}}), "Coordinator/Retry", nil, unauthenticated)
	f.call(f.from("node/n2"), "Coordinator/Retry", nil, denied)
	f.call(f.from("node/n2", callerKey, ann), "Coordinator/Retry", nil, allowed)
	f.call(f.from("operator/eve", callerKey, ann), "Coordinator/Retry", nil, allowed)
	if len(f.records) != 2 || f.records[0].GetCaller() != "operator/eve" {
		t.Errorf("records %v, want only those of eve's call", f.records)
	}
	for _, revoked := range []string{"operator/ann", "1f"} {
		f.guard.SetPolicy(f.change(func(p *fsm.Policy) { p.Revoked = []string{revoked} }))
		f.call(f.from("node/n2", callerKey, ann), "Coordinator/Retry", nil, unauthenticated)
	}
}

func TestRevokedNodeLosesItsRightsWithItsMembership(t *testing.T) {
	f := newFixture(t, "node/n1")
	member := false
	f.guard.IsMember = func(node string) bool { return node == "n1" || member }
	join := &pb.AddMemberRequest{Node: "n2"}
	forwarded := f.from("node/n1", callerKey, "node/n2 certificate:1f 99999999999999") // as by the HTTP gateway
	f.call(f.from("node/n2"), "Membership/AddMember", join, allowed)
	f.call(forwarded, "Membership/RemoveMember", &pb.RemoveMemberRequest{}, rpc.ReasonNotReady)

	member = true
	f.guard.SetPolicy(f.change(func(p *fsm.Policy) { p.Revoked = []string{"node/n2"} }))
	f.call(f.from("node/n2"), "Access/GetPolicy", nil, allowed)

	member = false
	for _, ctx := range []context.Context{f.from("node/n2"), forwarded} {
		f.call(ctx, "Access/GetPolicy", nil, rpc.ReasonNotReady)
		f.call(ctx, "Cluster/Status", nil, denied)
		f.call(ctx, "Membership/AddMember", join, denied)
	}
}

type fakeStream struct {
	grpc.ServerStream
	ctx context.Context
}

func (s fakeStream) Context() context.Context { return s.ctx }
func (fakeStream) SendMsg(any) error          { return nil }
func (fakeStream) RecvMsg(any) error          { return nil }

func TestEveryCallAndMessageIsChecked(t *testing.T) {
	for name, test := range map[string]struct {
		change       func(*fsm.Policy)
		call, stream rpc.ErrorReason
	}{
		"expired":      {func(*fsm.Policy) { <-time.After(2 * time.Hour) }, unauthenticated, unauthenticated},
		"revoked":      {func(p *fsm.Policy) { p.Revoked = []string{"operator/ann"} }, unauthenticated, unauthenticated},
		"now a viewer": {func(p *fsm.Policy) { p.Grants["operator/ann"] = &fsm.Grant{Role: "viewer"} }, denied, allowed},
		"now a client": {func(p *fsm.Policy) { p.Grants["operator/ann"] = &fsm.Grant{Role: "client", IDPrefix: "a"} }, denied, rpc.ReasonNotReady},
	} {
		synctest.Test(t, func(t *testing.T) {
			f := newFixture(t, "node/n1")
			ctx := f.from("operator/ann")
			info := &grpc.StreamServerInfo{FullMethod: pb.Coordinator_Watch_FullMethodName}
			f.call(ctx, "Coordinator/Retry", nil, allowed)
			var got []rpc.ErrorReason
			err := f.guard.Stream(nil, fakeStream{ctx: ctx}, info, func(_ any, s grpc.ServerStream) error {
				before := s.SendMsg(nil)
				f.guard.SetPolicy(f.change(test.change))
				got = []rpc.ErrorReason{rpc.ReasonOf(s.SendMsg(nil)), rpc.ReasonOf(s.RecvMsg(nil))}
				return before
			})
			if err != nil || !slices.Equal(got, []rpc.ErrorReason{test.stream, test.stream}) {
				t.Errorf("%s: %v before the change, %q after it", name, err, got)
			}
			f.call(ctx, "Coordinator/Retry", nil, test.call)
		})
	}
}

func TestTokens(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, "node/n1")
		token, secret := NewToken("viewer/v", "operator/ann", time.Now().Add(time.Minute))
		f.change(func(p *fsm.Policy) { p.Tokens[token.ID] = token })
		check := func(header string, want rpc.ErrorReason) {
			t.Helper()
			req := httptest.NewRequest("GET", "/metrics", nil)
			req.Header.Set("Authorization", header)
			if _, err := f.guard.AdmitHTTP(req, "/metrics"); rpc.ReasonOf(err) != want {
				t.Errorf("%q: %v, want %q", header, err, want)
			}
		}
		f.down = rpc.Errorf(rpc.ReasonNoLeader, "election")
		check("Bearer "+secret, rpc.ReasonNotReady) // this node cannot know that the token is invalid
		f.down = nil
		check("Bearer "+secret, allowed) // although the change has not been applied here
		for _, header := range []string{"", secret, "Basic " + secret, "Bearer " + secret + "A", "Bearer cct_" + token.ID, "Bearer cct_" + token.ID + "_" + token.Hash} {
			check(header, unauthenticated)
		}
		<-time.After(2 * time.Minute)
		check("Bearer "+secret, unauthenticated)
	})
}

func TestParticipantNeedsAPolicy(t *testing.T) {
	f := newFixture(t, "participant/a")
	f.change(func(p *fsm.Policy) { p.Revoked = []string{"node/n3"} })
	f.down = rpc.Errorf(rpc.ReasonNoLeader, "election")
	f.call(f.from("node/n3"), "Participant/Commit", nil, rpc.ReasonNotReady)
	f.call(f.from("node/n1"), "Participant/Describe", nil, allowed)
	f.down = nil
	f.call(f.from("node/n3"), "Participant/Commit", nil, rpc.ReasonNotReady)
	f.down = rpc.Errorf(rpc.ReasonNoLeader, "election")
	f.call(f.from("node/n1"), "Participant/Commit", nil, allowed)
}

func TestNoActionWithoutARecord(t *testing.T) {
	f := newFixture(t, "node/n1")
	f.down = rpc.Errorf(rpc.ReasonOutcomeUnknown, "the leader was lost")
	for _, r := range table {
		if r.Audited && !r.CreatesLog && r.Operator != nil {
			f.call(f.from("operator/ann"), strings.TrimPrefix(r.Method, "/concordat.v1."), nil, rpc.ReasonNotReady)
		}
	}
	f.down = nil
	f.records = nil
	f.call(f.from("operator/ann", reasonKey, strings.Repeat("x", 513)), "Coordinator/Retry", nil, rpc.ReasonInvalidArgument)
	f.call(f.from("operator/ann"), "Membership/RemoveMember", &pb.RemoveMemberRequest{Force: true}, rpc.ReasonInvalidArgument)
	token, secret := NewToken("viewer/v", "operator/ann", time.Time{})
	f.call(f.from("operator/ann", reasonKey, "leaked "+secret), "Access/RevokeToken", &pb.RevokeTokenRequest{Id: secret}, allowed)
	redacted := "cct_" + token.ID + "_REDACTED"
	if r := f.records; len(r) != 2 || r[0].GetResult() != "" || r[1].GetResult() != "OK" || r[0].GetReason() != "leaked "+redacted || r[0].GetRequest() != `{"id":"`+redacted+`"}` {
		t.Errorf("records %v", r)
	}
}

func TestWaitingActionHasOneRecord(t *testing.T) {
	for _, test := range []struct {
		wish             []string
		notReady         int
		want             rpc.ErrorReason
		isFinal, retries bool
	}{
		{[]string{rpc.RetryKey, rpc.RetryUntilDeadline}, 5, allowed, false, true},
		{[]string{rpc.RetryKey, rpc.RetryUntilDeadline}, 1e9, rpc.ReasonNotReady, true, true},
		{[]string{rpc.RetryKey, rpc.RetryNever, rpc.RetryKey, rpc.RetryUntilDeadline}, 5, rpc.ReasonNotReady, true, false},
		{nil, 5, rpc.ReasonNotReady, false, false},
	} {
		synctest.Test(t, func(t *testing.T) {
			f := newFixture(t, "node/n1")
			ctx, cancel := context.WithTimeout(f.from("operator/ann", test.wish...), 30*time.Second)
			defer cancel()
			tries := 0
			info := &grpc.UnaryServerInfo{FullMethod: pb.Coordinator_Retry_FullMethodName}
			_, err := f.guard.Unary(ctx, &pb.RetryRequest{}, info, func(context.Context, any) (any, error) {
				if tries++; tries <= test.notReady {
					return nil, rpc.Errorf(rpc.ReasonNotReady, "wait")
				}
				return nil, nil
			})

			isFinal := err != nil && !rpc.FromError(err).Retryable()
			if rpc.ReasonOf(err) != test.want || isFinal != test.isFinal || tries > 1 != test.retries || ctx.Err() != nil || len(f.records) != 2 {
				t.Errorf("%v: %v after %d tries, with the entries %v", test, err, tries, f.records)
			}
		})
	}
}
