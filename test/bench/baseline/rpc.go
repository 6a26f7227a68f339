package baseline

import (
	"context"
	"encoding/binary"
	"encoding/json"
	"errors"
	"flag"
	"net"
	"strings"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

// Role is the first argument of a program that is to call Run.
const Role = "baseline"

// Run serves until ctx ends: a node if it has a name, otherwise a participant,
// which answers immediately and stores nothing.
func Run(ctx context.Context, args []string) error {
	flags := flag.NewFlagSet(Role, flag.ContinueOnError)
	name := flags.String("name", "", "of the node")
	dir := flags.String("dir", "", "where the node has its log")
	listen := flags.String("listen", "", "address of the gRPC server")
	peers := flags.String("peers", "", "name=address, of Raft, of all nodes")
	participants := flags.String("participants", "", "their addresses")
	if err := flags.Parse(args); err != nil {
		return err
	}
	answer := func(_ context.Context, in []byte) ([]byte, error) { return in, nil }
	methods := map[string]method{"Echo": answer, "Prepare": answer, "Commit": answer}
	if *name != "" {
		n, err := newNode(*name, *dir, *peers, strings.FieldsFunc(*participants, func(r rune) bool { return r == ',' }))
		if err != nil {
			return err
		}
		methods = n.methods()
	}
	l, err := net.Listen("tcp", *listen)
	if err != nil {
		return err
	}
	server := grpc.NewServer()
	server.RegisterService(describe(methods), nil)
	defer context.AfterFunc(ctx, server.Stop)()
	return server.Serve(l)
}

// method answers one unary call. Requests and answers are bytes in protobuf's message for them.
type method func(ctx context.Context, in []byte) ([]byte, error)

const service = "bench.Baseline"

func describe(methods map[string]method) *grpc.ServiceDesc {
	d := &grpc.ServiceDesc{ServiceName: service, HandlerType: (*any)(nil)}
	for name, m := range methods {
		d.Methods = append(d.Methods, grpc.MethodDesc{
			MethodName: name,
			Handler: func(_ any, ctx context.Context, decode func(any) error, _ grpc.UnaryServerInterceptor) (any, error) {
				in := &wrapperspb.BytesValue{}
				if err := decode(in); err != nil {
					return nil, err
				}
				out, err := m(ctx, in.GetValue())
				return wrapperspb.Bytes(out), err
			},
		})
	}
	return d
}

func call(ctx context.Context, conn *grpc.ClientConn, method string, in []byte) ([]byte, error) {
	out := &wrapperspb.BytesValue{}
	err := conn.Invoke(ctx, "/"+service+"/"+method, wrapperspb.Bytes(in), out, grpc.WaitForReady(true))
	return out.GetValue(), err
}

func dial(address string) (*grpc.ClientConn, error) {
	return grpc.NewClient(address, grpc.WithTransportCredentials(insecure.NewCredentials()))
}

// Client calls one process over a few connections.
type Client []*grpc.ClientConn

// Dial makes a client with the given number of connections.
func Dial(address string, connections int) (Client, error) {
	var c Client
	for range connections {
		conn, err := dial(address)
		if err != nil {
			return nil, errors.Join(err, c.Close())
		}
		c = append(c, conn)
	}
	return c, nil
}

// Close closes the connections.
func (c Client) Close() error {
	var errs []error
	for _, conn := range c {
		errs = append(errs, conn.Close())
	}
	return errors.Join(errs...)
}

// Call calls Echo, Put or Submit with a unique number.
func (c Client) Call(ctx context.Context, method string, caller int, number uint64) error {
	_, err := call(ctx, c[caller%len(c)], method, binary.BigEndian.AppendUint64(make([]byte, 8, beginBytes), number)[:beginBytes])
	return err
}

// State asks a node for its state.
func (c Client) State(ctx context.Context) (s State, err error) {
	out, err := call(ctx, c[0], "State", nil)
	if err == nil {
		err = json.Unmarshal(out, &s)
	}
	return s, err
}
