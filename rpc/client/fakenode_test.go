package client

import (
	"context"
	"net"
	"sync"
	"testing"

	"github.com/hashicorp/go-hclog"
	"go.uber.org/goleak"

	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// script handles the nth Submit of a fakeNode, counting from 1.
type script func(ctx context.Context, req *pb.SubmitRequest, n int) (*pb.TransactionResponse, error)

// fakeNode is a node with scripted responses, served by a real gRPC server over real sockets.
type fakeNode struct {
	pb.UnimplementedCoordinatorServer
	pb.UnimplementedClusterServer

	t      *testing.T
	addr   string
	server *rpc.Server
	done   chan struct{}
	freeze sync.RWMutex

	mu           sync.Mutex
	submits      []*pb.SubmitRequest
	statuses     int
	submit       script
	status       *pb.StatusResponse
	participants []*pb.ParticipantInfo
}

// startNode serves a node on a free port until the test ends.
func startNode(t *testing.T) *fakeNode {
	t.Helper()
	n := &fakeNode{t: t, status: &pb.StatusResponse{ClusterId: "c", AppliedIndex: 100}, submit: respond(pb.Outcome_COMMIT)}
	n.start("127.0.0.1:0")
	t.Cleanup(n.stop)
	return n
}

func (n *fakeNode) start(addr string) {
	n.t.Helper()
	l, err := net.Listen("tcp", addr)
	if err != nil {
		n.t.Fatal(err)
	}
	n.addr = l.Addr().String()
	n.server = rpc.NewServer(rpc.ServerOptions{Logger: hclog.NewNullLogger()})
	pb.RegisterCoordinatorServer(n.server, n)
	pb.RegisterClusterServer(n.server, n)
	n.done = make(chan struct{})
	go func(s *rpc.Server, done chan struct{}) {
		defer close(done)
		_ = s.Serve(&frozenListener{l, &n.freeze})
	}(n.server, n.done)
}

// stop closes all connections, like a crash.
func (n *fakeNode) stop() {
	n.server.Stop()
	<-n.done
}

func (n *fakeNode) script(f script) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.submit = f
}

func (n *fakeNode) requests() []*pb.SubmitRequest {
	n.mu.Lock()
	defer n.mu.Unlock()
	return append([]*pb.SubmitRequest(nil), n.submits...)
}

// setStatus sets the node's status response. The cluster id defaults to "c".
func (n *fakeNode) setStatus(st *pb.StatusResponse) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if st.ClusterId == "" {
		st.ClusterId = "c"
	}
	n.status = st
}

func (n *fakeNode) statusCalls() int {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.statuses
}

func (n *fakeNode) Submit(ctx context.Context, req *pb.SubmitRequest) (*pb.TransactionResponse, error) {
	n.mu.Lock()
	n.submits = append(n.submits, req)
	f, count := n.submit, len(n.submits)
	n.mu.Unlock()
	return f(ctx, req, count)
}

func (n *fakeNode) Status(context.Context, *pb.StatusRequest) (*pb.StatusResponse, error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.statuses++
	return n.status, nil
}

func (n *fakeNode) Get(_ context.Context, req *pb.GetRequest) (*pb.TransactionResponse, error) {
	return &pb.TransactionResponse{Id: req.GetId(), Index: 300}, nil
}

func (n *fakeNode) Outcomes(_ context.Context, req *pb.OutcomesRequest) (*pb.OutcomesResponse, error) {
	return &pb.OutcomesResponse{Term: uint64(len(req.GetBranches()))}, nil
}

func (n *fakeNode) ListParticipants(context.Context, *pb.ListParticipantsRequest) (*pb.ListParticipantsResponse, error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	return &pb.ListParticipantsResponse{Participants: n.participants}, nil
}

// respond returns a script that always responds with outcome o.
func respond(o pb.Outcome) script {
	return func(_ context.Context, req *pb.SubmitRequest, _ int) (*pb.TransactionResponse, error) {
		return &pb.TransactionResponse{Id: req.GetId(), Outcome: o, Index: 200}, nil
	}
}

// reject returns a script that always fails with e.
func reject(e *rpc.Error) script {
	return func(context.Context, *pb.SubmitRequest, int) (*pb.TransactionResponse, error) { return nil, e }
}

// newTestClient returns a client that is closed when the test ends.
func newTestClient(t *testing.T, nodes ...*fakeNode) *Client {
	t.Helper()
	var addrs []string
	for _, n := range nodes {
		addrs = append(addrs, n.addr)
	}
	return clientOf(t, addrs...)
}

func clientOf(t *testing.T, addresses ...string) *Client {
	t.Helper()
	c, err := New(addresses, rpc.WithCredentials(nil))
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

// deadAddress returns an address where no process listens.
func deadAddress(t *testing.T) string {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	return l.Addr().String()
}

// frozenListener simulates a paused process while freeze is locked: the kernel still accepts connections and
// acknowledges data, but the server neither reads nor writes.
type frozenListener struct {
	net.Listener
	freeze *sync.RWMutex
}

func (l *frozenListener) Accept() (net.Conn, error) {
	c, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	return &frozenConn{c, l.freeze}, nil
}

type frozenConn struct {
	net.Conn
	freeze *sync.RWMutex
}

func (c *frozenConn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	c.wait()
	return n, err
}

func (c *frozenConn) Write(p []byte) (int, error) {
	c.wait()
	return c.Conn.Write(p)
}

func (c *frozenConn) wait() {
	c.freeze.RLock()
	defer c.freeze.RUnlock()
}
