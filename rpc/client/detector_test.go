package client

import (
	"context"
	"errors"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// endsOfARun are the calls that follow a failover.
var endsOfARun = map[string]func(context.Context, *Client) error{
	"Submit": func(ctx context.Context, c *Client) error {
		_, err := c.Submit(ctx, booking())
		return err
	},
	"Release": func(ctx context.Context, c *Client) error {
		_, err := c.Release(ctx, &pb.ReleaseRequest{Id: "booking-42"})
		return err
	},
}

// elect makes the nodes say that the one with that id and address leads.
func elect(term uint64, id, address string, nodes ...*fakeNode) {
	for _, n := range nodes {
		n.setStatus(&pb.StatusResponse{Term: term, Leader: id, LeaderRpcAddress: address, Nodes: n.status.Load().GetNodes()})
	}
}

// startPair returns two nodes, of which the first leads in term 5, and a client that knows them.
func startPair(t *testing.T, first, second reply) (n1, n2 *fakeNode, c *Client) {
	n1 = startNode(t, first)
	n2 = startNode(t, second)
	for _, n := range []*fakeNode{n1, n2} {
		n.setStatus(&pb.StatusResponse{Nodes: members(n1.addr, n2.addr)})
	}
	elect(5, "n1", n1.addr, n1, n2)

	c = clientOf(t, n1.addr, n2.addr)
	c.stop() // the refresh of the members would also call Status
	if err := c.identify(t.Context()); err != nil {
		t.Fatal(err)
	}
	return n1, n2, c
}

func slowVote(ctx context.Context, req *pb.SubmitRequest) (*pb.TransactionResponse, error) {
	time.Sleep(10 * time.Second)
	return commit(ctx, req)
}

func TestCallsFollowAFailover(t *testing.T) {
	const election = time.Second
	for name, call := range endsOfARun {
		synctest.Test(t, func(t *testing.T) {
			n1, n2, c := startPair(t, hang, commit)
			n1.paused.Store(true)
			time.AfterFunc(election, func() { elect(6, "n2", n2.addr, n2) })

			start := time.Now()
			if err := call(t.Context(), c); err != nil || time.Since(start) > election+2*probeInterval {
				t.Errorf("%s: got %v after %s", name, err, time.Since(start))
			}
			n2.expectTries(1)
		})
	}
}

// A balancer that chooses a node for each request answers probes, while the try hangs at the dead leader.
func TestCallsFollowAFailoverBehindABalancerOfRequests(t *testing.T) {
	const election = time.Second
	for name, call := range endsOfARun {
		synctest.Test(t, func(t *testing.T) {
			balancer := startNode(t, hang, commit)
			elect(5, "n1", newAddress(), balancer)
			time.AfterFunc(election, func() { elect(6, "n2", newAddress(), balancer) })

			start := time.Now()
			if err := call(t.Context(), clientOf(t, balancer.addr)); err != nil || time.Since(start) > election+3*probeInterval {
				t.Errorf("%s: got %v after %s", name, err, time.Since(start))
			}
			balancer.expectTries(2)
		})
	}
}

// Behind a balancer that chooses a node for each connection, the probes hang at the dead leader too.
func TestCallsFollowAFailoverBehindABalancerOfConnections(t *testing.T) {
	for name, call := range endsOfARun {
		synctest.Test(t, func(t *testing.T) {
			n1 := startNode(t, hang)
			n2 := startNode(t, commit)
			balancer := newAddress()
			routeTo := func(n *fakeNode) {
				l, _ := listeners.Load(n.addr)
				listeners.Store(balancer, l)
			}
			routeTo(n1)
			time.AfterFunc(time.Millisecond, func() { n1.paused.Store(true) })
			time.AfterFunc(time.Second, func() { routeTo(n2) })

			start := time.Now()
			if err := call(t.Context(), clientOf(t, balancer)); err != nil || time.Since(start) > slowAfter+statusTimeout+retryMax {
				t.Errorf("%s: got %v after %s", name, err, time.Since(start))
			}
			n2.expectTries(1)
		})
	}
}

func TestATryThatIsGivenUpMayHaveTakenEffect(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, n2, c := startPair(t, hang, reject(rpc.ReasonParticipantUnknown))
		elect(6, "n2", n2.addr, n2)

		_, err := c.Submit(t.Context(), booking())
		if u, ok := errors.AsType[*rpc.UnknownOutcome](err); !ok || rpc.ReasonOf(u.Err) != rpc.ReasonParticipantUnknown {
			t.Errorf("got %v", err)
		}
	})
}

func TestASlowVoteIsNoFailover(t *testing.T) {
	for name, news := range map[string]func(n1, n2 *fakeNode){
		"nothing changes":             func(_, _ *fakeNode) {},
		"the leader is elected again": func(n1, n2 *fakeNode) { elect(6, "n1", n1.addr, n1, n2) },
		"a follower lags":             func(_, n2 *fakeNode) { elect(4, "n3", newAddress(), n2) },
		"a follower is a candidate":   func(_, n2 *fakeNode) { elect(6, "", "", n2) },
		"a follower is silent":        func(_, n2 *fakeNode) { n2.paused.Store(true) },
		"another cluster answers": func(_, n2 *fakeNode) {
			n2.setStatus(&pb.StatusResponse{ClusterId: "other", Term: 9, Leader: "n2"})
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				n1, n2, c := startPair(t, slowVote, commit)
				news(n1, n2)
				mustCommit(t, c, 1)
				n1.expectTries(1)
				n2.expectTries(0)
			})
		})
	}
}

func TestSlowTriesShareOneFailureDetector(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n1, n2, c := startPair(t, slowVote, commit)
		var callers sync.WaitGroup
		for range 20 {
			callers.Go(func() { mustCommit(t, c, 1) })
		}
		callers.Wait()
		time.Sleep(time.Minute) // the detector has stopped

		for _, n := range []*fakeNode{n1, n2} {
			if got, most := n.statusCalls.Load(), int64(10*time.Second/probeInterval); got < most/2 || got > most {
				t.Errorf("%s got %d probes, want nearly %d", n.addr, got, most)
			}
		}
	})
}

// Such a call may have caused the change itself, and a second try would repeat its effect.
func TestOtherCallsOutlastAChangeOfTheLeader(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n1, n2, c := startPair(t, slowVote, commit)
		elect(6, "n2", n2.addr, n1, n2)
		_, _ = c.RemoveParticipant(t.Context(), &pb.RemoveParticipantRequest{})
		n1.expectTries(1)
		n2.expectTries(0)
	})
}

func TestANodeThatIsStillStartingStallsNoSubmit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := startNode(t, commit)
		n.status.Store(&pb.StatusResponse{Leader: "n2"})
		time.AfterFunc(time.Second, func() { n.setStatus(&pb.StatusResponse{Leader: "n2", Index: 100}) })

		start := time.Now()
		mustCommit(t, clientOf(t, n.addr), 1)
		if took, since := time.Since(start), n.requests()[0].GetSince(); took > time.Second+2*retryMax || since != 100 {
			t.Errorf("the Submit took %s, and has the since %d", took, since)
		}
	})
}
