package client

import (
	"context"
	"slices"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"

	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Client talks to a cluster. Given the address of any node it finds the
// others and the leader, and repeats what failed at another node, by id, until
// it is answered or the context ends (P10). A context without a deadline gets
// DefaultDeadline. A Client is safe for concurrent use; it runs no goroutine
// of its own between calls.
type Client struct {
	pool  *rpc.Pool
	route *route
	// listed are the addresses that the client was given, and cluster is the id of their
	// cluster, once it is known.
	listed  []string
	cluster atomic.Pointer[string]
	// index is the highest log index seen in any answer: the since of new ids.
	index atomic.Uint64
	// patience is how long a try may go unanswered before the process is probed.
	patience time.Duration
}

// New makes a client from the addresses, host:port, of some nodes of a
// cluster. It does not connect yet. If one of them is of another cluster than most, it
// is not used; if the clusters have equally many, calls that change something fail. The
// caller closes the client.
func New(nodes []string, opts ...rpc.DialOption) (*Client, error) {
	nodes = distinct(nodes)
	if len(nodes) == 0 || len(nodes) > maxKnownNodes {
		return nil, rpc.FieldErrorf("nodes", "1 to 32 addresses", "%d", len(nodes))
	}
	for _, n := range nodes {
		if err := rpc.CheckAddress("nodes", n); err != nil {
			return nil, err
		}
	}
	pool := rpc.NewPool(func(addr string) (*rpc.Conn, error) { return rpc.Dial(addr, opts...) })
	return &Client{pool: pool, route: newRoute(nodes), listed: nodes, patience: patience}, nil
}

// distinct is nodes without repetitions, in the order given.
func distinct(nodes []string) []string {
	var out []string
	for _, n := range nodes {
		if !slices.Contains(out, n) {
			out = append(out, n)
		}
	}
	return out
}

// Close closes every connection; calls in progress fail.
func (c *Client) Close() error { return c.pool.Close() }

// Nodes lists the addresses of every known node, the leader first if it is known.
func (c *Client) Nodes() []string { return c.route.known() }

// Index is the highest log index seen in any answer; 0 if there was none.
func (c *Client) Index() uint64 { return c.index.Load() }

// sawIndex remembers the index of an answer.
func (c *Client) sawIndex(index uint64) {
	for {
		old := c.index.Load()
		if index <= old || c.index.CompareAndSwap(old, index) {
			return
		}
	}
}

// Get tells what is known of an id. NOT_FOUND settles nothing (P10).
func (c *Client) Get(ctx context.Context, req *pb.GetRequest) (*pb.TransactionResponse, error) {
	return ask(ctx, c, pb.NewCoordinatorClient, pb.CoordinatorClient.Get, req)
}

// List lists transactions, by id.
func (c *Client) List(ctx context.Context, req *pb.ListRequest) (*pb.ListResponse, error) {
	return ask(ctx, c, pb.NewCoordinatorClient, pb.CoordinatorClient.List, req)
}

// Abort aborts a transaction that is not decided, or refuses an unknown id for good. A
// decided one answers with its outcome, COMMIT included. To settle an UnknownOutcome, pass
// its ID and Since.
func (c *Client) Abort(ctx context.Context, req *pb.AbortRequest) (*pb.TransactionResponse, error) {
	return change(ctx, c, pb.NewCoordinatorClient, pb.CoordinatorClient.Abort, req)
}

// Resolve is the operator's word on a decided transaction.
func (c *Client) Resolve(ctx context.Context, req *pb.ResolveRequest) (*pb.TransactionResponse, error) {
	return change(ctx, c, pb.NewCoordinatorClient, pb.CoordinatorClient.Resolve, req)
}

// Outcomes asks one node about branches in doubt (P7), once. Any of Nodes may know them.
func (c *Client) Outcomes(ctx context.Context, node string, req *pb.OutcomesRequest) (*pb.OutcomesResponse, error) {
	return invoke(ctx, c.onNode(node), pb.NewCoordinatorClient, pb.CoordinatorClient.Outcomes, req)
}

// change is ask for a call that changes something: the client's cluster must be known.
func change[Service, Req, Resp any](
	ctx context.Context, c *Client, service func(grpc.ClientConnInterface) Service,
	method func(Service, context.Context, Req, ...grpc.CallOption) (Resp, error), req Req,
) (resp Resp, err error) {
	if err := c.identify(ctx); err != nil {
		return resp, err
	}
	return ask(ctx, c, service, method, req)
}

// ask calls a method at any node, with retries.
func ask[Service, Req, Resp any](
	ctx context.Context, c *Client, service func(grpc.ClientConnInterface) Service,
	method func(Service, context.Context, Req, ...grpc.CallOption) (Resp, error), req Req,
) (Resp, error) {
	resp, err := invoke(ctx, c.onAnyNode, service, method, req)
	if r, ok := any(resp).(interface{ GetIndex() uint64 }); ok {
		c.sawIndex(r.GetIndex())
	}
	return resp, err
}

// invoke calls a method of a gRPC service. run chooses the process, and may repeat the call.
func invoke[Service, Req, Resp any](
	ctx context.Context, run func(context.Context, callFunc) error, service func(grpc.ClientConnInterface) Service,
	method func(Service, context.Context, Req, ...grpc.CallOption) (Resp, error), req Req,
) (resp Resp, err error) {
	err = run(ctx, func(ctx context.Context, conn *rpc.Conn) (err error) {
		resp, err = method(service(conn), ctx, req)
		return err
	})
	return resp, err
}
