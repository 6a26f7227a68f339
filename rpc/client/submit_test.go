package client

import (
	"context"
	"errors"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

func booking() *pb.SubmitRequest {
	return &pb.SubmitRequest{Branches: []*pb.Branch{{Participant: "seats", Payload: []byte(`{}`)}}}
}

func mustCommit(t *testing.T, c *Client, times int) {
	t.Helper()
	for range times {
		if resp, err := c.Submit(t.Context(), booking()); err != nil || resp.GetOutcome() != pb.Outcome_COMMIT {
			t.Errorf("got %v, %v", resp, err)
		}
	}
}

// mustRefuse checks that a request fails for a reason that shows that it had no effect.
func mustRefuse(t *testing.T, c *Client, req *pb.SubmitRequest, want rpc.ErrorReason) *rpc.Error {
	t.Helper()
	_, err := c.Submit(within(t, time.Second), req)
	e, ok := err.(*rpc.Error)
	if !ok || e.Reason != want || !e.Definite() {
		t.Fatalf("got %v, want %s", err, want)
	}
	return e
}

// checkSameRequest checks that all requests are equal and have an id and a since.
func checkSameRequest(t *testing.T, requests ...*pb.SubmitRequest) {
	t.Helper()
	for _, r := range requests {
		if r.GetId() == "" || r.Since == nil || !proto.Equal(r, requests[0]) {
			t.Errorf("the tries differ, or lack id or since:\n%v\n%v", requests[0], r)
		}
	}
}

func TestSubmitReturnsCommitAndAbort(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for _, outcome := range []pb.Outcome{pb.Outcome_COMMIT, pb.Outcome_ABORT} {
			n := startNode(t, respond(outcome, ""))
			req := booking()
			resp, err := clientOf(t, n.addr).Submit(t.Context(), req)
			if err != nil || resp.GetOutcome() != outcome {
				t.Fatalf("got %v, %v", resp, err)
			}
			if got := n.requests()[0]; got.GetSince() != 100 || len(got.GetId()) != 32 || resp.GetId() != got.GetId() {
				t.Errorf("sent %v", got)
			}
			if req.Id != nil || req.Since != nil {
				t.Errorf("the caller's request was changed: %v", req)
			}
		}
	})
}

func TestSubmitFollowsTheLeader(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		leader := startNode(t, commit)
		follower := startNode(t, fail(&rpc.Error{Reason: rpc.ReasonNotLeader, LeaderAddress: leader.addr}))
		c := clientOf(t, follower.addr)
		mustCommit(t, c, 3)
		follower.expectTries(1)
		leader.expectTries(3)
		checkSameRequest(t, follower.requests()[0], leader.requests()[0])
		if got := c.Nodes()[0]; got != leader.addr {
			t.Errorf("the leader is remembered as %s, want %s", got, leader.addr)
		}
	})
}

func TestSubmitLearnsLeaderFromResponse(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		follower, leader := startNode(t, respond(pb.Outcome_COMMIT, "n2")), startNode(t, commit)
		follower.setStatus(&pb.StatusResponse{Nodes: members(follower.addr, leader.addr)})
		mustCommit(t, clientOf(t, follower.addr), 2)
		follower.expectTries(1)
		leader.expectTries(1)
	})
}

// The client must not try an unreachable leader on every call.
func TestUnreachableLeaderIsNotPreferredAgain(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		follower := startNode(t, respond(pb.Outcome_COMMIT, "n2"))
		dead := newAddress()
		follower.setStatus(&pb.StatusResponse{LeaderRpcAddress: dead, Nodes: members(follower.addr, dead)})
		c := clientOf(t, follower.addr)
		mustCommit(t, c, 3)
		if got := c.router.pick(); got != follower.addr {
			t.Errorf("the next call would go to %s", got)
		}
	})
}

func TestSubmitSurvivesANodeThatFailsInMidCall(t *testing.T) {
	for name, fault := range map[string]func(*fakeNode){
		"crash": func(n *fakeNode) { n.server.Stop() },
		"pause": func(n *fakeNode) { n.paused.Store(true) },
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				failing := startNode(t, hang)
				other := startNode(t, commit)
				start := time.Now()
				time.AfterFunc(time.Second, func() { fault(failing) })
				mustCommit(t, clientOf(t, failing.addr, other.addr), 1)
				if took := time.Since(start); took > time.Second+probeInterval+statusTimeout+retryMax {
					t.Errorf("the client waited %s", took)
				}
				other.expectTries(1)
				checkSameRequest(t, failing.requests()[0], other.requests()[0])
				start = time.Now()
				mustCommit(t, clientOf(t, failing.addr, other.addr), 1)
				if took := time.Since(start); took > 2*statusTimeout {
					t.Errorf("a new client waited %s", took)
				}
				failing.expectTries(1)
			})
		})
	}
}

func TestConcurrentCallsWhileANodeDies(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dying, other := startNode(t, commit), startNode(t, commit)
		c := clientOf(t, dying.addr, other.addr)
		var callers sync.WaitGroup
		for range 64 {
			callers.Go(func() { mustCommit(t, c, 5) })
		}
		mustCommit(t, c, 1)
		dying.server.Stop()
		callers.Wait()
		ids := map[string]bool{}
		for _, r := range append(dying.requests(), other.requests()...) {
			ids[r.GetId()] = true
		}
		if want := 64*5 + 1; len(ids) != want {
			t.Errorf("%d ids for %d transactions", len(ids), want)
		}
	})
}

func TestSubmitWaitsForASlowButHealthyNode(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		slow := startNode(t, func(ctx context.Context, req *pb.SubmitRequest) (*pb.TransactionResponse, error) {
			time.Sleep(15 * time.Second)
			return commit(ctx, req)
		})
		other := startNode(t, commit)
		c := clientOf(t, slow.addr, other.addr)
		c.stop() // the refresh of the members would also call Status
		mustCommit(t, c, 1)
		slow.expectTries(1)
		other.expectTries(0)
		if n := slow.statusCalls.Load(); n < 10 {
			t.Errorf("the node got only %d status requests and probes", n)
		}
	})
}

func TestSubmitReconnectsAfterRestart(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := startNode(t, hang, commit)
		time.AfterFunc(time.Second, func() {
			n.server.Stop()
			n.start()
		})
		mustCommit(t, clientOf(t, n.addr), 1)
		checkSameRequest(t, n.requests()...)
	})
}

func TestSubmitUnknownOutcome(t *testing.T) {
	interrupted := reject(rpc.ReasonOutcomeUnknown)
	for name, tc := range map[string]struct {
		replies []reply
		cause   rpc.ErrorReason
	}{
		"no answer until the deadline": {[]reply{hang}, rpc.ReasonDeadline},
		"unknown until the deadline":   {[]reply{interrupted}, rpc.ReasonOutcomeUnknown},
		"an answer without a decision": {[]reply{respond(pb.Outcome_OUTCOME_UNSPECIFIED, "")}, rpc.ReasonOutcomeUnknown},
		"refused after a try":          {[]reply{interrupted, reject(rpc.ReasonParticipantUnknown)}, rpc.ReasonParticipantUnknown},
		"expired after a try":          {[]reply{interrupted, reject(rpc.ReasonExpired)}, rpc.ReasonExpired},
		"overloaded after a try":       {[]reply{interrupted, reject(rpc.ReasonOverloaded)}, rpc.ReasonOverloaded},
		"internal error":               {[]reply{reject(rpc.ReasonInternal)}, rpc.ReasonInternal},
	} {
		synctest.Test(t, func(t *testing.T) {
			n := startNode(t, tc.replies...)
			_, err := clientOf(t, n.addr).Submit(within(t, 2*time.Second), booking())
			u, ok := errors.AsType[*rpc.UnknownOutcome](err)
			if !ok || rpc.ReasonOf(err) != rpc.ReasonOutcomeUnknown || rpc.ReasonOf(u.Err) != tc.cause {
				t.Fatalf("%s: got %v, want an unknown outcome because of %s", name, err, tc.cause)
			}
			sent := n.requests()
			checkSameRequest(t, sent...)
			if u.ID != sent[0].GetId() || u.Since != sent[0].GetSince() {
				t.Errorf("%s: got id %s since %d, sent %v", name, u.ID, u.Since, sent[0])
			}
		})
	}
}

func TestSubmitEndsWithItsContext(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithCancel(t.Context())
		time.AfterFunc(time.Second, cancel)
		_, err := clientOf(t, startNode(t, hang).addr).Submit(ctx, booking())
		if u, ok := errors.AsType[*rpc.UnknownOutcome](err); !ok || !errors.Is(u, context.Canceled) {
			t.Errorf("got %v", err)
		}
	})
}

func TestSubmitIsDefiniteWhenNothingWasSent(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := clientOf(t, newAddress(), newAddress())
		req := booking()
		for _, req.Since = range []*uint64{nil, proto.Uint64(7)} {
			if e := mustRefuse(t, c, req, rpc.ReasonUnreachable); !strings.Contains(e.Message, "connection refused") {
				t.Errorf("%q does not say why", e.Message)
			}
		}
	})
}

// EXPIRED is among them, because the node has no newer since to offer.
func TestSubmitDefiniteRefusals(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for _, reason := range []rpc.ErrorReason{
			rpc.ReasonInvalidArgument, rpc.ReasonIDReused, rpc.ReasonParticipantUnknown, rpc.ReasonParticipantUnavailable,
			rpc.ReasonParticipantDraining, rpc.ReasonDiskReserve, rpc.ReasonExpired,
		} {
			n := startNode(t, reject(reason))
			mustRefuse(t, clientOf(t, n.addr), booking(), reason)
			n.expectTries(1)
		}
	})
}

func TestSubmitRefusesBadRequestsBeforeSending(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := startNode(t, commit)
		for _, req := range []*pb.SubmitRequest{{Id: new(strings.Repeat("x", 49))}, {Branches: []*pb.Branch{{Payload: make([]byte, rpc.MaxRequestBytes)}}}} {
			if e := mustRefuse(t, clientOf(t, n.addr), req, rpc.ReasonInvalidArgument); e.Field == "" || e.Limit == "" {
				t.Errorf("%v names no field and limit", e)
			}
		}
		n.expectTries(0)
	})
}

// The client replaces an expired since that it has chosen, but never the caller's.
func TestSubmitExpired(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := startNode(t, commit, reject(rpc.ReasonExpired), commit, reject(rpc.ReasonExpired), commit)
		c := clientOf(t, n.addr)
		mustCommit(t, c, 1)
		n.setStatus(&pb.StatusResponse{Index: 5000})
		mustCommit(t, c, 1)
		mustRefuse(t, c, &pb.SubmitRequest{Since: proto.Uint64(0)}, rpc.ReasonExpired)
		n.expectTries(4)
		tries := n.requests()
		cached, refreshed, callers := tries[1], tries[2], tries[3]
		if cached.GetSince() != 200 || refreshed.GetSince() != 5000 || cached.GetId() != refreshed.GetId() || callers.Since == nil || *callers.Since != 0 {
			t.Errorf("tries %v", tries)
		}
	})
}

func TestSubmitOverloaded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const hint = 150 * time.Millisecond
		busy := fail(&rpc.Error{Reason: rpc.ReasonOverloaded, RetryAfter: hint})
		c := clientOf(t, startNode(t, busy, commit).addr)
		start := time.Now()
		if mustCommit(t, c, 1); time.Since(start) < hint {
			t.Errorf("tried again after %s, the hint was %s", time.Since(start), hint)
		}
	})
}
