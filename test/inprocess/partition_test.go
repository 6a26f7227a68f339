package inprocess

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// A participant is isolated between its vote and the decision. It holds its locks until an inquiry reaches any
// node that knows the outcome.
func TestParticipantInDoubt(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newEnv(t, options{nodes: 3}, "open", "doubtful")
		doubtful := env.participants["doubtful"]
		commitWithout := func(id string) (leader int) {
			leader, open, end := env.inDoubt(id)
			doubtful.setLinks(blackhole)
			open.release()
			env.awaitOutcome(end, pb.Outcome_COMMIT)
			return leader
		}
		awaitSettled := func(id string) {
			env.t.Helper()
			env.waitUntil("it settles by itself", func() bool { return doubtful.held() == 0 })
			doubtful.wantValue("y-"+id, "1")
			doubtful.setLinks(pass)
			env.startNodes()
			env.awaitIdle()
		}
		env.step("a follower answers", func() {
			leader := commitWithout("a")
			doubtful.setLinkTo((leader+1)%3, pass)
			doubtful.setLinkTo((leader+2)%3, pass)
			awaitSettled("a")
			if env.leader() != leader {
				t.Error("the leader has changed, so the answer may not be a follower's")
			}
		})
		env.step("the leader is lost", func() {
			commitWithout("b")
			env.crashLeader()
			if doubtful.held() != 1 || doubtful.value("y-b") != "" {
				t.Error("the branch was settled while it was cut off")
			}
			for i := range env.members { // the nodes cannot call it yet
				doubtful.setLinkTo(i, pass)
			}
			awaitSettled("b")
		})
		env.step("it restarts", func() {
			commitWithout("c")
			doubtful.restartAt(doubtful.address)
			reader := pb.NewKVClient(doubtful.conn)
			ctx, cancel := context.WithTimeout(env.ctx(), 500*time.Millisecond)
			defer cancel()
			_, err := reader.Read(ctx, &pb.ReadRequest{Keys: []string{"y-c"}})
			if e := env.wantError(err, rpc.ReasonLocked); e.Txn != "c" {
				t.Errorf("the read waited for %q", e.Txn)
			}
			younger := doubtful.messages("c")[0].(*pb.PrepareRequest)
			younger.Branch.Id = "younger"
			younger.Branch.Attempt.Sequence = younger.Branch.Attempt.Sequence + 1000
			younger.Priority = younger.Branch.Attempt
			v, err := doubtful.directClient().Prepare(env.ctx(), younger)
			if err != nil || v.GetVote() != pb.Vote_VOTE_ABORTED || v.GetReason().GetCode() != pb.Reason_CONFLICT {
				t.Errorf("a younger Prepare got %v, %v", v, err)
			}
			doubtful.stop()
			doubtful.setLinks(pass)
			doubtful.start()
			awaitSettled("c")
		})
		env.step("there is no quorum", func() {
			commitWithout("d")
			open := env.participants["open"]
			survivor := env.follower()
			gate := open.hold(prepare, nil)
			undecided := env.submitAsync(request("undecided", pb.Wait_DECIDED, branch("open", add("x-undecided", 1))))
			env.waitUntil("the survivor has applied both", func() bool {
				a, b := env.state(survivor, "d"), env.state(survivor, "undecided")
				return gate.occupied() && a != nil && a.State.Decided() && b != nil
			})
			for i := range env.members {
				env.isolate(i, refuse) // before the first crash, so that the survivor is not elected
			}
			env.crashNode((survivor + 1) % 3)
			env.crashNode((survivor + 2) % 3)
			env.waitUntil("it answers about the decided one, as a follower", func() bool {
				r, err := env.inquire(survivor, doubtful.messages("d")[0])
				return err == nil && !r.GetLeader() && r.GetOutcomes()[0].GetAnswer() == pb.BranchOutcome_COMMIT
			})
			_, err := env.inquire(survivor, open.messages("undecided")[0])
			env.wantError(err, rpc.ReasonNotLeader)
			doubtful.setLinkTo(survivor, pass)
			env.waitUntil("it settles what is decided", func() bool { return doubtful.held() == 0 })
			gate.release()
			awaitSettled("d")
			env.awaitOutcome(undecided, pb.Outcome_COMMIT)
		})
	})
}

// The leader is cut off from the other nodes, and is replaced.
func TestLeaderCutOff(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newEnv(t, options{nodes: 3}, "p")
		p := env.participants["p"]
		add1 := func(id string) *pb.SubmitRequest {
			return request(id, pb.Wait_DECIDED, branch("p", add(id, 1)))
		}
		// rejoin reconnects the old leader and checks that each transaction ran once.
		rejoin := func(leader int, ids ...string) {
			env.t.Helper()
			env.waitUntil("the old leader steps down", func() bool { return !env.members[leader].node.Leads() })
			env.cutOff(leader, pass)
			env.awaitIdle()
			for _, id := range ids {
				p.wantValue(id, "1")
			}
		}
		env.step("clients still reach it", func() {
			old := env.leader()
			env.isolate(old, blackhole)
			var ends []<-chan submitResult
			for i := range 5 {
				ends = append(ends, env.submitAt(old, add1(fmt.Sprintf("cut-off-%d", i))))
			}
			env.awaitOutcome(env.submitAt(env.leader(old), add1("elsewhere")), pb.Outcome_COMMIT)
			for _, end := range ends {
				select {
				case a := <-end:
					if a.err == nil {
						t.Errorf("the leader that was cut off acknowledged %v", a)
					}
				default:
				}
			}
			env.isolate(old, pass)
			for i := range ends { // each was rejected or has an unknown outcome, so retry with the same id
				env.mustCommit(add1(fmt.Sprintf("cut-off-%d", i)))
			}
			rejoin(old, "elsewhere", "cut-off-0", "cut-off-4")
		})
		// A follower retries a forwarded call as soon as another node leads, without waiting for a connection
		// timeout.
		env.step("it hangs", func() {
			leader := env.leader()
			follower := env.follower()
			gate := p.hold(prepare, nil)
			end := env.submitAt(follower, add1("forwarded"))
			env.waitUntil("it runs", gate.occupied)
			env.cutOff(leader, blackhole)
			env.leader(leader)
			gate.release()
			env.awaitOutcome(end, pb.Outcome_COMMIT)
			rejoin(leader, "forwarded")
		})
		// A deposed leader's Commit may reach a participant that has already committed and forgotten the branch. This
		// must not be reported as a heuristic outcome.
		env.step("it gets a late answer", func() {
			gate := p.hold(commit, errNoTrace)
			env.mustCommit(add1("late"))
			env.waitUntil("it is committing", gate.occupied)
			old := env.leader()
			env.isolate(old, blackhole)
			p.on(commit, nil)
			gate.release()
			next := env.leader(old)
			rejoin(old, "late")
			for _, i := range []int{old, next} {
				if n := env.metric(i, "concordat_heuristic_total", ""); n != 0 {
					t.Errorf("node %d reported %v heuristic outcomes, want none", i, n)
				}
			}
		})
	})
}

// A participant that needs longer for every call than the first timeout of a probe does not stay down.
func TestSlowParticipantIsNotDown(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newEnv(t, options{}, "slow")
		env.participants["slow"].latency.Store(int64(700 * time.Millisecond))
		env.crashNodes()
		env.startNodes() // a new leader sends no call before a probe has succeeded
		env.mustCommit(request("t", pb.Wait_DECIDED, branch("slow", add("x", 1))))
	})
}
