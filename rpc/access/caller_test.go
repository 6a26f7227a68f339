package access

import (
	"context"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/test/bufconn"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// agentKey is the metadata key that rpc.AgentOf reads.
const agentKey = "concordat-agent"

// grant gives the Guard a policy with these grants.
func (f *fixture) grant(grants ...fsm.Grant) {
	f.guard.SetPolicy(f.change(func(p *fsm.Policy) {
		for _, g := range grants {
			p.Grants[g.Identity] = &g
		}
	}))
}

func (f *fixture) revoke(revoked string) {
	f.guard.SetPolicy(f.change(func(p *fsm.Policy) { p.Revoked = []string{revoked} }))
}

// handlerContext returns the context that the handler of a call gets.
func (f *fixture) handlerContext(call context.Context) (handler context.Context) {
	f.Helper()
	info := &grpc.UnaryServerInfo{FullMethod: pb.Cluster_Status_FullMethodName}
	_, err := f.guard.Unary(call, nil, info, func(ctx context.Context, _ any) (any, error) {
		handler = ctx
		return nil, nil
	})
	if err != nil {
		f.Fatal(err)
	}
	return handler
}

// received returns the context in which the Guard receives a call that a node has sent with the context sent.
func (f *fixture) received(node string, sent context.Context) context.Context {
	outgoing, _ := metadata.FromOutgoingContext(sent)
	return metadata.NewIncomingContext(f.from(node), outgoing)
}

// Handlers filter their responses by these methods.
func TestWhatHandlersMayShow(t *testing.T) {
	f := newFixture(t, "node/n1")
	f.grant(
		fsm.Grant{Identity: "client/all", Participants: []string{AllParticipants}, AllIDs: true},
		fsm.Grant{Identity: "client/no-ids", Participants: []string{"a"}},
		fsm.Grant{Identity: "backup/job", Pause: []string{"a"}, AllIDs: true},
		fsm.Grant{Identity: "operator/demoted", Role: "client", IDPrefix: "shop-"},
	)
	for identity, want := range map[string]string{
		"operator/ann":     "operate list shop-1 bank-1 a b c pause-a pause-b",
		"operator/demoted": "shop-1",
		"viewer/v":         "list shop-1 bank-1 a b c",
		"backup/job":       "shop-1 bank-1 a b c pause-a",
		"participant/a":    "shop-1 bank-1 a",
		"client/all":       "list shop-1 bank-1 a b c",
		"client/shop":      "shop-1 a b",
		"client/no-ids":    "a",
		"client/unknown":   "",
	} {
		c := CallerOf(f.handlerContext(f.from(identity)))
		var got []string
		add := func(what string, holds bool) {
			if holds {
				got = append(got, what)
			}
		}

		add("operate", c.MayOperate())
		add("list", c.SeesAllTransactions())
		for _, id := range []string{"shop-1", "bank-1"} {
			add(id, c.SeesID(id))
		}
		for _, participant := range []string{"a", "b", "c"} {
			add(participant, c.SeesParticipant(participant))
		}
		for _, participant := range []string{"a", "b"} {
			add("pause-"+participant, c.MayPause(participant))
		}
		if strings.Join(got, " ") != want {
			t.Errorf("%s: %q, want %q", identity, got, want)
		}
	}
}

func TestRoleAloneIsNotEnough(t *testing.T) {
	f := newFixture(t, "node/n1")
	f.grant(fsm.Grant{Identity: "backup/job", Pause: []string{"a"}}, fsm.Grant{Identity: "backup/idle"})
	for _, tc := range []struct {
		identity, method string
		req              any
		want             rpc.ErrorReason
	}{
		{"client/unknown", "Coordinator/List", nil, denied},
		{"client/unknown", "Coordinator/Submit", &pb.SubmitRequest{}, denied},
		{"client/shop", "Coordinator/Get", nil, denied}, // the condition needs a request
		{"client/shop", "Cluster/Pause", nil, denied},
		{"backup/unknown", "Cluster/Pause", nil, denied},
		{"backup/idle", "Cluster/Pause", nil, denied},
		{"backup/job", "Cluster/Pause", nil, allowed},
		{"node/n9", "Membership/AddMember", &pb.AddMemberRequest{Node: "n9"}, allowed},
		{"node/n9", "Membership/AddMember", &pb.AddMemberRequest{Node: "n2"}, denied},
	} {
		f.call(f.from(tc.identity), tc.method, tc.req, tc.want)
	}
}

// The receiver of a forwarded call checks the original credential again, with its own policy and clock.
func TestForwardedCaller(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, "node/n1")
		f.guard.IsMember = func(node string) bool { return node == "n2" }
		token, secret := NewToken("viewer/v", "operator/ann", time.Now().Add(time.Minute))
		f.change(func(p *fsm.Policy) { p.Tokens[token.ID] = token })
		handler, err := f.guard.AdmitHTTP(bearer("/metrics", secret), "/metrics")
		if err != nil {
			t.Fatal(err)
		}
		byToken := f.received("node/n2", Forward(handler))
		f.call(byToken, "Cluster/StateHash", nil, allowed)
		f.call(byToken, "Access/GetPolicy", nil, denied) // a right of the node

		f.call(f.received("node/n9", Forward(handler)), "Cluster/StateHash", nil, rpc.ReasonNotReady)
		f.call(f.received("node/n2", Forward(Forward(handler))), "Cluster/StateHash", nil, unauthenticated)
		for _, malformed := range []string{"operator/ann", "operator/ann certificate:1 soon", "root/ann certificate:1 99999999999999", "/ certificate:1 99999999999999"} {
			f.call(f.from("node/n2", callerKey, malformed), "Cluster/Status", nil, unauthenticated)
		}

		f.guard.SetPolicy(f.change(func(p *fsm.Policy) { delete(p.Tokens, token.ID) }))
		f.call(byToken, "Cluster/StateHash", nil, unauthenticated)

		byCertificate := Forward(f.handlerContext(f.from("viewer/v")))
		f.call(f.received("node/n2", byCertificate), "Cluster/StateHash", nil, allowed)
		<-time.After(2 * time.Hour)
		f.call(f.received("node/n2", byCertificate), "Cluster/StateHash", nil, unauthenticated)
	})
}

func TestNodeWithARevokedCertificateNamesNoCaller(t *testing.T) {
	f := newFixture(t, "node/n1")
	ctx := f.from("node/n2", callerKey, "operator/ann certificate:1f 99999999999999")
	node, _ := auth.PeerOf(ctx)
	f.revoke(node.Serial())
	f.call(ctx, "Coordinator/Retry", nil, unauthenticated)
}

// The HTTP gateway has no rights of its own, and its calls are audited like any other.
func TestGatewayMustNameItsCaller(t *testing.T) {
	f := newFixture(t, "node/n1")
	gateway := auth.WithInMemoryPeer(t.Context())
	f.call(gateway, "Cluster/Status", nil, unauthenticated)

	named := metadata.NewIncomingContext(gateway, metadata.Pairs(callerKey, "operator/ann certificate:1f 99999999999999"))
	f.call(named, "Coordinator/Retry", nil, allowed)
	if len(f.records) == 0 {
		t.Error("the call was not audited")
	}
}

func TestAgentInsideANode(t *testing.T) {
	f := newFixture(t, "node/n1")

	// It has the rights of its participant, and none of the node's.
	var own context.Context
	_ = f.guard.AsParticipant("a")(t.Context(), "", nil, nil, nil, func(ctx context.Context, _ string, _, _ any, _ *grpc.ClientConn, _ ...grpc.CallOption) error {
		own = f.received("node/n1", ctx)
		return nil
	})
	f.call(own, "Coordinator/Outcomes", &pb.OutcomesRequest{Participant: "a"}, allowed)
	f.call(own, "Coordinator/Outcomes", &pb.OutcomesRequest{Participant: "b"}, denied)
	f.call(own, "Participant/Commit", nil, denied)

	// A call is judged by the agent that serves it, whatever the request names.
	f.call(f.from("client/shop", agentKey, "b"), "KV/Read", &pb.ReadRequest{Participant: "b"}, allowed)
	f.call(f.from("client/shop", agentKey, "a"), "KV/Read", &pb.ReadRequest{Participant: "b"}, denied)

	f.revoke("participant/a")
	f.call(own, "Coordinator/Outcomes", &pb.OutcomesRequest{Participant: "a"}, unauthenticated)
	f.call(f.from("node/n2", agentKey, "a"), "Participant/Commit", nil, unauthenticated)
	f.call(f.from("node/n2", agentKey, "b"), "Participant/Commit", nil, allowed)
}

func TestDeniedStreamDoesNotStart(t *testing.T) {
	f := newFixture(t, "node/n1")
	info := &grpc.StreamServerInfo{FullMethod: pb.Backups_Create_FullMethodName}
	started := false
	err := f.guard.Stream(nil, fakeStream{ctx: f.from("viewer/v")}, info, func(any, grpc.ServerStream) error {
		started = true
		return nil
	})
	if started || rpc.ReasonOf(err) != denied {
		t.Errorf("started: %t, %v", started, err)
	}
}

func bearer(path, secret string) *http.Request {
	req := httptest.NewRequest("GET", path, nil)
	req.Header.Set("Authorization", "Bearer "+secret)
	return req
}

func TestPages(t *testing.T) {
	f := newFixture(t, "node/n1")
	token, secret := NewToken("viewer/v", "operator/ann", time.Now().Add(time.Hour))
	f.change(func(p *fsm.Policy) { p.Tokens[token.ID] = token })
	want := func(req *http.Request, status int) {
		t.Helper()
		served := false
		w := httptest.NewRecorder()
		f.guard.Pages(http.HandlerFunc(func(http.ResponseWriter, *http.Request) { served = true })).ServeHTTP(w, req)
		if w.Code != status || served != (status == http.StatusOK) {
			t.Errorf("%s: status %d, want %d; served: %t", req.URL, w.Code, status, served)
		}
	}

	f.down = rpc.Errorf(rpc.ReasonNoLeader, "election")
	want(bearer("/metrics", secret), http.StatusServiceUnavailable)
	f.down = nil
	want(bearer("/metrics", secret), http.StatusOK)
	want(bearer("/debug/pprof/heap", secret), http.StatusForbidden)
	want(bearer("/unlisted", secret), http.StatusForbidden)
	want(httptest.NewRequest("GET", "/metrics", nil), http.StatusUnauthorized)
	want(httptest.NewRequest("GET", "/healthz", nil), http.StatusOK)

	// Neither a token nor a session outlasts the revocation of its identity.
	admitSession := func() error {
		_, err := f.guard.AdmitSession(httptest.NewRequest("GET", ConsoleAPI, nil), NewSession(secret, "key", time.Now().Add(time.Hour)), "key")
		return err
	}
	before := admitSession()
	f.revoke("viewer/v")
	want(bearer("/metrics", secret), http.StatusUnauthorized)
	if after := admitSession(); before != nil || rpc.ReasonOf(after) != unauthenticated {
		t.Errorf("the session gets %v, and after the revocation %v", before, after)
	}
}

// Policies arrive from the node's replica and from the leader, in any order.
func TestOlderPolicyDoesNotUndoARevocation(t *testing.T) {
	f := newFixture(t, "node/n1")
	older := f.policy
	f.revoke("operator/ann")
	f.guard.SetPolicy(older)
	f.call(f.from("operator/ann"), "Cluster/Status", nil, unauthenticated)
}

func TestParticipantFollowsThePolicy(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, "participant/a")
		f.policy.Version = 10
		go f.guard.Follow(t.Context())
		synctest.Wait()

		// The version goes down when the cluster is restored.
		for _, policy := range []fsm.Policy{{Version: 11, Revoked: []string{"viewer/v"}}, {Version: 2, Revoked: []string{"viewer/w"}}} {
			ctx := f.from(policy.Revoked[0])
			f.call(ctx, "Participant/Describe", nil, allowed)
			f.mu.Lock()
			f.policy = &policy
			f.mu.Unlock()
			<-time.After(followInterval * 3 / 2)
			synctest.Wait()
			f.call(ctx, "Participant/Describe", nil, unauthenticated)
		}
	})
}

// A revocation also ends the connections that no call would check again, and refuses new ones.
func TestRevocationEndsConnections(t *testing.T) {
	for _, tc := range []struct {
		self, peer string
		bySerial   bool
		wantOpen   bool
	}{
		{"node/n1", "node/n2", true, false},
		{"node/n1", "node/n9", false, true}, // so that it learns of its removal
		{"participant/a", "node/n9", false, false},
		{"participant/a", "node/n2", false, true}, // it is still a member
	} {
		f := newFixture(t, tc.self)
		peer := f.issue(tc.peer)
		connect := func() io.Writer {
			l := bufconn.Listen(1 << 16)
			go func() {
				raw, _ := l.Accept()
				_, _, _ = peer.SecureRaft(raw, false)
			}()
			raw, _ := l.Dial()
			conn, _, _ := f.guard.credentials.SecureRaft(raw, true)
			return conn
		}
		if err := f.guard.fetch(t.Context()); err != nil {
			t.Fatal(err)
		}

		earlier := connect()
		if tc.bySerial {
			f.revoke(peer.Self().Serial())
		} else {
			f.revoke(tc.peer)
		}
		_, err := earlier.Write([]byte{0})
		if later := connect(); (err == nil) != tc.wantOpen || (later != nil) != tc.wantOpen {
			t.Errorf("%+v: the earlier connection has the error %v; a later one succeeds: %t", tc, err, later != nil)
		}
	}
}
