package suite

import (
	"fmt"

	"github.com/concordat-tx/concordat/participant/internal/branchref"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

var batchChecks = []Check{
	{"batch/each decision has its own result", "P6", 0,
		"the leader finishes a transaction when SettleBatch reports its branch as done; UNIMPLEMENTED passes", func(t *checkRun) {
			t.mixedBatch(func() {})
		}},
	{"batch/results are durable", "P5", 0,
		"the cluster does not resend a decision that SettleBatch has acknowledged; UNIMPLEMENTED passes", func(t *checkRun) {
			t.mixedBatch(t.crash)
		}},
}

// decision is one item of a SettleBatch.
type decision struct {
	branch
	commit bool
}

// sendBatch sends a SettleBatch without consulting the Model.
func (t *checkRun) sendBatch(fence *pb.Fence, decisions ...decision) (acknowledged []bool, _ error) {
	req := &pb.SettleBatchRequest{Fence: fence}
	for _, d := range decisions {
		outcome := pb.Outcome_ABORT
		if d.commit {
			outcome = pb.Outcome_COMMIT
		}
		req.Decisions = append(req.Decisions, &pb.BranchDecision{Branch: branchref.ToProto(d.Ref, t.name), Outcome: outcome})
	}
	resp, err := t.client.SettleBatch(t.ctx, req)
	return resp.GetDone(), err
}

// mixedBatch sends a batch with the usual states of a branch, calls after, and checks that the reported results were accurate.
func (t *checkRun) mixedBatch(after func()) {
	other := t.newPrepared().at(t.nextAttempt())
	decisions := []decision{{t.newPrepared(), true}, {t.newPrepared(), false}, {other, true}, {t.newBranch(), true}, {t.newBranch(), false}}
	results, err := t.sendBatch(t.fence(), decisions...)
	if rpc.ReasonOf(err) == rpc.ReasonUnimplemented {
		return
	}
	if err != nil || len(results) != len(decisions) {
		t.fail("SettleBatch", fmt.Sprint(len(decisions), " results"), "%v, error %v", results, err)
	}
	t.messages = append(t.messages, "SettleBatch")
	for i, d := range decisions {
		if !results[i] {
			t.settle(d.branch, d.commit) // as the leader does
		} else if t.settleModel(d.branch, d.commit) != done {
			t.fail(fmt.Sprintf("its %s of %s", verb(d.commit), d), "false, because that call would not return SETTLED_DONE", "true")
		}
	}
	after()
	for _, d := range decisions { // the opposite decision shows what the participant has stored
		t.settle(d.branch, !d.commit)
	}
}
