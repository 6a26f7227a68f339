package client

import (
	"testing"
	"testing/synctest"

	"github.com/concordat-tx/concordat/rpc/pb"
)

func TestDiscover(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a, b, listed := startNode(t, commit), startNode(t, commit), startNode(t, commit)
		both := map[string]string{"n1": a.addr, "n2": b.addr}
		c := clientOf(t, listed.addr)
		for _, n := range []*fakeNode{a, b} {
			n.setStatus(&pb.StatusResponse{Generation: 1, Nodes: members(a.addr, b.addr)})
		}
		if c.Discover(t.Context(), both, "c", 1) {
			t.Fatal("the client leaves a listed node that responds")
		}
		listed.server.Stop()
		if c.Discover(t.Context(), both, "d", 1) || c.Discover(t.Context(), both, "c", 2) || c.Discover(t.Context(), map[string]string{"n1": a.addr}, "c", 1) {
			t.Fatal("the client follows another cluster, another generation or a single node")
		}
		if !c.Discover(t.Context(), both, "c", 1) {
			t.Fatal("the client does not follow its cluster")
		}
		if _, err := c.Get(t.Context(), &pb.GetRequest{}); err != nil {
			t.Error(err)
		}
	})
}

// A node of another timeline vetoes an offer, even at an address that the client has discovered earlier.
func TestDiscoverRefusesMixedTimelines(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		listed, discovered := startNode(t, commit), startNode(t, commit)
		listed.setStatus(&pb.StatusResponse{Nodes: members(listed.addr, discovered.addr)})
		c := clientOf(t, listed.addr)
		if err := c.identify(t.Context()); err != nil {
			t.Fatal(err)
		}
		listed.server.Stop()
		discovered.setStatus(&pb.StatusResponse{Timeline: "t"})
		offer := map[string]string{"n2": discovered.addr, "n3": startNode(t, commit).addr, "n4": startNode(t, commit).addr}
		if c.Discover(t.Context(), offer, "c", 0) {
			t.Fatal("the client accepts an offer with two timelines")
		}
		delete(offer, "n2")
		if !c.Discover(t.Context(), offer, "c", 0) {
			t.Fatal("the client refuses an offer of its own timeline")
		}
	})
}
