package client

import (
	"testing"
	"time"

	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// startForeign serves a node of another cluster.
func startForeign(t *testing.T) *fakeNode {
	n := startNode(t)
	n.setStatus(&pb.StatusResponse{ClusterId: "staging", AppliedIndex: 9000})
	return n
}

// The client neither submits to a node of another cluster nor adopts its log index.
func TestNodeOfAnotherClusterIsNotUsed(t *testing.T) {
	foreign, a, b := startForeign(t), startNode(t), startNode(t)
	c := newTestClient(t, foreign, a, b)
	for range 5 {
		mustSubmit(t, c)
	}
	if len(foreign.requests()) != 0 || c.Index() != 200 {
		t.Errorf("staging got %v; index %d, want 200", foreign.requests(), c.Index())
	}
}

// A response from an unlisted address does not identify the cluster.
func TestAnswerOfAnUnlistedNode(t *testing.T) {
	statuses := []NodeStatus{{Address: "127.0.0.1:7001", Status: &pb.StatusResponse{ClusterId: "c"}}}
	if id, err := clusterOf([]string{"localhost:7001"}, statuses, 1); err == nil {
		t.Errorf("the cluster is %q", id)
	}
	statuses[0].Address = "localhost:7001"
	if id, err := clusterOf([]string{"localhost:7001"}, statuses, 1); err != nil || id != "c" {
		t.Errorf("got %q, %v", id, err)
	}
}

// If only a minority of the listed nodes responds, it may belong to the wrong cluster.
func TestMinorityDoesNotIdentifyCluster(t *testing.T) {
	foreign := startForeign(t)
	c := clientOf(t, deadAddress(t), deadAddress(t), foreign.addr)
	_, err := c.SubmitProto(within(t, time.Second), booking())
	if rpc.ReasonOf(err) != rpc.ReasonUnreachable || len(foreign.requests()) != 0 {
		t.Errorf("got %v after %v", err, foreign.requests())
	}
}

func TestNodesOfTwoClusters(t *testing.T) {
	ours, foreign := startNode(t), startForeign(t)
	for _, nodes := range [][]*fakeNode{{ours, foreign}, {foreign, ours}} {
		_, err := newTestClient(t, nodes...).SubmitProto(within(t, 10*time.Second), booking())
		if rpc.ReasonOf(err) != rpc.ReasonWrongCluster || !rpc.FromError(err).Definite() || len(ours.requests())+len(foreign.requests()) != 0 {
			t.Errorf("got %v after %v, %v", err, ours.requests(), foreign.requests())
		}
	}
}
