package main

import (
	"context"
	"encoding/json"
	"errors"
	"net"
	"net/http"
	"sync"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/concordat-tx/concordat/sdk/go/concordatgrpc"
)

// grpcAddress starts a gRPC server whose one method runs a list of steps. Status 503 of the step fail becomes UNAVAILABLE.
var grpcAddress func() (string, error)

func init() { grpcAddress = sync.OnceValues(serveGRPC) }

func serveGRPC() (string, error) {
	run := func(ctx context.Context, request any) (any, error) {
		var steps []json.RawMessage
		err := json.Unmarshal(request.(*wrapperspb.BytesValue).GetValue(), &steps)
		if err == nil {
			err = scope{report: &report{}}.run(ctx, steps)
		}
		if errors.Is(err, failure(http.StatusServiceUnavailable)) {
			err = status.Error(codes.Unavailable, err.Error())
		}
		return &wrapperspb.BytesValue{}, err
	}
	server := grpc.NewServer(concordatgrpc.ServerOptions(service)...)
	server.RegisterService(&grpc.ServiceDesc{ServiceName: "Script", Methods: []grpc.MethodDesc{{
		MethodName: "Run",
		Handler: func(_ any, ctx context.Context, decode func(any) error, intercept grpc.UnaryServerInterceptor) (any, error) {
			request := &wrapperspb.BytesValue{}
			if err := decode(request); err != nil {
				return nil, err
			}
			return intercept(ctx, request, &grpc.UnaryServerInfo{FullMethod: "/Script/Run"}, run)
		},
	}}}, nil)
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return "", err
	}
	go server.Serve(listener)
	return listener.Addr().String(), nil
}

const retryPolicy = `{"methodConfig": [{"name": [{}], "retryPolicy":
	{"maxAttempts": 3, "initialBackoff": "0.01s", "maxBackoff": "0.01s", "backoffMultiplier": 1, "retryableStatusCodes": ["UNAVAILABLE"]}}]}`

func callGRPC(ctx context.Context, s step) error {
	steps, err := json.Marshal(s.Steps)
	if err != nil {
		return err
	}
	address, err := grpcAddress()
	if err != nil {
		return err
	}
	conn, err := grpc.NewClient(address,
		append(concordatgrpc.DialOptions(), grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithDefaultServiceConfig(retryPolicy))...)
	if err != nil {
		return err
	}
	defer conn.Close()
	return conn.Invoke(ctx, "/Script/Run", wrapperspb.Bytes(steps), &wrapperspb.BytesValue{})
}
