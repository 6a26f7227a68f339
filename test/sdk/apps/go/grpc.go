package main

import (
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"net"
	"net/http"
	"strings"
	"sync"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/resolver"
	"google.golang.org/grpc/resolver/manual"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/wrapperspb"

	concordat "github.com/concordat-tx/concordat/sdk/go"
	"github.com/concordat-tx/concordat/sdk/go/concordatgrpc"
)

// grpcReplicas returns the addresses of two replicas of a gRPC service in this process.
var grpcReplicas func() ([]string, error)

var grpcCodes = map[failure]codes.Code{http.StatusNotFound: codes.NotFound, http.StatusInternalServerError: codes.Internal, http.StatusServiceUnavailable: codes.Unavailable}

// grpcConns has a connection for each list of replicas, which it uses in turn.
var grpcConns sync.Map

func init() {
	grpcReplicas = sync.OnceValues(func() ([]string, error) {
		first, err1 := serveGRPC(sql.LevelDefault)
		second, err2 := serveGRPC(sql.LevelDefault)
		return []string{first, second}, errors.Join(err1, err2)
	})
}

// serveGRPC starts a replica. Its one method runs a list of steps, and returns the report. The statuses 404, 500 and
// 503 of the step fail become NOT_FOUND, INTERNAL and UNAVAILABLE.
func serveGRPC(level sql.IsolationLevel) (string, error) {
	replica, err := concordat.NewService(concordat.ServiceConfig{Name: "grpc", Default: concordat.Route{Incoming: concordat.Accept, Isolation: level}})
	if err != nil {
		return "", err
	}

	run := func(ctx context.Context, request any) (any, error) {
		results := &report{}
		var steps []lazyStep
		err := json.Unmarshal(request.(*wrapperspb.BytesValue).GetValue(), &steps)
		if err == nil {
			err = scope{report: results}.run(ctx, steps)
		}
		failed, _ := errors.AsType[failure](err)
		if code, ok := grpcCodes[failed]; ok {
			err = status.Error(code, err.Error())
		}
		return wrapperspb.Bytes(results.encode()), err
	}

	server := grpc.NewServer(append(concordatgrpc.ServerOptions(replica), grpc.UnaryInterceptor(authorize))...)
	concordatgrpc.Register(server, replica)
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

// authorize runs before the library's interceptor, and knows only the application's method.
func authorize(ctx context.Context, request any, info *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (any, error) {
	if info.FullMethod != "/Script/Run" {
		return nil, status.Error(codes.PermissionDenied, "unknown method")
	}
	return handler(ctx, request)
}

const serviceConfig = `{"loadBalancingConfig": [{"round_robin": {}}], "methodConfig": [{"name": [{}], "retryPolicy":
	{"maxAttempts": 3, "initialBackoff": "0.01s", "maxBackoff": "0.01s", "backoffMultiplier": 1, "retryableStatusCodes": ["UNAVAILABLE"]}}]}`

func dialGRPC(addresses []string) (*grpc.ClientConn, error) {
	var state resolver.State
	for _, address := range addresses {
		state.Addresses = append(state.Addresses, resolver.Address{Addr: address})
	}

	replicas := manual.NewBuilderWithScheme("replicas")
	replicas.InitialState(state)
	return grpc.NewClient("replicas:///script", append(concordatgrpc.DialOptions(),
		grpc.WithResolvers(replicas), grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithDefaultServiceConfig(serviceConfig))...)
}

func (sc scope) callGRPC(ctx context.Context, s step) error {
	steps, err := json.Marshal(s.Steps)
	if err != nil {
		return err
	}
	if s.Isolation == "serializable" { // needs a service that declares it
		address, err := serveGRPC(sql.LevelSerializable)
		if err != nil {
			return err
		}
		s.To = []string{address}
	}
	if s.To == nil {
		if s.To, err = grpcReplicas(); err != nil {
			return err
		}
	}
	dial, _ := grpcConns.LoadOrStore(strings.Join(s.To, " "), sync.OnceValues(func() (*grpc.ClientConn, error) { return dialGRPC(s.To) }))
	conn, err := dial.(func() (*grpc.ClientConn, error))()
	if err != nil {
		return err
	}

	var response wrapperspb.BytesValue
	if err := conn.Invoke(ctx, "/Script/Run", wrapperspb.Bytes(steps), &response); err != nil {
		return err
	}
	var callee report
	err = json.Unmarshal(response.GetValue(), &callee)
	sc.yield(callee.Results...)
	return err
}
