package client

import (
	"context"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// statusTimeout bounds the wait for one node's status where all are asked: a
// dead one must not hide the others.
const statusTimeout = time.Second

// NodeStatus is one node's answer, or why there is none.
type NodeStatus struct {
	// Address is where it was asked.
	Address string
	Status  *pb.StatusResponse
	Err     error
}

// Status asks the node at that address, once; an empty address asks any node,
// with retries.
func (c *Client) Status(ctx context.Context, node string) (*pb.StatusResponse, error) {
	run := c.onAnyNode
	if node != "" {
		run = c.onNode(node)
	}
	resp, err := invoke(ctx, run, pb.NewClusterClient, pb.ClusterClient.Status, &pb.StatusRequest{})
	if err != nil {
		return nil, err
	}
	if id := c.cluster.Load(); id == nil || *id == resp.GetClusterId() {
		c.sawIndex(resp.GetAppliedIndex())
		c.route.learn(resp)
	}
	return resp, nil
}

// StatusAll asks every node that is known or that an answer names, each once
// and for at most a second. The order is that of the addresses. A node that
// answers at several addresses, or not at all of them, is in it once.
func (c *Client) StatusAll(ctx context.Context) []NodeStatus {
	asked := make(map[string]bool)
	var all []NodeStatus
	for {
		var fresh []string
		for _, n := range c.Nodes() {
			if !asked[n] {
				asked[n] = true
				fresh = append(fresh, n)
			}
		}
		if len(fresh) == 0 {
			break
		}
		all = append(all, c.statusOf(ctx, fresh)...)
	}
	all = withoutAliases(all)
	slices.SortFunc(all, func(a, b NodeStatus) int { return strings.Compare(a.Address, b.Address) })
	return all
}

// withoutAliases drops further addresses of nodes that answered: the address
// that a node announces to the others may not be the one it was reached at.
func withoutAliases(all []NodeStatus) []NodeStatus {
	answered := make(map[string]bool) // by id
	announced := make(map[string]string)
	for _, n := range all {
		for _, info := range n.Status.GetNodes() {
			announced[info.GetRpcAddress()] = info.GetId()
		}
	}
	var once []NodeStatus
	for _, n := range all {
		if id := n.Status.GetNode(); n.Err == nil && !answered[id] {
			answered[id] = true
			once = append(once, n)
		}
	}
	for _, n := range all {
		if n.Err != nil && !answered[announced[n.Address]] {
			once = append(once, n)
		}
	}
	return once
}

// statusOf asks the given nodes at the same moment.
func (c *Client) statusOf(ctx context.Context, nodes []string) []NodeStatus {
	ctx, cancel := context.WithTimeout(ctx, statusTimeout)
	defer cancel()
	out := make([]NodeStatus, len(nodes))
	var wg sync.WaitGroup
	for i, n := range nodes {
		wg.Go(func() {
			st, err := c.Status(ctx, n)
			out[i] = NodeStatus{Address: n, Status: st, Err: err}
		})
	}
	wg.Wait()
	return out
}

// StateHash asks the node at that address for the hash of its replicated state.
func (c *Client) StateHash(ctx context.Context, node string) (*pb.StateHashResponse, error) {
	return invoke(ctx, c.onNode(node), pb.NewClusterClient, pb.ClusterClient.StateHash, &pb.StateHashRequest{})
}

// Retry has the leader make at once the calls of a transaction, or of all with
// a branch at one participant, that it would make later. It changes no state.
func (c *Client) Retry(ctx context.Context, req *pb.RetryRequest) (*pb.RetryResponse, error) {
	return ask(ctx, c, pb.NewCoordinatorClient, pb.CoordinatorClient.Retry, req)
}

// TransferLeadership hands the leadership to the named node, or to the one that
// is furthest if the name is empty. Transactions under way go on there.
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
	return ask(ctx, c, pb.NewClusterClient, pb.ClusterClient.TransferLeadership, req)
}

// ListParticipants lists the registry.
func (c *Client) ListParticipants(ctx context.Context) ([]*pb.ParticipantInfo, error) {
	resp, err := ask(ctx, c, pb.NewClusterClient, pb.ClusterClient.ListParticipants, &pb.ListParticipantsRequest{})
	return resp.GetParticipants(), err
}

// AddParticipant registers or changes a participant. The cluster asks every
// endpoint who it is first.
func (c *Client) AddParticipant(ctx context.Context, req *pb.AddParticipantRequest) (*pb.ParticipantInfo, error) {
	return change(ctx, c, pb.NewClusterClient, pb.ClusterClient.AddParticipant, req)
}

// RemoveParticipant drains and removes a participant (P18).
func (c *Client) RemoveParticipant(ctx context.Context, req *pb.RemoveParticipantRequest) (*pb.ParticipantInfo, error) {
	return change(ctx, c, pb.NewClusterClient, pb.ClusterClient.RemoveParticipant, req)
}

// ListAlerts lists what an operator must know of now: what the leader, every
// node and every participant have raised, and which of them did not answer.
func (c *Client) ListAlerts(ctx context.Context) (*pb.ListAlertsResponse, error) {
	return ask(ctx, c, pb.NewClusterClient, pb.ClusterClient.ListAlerts, &pb.ListAlertsRequest{})
}
