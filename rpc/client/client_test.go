package client

import (
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

func TestNewChecksAddresses(t *testing.T) {
	for _, nodes := range [][]string{nil, {""}, {"127.0.0.1"}, {"127.0.0.1:7001", "x"}} {
		if _, err := New(nodes); rpc.ReasonOf(err) != rpc.ReasonInvalidArgument {
			t.Errorf("%q: got %v", nodes, err)
		}
	}
}

func TestCallsSkipDeadNodes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := startNode(t)
		dead := newAddress()
		n.setStatus(&pb.StatusResponse{Index: 100, Nodes: members(dead)})
		c := clientOf(t, dead, n.addr, newAddress())
		if resp, err := c.Get(t.Context(), &pb.GetRequest{Id: "a"}); err != nil || resp.GetId() != "a" || c.Index() != 300 {
			t.Errorf("got %v, %v; the highest index seen is %d", resp, err, c.Index())
		}
		if _, err := c.Abort(t.Context(), &pb.AbortRequest{Id: "a"}); rpc.ReasonOf(err) != rpc.ReasonUnimplemented {
			t.Errorf("got %v, want UNIMPLEMENTED", err)
		}
	})
}

func TestStatusAllFindsEveryNode(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a := startNode(t)
		b := startNode(t)
		dead := newAddress()
		a.setStatus(&pb.StatusResponse{Node: "n1", LeaderRpcAddress: b.addr, Nodes: members(a.addr, b.addr, dead)})
		b.setStatus(&pb.StatusResponse{Node: "n2", LeaderRpcAddress: b.addr, Nodes: members(a.addr, b.addr, dead)})
		c := clientOf(t, a.addr)
		all := c.StatusAll(t.Context())
		if len(all) != 3 || slices.ContainsFunc(all, func(n NodeStatus) bool { return (n.Err != nil) != (n.Address == dead) }) {
			t.Errorf("nodes %+v, want three of which only %s fails", all, dead)
		}
		if got := c.Nodes()[0]; got != b.addr {
			t.Errorf("the leader is %s, want %s", got, b.addr)
		}
	})
}

// Across continents, TCP, TLS and HTTP/2 need more time to connect than a call that has other nodes to try allows.
func TestStatusAllWaitsForASlowConnection(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := startNode(t)
		n.acceptDelay.Store(int64(1500 * time.Millisecond))
		if all := clientOf(t, n.addr).StatusAll(t.Context()); all[0].Err != nil {
			t.Error(all[0].Err)
		}
	})
}

func TestStatusAllLeavesTimeForItsCaller(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		paused := startNode(t)
		ctx := within(t, time.Second)
		paused.paused.Store(true)
		if all := clientOf(t, paused.addr).StatusAll(ctx); all[0].Err == nil || ctx.Err() != nil {
			t.Errorf("node: %v, context: %v", all[0].Err, ctx.Err())
		}
	})
}

// The first try removes the participant, but its response is lost.
func TestRefusedRetryMentionsTheEarlierTry(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := clientOf(t, startNode(t, reject(rpc.ReasonOutcomeUnknown), reject(rpc.ReasonNotFound)).addr)
		for _, retried := range []bool{true, false} {
			_, err := c.RemoveParticipant(t.Context(), &pb.RemoveParticipantRequest{Name: "p"})
			if rpc.ReasonOf(err) != rpc.ReasonNotFound || strings.Contains(err.Error(), "an earlier try") != retried {
				t.Errorf("retried %v: %v", retried, err)
			}
		}
	})
}

// A node's announced address may be unreachable for the client, for example outside a container network.
func TestStatusAllShowsANodeOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a := startNode(t)
		b := startNode(t)
		announced := members(newAddress(), newAddress())
		a.setStatus(&pb.StatusResponse{Node: "n1", Nodes: announced})
		b.setStatus(&pb.StatusResponse{Node: "n2", Nodes: announced})
		if all := clientOf(t, a.addr, b.addr).StatusAll(t.Context()); len(all) != 2 || all[0].Err != nil || all[1].Err != nil {
			t.Errorf("nodes %+v, want two that answer", all)
		}
	})
}

func TestOutcomesAsksTheNodeNamed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a, b := startNode(t), startNode(t)
		c := clientOf(t, a.addr, b.addr)
		req := &pb.OutcomesRequest{Branches: []*pb.BranchRef{{Id: "x"}, {Id: "y"}}}
		if resp, err := c.Outcomes(t.Context(), b.addr, req); err != nil || resp.GetTerm() != 2 {
			t.Errorf("got %v, %v", resp, err)
		}
		if _, err := c.Outcomes(t.Context(), newAddress(), req); rpc.ReasonOf(err) != rpc.ReasonUnreachable {
			t.Errorf("a dead node: %v", err)
		}
	})
}

func TestReadKVTriesEveryEndpoint(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n, store := startNode(t), startNode(t)
		n.participants = []*pb.ParticipantInfo{
			{Name: "seats", Endpoints: []string{newAddress(), store.addr}},
			{Name: "locked", Endpoints: []string{store.addr}},
			{Name: "gone", Endpoints: []string{newAddress()}},
		}
		c := clientOf(t, n.addr)
		if items, err := c.ReadKV(t.Context(), "seats", "a", "b"); err != nil || len(items) != 2 || items[1].GetKey() != "b" {
			t.Errorf("got %v, %v", items, err)
		}
		for name, want := range map[string]rpc.Error{
			"locked":  {Reason: rpc.ReasonLocked, Txn: "booking-42"},
			"gone":    {Reason: rpc.ReasonUnreachable},
			"unknown": {Reason: rpc.ReasonParticipantUnknown},
		} {
			_, err := c.ReadKV(within(t, time.Second), name, "a")
			if e := rpc.FromError(err); e.Reason != want.Reason || e.Txn != want.Txn || e.Participant != name {
				t.Errorf("%s: %+v", name, *e)
			}
		}
	})
}

func TestClosedClient(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := clientOf(t, startNode(t).addr)
		if err := c.Close(); err != nil {
			t.Fatal(err)
		}
		if _, err := c.Get(t.Context(), &pb.GetRequest{Id: "a"}); rpc.ReasonOf(err) != rpc.ReasonUnreachable || !strings.Contains(err.Error(), "closed") {
			t.Errorf("got %v", err)
		}
	})
}

// A slow consumer, such as a pager, must not use up the time that Watch has to resume its stream.
func TestSlowCallbackDoesNotExpireWatch(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := &watch{req: &pb.WatchRequest{}, f: func(*pb.WatchEvent) error { return retry.Sleep(t.Context(), time.Hour) }}
		if err := w.deliver(&pb.WatchEvent{Token: "1"}); err != nil || time.Since(w.lastEvent) > 0 {
			t.Errorf("idle for %s after an event, error %v", time.Since(w.lastEvent), err)
		}
	})
}

func TestRouterPrefersLeader(t *testing.T) {
	r := newRouter([]string{"a:1", "b:1", "c:1"})
	r.failed("a:1", &rpc.Error{Reason: rpc.ReasonNotLeader, LeaderAddress: "c:1"})
	if got := r.known(); !slices.Equal(got, []string{"c:1", "a:1", "b:1"}) {
		t.Errorf("got %v", got)
	}
	// When the leader is lost, the rotation continues with the next node.
	r.failed("c:1", &rpc.Error{Reason: rpc.ReasonConnectionLost})
	if got := r.pick(); got != "b:1" {
		t.Errorf("next is %s, want b:1", got)
	}
	r.failed("b:1", &rpc.Error{Reason: rpc.ReasonOverloaded})
	if got := r.pick(); got != "b:1" {
		t.Errorf("switched from an overloaded node to %s", got)
	}
	// Addresses in answers are checked.
	if r.failed("b:1", &rpc.Error{Reason: rpc.ReasonNotLeader, LeaderAddress: "unix:/x"}) {
		t.Error("followed an invalid leader address")
	}
}
