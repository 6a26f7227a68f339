package console

import (
	"context"
	"net"
	"sync/atomic"
	"testing"

	"google.golang.org/grpc"

	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// fakeNode reports its id and a list of members.
type fakeNode struct {
	pb.UnimplementedClusterServer
	pb.UnimplementedInspectionServer
	id      string
	members *atomic.Pointer[[]*pb.NodeInfo]
}

func (n fakeNode) Status(context.Context, *pb.StatusRequest) (*pb.StatusResponse, error) {
	return &pb.StatusResponse{Node: n.id, AppliedIndex: 1, Nodes: *n.members.Load()}, nil
}

func (n fakeNode) Statistics(ctx context.Context, _ *pb.StatisticsRequest) (*pb.StatisticsResponse, error) {
	status, err := n.Status(ctx, nil)
	return &pb.StatisticsResponse{Status: status}, err
}

func TestNodesIncludeNewMembers(t *testing.T) {
	var all []*pb.NodeInfo
	var members atomic.Pointer[[]*pb.NodeInfo]
	for _, id := range []string{"n1", "n2", "n3"} {
		listener, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			t.Fatal(err)
		}
		server := grpc.NewServer()
		node := fakeNode{id: id, members: &members}
		pb.RegisterClusterServer(server, node)
		pb.RegisterInspectionServer(server, node)
		go server.Serve(listener)
		defer server.Stop()
		all = append(all, &pb.NodeInfo{Id: id, RpcAddress: listener.Addr().String()})
	}
	c, err := client.New([]string{all[0].GetRpcAddress()}, rpc.WithCredentials(nil))
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	for size := 2; size <= len(all); size++ {
		members.Store(new(all[:size]))
		for try := 1; ; try++ { // on a busy machine, a probe may time out
			if got, err := readNodes(t.Context(), c, nil); err == nil && len(got.(object)["nodes"].(map[string]message)) == size {
				break
			} else if try == 60 {
				t.Fatalf("want %d nodes, got %v, %v", size, got, err)
			}
		}
	}
}
