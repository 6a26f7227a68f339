package client

import (
	"context"
	"net"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/hashicorp/go-hclog"
	"google.golang.org/protobuf/proto"

	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

func TestNewChecksAddresses(t *testing.T) {
	for _, nodes := range [][]string{nil, {""}, {"127.0.0.1"}, {"127.0.0.1:7001", "x"}} {
		if _, err := New(nodes); rpc.ReasonOf(err) != rpc.ReasonInvalidArgument {
			t.Errorf("%q: got %v", nodes, err)
		}
	}
}

func TestCallsSkipDeadNodes(t *testing.T) {
	n, dead := startNode(t), deadAddress(t)
	n.setStatus(&pb.StatusResponse{AppliedIndex: 100, Nodes: []*pb.NodeInfo{{Id: "n1", RpcAddress: dead}}})
	c := clientOf(t, dead, n.addr, deadAddress(t))
	ctx := within(t, 10*time.Second)
	resp, err := c.Get(ctx, &pb.GetRequest{Id: "a"})
	if err != nil || resp.GetId() != "a" {
		t.Fatalf("got %v, %v", resp, err)
	}
	if c.Index() != 300 {
		t.Errorf("the highest index seen is %d, want 300", c.Index())
	}
	if _, err := c.Abort(ctx, &pb.AbortRequest{Id: "a"}); rpc.ReasonOf(err) != rpc.ReasonUnimplemented {
		t.Errorf("got %v, want UNIMPLEMENTED", err)
	}
}

func TestConcurrentCallsWhileANodeDies(t *testing.T) {
	dying, other := startNode(t), startNode(t)
	c := newTestClient(t, dying, other)
	var wg sync.WaitGroup
	ctx := within(t, 30*time.Second)
	var once sync.Once
	for i := range 64 {
		wg.Go(func() {
			for range 5 {
				if _, err := c.SubmitProto(ctx, booking()); err != nil {
					t.Error(err)
				}
				if i == 7 {
					once.Do(dying.server.Stop)
				}
			}
		})
	}
	wg.Wait()
	ids := make(map[string]int)
	for _, r := range append(dying.requests(), other.requests()...) {
		ids[r.GetId()]++
	}
	if len(ids) != 64*5 {
		t.Errorf("%d ids for %d transactions", len(ids), 64*5)
	}
}

func TestStatusAllFindsEveryNode(t *testing.T) {
	a, b := startNode(t), startNode(t)
	dead := deadAddress(t)
	st := &pb.StatusResponse{LeaderRpcAddress: b.addr, AppliedIndex: 9, Nodes: []*pb.NodeInfo{
		{Id: "n1", RpcAddress: a.addr}, {Id: "n2", RpcAddress: b.addr}, {Id: "n3", RpcAddress: dead},
	}}
	a.setStatus(named(st, "n1"))
	b.setStatus(named(st, "n2"))
	c := newTestClient(t, a)
	all := c.StatusAll(within(t, 10*time.Second))
	if len(all) != 3 {
		t.Fatalf("got %d nodes", len(all))
	}
	for _, n := range all {
		if (n.Err != nil) != (n.Address == dead) {
			t.Errorf("%s: %v", n.Address, n.Err)
		}
	}
	if got := c.Nodes()[0]; got != b.addr {
		t.Errorf("the leader is %s, want %s", got, b.addr)
	}
}

func named(st *pb.StatusResponse, node string) *pb.StatusResponse {
	of := proto.CloneOf(st)
	of.Node = node
	return of
}

// A node's announced address may be unreachable for the client, for example outside a container network.
func TestStatusAllShowsANodeOnce(t *testing.T) {
	a, b := startNode(t), startNode(t)
	st := &pb.StatusResponse{Nodes: []*pb.NodeInfo{{Id: "n1", RpcAddress: deadAddress(t)}, {Id: "n2", RpcAddress: deadAddress(t)}}}
	a.setStatus(named(st, "n1"))
	b.setStatus(named(st, "n2"))
	all := newTestClient(t, a, b).StatusAll(within(t, 10*time.Second))
	if len(all) != 2 || all[0].Err != nil || all[1].Err != nil {
		t.Errorf("nodes %+v, want two that answer", all)
	}
}

// The client must not try an unreachable leader on every call.
func TestUnreachableLeaderIsNotPreferredAgain(t *testing.T) {
	follower, dead := startNode(t), deadAddress(t)
	follower.setStatus(&pb.StatusResponse{AppliedIndex: 5, LeaderRpcAddress: dead, Nodes: []*pb.NodeInfo{
		{Id: "n1", RpcAddress: follower.addr}, {Id: "n2", RpcAddress: dead},
	}})
	follower.script(func(_ context.Context, req *pb.SubmitRequest, _ int) (*pb.TransactionResponse, error) {
		return &pb.TransactionResponse{Id: req.GetId(), Outcome: pb.Outcome_COMMIT, Node: "n2"}, nil
	})
	c := newTestClient(t, follower)
	for range 3 {
		mustSubmit(t, c)
	}
	if got := c.router.pick(); got != follower.addr {
		t.Errorf("the next call would go to %s", got)
	}
}

func TestOutcomesAsksTheNodeNamed(t *testing.T) {
	a, b := startNode(t), startNode(t)
	c := newTestClient(t, a, b)
	req := &pb.OutcomesRequest{Branches: []*pb.BranchRef{{Id: "x"}, {Id: "y"}}}
	resp, err := c.Outcomes(within(t, 10*time.Second), b.addr, req)
	if err != nil || resp.GetTerm() != 2 {
		t.Fatalf("got %v, %v", resp, err)
	}
	if _, err := c.Outcomes(within(t, 10*time.Second), deadAddress(t), req); rpc.ReasonOf(err) != rpc.ReasonUnreachable {
		t.Errorf("a dead node: %v", err)
	}
}

// keyValue answers every read of a key with that key.
type keyValue struct {
	pb.UnimplementedKVServer
	reject *rpc.Error
}

func (k keyValue) Read(_ context.Context, req *pb.ReadRequest) (*pb.ReadResponse, error) {
	if k.reject != nil {
		return nil, k.reject
	}
	var resp pb.ReadResponse
	for _, key := range req.GetKeys() {
		resp.Items = append(resp.Items, &pb.KeyValue{Key: key, Exists: true})
	}
	return &resp, nil
}

func startKV(t *testing.T, k keyValue) string {
	t.Helper()
	s := rpc.NewServer(rpc.ServerOptions{Logger: hclog.NewNullLogger()})
	pb.RegisterKVServer(s, k)
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	go func() { _ = s.Serve(l) }()
	t.Cleanup(s.Stop)
	return l.Addr().String()
}

func TestReadKVTriesEveryEndpoint(t *testing.T) {
	n := startNode(t)
	n.participants = []*pb.ParticipantInfo{
		{Name: "seats", Endpoints: []string{deadAddress(t), startKV(t, keyValue{})}},
		{Name: "locked", Endpoints: []string{startKV(t, keyValue{reject: &rpc.Error{Reason: rpc.ReasonLocked, Txn: "booking-42"}})}},
		{Name: "gone", Endpoints: []string{deadAddress(t)}},
	}
	c := newTestClient(t, n)
	items, err := c.ReadKV(within(t, 10*time.Second), "seats", "a", "b")
	if err != nil || len(items) != 2 || items[1].GetKey() != "b" {
		t.Fatalf("got %v, %v", items, err)
	}
	_, err = c.ReadKV(within(t, time.Second), "locked", "a")
	if e := rpc.FromError(err); e.Reason != rpc.ReasonLocked || e.Txn != "booking-42" || e.Participant != "locked" {
		t.Errorf("locked: %+v", e)
	}
	_, err = c.ReadKV(within(t, time.Second), "gone", "a")
	if e := rpc.FromError(err); e.Reason != rpc.ReasonUnreachable || e.Participant != "gone" {
		t.Errorf("gone: %+v", e)
	}
	_, err = c.ReadKV(within(t, 10*time.Second), "unknown", "a")
	if e := rpc.FromError(err); e.Reason != rpc.ReasonParticipantUnknown || e.Participant != "unknown" {
		t.Errorf("unknown: %+v", e)
	}
}

func TestClosedClient(t *testing.T) {
	n := startNode(t)
	c, err := New([]string{n.addr}, rpc.WithCredentials(nil))
	if err != nil {
		t.Fatal(err)
	}
	if err := c.Close(); err != nil {
		t.Fatal(err)
	}
	_, err = c.Get(within(t, 50*time.Millisecond), &pb.GetRequest{Id: "a"})
	if rpc.ReasonOf(err) != rpc.ReasonUnreachable || !strings.Contains(err.Error(), "closed") {
		t.Errorf("got %v", err)
	}
}

func TestRouterPrefersLeader(t *testing.T) {
	r := newRouter([]string{"a:1", "b:1", "c:1"})
	r.failed("a:1", &rpc.Error{Reason: rpc.ReasonNotLeader, LeaderAddress: "c:1"})
	if got := r.known(); !slices.Equal(got, []string{"c:1", "a:1", "b:1"}) {
		t.Errorf("got %v", got)
	}
	// When the leader is lost, the rotation continues with the next node.
	r.failed("c:1", &rpc.Error{Reason: rpc.ReasonConnectionLost})
	if got := r.pick(); got != "b:1" {
		t.Errorf("next is %s, want b:1", got)
	}
	r.failed("b:1", &rpc.Error{Reason: rpc.ReasonOverloaded})
	if got := r.pick(); got != "b:1" {
		t.Errorf("switched from an overloaded node to %s", got)
	}
	// Addresses in answers are checked.
	if r.failed("b:1", &rpc.Error{Reason: rpc.ReasonNotLeader, LeaderAddress: "unix:/x"}) {
		t.Error("followed an invalid leader address")
	}
}
