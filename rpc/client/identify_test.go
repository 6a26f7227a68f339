package client

import (
	"testing"
	"testing/synctest"

	"github.com/concordat-tx/concordat/internal/retry"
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
	if id, err := clusterOf([]string{"localhost:7001"}, statuses, 1); err != nil || id != rpc.ClusterValue("c", "") {
		t.Errorf("got %q, %v", id, err)
	}
}

// A minority of the listed nodes may belong to the wrong cluster, and so may either half.
func TestClusterCannotBeIdentified(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ours := startNode(t, commit)
		foreign := startForeign(t)
		mustRefuse(t, clientOf(t, newAddress(), newAddress(), foreign.addr), booking(), rpc.ReasonUnreachable)
		mustRefuse(t, clientOf(t, ours.addr, foreign.addr), booking(), rpc.ReasonWrongCluster)
		mustRefuse(t, clientOf(t, foreign.addr, ours.addr), booking(), rpc.ReasonWrongCluster)
		ours.expectTries(0)
		foreign.expectTries(0)
	})
}

// A client follows a recovery through a listed address, but not through one that it has only discovered.
func TestFollowsAnotherTimelineOnlyIfListed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		first, second := startNode(t, commit), startNode(t, commit)
		for _, n := range []*fakeNode{first, second} {
			n.setStatus(&pb.StatusResponse{Leader: "n1", LeaderRpcAddress: first.addr, Nodes: members(first.addr, second.addr)})
		}
		listing, discovering := clientOf(t, first.addr, second.addr), clientOf(t, first.addr)
		await := func(listed, discovered string) {
			t.Helper()
			_ = retry.Sleep(t.Context(), 5*RefreshInterval)
			if a, b := listing.router.clusterValue(), discovering.router.clusterValue(); a != listed || b != discovered {
				t.Fatalf("the clients use %q and %q, want %q and %q", a, b, listed, discovered)
			}
		}
		await("c/", "c/")
		second.setStatus(&pb.StatusResponse{Timeline: "t", Leader: "n2", LeaderRpcAddress: second.addr})
		await("c/", "c/")
		first.server.Stop()
		await("c/t", "c/")
	})
}

// A listed node stays listed although it still waited for the bootstrap when the client identified the cluster.
func TestFollowsANodeThatJoinedLate(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		first, late := startNode(t, commit), startNode(t, commit)
		first.setStatus(&pb.StatusResponse{Nodes: members(first.addr, late.addr)})
		late.status.Store(&pb.StatusResponse{Waiting: "for a bootstrap"})
		c := clientOf(t, first.addr, late.addr)
		if err := c.identify(t.Context()); err != nil {
			t.Fatal(err)
		}
		first.server.Stop()
		late.setStatus(&pb.StatusResponse{Timeline: "t", Leader: "n2", LeaderRpcAddress: late.addr})
		_ = retry.Sleep(t.Context(), 5*RefreshInterval)
		if got := c.router.clusterValue(); got != "c/t" {
			t.Errorf("the client uses %q after the recovery, want c/t", got)
		}
	})
}
