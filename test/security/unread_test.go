package security

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/protobuf/proto"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/eventually"
	"github.com/concordat-tx/concordat/test/support/testgroup"
)

// After storeLargeValues, these requests have a response of 3 MB and 2 MB.
var (
	largeScan = &pb.ScanRequest{Participant: "seats", Prefix: "large", Limit: 1000}
	largePath = "/v1/transactions?limit=1000"
)

func (c target) storeLargeValues() {
	var ops []string
	for i := range 200 {
		if ops = append(ops, fmt.Sprintf(`{"op":"put","key":"large%d","value":%q}`, i, strings.Repeat("x", 15_000))); len(ops) == 4 {
			must(c.submit(strings.Join(ops, ",")))
			ops = nil
		}
	}
	must(c.submit(fmt.Sprintf(`{"op":"put","key":"result","value":%q}`, strings.Repeat("x", 4000))))
	var reads sync.WaitGroup
	for range 500 {
		reads.Go(func() { must(c.submit(`{"op":"get","key":"result"}`)) })
	}
	reads.Wait()
}

func scanFrame(number uint64) *pb.CallFrame {
	return &pb.CallFrame{Calls: []*pb.CarriedCall{{Number: number, Method: pb.KV_Scan_FullMethodName, Request: must(proto.Marshal(largeScan))}}}
}

// unreadScans makes count calls, and returns when the server closes the connection.
func unreadScans(count int, multiplexed bool) func(net.Conn) {
	return func(conn net.Conn) {
		client := grpcOver(conn)
		ctx := context.Background()
		defer client.Close()
		carry, err := pb.NewCallsClient(client).Carry(ctx)
		if err != nil {
			return
		}
		for i := range uint64(count) {
			if multiplexed {
				_ = carry.Send(scanFrame(i + 1))
			} else if call, err := client.NewStream(ctx, &grpc.StreamDesc{}, pb.KV_Scan_FullMethodName); err == nil {
				_ = call.SendMsg(largeScan)
			}
		}
		client.WaitForStateChange(ctx, connectivity.Ready)
	}
}

// unreadPages requests more than the socket buffers hold, and returns when the server closes the connection.
func unreadPages(conn net.Conn) {
	for _, err := io.WriteString(conn, strings.Repeat(get(largePath), 10)); err == nil; _, err = io.WriteString(conn, " ") {
		<-time.After(100 * time.Millisecond)
	}
}

// A node disconnects a client that leaves too many responses unread. Responses that were read or cancelled do not count.
func TestUnreadResponses(t *testing.T) {
	testgroup.Slow(t)
	t.Parallel()
	c := newTarget(t, localcluster.Config{Nodes: 1})
	c.storeLargeValues()
	node := c.Nodes[0]
	a := c.as(mallory)
	evictions := func() string {
		_, rest, _ := strings.Cut(cluster.Request(c.ctx(), "GET", c.URL(node)+"/metrics", nil, "").Body, "\nconcordat_evictions_total ")
		return strings.Fields(rest)[0]
	}
	client := grpcOver(must(a.dial(t.Context(), node.RPC)))
	defer client.Close()
	carry := must(pb.NewCallsClient(client).Carry(t.Context()))
	for range 25 { // of each kind, more than the limit
		must(pb.NewKVClient(client).Scan(c.ctx(), largeScan))
		_ = carry.Send(scanFrame(1))
		must(carry.Recv())
		ctx, cancel := context.WithCancel(c.ctx())
		call := must(client.NewStream(ctx, &grpc.StreamDesc{}, pb.KV_Scan_FullMethodName))
		_ = call.SendMsg(largeScan)
		must(call.Header())
		cancel()
	}
	for range 15 {
		cluster.Request(c.ctx(), "GET", c.URL(node)+largePath, nil, "").Expect(t, http.StatusOK)
	}
	var small sync.WaitGroup
	for range 16 {
		small.Go(func() {
			for range 500 { // empty responses, for which the streams together would exceed the limit
				must(pb.NewClusterClient(client).ListAlerts(c.ctx(), &pb.ListAlertsRequest{Local: true}))
			}
		})
	}
	small.Wait()
	if n := evictions(); n != "0" {
		t.Fatalf("%s evictions without an attack", n)
	}
	expectClosed := func(name, address string, conns int, use func(net.Conn)) {
		before := evictions()
		closed := new(atomic.Bool)
		for range conns {
			conn := must(a.dial(t.Context(), address))
			go func() { use(conn); closed.Store(true) }()
		}
		eventually.True(t, name+": a connection is evicted", func() bool { return closed.Load() && evictions() != before })
	}
	expectClosed("unary", node.RPC, 1, unreadScans(25, false))
	expectClosed("multiplexed", node.RPC, 1, unreadScans(25, true))
	expectClosed("HTTP", node.HTTP, 16, unreadPages)
	c.commit()
}
