package inprocess

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/internal/explain"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/access"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/appdb"
)

// wantExplained checks the decisions that the explanation of an id offers, and parts of its text.
func (env *applicationEnv) wantExplained(id, actions string, parts ...string) {
	env.t.Helper()
	e, err := explain.Transaction(env.ctx(), env.client, id, false)
	env.must(err)

	var offered []string
	for _, a := range e.Advice {
		if a.Action != "" {
			offered = append(offered, a.Action)
		}
	}
	text := fmt.Sprint(e.Summary, e.Advice)
	if strings.Join(offered, " ") != actions || slices.ContainsFunc(parts, func(part string) bool { return !strings.Contains(text, part) }) {
		env.t.Errorf("want the actions %q and the texts %q, got %s", actions, parts, text)
	}
}

// An operator's decision must agree with the markers (A7).
func TestLostDecisionIsCheckedAgainstMarkers(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newApplicationEnv(t, options{})
		restore := env.takeBackup()
		half := env.begin("half", "bank", "shop")
		failed := env.begin("retried", "bank")
		retry := env.begin("retried", "shop")
		unsent := env.begin("unsent", "bank")
		first, second := env.begin("both", "bank", "shop"), env.begin("both", "bank", "shop")
		restore()
		env.dbs["shop"].Settle(first.receipts[1], true)
		env.dbs["shop"].Settle(second.receipts[1], true)
		env.dbs["shop"].Settle(half.receipts[1], true)
		env.dbs["shop"].Settle(retry.receipts[0], true)
		for name, p := range env.participants {
			p.restartAt(p.address)
			env.register(name, p, false)
		}
		env.awaitWaiting(half.receipts[0], failed.receipts[0], unsent.receipts[0], first.receipts[0], second.receipts[0])
		env.waitUntil("the status counts them", func() bool { return env.status().GetLostDecisions() == 4 })
		env.awaitReachable("shop")

		env.step("a run that has committed in part is not aborted", func() {
			env.wantExplained(half.id, "decide-commit", "COMMITTED at shop", "--run "+half.run, explain.FailedCallWarning)
			_, err := env.resolve(half.id, pb.Outcome_ABORT)
			env.wantError(err, rpc.ReasonConflictingState, half.run, "committed at shop")
			env.must(env.commitRun(half.id, half.run))
			env.await(appdb.Committed, half.receipts[0])
		})
		env.step("the leftovers of another run are only rolled back", func() {
			env.wantExplained(failed.id, "decide-abort", retry.run+" has COMMITTED at shop")
			env.wantError(env.commitRun(failed.id, ""), rpc.ReasonConflictingState, "twice")
			_, err := env.resolve(failed.id, pb.Outcome_ABORT)
			env.must(err)
			env.await(appdb.RolledBack, failed.receipts[0])
			_, err = env.client.Get(env.ctx(), &pb.GetRequest{Id: failed.id})
			env.wantError(err, rpc.ReasonMayHaveCommitted)
		})
		env.step("one run's marker does not outweigh another's", func() {
			env.wantExplained(first.id, "", "Only one run can commit")
			env.wantError(env.commitRun(first.id, first.run), rpc.ReasonConflictingState, second.run)
		})
		env.step("a database that is down prevents both decisions, although its agent answers", func() {
			env.dbs["shop"].Stop()
			env.wantExplained(unsent.id, "decide-commit decide-abort", "proves nothing", "shop, which could not be asked")
			_, err := env.resolve(unsent.id, pb.Outcome_ABORT)
			env.wantError(err, rpc.ReasonConflictingState, "shop, which could not be asked")
			env.wantError(env.commitRun(unsent.id, unsent.run), rpc.ReasonConflictingState, "shop, which could not be asked")
		})
		env.step("the override needs a reason, and is audited", func() {
			forced := &pb.ResolveRequest{Id: unsent.id, Decision: pb.Outcome_ABORT, Force: true}
			_, err := env.client.Resolve(env.ctx(), forced)
			env.wantError(err, rpc.ReasonInvalidArgument, "reason")
			_, err = env.client.Resolve(access.WithReason(env.ctx(), "shop is gone"), forced)
			env.must(err)
			env.await(appdb.RolledBack, unsent.receipts[0])
			if r := env.newestAudit(); !strings.Contains(r.GetRequest(), `"force":true`) {
				t.Errorf("the newest audit record is %v", r)
			}
		})
	})
}
