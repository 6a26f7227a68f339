package inprocess

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/concordat-tx/concordat/node"
	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// If one participant votes ABORTED, all roll back, the response names the participant and its reason, and delayed
// Prepares are rejected.
func TestOneVotesAborted(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newEnv(t, options{}, "seats", "payments", "profiles")
		r := env.mustAbort(request("b1", pb.Wait_COMPLETED,
			branch("seats", add("LH1", -1)), branch("payments", addMin("ann", -120, 0)), branch("profiles", put("last", "LH1"))),
			pb.Reason_CONDITION, "payments")
		if b := r.GetBranches()[1]; r.GetReason().GetMessage() == "" || b.GetVote() != pb.Vote_VOTE_ABORTED || b.GetReason().GetCode() != pb.Reason_CONDITION {
			t.Errorf("the reason is %v, the branch of payments is shown as %v", r.GetReason(), b)
		}
		env.awaitIdle()
		env.mustCommit(request("salary", pb.Wait_COMPLETED, branch("payments", add("ann", 500))))
		for _, p := range env.participants {
			for _, m := range p.messages("b1") {
				late, ok := m.(*pb.PrepareRequest)
				if !ok {
					continue
				}
				a, err := p.directClient().Prepare(env.ctx(), late)
				reason := rpc.ReasonOf(err)
				if err == nil && a.GetReason().GetCode() != pb.Reason_SUPERSEDED || err != nil && reason != rpc.ReasonBelowFloor && reason != rpc.ReasonStaleTerm {
					t.Errorf("a late Prepare at %s got %v, %v", p.name, a, err)
				}
			}
			if p.held() != 0 || p.locks() != 0 {
				t.Errorf("%s holds %d branches", p.name, p.held())
			}
		}
		env.participants["seats"].wantValue("LH1", "")
		env.participants["payments"].wantValue("ann", "500")
		env.participants["profiles"].wantValue("last", "")
	})
}

// If a participant never responds, the transaction aborts with TIMEOUT and names it. All branches roll back,
// including that participant's once the network heals.
func TestOneNeverAnswers(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newEnv(t, options{}, "seats", "silent")
		seats, silent := env.participants["seats"], env.participants["silent"]
		for id, voted := range map[string]bool{"silent before the vote": false, "its vote is lost": true} {
			env.step(id, func() {
				silent.on(prepare, func(_ context.Context, next func() error) error {
					err := next()
					silent.setLinks(blackhole)
					return err
				})
				if !voted {
					silent.setLinks(blackhole)
				}
				began := time.Now()
				env.mustTimeOut("silent", branch("seats", add("LH1", -1)), branch("silent", add("x", 1)))
				if elapsed := time.Since(began); elapsed < time.Second {
					t.Errorf("aborted after %s, within the budget", elapsed)
				}
				env.waitUntil("seats has rolled back", func() bool { return seats.held() == 0 && seats.locks() == 0 })
				if voted && silent.held() != 1 {
					t.Errorf("silent decided alone: %d branches held", silent.held())
				}
				silent.on(prepare, nil)
				silent.setLinks(pass)
				env.awaitIdle()
				silent.wantValue("x", "")
				env.awaitReachable("silent")
			})
		}
		env.mustCommit(request("b2", pb.Wait_COMPLETED, branch("seats", add("LH1", -1)), branch("silent", add("x", 1))))
	})
}

// Two transient failures are retried and the transaction commits. A persistent failure or a failed condition
// aborts it. If the participant is stopped, the abort reason says so.
func TestFailingWork(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newEnv(t, options{}, "seats", "flaky")
		var tries atomic.Int32
		flaky := env.participants["flaky"]
		flaky.on(prepare, func(_ context.Context, next func() error) error {
			if tries.Add(1) <= 2 {
				return participant.Transient(errors.New("the database is starting"))
			}
			return next()
		})
		work := func(id string) *pb.SubmitRequest {
			return request(id, pb.Wait_COMPLETED, branch("seats", add("LH1", -1)), branch("flaky", add("x", 1<<62)))
		}
		env.mustCommit(work("b1"))
		if tries.Load() != 3 {
			t.Errorf("%d tries", tries.Load())
		}
		tries.Store(-1000)
		env.mustAbort(work("b2"), pb.Reason_FAILED, "flaky")
		if n := tries.Load() + 1000; n != 3 {
			t.Errorf("a persistent failure was tried %d times, want 3", n)
		}
		flaky.on(prepare, nil)
		env.mustAbort(work("overflow"), pb.Reason_CONDITION, "flaky")
		env.awaitIdle()
		flaky.wantValue("x", fmt.Sprint(1<<62))
		flaky.stop()
		if reason := env.mustTimeOut("flaky", branch("flaky", add("x", 1))).GetReason(); !strings.Contains(reason.GetMessage(), "cannot be reached") {
			t.Errorf("the reason does not say why there was no vote: %v", reason)
		}
	})
}

// At Limits.InFlight a new transaction is rejected with a retry hint, but a retry still attaches.
func TestInFlightLimit(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newEnv(t, options{nodes: 3, node: func(c *node.Config) { c.Limits.InFlight = 4 }}, "p")
		gate := env.participants["p"].hold(prepare, nil)
		submit := func(i int) *pb.SubmitRequest {
			return request(fmt.Sprintf("b%d", i), pb.Wait_DECIDED, branch("p", add(fmt.Sprintf("x%d", i), 1)))
		}
		var ends []<-chan submitResult
		for i := range 4 {
			ends = append(ends, env.submitAsync(submit(i)))
		}
		env.waitUntil("four are in flight", func() bool { return env.metric(env.leader(), "concordat_state_unfinished", "") == 4 })
		for i := range env.members {
			_, err := env.coordinator(i).Submit(env.ctx(), submit(4))
			if e := env.wantError(err, rpc.ReasonOverloaded); e.RetryAfter <= 0 || e.Reason.Code() != codes.ResourceExhausted {
				t.Errorf("%v, retry after %s", e.Reason.Code(), e.RetryAfter)
			}
		}
		ends = append(ends, env.submitAsync(submit(0)), env.submitAsync(submit(4)))
		gate.release()
		for _, end := range ends {
			env.awaitOutcome(end, pb.Outcome_COMMIT)
		}
		env.awaitIdle()
	})
}

// An unhealthy participant exhausts only its own limits. Transactions at other participants continue.
func TestUnhealthyParticipantIsContained(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newEnv(t, options{node: func(c *node.Config) {
			c.Limits.Active = 20
			c.Limits.ActiveAtOne = 10
			c.Limits.Undelivered = 12
		}}, "sick", "well")
		sick := env.participants["sick"]
		number := 0
		submit := func(participants ...string) *pb.SubmitRequest {
			number++
			req := request(fmt.Sprint(number), pb.Wait_DECIDED)
			for _, name := range participants {
				req.Branches = append(req.Branches, branch(name, add(fmt.Sprint(number), 1)))
			}
			return req
		}
		// checkIsolated checks that well accepts a transaction and sick does not.
		checkIsolated := func(reason rpc.ErrorReason) {
			env.t.Helper()
			env.mustCommit(submit("well"))
			_, err := env.coordinator(0).Submit(env.ctx(), submit("sick"))
			if e := env.wantError(err, reason); e.Participant != "sick" {
				env.t.Errorf("the error names %q", e.Participant)
			}
		}
		awaitRecovery := func(ends []<-chan submitResult) {
			env.t.Helper()
			for _, end := range ends {
				env.awaitOutcome(end, pb.Outcome_COMMIT)
			}
			env.awaitIdle()
		}
		env.step("it does not vote", func() {
			gate := sick.hold(prepare, nil)
			var ends []<-chan submitResult
			for range 10 {
				ends = append(ends, env.submitAsync(submit("sick")))
			}
			env.waitUntil("all of them wait", func() bool { return env.metric(0, "concordat_participant_active", "sick") == 10 })
			checkIsolated(rpc.ReasonOverloaded)
			gate.release()
			awaitRecovery(ends)
		})
		env.step("it cannot commit, as with a full disk", func() {
			sick.on(commit, func(context.Context, func() error) error { return participant.Transient(errors.New("disk full")) })
			env.waitUntil("its limit is reached", func() bool {
				_, err := env.coordinator(0).Submit(env.ctx(), submit("sick"))
				return rpc.ReasonOf(err) == rpc.ReasonParticipantUnavailable
			})
			checkIsolated(rpc.ReasonParticipantUnavailable)
			sick.on(commit, nil)
			awaitRecovery(nil)
		})
		env.step("it is down", func() {
			sick.stop()
			var ends []<-chan submitResult
			for range 12 { // more than ActiveAtOne, so they must not count as active at well
				ends = append(ends, env.submitAsync(submit("sick", "well")))
				env.waitUntil("it waits", func() bool { return env.metric(0, "concordat_participant_undelivered", "sick") == float64(len(ends)) })
			}
			checkIsolated(rpc.ReasonParticipantUnavailable)
			sick.start()
			awaitRecovery(ends)
		})
	})
}
