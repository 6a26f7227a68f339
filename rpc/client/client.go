package client

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Client is a client of one cluster. From the address of any node it discovers the others and the leader. It
// retries a failed call at another node, with the same id, until it succeeds or its context is done (P10). A
// context without a deadline gets rpc.DefaultDeadline. A Client is safe for concurrent use.
//
// It has the methods of the generated clients, and replaces those that need more than these retries.
type Client struct {
	pb.AccessClient
	pb.ClusterClient
	pb.CoordinatorClient
	pb.MembershipClient

	pool       *rpc.Pool
	router     *router
	detector   *failureDetector
	listed     []string           // the addresses passed to New
	identified atomic.Bool        // the router's cluster is that of most listed nodes
	index      atomic.Uint64      // highest log index in any response; the since of new ids
	idPrefix   atomic.Value       // string; what the client's grant requires of ids
	stop       context.CancelFunc // ends the background work
	background sync.WaitGroup
}

// New returns a client for the cluster that has the given nodes (1 to 32 addresses, host:port). It connects on
// first use, and every RefreshInterval to follow changes of the members.
// If the nodes belong to different clusters, the client uses the cluster with the most; on a tie,
// mutating calls fail. The caller must close the client.
//
// The client uses a discovered address only for the timeline in which it discovered it, so it never passes from a
// restored copy to the original, or back. It follows a restore or recovery only through the given nodes.
//
// Without rpc.WithCredentials, the client finds its credentials like the command line: in the file that
// CONCORDAT_CREDENTIALS names, or else in the user's configuration directory. It reloads the file every 10 s.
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
	creds, err := rpc.FindCredentials(opts)
	if err != nil {
		return nil, err
	}
	ctx, stop := context.WithCancel(context.Background())
	c := &Client{pool: rpc.NewPool(rpc.Dialer(creds, opts...)), router: newRouter(nodes), listed: nodes, stop: stop}
	c.detector = &failureDetector{pool: c.pool, router: c.router}
	conn := invoker(c.invoke)
	c.AccessClient = pb.NewAccessClient(conn)
	c.ClusterClient = pb.NewClusterClient(conn)
	c.CoordinatorClient = pb.NewCoordinatorClient(conn)
	c.MembershipClient = pb.NewMembershipClient(conn)
	c.background.Go(func() { creds.Watch(ctx) })
	c.background.Go(func() { c.refreshLoop(ctx) })
	return c, nil
}

// distinct returns nodes without duplicates, in their original order.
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
func (c *Client) Close() error {
	c.stop()
	defer c.background.Wait()
	return c.pool.Close()
}

// Nodes returns the addresses of every known node, the leader first if it is known.
func (c *Client) Nodes() []string { return c.router.known() }

// Index returns the highest index seen in any response, or 0. It serves as the since value for an id that was never submitted.
func (c *Client) Index() uint64 { return c.index.Load() }

func (c *Client) observeIndex(index uint64) {
	for old := c.index.Load(); old < index; old = c.index.Load() {
		c.index.CompareAndSwap(old, index)
	}
}

// GetPolicy implements access.Leader.
func (c *Client) GetPolicy(ctx context.Context, req *pb.GetPolicyRequest) (*pb.Policy, error) {
	return c.AccessClient.GetPolicy(ctx, req)
}

// RecordAudit implements access.Leader.
func (c *Client) RecordAudit(ctx context.Context, req *pb.AuditRecord) (*pb.RecordAuditResponse, error) {
	return c.AccessClient.RecordAudit(ctx, req)
}

// Outcomes queries one node, which may be any of Nodes, for the outcomes of in-doubt branches (P7). It does not
// retry.
func (c *Client) Outcomes(ctx context.Context, node string, req *pb.OutcomesRequest) (*pb.OutcomesResponse, error) {
	return pb.NewCoordinatorClient(c.onNode(node)).Outcomes(ctx, req)
}

// ApplicationOutcomes asks the leader, through one node, about a participant's application branches. It does not retry.
func (c *Client) ApplicationOutcomes(ctx context.Context, node string, req *pb.ApplicationOutcomesRequest) (*pb.ApplicationOutcomesResponse, error) {
	return pb.NewCoordinatorClient(c.onNode(node)).ApplicationOutcomes(ctx, req)
}

// ReportWaits tells the leader, through one node, which of a participant's branches wait for others. It does not retry.
func (c *Client) ReportWaits(ctx context.Context, node string, req *pb.ReportWaitsRequest) (*pb.ReportWaitsResponse, error) {
	return pb.NewCoordinatorClient(c.onNode(node)).ReportWaits(ctx, req)
}
