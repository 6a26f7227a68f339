package inprocess

import (
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/internal/explain"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// loseHalfCommitted restores the cluster from a backup that lacks the given transactions. seats has committed them,
// and payments holds them prepared. It returns their requests.
func (env *testEnv) loseHalfCommitted(ids ...string) (lost []*pb.SubmitRequest) {
	seats, payments := env.participants["seats"], env.participants["payments"]
	restore := env.takeBackup()
	payments.hold(commit, nil)
	for _, id := range ids {
		lost = append(lost, request(id, pb.Wait_DECIDED, branch("seats", add(id, 1)), branch("payments", add(id, 1))))
		env.mustCommit(lost[len(lost)-1])
		env.waitUntil("seats has committed", func() bool { return seats.value(id) == "1" })
	}
	payments.stop()
	restore()
	payments.start()
	env.register("payments", payments, false)
	env.register("seats", seats, false)
	env.awaitReachable("seats")
	env.awaitReachable("payments")
	return lost
}

func (env *testEnv) resolve(id string, decision pb.Outcome) (*pb.TransactionResponse, error) {
	return env.client.Resolve(env.ctx(), &pb.ResolveRequest{Id: id, Decision: decision})
}

// After a restore, no call reports an id as aborted or unknown unless its since shows that it is new.
func TestLostIDIsNeverAborted(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newEnv(t, options{}, "seats", "payments")
		before := env.client.Index()
		lost := env.loseHalfCommitted("t")[0]
		const where = "prepared at payments"

		_, err := env.client.Abort(env.ctx(), &pb.AbortRequest{Id: "t"})
		env.wantError(err, rpc.ReasonMayHaveCommitted, where)
		_, err = env.client.Abort(env.ctx(), &pb.AbortRequest{Id: "t", Since: &before})
		env.wantError(err, rpc.ReasonExpired, "may have committed", where)
		_, err = env.client.Get(env.ctx(), &pb.GetRequest{Id: "t"})
		env.wantError(err, rpc.ReasonMayHaveCommitted, where)
		_, err = env.client.Get(env.ctx(), &pb.GetRequest{Id: "elsewhere", Stale: true})
		env.wantError(err, rpc.ReasonMayHaveCommitted)
		e, err := explain.Transaction(env.ctx(), env.client, "t", false)
		env.must(err)
		if !slices.Equal(e.PreparedAt, []string{"payments"}) || slices.ContainsFunc(e.Advice, func(a explain.Advice) bool { return a.Action == "abort" }) {
			t.Errorf("explained as %+v", e)
		}

		// The participants refuse the lost id. They do not know the other one, which fails on its own condition.
		failing := request("forgotten", pb.Wait_DECIDED, branch("seats", addMin("none", -1, 0)))
		for _, req := range []*pb.SubmitRequest{lost, lost, failing} {
			_, err = env.client.Submit(env.ctx(), req)
			env.wantError(err, rpc.ReasonMayHaveCommitted)
			unknown, ok := errors.AsType[*rpc.UnknownOutcome](err)
			if !ok {
				t.Fatalf("%s: the error is %T", req.GetId(), err)
			}
			// The client's own since does not vouch for an id that the application chose.
			for _, id := range []string{unknown.ID, "unsent"} {
				_, err = env.client.Abort(env.ctx(), &pb.AbortRequest{Id: id, Since: &unknown.Since})
				env.wantError(err, rpc.ReasonMayHaveCommitted)
			}
		}
		page, err := env.client.List(env.ctx(), &pb.ListRequest{})
		env.must(err)
		for _, txn := range page.GetTransactions() {
			if txn.GetState() != pb.State_STATE_MAY_HAVE_COMMITTED || txn.GetOutcome() != pb.Outcome_OUTCOME_UNSPECIFIED {
				t.Errorf("listed %v", txn)
			}
		}

		since := env.client.Index()
		if a, err := env.client.Abort(env.ctx(), &pb.AbortRequest{Id: "new", Since: &since}); a.GetOutcome() != pb.Outcome_ABORT {
			t.Errorf("the abort of a new id: %v, %v", a, err)
		}
		failing.Id = nil
		env.mustAbort(failing, pb.Reason_CONDITION, "seats")
		_, err = env.resolve("t", pb.Outcome_COMMIT)
		env.must(err)
		env.participants["payments"].wantValue("t", "1")
		env.participants["seats"].wantValue("t", "1")
	})
}

// The census lists more branches than an alert names, and Resolve settles them while the participant runs. The doubt
// about unknown ids outlasts the retention until they are settled.
func TestLostBranchesAreListedAndSettled(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newEnv(t, options{}, "seats", "payments")
		payments := env.participants["payments"]
		var ids []string
		for i := range 25 {
			ids = append(ids, fmt.Sprintf("t-%02d", i))
		}
		env.loseHalfCommitted(ids...)
		census, err := explain.CollectCensus(env.ctx(), env.client, nil)
		env.must(err)
		var waiting []string
		for _, one := range census {
			for _, p := range one.Found.GetPrepared() {
				if p.GetNeedsOperator() && one.Participant == "payments" {
					waiting = append(waiting, p.GetId())
				}
			}
		}
		if !slices.Equal(waiting, ids) {
			t.Fatalf("the census lists %v", waiting)
		}

		_, err = env.resolve("mistyped", pb.Outcome_COMMIT)
		env.wantError(err, rpc.ReasonNotFound, "no branch")
		for _, id := range ids[1:] {
			_, err := env.resolve(id, pb.Outcome_COMMIT)
			env.must(err)
			_, err = env.resolve(id, pb.Outcome_ABORT)
			env.wantError(err, rpc.ReasonConflictingState, "already decided")
			if a, err := env.client.Get(env.ctx(), &pb.GetRequest{Id: id}); a.GetOutcome() != pb.Outcome_COMMIT {
				t.Fatalf("after the operator's decision: %v, %v", a, err)
			}
			payments.wantValue(id, "1")
		}
		env.stopNode(0)
		env.members[0].cfg.Retention.Age = time.Second // only now, because the checks above need the decisions
		env.startNodes()
		env.leader()
		env.waitUntil("the retention has passed", func() bool { return env.state(0, ids[24]) == nil })
		_, err = env.client.Abort(env.ctx(), &pb.AbortRequest{Id: "unknown"})
		env.wantError(err, rpc.ReasonMayHaveCommitted)

		_, err = env.resolve(ids[0], pb.Outcome_ABORT)
		env.must(err)
		if payments.held() != 0 || payments.value(ids[0]) == "1" {
			t.Errorf("%s is not rolled back", ids[0])
		}
		env.waitUntil("an unknown id can be aborted again", func() bool {
			a, _ := env.client.Abort(env.ctx(), &pb.AbortRequest{Id: "unknown"})
			return a.GetOutcome() == pb.Outcome_ABORT
		})
	})
}

// Nodes that were restored from older copies use the indexes of the lost log again. A since from that log must not
// pass as one of the new generation.
func TestSinceOfALostLog(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newEnv(t, options{}, "seats")
		restore := env.copyNodes()
		for i := range 20 {
			env.mustCommit(request(fmt.Sprint("filler-", i), pb.Wait_COMPLETED, branch("seats", add("x", 1))))
		}
		since := env.client.Index()
		env.mustCommit(request("lost", pb.Wait_COMPLETED, branch("seats", add("x", 1))))
		restore()
		env.startNodes()
		env.waitUntil("a new generation has begun", func() bool { return env.generation() == 2 })
		for i, index := 0, uint64(0); index <= since; i++ {
			env.mustCommit(request(fmt.Sprint("new-", i), pb.Wait_COMPLETED, branch("seats", add("x", 1))))
			env.view(0, func(m *fsm.Machine) { index = m.Index() })
		}
		_, err := env.client.Abort(env.ctx(), &pb.AbortRequest{Id: "lost", Since: &since})
		env.wantError(err, rpc.ReasonExpired, "may have committed")
	})
}
