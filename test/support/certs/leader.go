package certs

import (
	"context"
	"net"

	"google.golang.org/grpc"

	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// FakeLeader serves what a participant asks its nodes before it accepts calls: an empty access policy, and the
// status of cluster "example" in generation 1 and term 1.
func FakeLeader() (nodes []string, stop func()) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	must(err)
	server := grpc.NewServer(grpc.Creds(For(auth.Node.Named("n1")).GRPC(auth.Identity{})))
	pb.RegisterAccessServer(server, emptyPolicy{})
	pb.RegisterClusterServer(server, exampleCluster{})
	go func() { _ = server.Serve(l) }()
	return []string{l.Addr().String()}, server.Stop
}

type emptyPolicy struct{ pb.UnimplementedAccessServer }

func (emptyPolicy) GetPolicy(context.Context, *pb.GetPolicyRequest) (*pb.Policy, error) {
	return &pb.Policy{}, nil
}

type exampleCluster struct{ pb.UnimplementedClusterServer }

func (exampleCluster) Status(context.Context, *pb.StatusRequest) (*pb.StatusResponse, error) {
	return &pb.StatusResponse{ClusterId: "example", Generation: 1, Term: 1}, nil
}
