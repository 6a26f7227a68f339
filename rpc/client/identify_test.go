package client

import (
	"testing"
	"testing/synctest"

	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// startForeign serves a node of another cluster.
func startForeign(t *testing.T) *fakeNode {
	n := startNode(t, commit)
	n.setStatus(&pb.StatusResponse{ClusterId: "staging", Index: 9000})
	return n
}

// The client neither submits to a node of another cluster nor adopts its log index.
func TestNodeOfAnotherClusterIsNotUsed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		foreign := startForeign(t)
		c := clientOf(t, foreign.addr, startNode(t, commit).addr, startNode(t, commit).addr)
		mustCommit(t, c, 5)
		foreign.expectTries(0)
		if c.Index() != 200 {
			t.Errorf("index %d, want 200", c.Index())
		}
	})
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

// A minority of the listed nodes may belong to the wrong cluster, and so may either half.
func TestClusterCannotBeIdentified(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ours, foreign := startNode(t, commit), startForeign(t)
		mustRefuse(t, clientOf(t, newAddress(), newAddress(), foreign.addr), booking(), rpc.ReasonUnreachable)
		mustRefuse(t, clientOf(t, ours.addr, foreign.addr), booking(), rpc.ReasonWrongCluster)
		mustRefuse(t, clientOf(t, foreign.addr, ours.addr), booking(), rpc.ReasonWrongCluster)
		ours.expectTries(0)
		foreign.expectTries(0)
	})
}
