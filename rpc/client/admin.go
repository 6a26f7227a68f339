package client

import (
	"context"
	"errors"
	"io"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

const (
	// statusTimeout limits the wait for each node when several are queried, so that a dead one does not block the
	// rest.
	statusTimeout = time.Second
	// statusAllTimeout is the limit in StatusAll. Its callers report a silent node as down, so it allows for a slow link.
	statusAllTimeout = 3 * time.Second
)

// NodeStatus is the result of a status request to Address: either Status or Err is set.
type NodeStatus struct {
	Address string
	Status  *pb.StatusResponse
	Err     error
	// Relay is the address of the node that has passed the status on, because Address cannot be reached from here.
	// It is empty if the node has responded itself.
	Relay string
}

// Status returns the status of the node at the given address, without retries. If node is empty, it queries any
// node and retries.
func (c *Client) Status(ctx context.Context, node string) (*pb.StatusResponse, error) {
	conn := via(c.onAnyNode)
	if node != "" {
		conn = c.onNode(node)
	}
	resp, err := pb.NewClusterClient(conn).Status(ctx, &pb.StatusRequest{})
	if err == nil && c.router.update(resp) {
		c.observeIndex(resp.GetIndex())
		c.idPrefix.Store(resp.GetIdPrefix())
	}
	return resp, err
}

// StatusAll queries all known nodes and the nodes that they list, each for at most three seconds and half of the
// time that ctx has left. If it cannot reach a discovered node, it asks a configured one about it, with the same limits
// again; that needs the role viewer or operator. The result is sorted by address. A node that has several addresses
// appears once.
func (c *Client) StatusAll(ctx context.Context) []NodeStatus {
	var all []NodeStatus
	queried := func(addr string) bool {
		return slices.ContainsFunc(all, func(n NodeStatus) bool { return n.Address == addr })
	}
	for nodes := c.Nodes(); len(nodes) > 0; nodes = slices.DeleteFunc(c.Nodes(), queried) {
		all = append(all, queryAll(ctx, nodes, c.awaitStatus)...)
	}
	current := c.Nodes() // without former members
	all = withoutAliases(slices.DeleteFunc(all, func(n NodeStatus) bool { return !slices.Contains(current, n.Address) && !isStranger(n, all) }))
	c.relayUnreachable(ctx, all)

	slices.SortFunc(all, func(a, b NodeStatus) int { return strings.Compare(a.Address, b.Address) })
	return all
}

// relayUnreachable replaces the error of each unreachable node with its status, if a node that has responded can get it.
func (c *Client) relayUnreachable(ctx context.Context, all []NodeStatus) {
	ctx, cancel := withStatusTimeout(ctx)
	defer cancel()
	var relays []string
	for _, n := range all {
		if n.Err == nil && slices.Contains(c.listed, n.Address) {
			relays = append(relays, n.Address)
		}
	}

	var wg sync.WaitGroup
	for i, n := range all {
		if rpc.ReasonOf(n.Err) != rpc.ReasonUnreachable {
			continue
		}
		wg.Go(func() {
			if stats, relay := c.relayedStatistics(ctx, n.Address, relays); stats != nil {
				all[i] = NodeStatus{Address: n.Address, Status: stats.GetStatus(), Relay: relay}
			}
		})
	}
	wg.Wait()
}

// relayedStatistics asks each relay in turn for the statistics of the node at addr, and returns nil if none gets them.
// A node's advertised address may be valid only in the cluster's own network. But a configured address is meant to work
// from here, so no relay hides its failure.
func (c *Client) relayedStatistics(ctx context.Context, addr string, relays []string) (_ *pb.StatisticsResponse, relay string) {
	id := c.router.idAt(addr)
	if id == "" || slices.Contains(c.listed, addr) {
		return nil, ""
	}
	for _, relay := range relays {
		stats, _ := pb.NewInspectionClient(c.onNode(relay)).Statistics(c.withCluster(ctx), &pb.StatisticsRequest{Node: id})
		if stats.GetStatus().GetNode() == id {
			return stats, relay
		}
	}
	return nil, ""
}

// isStranger reports whether a node waits with an empty data directory, or another node belongs to another cluster or
// is its rival. Its address may be that of a former member.
func isStranger(n NodeStatus, all []NodeStatus) bool {
	id := n.Status.GetClusterId()
	return n.Status.GetWaiting() != "" || id != "" && slices.ContainsFunc(all, func(other NodeStatus) bool {
		return other.Status.GetClusterId() != "" && other.Status.GetClusterId() != id || n.IsRivalOf(other)
	})
}

// IsRivalOf reports whether two nodes have separately started the same generation of a cluster, each by its own
// recovery or restore. Neither then fences off the other.
func (n NodeStatus) IsRivalOf(other NodeStatus) bool {
	a, b := n.Status, other.Status
	return a.GetTimeline() != "" && b.GetTimeline() != "" && a.GetTimeline() != b.GetTimeline() &&
		a.GetClusterId() == b.GetClusterId() && a.GetGeneration() == b.GetGeneration()
}

// withoutAliases keeps one entry for each node that responded. The address that a node announces may differ from
// the one at which the client reached it.
func withoutAliases(all []NodeStatus) []NodeStatus {
	responded := make(map[string]bool) // by id
	seen := make(map[[2]string]bool)   // by cluster and id
	announced := make(map[string]string)
	for _, n := range all {
		for _, info := range n.Status.GetNodes() {
			announced[info.GetRpcAddress()] = info.GetId()
		}
	}
	var unique []NodeStatus
	for _, n := range all {
		if key := [2]string{n.Status.GetClusterId(), n.Status.GetNode()}; n.Err == nil && !seen[key] {
			seen[key] = true
			responded[n.Status.GetNode()] = true
			unique = append(unique, n)
		}
	}
	for _, n := range all {
		if n.Err != nil && !responded[announced[n.Address]] {
			unique = append(unique, n)
		}
	}
	return unique
}

// withStatusTimeout limits ctx to statusAllTimeout, and to half of the time that it has left.
func withStatusTimeout(ctx context.Context) (context.Context, context.CancelFunc) {
	timeout := statusAllTimeout
	if deadline, ok := ctx.Deadline(); ok {
		timeout = min(timeout, time.Until(deadline)/2)
	}
	return context.WithTimeout(ctx, timeout)
}

// awaitStatus is Status for one node, but also waits for a slow connection.
func (c *Client) awaitStatus(ctx context.Context, node string) (*pb.StatusResponse, error) {
	ctx, cancel := withStatusTimeout(ctx)
	defer cancel()
	for {
		if st, err := c.Status(ctx, node); !errors.Is(err, rpc.ErrConnecting) {
			return st, err
		}
	}
}

// statusOf queries the nodes for at most statusTimeout.
func (c *Client) statusOf(ctx context.Context, nodes []string) []NodeStatus {
	ctx, cancel := context.WithTimeout(ctx, statusTimeout)
	defer cancel()
	return queryAll(ctx, nodes, c.Status)
}

// queryAll calls status for all nodes concurrently.
func queryAll(ctx context.Context, nodes []string, status func(context.Context, string) (*pb.StatusResponse, error)) []NodeStatus {
	out := make([]NodeStatus, len(nodes))
	var wg sync.WaitGroup
	for i, n := range nodes {
		out[i].Address = n
		wg.Go(func() { out[i].Status, out[i].Err = status(ctx, n) })
	}
	wg.Wait()
	return out
}

// StateHash returns the hash of the replicated state of the node at the given address.
func (c *Client) StateHash(ctx context.Context, node string) (*pb.StateHashResponse, error) {
	return pb.NewClusterClient(c.onNode(node)).StateHash(ctx, &pb.StateHashRequest{})
}

// Statistics returns the status and a few metrics of the node at the given address, without retries. If it cannot reach
// a discovered node, it asks the configured ones about it.
func (c *Client) Statistics(ctx context.Context, node string) (*pb.StatisticsResponse, error) {
	stats, err := pb.NewInspectionClient(c.onNode(node)).Statistics(c.withCluster(ctx), &pb.StatisticsRequest{})
	if rpc.ReasonOf(err) != rpc.ReasonUnreachable {
		return stats, err
	}

	ctx, cancel := withStatusTimeout(ctx)
	defer cancel()
	if stats, _ := c.relayedStatistics(ctx, node, c.listed); stats != nil {
		return stats, nil
	}
	return nil, err
}

// Details returns where a transaction's decision is in the log, and its lock conflicts.
func (c *Client) Details(ctx context.Context, id string) (*pb.DetailsResponse, error) {
	return pb.NewInspectionClient(via(c.onAnyNode)).Details(ctx, &pb.DetailsRequest{Id: id})
}

// NameStatistics returns the rate, errors and duration of the last minute's transactions, for each caller and name.
func (c *Client) NameStatistics(ctx context.Context) (*pb.NameStatisticsResponse, error) {
	return pb.NewInspectionClient(via(c.onAnyNode)).NameStatistics(ctx, &pb.NameStatisticsRequest{})
}

// Sessions returns what is running in the databases.
func (c *Client) Sessions(ctx context.Context, req *pb.SessionsRequest) (*pb.SessionsResponse, error) {
	return pb.NewInspectionClient(via(c.onAnyNode)).Sessions(ctx, req)
}

// Evidence returns what the participants know about a transaction whose decision the cluster has lost.
func (c *Client) Evidence(ctx context.Context, id string) (*pb.Evidence, error) {
	details, err := pb.NewInspectionClient(via(c.onAnyNode)).Details(ctx, &pb.DetailsRequest{Id: id, Evidence: true})
	return details.GetEvidence(), err
}

// Backup returns the content of a backup file, unverified. If a node fails, it starts again at another.
func (c *Client) Backup(ctx context.Context) (file []byte, err error) {
	err = c.onAnyNode(ctx, func(ctx context.Context, conn *rpc.Conn) error {
		stream, err := pb.NewBackupsClient(conn).Create(ctx, &pb.CreateBackupRequest{})
		for file = nil; err == nil; {
			var chunk *pb.BackupChunk
			chunk, err = stream.Recv()
			file = append(file, chunk.GetData()...)
		}
		if err == io.EOF {
			return nil
		}
		return err
	})
	return file, err
}

// Dev waits until a node accepts a connection, and returns a client for its Dev service. The calls of that service are
// not retried.
func (c *Client) Dev(ctx context.Context) (dev pb.DevClient, err error) {
	err = c.onAnyNode(ctx, func(_ context.Context, conn *rpc.Conn) error {
		dev = pb.NewDevClient(conn)
		return nil
	})
	return dev, err
}

// CreatePoint creates a restore point. If a node fails, it starts again at another.
func (c *Client) CreatePoint(ctx context.Context, req *pb.CreatePointRequest) (*pb.RestorePoint, error) {
	return pb.NewBackupsClient(via(c.onAnyNode)).CreatePoint(leaveRetriesToNode(ctx), req)
}

// TransferLeadership transfers leadership to the named node, or to the most up-to-date one if node is empty.
// Running transactions continue on the new leader.
func (c *Client) TransferLeadership(ctx context.Context, node string) (*pb.TransferLeadershipResponse, error) {
	req := &pb.TransferLeadershipRequest{Node: node}
	err := c.onAnyNode(ctx, func(ctx context.Context, conn *rpc.Conn) error {
		st, err := pb.NewClusterClient(conn).Status(ctx, &pb.StatusRequest{})
		if err == nil && st.GetLeader() == "" {
			return rpc.Errorf(rpc.ReasonNoLeader, "node %s knows no leader now", st.GetNode())
		}
		req.From = st.GetLeader()
		return err
	})
	if err != nil {
		return nil, err
	}
	return pb.NewClusterClient(via(c.onAnyNode)).TransferLeadership(leaveRetriesToNode(ctx), req)
}

// ListParticipants returns the registered participants.
func (c *Client) ListParticipants(ctx context.Context) ([]*pb.ParticipantInfo, error) {
	resp, err := c.ClusterClient.ListParticipants(ctx, &pb.ListParticipantsRequest{})
	return resp.GetParticipants(), err
}

// ListLostCommits returns all commits that a participant's database has lost, in the order of their decisions. It reads
// them page by page. The state of the database is that of the first page, so the list has all losses of its epoch.
func (c *Client) ListLostCommits(ctx context.Context, participant string) (*pb.ListLostCommitsResponse, error) {
	all, err := c.ClusterClient.ListLostCommits(ctx, &pb.ListLostCommitsRequest{Participant: participant})
	for err == nil && all.GetNext() != "" {
		var page *pb.ListLostCommitsResponse
		page, err = c.ClusterClient.ListLostCommits(ctx, &pb.ListLostCommitsRequest{Participant: participant, After: all.GetNext()})
		all.Commits = append(all.Commits, page.GetCommits()...)
		all.Next = page.GetNext()
	}
	if err != nil {
		return nil, err
	}
	return all, nil
}

// ListAlerts returns the active alerts of the cluster, nodes and participants, and the sources that did not
// respond.
func (c *Client) ListAlerts(ctx context.Context) (*pb.ListAlertsResponse, error) {
	return c.ClusterClient.ListAlerts(ctx, &pb.ListAlertsRequest{})
}
