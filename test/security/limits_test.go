package security

import (
	"bufio"
	"bytes"
	"context"
	"encoding/binary"
	"fmt"
	"io"
	"net"
	"net/http"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/encoding/gzip"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/certs"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/eventually"
	"github.com/concordat-tx/concordat/test/support/testgroup"
)

// Silent connections to all ports keep neither nodes nor clients from connecting.
func TestSilentConnections(t *testing.T) {
	testgroup.Slow(t)
	onBothTargets(t, 3, func(t *testing.T, c target) {
		var opened atomic.Int64
		hold := func(conn net.Conn) {
			opened.Add(1)
			silence(conn)
		}
		leader := c.MustLead()
		for _, n := range c.Nodes {
			if n != leader {
				attacker{}.flood(t.Context(), n.Raft, 1000, hold)
				attacker{}.flood(t.Context(), n.RPC, 100, hold)
			}
		}
		eventually.True(t, "the connections are open", func() bool { return opened.Load() >= 2200 })
		c.Kill(leader.Process)
		c.commit()
	})
}

func silence(conn net.Conn) { _, _ = io.Copy(io.Discard, conn) }

var zeros = make([]byte, rpc.MaxRequestBytes)

// http2Client speaks HTTP/2 over conn, which has completed its TLS handshake if it needs one.
func http2Client(conn net.Conn) (*http.ClientConn, error) {
	t := &http.Transport{Protocols: new(http.Protocols), DialContext: func(context.Context, string, string) (net.Conn, error) { return conn, nil }}
	t.Protocols.SetUnencryptedHTTP2(true)
	return t.NewClientConn(context.Background(), "http", "localhost:80")
}

// incompleteCall sends all but the last byte of a gRPC message of the given size. It returns when the server ends the
// stream or the connection closes.
func incompleteCall(conn *http.ClientConn, method string, size int) error {
	never, _ := io.Pipe()
	defer never.Close()
	body := io.MultiReader(bytes.NewReader(binary.BigEndian.AppendUint32([]byte{0}, uint32(size))), bytes.NewReader(zeros[:size-1]), never)
	req := must(http.NewRequest("POST", "http://localhost"+method, struct {
		io.Reader
		io.Closer
	}{body, never}))
	req.Header.Set("Content-Type", "application/grpc")
	resp, err := conn.RoundTrip(req)
	if err == nil {
		_, err = io.Copy(io.Discard, resp.Body)
	}
	return err
}

func post(length int) string {
	return fmt.Sprintf("POST /v1/transactions HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\nContent-Length: %d\r\n\r\n", length)
}

// incompletePost sends all but the last byte of a body of 256 KiB, and returns the status of the response or 0.
func incompletePost(conn net.Conn) int {
	_, _ = io.WriteString(conn, post(fsm.MaxTransactionBytes))
	_, _ = conn.Write(zeros[:fsm.MaxTransactionBytes-1])
	resp, err := http.ReadResponse(bufio.NewReader(conn), nil)
	if err != nil {
		return 0
	}
	return resp.StatusCode
}

// A server drops the incomplete requests that exceed its limit, and serves complete ones.
func TestIncompleteRequests(t *testing.T) {
	testgroup.Slow(t)
	t.Parallel()
	c := newTarget(t, localcluster.Config{Nodes: 1})
	node := c.Nodes[0]
	a := c.as(mallory)
	expectDropped := func(name string, sent, kept int, dropped func() bool) {
		t.Run(name, func(t *testing.T) {
			var count atomic.Int64
			for range sent {
				go func() {
					if dropped() {
						count.Add(1)
					}
				}()
			}
			eventually.True(t, fmt.Sprintf("at most %d requests are left", kept), func() bool { return sent-int(count.Load()) <= kept })
		})
		c.commit()
	}
	for address, method := range map[string]string{node.RPC: pb.Coordinator_Submit_FullMethodName, c.Participants["seats"].Endpoint: pb.KV_Read_FullMethodName} {
		conn := must(http2Client(must(a.dial(t.Context(), address))))
		expectDropped(method, 70, 64, func() bool { return incompleteCall(conn, method, rpc.MaxRequestBytes) != nil })
	}
	watches := healthpb.NewHealthClient(a.grpc(t, node.RPC))
	expectDropped("the request of an open stream", 70, 67, func() bool {
		stream, err := watches.Watch(t.Context(), &healthpb.HealthCheckRequest{Service: string(zeros[:1_000_000])})
		for err == nil {
			_, err = stream.Recv()
		}
		return true
	})
	must(c.Client.Revoke(c.ctx(), &pb.Revocation{Identity: "node/n9"}))
	revoked := must(http2Client(must(c.as(auth.Node.Named("n9")).dial(t.Context(), node.RPC))))
	expectDropped("a revoked node", 70, 64, func() bool {
		return incompleteCall(revoked, pb.Coordinator_Submit_FullMethodName, rpc.MaxRequestBytes) != nil
	})
	// 64 of these bodies fill the limit. A few connections may fail in another way.
	expectDropped("HTTP", 100, 68, func() bool {
		conn, err := a.dial(t.Context(), node.HTTP)
		return err == nil && incompletePost(conn) == http.StatusTooManyRequests
	})
	cluster.Request(c.ctx(), "POST", c.URL(node)+"/v1/transactions", nil, cluster.Body("", cluster.Branch("seats", `{"op":"get","key":"k"}`))).Expect(t, http.StatusOK)
	if r := cluster.Request(c.ctx(), "GET", c.URL(node)+"/metrics", nil, ""); !strings.Contains(r.Body, "\nconcordat_evictions_total ") || strings.Contains(r.Body, "evictions_total 0") {
		t.Error("the metrics show no evictions")
	}
}

func TestOversizedInput(t *testing.T) {
	testgroup.Slow(t)
	t.Parallel()
	c := newTarget(t, localcluster.Config{Nodes: 1})
	slow := must(c.as(mallory).dial(t.Context(), c.Nodes[0].HTTP))
	must(io.WriteString(slow, "GET / HTTP/1.1\r\nHost: localhost\r\n"))
	t.Run("large requests", func(t *testing.T) { largeRequests(t, target{Cluster: c.For(t)}) })
	t.Run("complete requests", func(t *testing.T) { completeRequests(t, target{Cluster: c.For(t)}) })
	t.Run("many streams", func(t *testing.T) { manyStreams(t, target{Cluster: c.For(t)}) })
	t.Run("expensive lists", func(t *testing.T) { expensiveLists(t, target{Cluster: c.For(t)}) })
	_ = slow.SetDeadline(time.Now().Add(cluster.Patience))
	if _, err := io.Copy(io.Discard, slow); err != nil {
		t.Errorf("the node does not close a connection with incomplete headers: %v", err)
	}
}

// The limit on incomplete requests does not count those that were delivered, even while another stays incomplete.
func completeRequests(t *testing.T, c target) {
	conn := c.as(mallory).grpc(t, c.Nodes[0].RPC)
	stream := must(pb.NewCallsClient(conn).Carry(c.ctx()))
	for range 30 {
		must(conn.NewStream(c.ctx(), &grpc.StreamDesc{}, pb.Coordinator_Get_FullMethodName))
	}
	for i := range 70 {
		_ = stream.Send(&pb.CallFrame{Calls: []*pb.CarriedCall{{Number: 1, Method: "/none", Request: zeros[:1_000_000]}}})
		if _, err := stream.Recv(); err != nil {
			t.Fatalf("after %d MB: %v", i, err)
		}
	}
}

// An identity gets its share of the multiplexed streams. Its further connections make unary calls.
func manyStreams(t *testing.T, c target) {
	node := c.Nodes[0].RPC
	carry := func(conn *grpc.ClientConn) error {
		stream := must(pb.NewCallsClient(conn).Carry(cluster.Within(t, cluster.Patience)))
		_ = stream.Send(&pb.CallFrame{Calls: []*pb.CarriedCall{{Number: 1, Method: "/none"}}})
		_, err := stream.Recv()
		return err
	}
	for conn, n := c.as(mallory).grpc(t, node), 0; status.Code(carry(conn)) != codes.Unimplemented; n++ {
		if n == 64 {
			t.Fatal("there is no limit")
		}
	}
	if err := carry(c.as(auth.Admin).grpc(t, node)); err != nil {
		t.Errorf("another identity: %v", err)
	}
	conn := must(rpc.Dial(node, rpc.WithCredentials(certs.For(mallory))))
	defer conn.Close()
	must(pb.NewClusterClient(multiplexed{conn}).Status(c.ctx(), &pb.StatusRequest{}))
}

// The lists of one identity wait for each other, and those of another identity pass them.
func expensiveLists(t *testing.T, c target) {
	c.fill(500)
	const path = "/v1/transactions?limit=500"
	list := func() { cluster.Request(c.ctx(), "GET", c.URL(c.Nodes[0])+path, nil, "").Expect(t, http.StatusOK) }
	list() // connects
	var answered atomic.Int64
	c.as(mallory).flood(t.Context(), c.Nodes[0].HTTP, 100, repeatHTTP(get(path), &answered))
	eventually.True(t, "lists are answered", func() bool { return answered.Load() >= 3 })
	passed := make([]int64, 5) // the smallest counts, because a pause of this process adds to a measurement
	for i := range passed {
		before := answered.Load()
		list()
		passed[i] = answered.Load() - before
	}
	if slices.Min(passed) > 30 {
		t.Errorf("the operator's lists waited for %v others", passed)
	}
}

func largeRequests(t *testing.T, c target) {
	node := pb.NewCoordinatorClient(c.as(mallory).grpc(t, c.Nodes[0].RPC))
	_, err := node.Get(c.ctx(), &pb.GetRequest{Id: strings.Repeat("x", 2*rpc.MaxRequestBytes)}, grpc.UseCompressor(gzip.Name))
	if code := status.Code(err); code != codes.Unimplemented && code != codes.ResourceExhausted {
		t.Errorf("a compression bomb: %v", err)
	}
	if _, err := node.List(metadata.AppendToOutgoingContext(c.ctx(), "x", strings.Repeat("x", 1<<20)), &pb.ListRequest{}); err == nil {
		t.Error("1 MiB of metadata is accepted")
	}
	grow := `{"op":"append","key":"list","values":[` + strings.Repeat(`"`+strings.Repeat("x", 1000)+`",`, 14) + `0]}`
	for i := 0; ; i++ {
		if r := must(c.submit(grow)); strings.Contains(r.GetReason().GetMessage(), "the list at key") {
			break
		} else if i == 30 {
			t.Fatalf("a list grows without a limit: %v", r)
		}
	}
}
