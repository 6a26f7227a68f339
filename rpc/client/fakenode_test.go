package client

import (
	"cmp"
	"context"
	"fmt"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"go.uber.org/goleak"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/test/bufconn"

	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// The tests use an in-memory network, so that they can run in virtual time.
var (
	listeners sync.Map // *bufconn.Listener by address
	hosts     atomic.Int64
)

// newAddress returns an address where no server listens yet.
func newAddress() string { return fmt.Sprintf("host%d:7001", hosts.Add(1)) }

func dial(ctx context.Context, address string) (net.Conn, error) {
	if l, ok := listeners.Load(address); ok {
		return l.(*bufconn.Listener).DialContext(ctx)
	}
	return nil, syscall.ECONNREFUSED
}

// clientOf returns a client that is closed when the test ends.
func clientOf(t *testing.T, addresses ...string) *Client {
	t.Helper()
	c, err := New(addresses, rpc.WithCredentials(nil), rpc.WithDialer(dial))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := c.Close(); err != nil {
			t.Error(err)
		}
	})
	return c
}

// within returns a context that expires after d.
func within(t *testing.T, d time.Duration) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), d)
	t.Cleanup(cancel)
	return ctx
}

// A reply handles one Submit.
type reply func(context.Context, *pb.SubmitRequest) (*pb.TransactionResponse, error)

// respond returns a reply with an outcome that the named leader has decided.
func respond(o pb.Outcome, leader string) reply {
	return func(_ context.Context, req *pb.SubmitRequest) (*pb.TransactionResponse, error) {
		return &pb.TransactionResponse{Id: req.GetId(), Outcome: o, Index: 200, Node: leader}, nil
	}
}

var commit = respond(pb.Outcome_COMMIT, "")

func fail(e *rpc.Error) reply {
	return func(context.Context, *pb.SubmitRequest) (*pb.TransactionResponse, error) { return nil, e }
}

func reject(reason rpc.ErrorReason) reply { return fail(rpc.Errorf(reason, "no")) }

func hang(ctx context.Context, _ *pb.SubmitRequest) (*pb.TransactionResponse, error) {
	<-ctx.Done()
	return nil, ctx.Err()
}

// fakeNode is a gRPC server with scripted responses. It also serves as a KV participant.
type fakeNode struct {
	pb.UnimplementedCoordinatorServer
	pb.UnimplementedClusterServer
	pb.UnimplementedKVServer

	t            *testing.T
	addr         string
	server       *rpc.Server
	replies      []reply // to successive Submits; the last one is repeated
	participants []*pb.ParticipantInfo
	status       atomic.Pointer[pb.StatusResponse]
	statusCalls  atomic.Int64
	acceptDelay  atomic.Int64 // a time.Duration
	paused       atomic.Bool  // connections are still accepted, but the server neither reads nor writes

	mu      sync.Mutex
	submits []*pb.SubmitRequest
}

// startNode serves a node until the test ends.
func startNode(t *testing.T, replies ...reply) *fakeNode {
	n := &fakeNode{t: t, addr: newAddress(), replies: replies}
	n.setStatus(&pb.StatusResponse{Index: 100})
	n.start()
	return n
}

func (n *fakeNode) start() {
	l := bufconn.Listen(16 << 10)
	s := rpc.NewServer(rpc.ServerOptions{})
	pb.RegisterCoordinatorServer(s, n)
	pb.RegisterClusterServer(s, n)
	pb.RegisterKVServer(s, n)
	n.server = s
	n.t.Cleanup(s.Stop)
	listeners.Store(n.addr, l)
	go s.Serve(pausableListener{l, n})
}

// setStatus sets the node's status response. The cluster id defaults to "c".
func (n *fakeNode) setStatus(st *pb.StatusResponse) {
	st.ClusterId = cmp.Or(st.ClusterId, "c")
	n.status.Store(st)
}

// members returns the nodes n1, n2, ... with the given addresses.
func members(addresses ...string) (list []*pb.NodeInfo) {
	for i, address := range addresses {
		list = append(list, &pb.NodeInfo{Id: fmt.Sprint("n", i+1), RpcAddress: address})
	}
	return list
}

func (n *fakeNode) requests() []*pb.SubmitRequest {
	n.mu.Lock()
	defer n.mu.Unlock()
	return slices.Clone(n.submits)
}

func (n *fakeNode) expectTries(want int) {
	n.t.Helper()
	if got := n.requests(); len(got) != want {
		n.t.Fatalf("the node got %v, want %d tries", got, want)
	}
}

func (n *fakeNode) Submit(ctx context.Context, req *pb.SubmitRequest) (*pb.TransactionResponse, error) {
	n.mu.Lock()
	n.submits = append(n.submits, req)
	reply := n.replies[min(len(n.submits), len(n.replies))-1]
	n.mu.Unlock()
	return reply(ctx, req)
}

// Release returns the outcome of the next reply.
func (n *fakeNode) Release(ctx context.Context, req *pb.ReleaseRequest) (*pb.ReleaseResponse, error) {
	resp, err := n.Submit(ctx, &pb.SubmitRequest{Id: new(req.GetId())})
	return &pb.ReleaseResponse{Outcome: resp.GetOutcome()}, err
}

// RemoveParticipant returns the error of the next reply.
func (n *fakeNode) RemoveParticipant(ctx context.Context, _ *pb.RemoveParticipantRequest) (*pb.ParticipantInfo, error) {
	_, err := n.Submit(ctx, &pb.SubmitRequest{})
	return nil, err
}

func (n *fakeNode) Status(ctx context.Context, _ *pb.StatusRequest) (*pb.StatusResponse, error) {
	n.statusCalls.Add(1)
	st := n.status.Load()
	if want := metadata.ValueFromIncomingContext(ctx, rpc.ClusterKey); len(want) > 0 && want[0] != clusterValueOf(st) {
		return nil, rpc.Errorf(rpc.ReasonWrongCluster, "this node is not of %s", want[0])
	}
	return st, nil
}

func (n *fakeNode) Get(_ context.Context, req *pb.GetRequest) (*pb.TransactionResponse, error) {
	return &pb.TransactionResponse{Id: req.GetId(), Index: 300}, nil
}

func (n *fakeNode) Outcomes(_ context.Context, req *pb.OutcomesRequest) (*pb.OutcomesResponse, error) {
	return &pb.OutcomesResponse{Term: uint64(len(req.GetBranches()))}, nil
}

func (n *fakeNode) ListParticipants(context.Context, *pb.ListParticipantsRequest) (*pb.ListParticipantsResponse, error) {
	return &pb.ListParticipantsResponse{Participants: n.participants}, nil
}

// Read returns the keys without values. The participant "locked" has only locked keys, and "gone" cannot be relayed to.
func (n *fakeNode) Read(_ context.Context, req *pb.ReadRequest) (*pb.ReadResponse, error) {
	switch req.GetParticipant() {
	case "locked":
		return nil, &rpc.Error{Reason: rpc.ReasonLocked, Txn: "booking-42"}
	case "gone":
		return nil, &rpc.Error{Reason: rpc.ReasonUnimplemented}
	}
	var resp pb.ReadResponse
	for _, key := range req.GetKeys() {
		resp.Items = append(resp.Items, &pb.KeyValue{Key: key})
	}
	return &resp, nil
}

type pausableListener struct {
	net.Listener
	node *fakeNode
}

func (l pausableListener) Accept() (net.Conn, error) {
	c, err := l.Listener.Accept()
	if err == nil {
		_ = retry.Sleep(l.node.t.Context(), time.Duration(l.node.acceptDelay.Load())) // in virtual time
	}
	return pausableConn{c, l.node}, err
}

type pausableConn struct {
	net.Conn
	node *fakeNode
}

func (c pausableConn) Read(p []byte) (int, error) {
	defer c.waitIfPaused()
	return c.Conn.Read(p)
}

func (c pausableConn) Write(p []byte) (int, error) {
	c.waitIfPaused()
	return c.Conn.Write(p)
}

func (c pausableConn) waitIfPaused() {
	if c.node.paused.Load() {
		<-c.node.t.Context().Done()
	}
}
