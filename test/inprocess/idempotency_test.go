package inprocess

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/internal/kvop"
	"github.com/concordat-tx/concordat/node"
	"github.com/concordat-tx/concordat/participant/agent"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// An id has one execution and one outcome, wherever and however often it is submitted or
// aborted, also after a failover.
func TestOneOutcomeForAnID(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newEnv(t, options{nodes: 3}, "p", "q")
		p, q := env.participants["p"], env.participants["q"]
		both := func(id string) *pb.SubmitRequest {
			return request(id, pb.Wait_COMPLETED, branch("p", add(id, 1)), branch("q", add(id, 1)))
		}
		crashLeader := func() {
			env.crashLeader()
			env.startNodes()
		}
		env.step("submits attach", func() {
			gate := q.hold(prepare, nil)
			var ends []<-chan submitResult
			for i := range env.members {
				for range 10 {
					ends = append(ends, env.submitAt(i, both("b1")))
				}
			}
			env.waitUntil("the transaction runs", gate.occupied)
			gate.release()
			attempts := map[rpc.Attempt]bool{}
			for _, end := range ends {
				attempts[rpc.AttemptFrom(env.awaitOutcome(end, pb.Outcome_COMMIT).GetAttempt())] = true
			}
			crashLeader()
			attempts[rpc.AttemptFrom(env.mustCommit(both("b1")).GetAttempt())] = true
			if len(attempts) != 1 {
				t.Errorf("attempts %v", attempts)
			}
			env.awaitIdle()
			p.wantValue("b1", "1")
			q.wantValue("b1", "1")
		})
		env.step("aborts race submits", func() {
			var all sync.WaitGroup
			outcomes := make([]pb.Outcome, 40)
			leader := env.leader()
			for n := range outcomes {
				id := fmt.Sprintf("race-%d", n)
				all.Go(func() {
					submitted := env.submitAt(n%3, both(id))
					for end := time.Now().Add(time.Second); n%4 != 0 && env.state(leader, id) == nil && time.Now().Before(end); {
						time.Sleep(time.Duration(n%4) * time.Millisecond) // three of four Aborts arrive after the Begin
					}
					a, err := env.coordinator((n+1)%3).Abort(env.ctx(), &pb.AbortRequest{Id: id})
					s := <-submitted
					if err != nil || s.err != nil || a.GetOutcome() != s.GetOutcome() {
						t.Errorf("%s: abort says %v, %v, submit says %v, %v", id, a, err, s.TransactionResponse, s.err)
					}
					outcomes[n] = a.GetOutcome()
				})
			}
			all.Wait()
			env.awaitIdle()
			for n, outcome := range outcomes {
				want := map[pb.Outcome]string{pb.Outcome_COMMIT: "1"}[outcome]
				p.wantValue(fmt.Sprintf("race-%d", n), want)
				q.wantValue(fmt.Sprintf("race-%d", n), want)
			}
		})
		env.step("an abort refuses an unknown id permanently", func() {
			if r, err := env.client.Abort(env.ctx(), &pb.AbortRequest{Id: "refused"}); err != nil || r.GetReason().GetCode() != pb.Reason_REQUESTED {
				t.Errorf("%v, %v", r, err)
			}
			env.mustAbort(both("refused"), pb.Reason_REQUESTED, "")
			crashLeader()
			env.mustAbort(both("refused"), pb.Reason_REQUESTED, "")
			env.awaitIdle()
			p.wantValue("refused", "")
		})
		env.step("a caller disconnects", func() { // and learns the outcome by the id
			gate := p.hold(prepare, nil)
			ctx, cancel := context.WithCancel(env.ctx())
			end := env.async(func(context.Context) (*pb.TransactionResponse, error) {
				return env.client.Submit(ctx, both("left"))
			})
			env.waitUntil("it runs", gate.occupied)
			cancel()
			env.wantError((<-end).err, rpc.ReasonOutcomeUnknown, "left")
			gate.release()
			env.mustCommit(both("left"))
			p.wantValue("left", "1")
		})
		env.step("results after a failover", env.checkResults)
	})
}

// A result is either complete or marked unavailable, never silently empty.
func (env *testEnv) checkResults() {
	t := env.t
	long := strings.Repeat("v", 10_000)
	env.mustCommit(request("fill", pb.Wait_COMPLETED, branch("p", put("small", "s"), put("large", long)), branch("q", put("small", "t"))))
	small := request("small", pb.Wait_COMPLETED, branch("p", get("small")), branch("q", get("small"), get("none")))
	large := request("large", pb.Wait_COMPLETED, branch("p", get("large")), branch("q", get("small")))
	check := func(r *pb.TransactionResponse, want ...string) {
		t.Helper()
		for i, b := range r.GetBranches() {
			results, err := kvop.ParseResults(b.GetResult())
			got := ""
			for _, r := range results {
				if r.Exists {
					got += string(r.Value.AppendJSON(nil))
				}
			}
			if b.GetResultUnavailable() {
				got = "unavailable"
			}
			if got != want[i] || err != nil && got != "unavailable" {
				t.Errorf("%s, branch %d: got %s, %v, want %s", r.GetId(), i, got, err, want[i])
			}
		}
	}
	check(env.mustCommit(small), `"s"`, `"t"`)
	check(env.mustCommit(small), `"s"`, `"t"`)
	if r := env.mustCommit(large); r.GetResults() != pb.Results_RESULTS_COMPLETE {
		t.Errorf("results at the leader that ran it: %v", r.GetResults())
	} else {
		check(r, `"`+long+`"`, `"t"`)
	}
	env.crashLeader()
	env.startNodes()
	check(env.mustCommit(small), `"s"`, `"t"`)
	if r := env.mustCommit(large); r.GetResults() != pb.Results_RESULTS_UNAVAILABLE {
		t.Errorf("results: %v", r.GetResults())
	} else {
		check(r, "unavailable", `"t"`)
	}
}

// A forgotten id is used again. Delayed messages and a lagging follower's answers about its first use must not
// affect the second.
func TestIDUsedAgain(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		first, second bool // whether each use commits
		delta         int  // of the second use; 1 gives the same content
		forgetEvery   time.Duration
	}{
		"same content aborts after a commit":                             {true, false, 1, time.Hour},
		"other content commits after an abort":                           {false, true, 5, time.Hour},
		"other content commits after a commit, participants forgot it":   {true, true, 5, 20 * time.Millisecond},
		"the same content aborts after an abort, participants forgot it": {false, false, 1, 20 * time.Millisecond},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			inVirtualTime(t, func(t *testing.T) {
				env := newEnv(t, options{
					nodes: 3,
					// Forget an id only after a later transaction, so that a retried Submit still gets its outcome.
					node:        func(c *node.Config) { c.Retention = node.Retention{Age: time.Hour, Count: 1} },
					participant: func(p *agent.Config) { p.ForgetEvery = c.forgetEvery },
				}, "p", "q")
				p := env.participants["p"]
				q := env.participants["q"]
				total := 0
				// useID runs the id until p is prepared, calls meanwhile, and then lets it commit or abort.
				useID := func(commits bool, delta int, meanwhile func()) {
					instead := error(nil)
					want := pb.Outcome_COMMIT
					if !commits {
						instead = errors.New("injected failure")
						want = pb.Outcome_ABORT
					}
					gate := q.hold(prepare, instead)
					end := env.submitAsync(request("again", pb.Wait_DECIDED, branch("p", add("x", delta)), branch("q", add("x", delta))))
					env.waitUntil("p is prepared", func() bool { return gate.occupied() && p.held() == 1 })
					meanwhile()
					gate.release()
					env.awaitOutcome(end, want)
					q.on(prepare, nil)
					if commits {
						total += delta
					}
				}
				useID(c.first, 1, func() {})
				lagging := env.follower()
				env.waitUntil("the follower has the outcome", func() bool {
					s := env.state(lagging, "again")
					return s != nil && s.State.Decided()
				})
				env.isolate(lagging, blackhole)
				env.mustCommit(request("later", pb.Wait_COMPLETED, branch("p", add("y", 1)), branch("q", add("y", 1))))
				env.waitUntil("the first use is forgotten", func() bool { return env.state(env.leader(), "again") == nil })
				first := map[*testParticipant][]message{p: p.messages("again"), q: q.messages("again")}
				if c.forgetEvery < time.Second {
					env.waitUntil("the participants have forgotten it, too", func() bool {
						a, err1 := p.data().Finished(env.ctx(), 10)
						b, err2 := q.data().Finished(env.ctx(), 10)
						return errors.Join(err1, err2) == nil && !slices.ContainsFunc(append(a, b...), func(r resource.Ref) bool { return r.ID == "again" })
					})
				}
				useID(c.second, c.delta, func() {
					now := p.messages("again") // the last is the Prepare of the second use
					env.replay(first)
					if p.held() != 1 {
						t.Error("a message of the first use settled the second")
					}
					env.checkLagging(lagging, first[p][0].(*pb.PrepareRequest), now[len(now)-1].(*pb.PrepareRequest), c.first)
				})
				env.replay(first)
				env.isolate(lagging, pass)
				env.awaitIdle()
				env.replay(first)
				want := strings.TrimPrefix(fmt.Sprint(total), "0")
				p.wantValue("x", want)
				q.wantValue("x", want)
				if n := env.logs.count("error", "heuristic"); n != 0 {
					t.Errorf("%d heuristics", n)
				}
			})
		})
	}
}

// replay resends recorded messages with their old attempts and fences. The caller checks that they change
// nothing. A call that blocks on the running transaction times out.
func (env *testEnv) replay(messages map[*testParticipant][]message) {
	env.t.Helper()
	for p, list := range messages {
		c := p.directClient()
		for _, m := range list {
			ctx, cancel := context.WithTimeout(env.ctx(), 200*time.Millisecond)
			switch m := m.(type) {
			case *pb.PrepareRequest:
				r, err := c.Prepare(ctx, m)
				if err == nil && r.GetVote() != pb.Vote_VOTE_ABORTED {
					env.t.Errorf("a Prepare of the first use got the vote %v at %s", r.GetVote(), p.name)
				}
			case *pb.CommitRequest:
				_, _ = c.Commit(ctx, m)
			case *pb.RollbackRequest:
				_, _ = c.Rollback(ctx, m)
			}
			cancel()
		}
	}
}

// checkLagging queries a follower that knows only the first use of the id about both uses.
func (env *testEnv) checkLagging(i int, first, second *pb.PrepareRequest, committed bool) {
	env.t.Helper()
	want := map[bool]pb.BranchOutcome_Answer{true: pb.BranchOutcome_COMMIT, false: pb.BranchOutcome_ABORT}[committed]
	if r, err := env.inquire(i, first); err != nil || r.GetOutcomes()[0].GetAnswer() != want {
		env.t.Errorf("the lagging follower says of the first use: %v, %v", r, err)
	}
	if r, err := env.inquire(i, second); err == nil || !rpc.FromError(err).Retryable() {
		env.t.Errorf("the lagging follower says of the second use: %v, %v", r, err)
	}
	r, err := env.coordinator(i).Get(env.ctx(), &pb.GetRequest{Id: "again", Stale: true})
	if err != nil || rpc.AttemptFrom(r.GetAttempt()) != rpc.AttemptFrom(first.GetBranch().GetAttempt()) {
		env.t.Errorf("its stale record is %v, %v", r, err)
	}
}

// An operator gives up a prepared branch, and its record is forgotten. The participant's inquiry returns
// FORGOTTEN, so it keeps the branch and raises an alert instead of rolling back.
func TestForgottenBranchIsKept(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newEnv(t, options{node: func(c *node.Config) { c.Retention = node.Retention{} }}, "open", "doubtful")
		_, open, end := env.inDoubt("b1")
		doubtful := env.participants["doubtful"]
		doubtful.setLinks(blackhole)
		open.release()
		env.awaitOutcome(end, pb.Outcome_COMMIT)
		for range 2 { // a client repeats the call if it loses the response
			_, err := env.client.Resolve(env.ctx(), &pb.ResolveRequest{Id: "b1", GiveUp: []string{"doubtful"}})
			env.must(err)
			env.waitUntil("it is finished", func() bool { return env.state(0, "b1").State == fsm.Committed })
		}
		env.waitUntil("an operator acknowledges it", func() bool {
			r, err := env.client.Resolve(env.ctx(), &pb.ResolveRequest{Id: "b1", Acknowledge: true})
			return err == nil && r.GetState() == pb.State_STATE_COMMITTED && !r.GetNeedsOperator()
		})
		env.waitUntil("it is forgotten", func() bool { return env.state(0, "b1") == nil })
		doubtful.setLinks(pass)
		env.waitUntil("the participant alerts", func() bool {
			return env.logs.count("error", `"alert":"lost_decision"`, `"cause":"forgotten"`, `"txn":"b1"`) == 1
		})
		if doubtful.held() != 1 {
			t.Errorf("%d branches held", doubtful.held())
		}
		doubtful.wantValue("y-b1", "")
		env.mustCommit(request("b2", pb.Wait_COMPLETED, branch("doubtful", add("other", 1))))
	})
}

// An unknown id whose since predates the retained history may have run. It gets EXPIRED, and nothing is logged.
func TestSinceExpires(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newEnv(t, options{node: func(c *node.Config) { c.Retention = node.Retention{} }}, "p")
		old := proto.Uint64(env.client.Index())
		work := func(since *uint64) *pb.SubmitRequest {
			r := request("b1", pb.Wait_COMPLETED, branch("p", add("x", 1)))
			r.Since = since
			return r
		}
		env.mustCommit(work(nil))
		env.waitUntil("it is forgotten", func() bool { return env.state(0, "b1") == nil })
		env.wantNoLogEntries(func() {
			_, err := env.client.Submit(env.ctx(), work(old))
			env.wantError(err, rpc.ReasonExpired, "b1")
			_, err = env.client.Abort(env.ctx(), &pb.AbortRequest{Id: "b1", Since: old})
			env.wantError(err, rpc.ReasonExpired, "b1")
		})
		env.mustCommit(work(nil)) // with a new since, the id runs again
		env.awaitIdle()
		env.participants["p"].wantValue("x", "2")
	})
}

// After Retention.Count drops a record, its id, content digest and outcome are still recognized. A warning and a
// metric report ids that are forgotten before Retention.Age.
func TestOutcomeOutlivesTheRecord(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newEnv(t, options{node: func(c *node.Config) { c.Retention = node.Retention{Age: time.Hour, Outcomes: 2} }}, "p")
		old := proto.Uint64(env.client.Index())
		first := request("first", pb.Wait_COMPLETED, branch("p", add("x", 1)))
		first.Since = old
		env.mustCommit(first)
		env.waitUntil("its record is forgotten", func() bool { return env.state(0, "first") == nil })
		c := env.coordinator(0)
		for name, query := range map[string]func() (*pb.TransactionResponse, error){
			"submit": func() (*pb.TransactionResponse, error) { return c.Submit(env.ctx(), first) },
			"get":    func() (*pb.TransactionResponse, error) { return c.Get(env.ctx(), &pb.GetRequest{Id: "first"}) },
			"abort": func() (*pb.TransactionResponse, error) {
				return c.Abort(env.ctx(), &pb.AbortRequest{Id: "first", Since: old})
			},
			"watch": func() (*pb.TransactionResponse, error) {
				stream, err := c.Watch(env.ctx(), &pb.WatchRequest{Id: "first", Existing: true})
				if err != nil {
					return nil, err
				}
				e, err := stream.Recv()
				return e.GetTransaction(), err
			},
		} {
			if r, err := query(); err != nil || r.GetState() != pb.State_STATE_COMMITTED || r.GetOutcome() != pb.Outcome_COMMIT || !r.GetOutcomeOnly() {
				t.Errorf("%s: %v, %v", name, r, err)
			}
		}
		_, err := c.Submit(env.ctx(), request("first", pb.Wait_DECIDED, branch("p", add("x", 2))))
		if e := env.wantError(err, rpc.ReasonIDReused, "first"); e.Details["outcome"] != "COMMIT" {
			t.Errorf("the outcome is not in %v", e.Details)
		}
		shortened := func() float64 { return env.metric(0, "concordat_id_protection_shortened_seconds", "") }
		if shortened() != 0 {
			t.Errorf("ids are forgotten %v s too early", shortened())
		}
		env.participants["p"].wantValue("x", "1")
		commits := 0
		env.waitUntil("newer ids push the first out, and a warning says so", func() bool {
			commits++
			env.mustCommit(request(fmt.Sprintf("t-%d", commits), pb.Wait_COMPLETED, branch("p", add("y", 1))))
			return env.logs.count("warn", "raise --retention-outcomes") > 0
		})
		if shortened() < 3000 {
			t.Errorf("ids are forgotten %v s too early", shortened())
		}
		_, err = c.Submit(env.ctx(), first)
		env.wantError(err, rpc.ReasonExpired, "first")
	})
}
