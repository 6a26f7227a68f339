package inprocess

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/internal/explain"
	"github.com/concordat-tx/concordat/node"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/appdb"
)

// markerPasses is enough time for several passes of an agent over its markers, and of the leader over its alerts.
const markerPasses = 4 * time.Second

func retainForAMinute(c *node.Config) { c.Retention.Age = time.Minute }

func (env *applicationEnv) awaitNoEvidence() {
	env.t.Helper()
	env.waitUntil("the markers are deleted", func() bool { return env.markers("bank") == 0 })
	elapse(markerPasses)
	if a := env.alert("split", "bank"); a != nil {
		env.t.Errorf("%v", a)
	}
}

func (env *applicationEnv) acknowledge(id string) {
	env.t.Helper()
	_, err := env.client.Resolve(env.ctx(), &pb.ResolveRequest{Id: id, Acknowledge: true})
	env.must(err)
}

// A8: an administrator commits branches that have to roll back.
func TestEvidenceOfASplitIsKept(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newApplicationEnv(t, options{nodes: 3, node: retainForAMinute})
		commitByHand := func(id string) *testRun {
			r := env.begin(id, "shop")
			env.dbs["bank"].Settle(r.prepare("bank"), true)
			return r
		}
		released := commitByHand("released")
		abandoned := commitByHand("abandoned")
		unlisted := commitByHand("unlisted")
		aborted := commitByHand("aborted")
		elapse(markerPasses)
		if a := env.alert("split", "bank"); a != nil || env.markers("bank") != 4 {
			t.Fatalf("before the decisions: %v, %d markers", a, env.markers("bank"))
		}

		released.release(pb.Outcome_ABORT)
		env.await(appdb.RolledBack, abandoned.abandon("shop"))
		env.mustCommit(unlisted.request())
		env.mustAbort(aborted.request(branch("seats", addMin("none", -1, 0))), pb.Reason_CONDITION, "seats")
		env.waitUntil("all are reported", func() bool { return env.alert("split", "bank").GetCount() == 4 })

		env.step("an acknowledged marker raises no new alert", func() {
			env.acknowledge(aborted.id)
			env.waitUntil("its marker is deleted", func() bool { return env.markers("bank") == 3 })
		})
		env.step("the others outlast the retention, the agent and the leader", func() {
			env.participants["bank"].stop()
			env.waitUntil("the record is finished", func() bool { return env.state(env.leader(), unlisted.id).State.Finished() })
			elapse(time.Minute + markerPasses)
			env.participants["bank"].start()
			env.crashLeader()
			elapse(markerPasses)

			ids := slices.Sorted(slices.Values(env.awaitAlert("split", "bank").GetTransactions()))
			if !slices.Equal(ids, []string{abandoned.id, released.id, unlisted.id}) || env.markers("bank") != 3 {
				t.Fatalf("the alert names %v; %d markers", ids, env.markers("bank"))
			}
			for _, id := range ids {
				e, err := explain.Transaction(env.ctx(), env.client, id, false)
				if err != nil || e.State != explain.Split || !strings.Contains(e.Summary, "bank") || e.Advice[len(e.Advice)-1].Action != "acknowledge" {
					t.Errorf("explained as %+v, %v", e, err)
				}
				env.acknowledge(id)
			}
			env.awaitNoEvidence()
		})
	})
}

func TestMarkersThatShowNoSplit(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newApplicationEnv(t, options{node: func(c *node.Config) { retainForAMinute(c); c.Retention.Count = 1 }})
		bank := env.dbs["bank"]

		r := env.begin("early", "bank")
		bank.Settle(r.receipts[0], true)
		restore := bank.Backup()
		// A late branch of the committed run causes a refusal, and a restore brings the marker back.
		refuseAndRestore := func() {
			env.await(appdb.RolledBack, r.abandon("shop"))
			restore()
			env.acceptIfAsked("bank")
			env.awaitNoEvidence()
		}

		env.step("a commit by hand that the decision confirms", func() {
			elapse(markerPasses)
			if a := env.mustCommit(r.request()); a.GetNeedsOperator() {
				t.Errorf("%v", a)
			}
			env.awaitNoEvidence()
		})
		env.step("only the outcome is left", func() {
			env.mustCommit(env.begin("newer", "shop").request())
			env.waitUntil("the record is dropped", func() bool { return env.state(0, r.id) == nil })
			refuseAndRestore()
		})
		env.step("the outcome has expired", func() {
			elapse(time.Minute + markerPasses)
			refuseAndRestore()
		})
		env.step("the record shows the heuristic outcome itself", func() {
			r := env.begin("heuristic", "bank")
			bank.Settle(r.receipts[0], true)
			env.mustAbort(r.request(branch("seats", addMin("none", -1, 0))), pb.Reason_CONDITION, "seats")
			elapse(markerPasses)
			if env.alert("needs_operator", "bank") == nil || env.alert("split", "bank") != nil || env.markers("bank") != 1 {
				t.Error("want only the alert needs_operator, and the marker")
			}
			env.acknowledge(r.id)
			env.awaitNoEvidence()
		})
	})
}
