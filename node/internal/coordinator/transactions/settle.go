package transactions

import (
	"fmt"
	"slices"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/node/internal/coordinator/participants"
	"github.com/concordat-tx/concordat/node/internal/twophase"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// settle sends a Commit or Rollback to branch i and passes the acknowledgement to the driver.
func (t *transaction) settle(i int, op twophase.Op) {
	b := &t.shared.driver.Record().Branches[i]
	ref := participants.BranchRef(t.shared.driver.Record(), i)
	c, response := t.participants[i].SettleCall(ref, b.Name(), op)

	// The caller is about to settle its own branch, so the first call waits instead of competing with it. Any other branch
	// is still prepared, unless an earlier call or an earlier leader has delivered the decision (A5).
	isOwn := slices.Contains(t.own, b.Digest)
	isFirstCall := t.shared.driver.Branch(i).Failed == 0
	c.Own = isOwn && isFirstCall && !t.runner.Pauses.Awaits(t)
	if c.Decision != nil {
		c.Decision.ExpectPrepared = !isOwn && isFirstCall && !t.resumed
	}

	c.Done = func(err error) {
		ack, err := t.runner.readAck(ref, response, err)
		t.onResponse(i, c, err, func(now time.Duration) []twophase.Effect {
			effects := t.shared.driver.OnAck(now, i, ack)
			if slices.ContainsFunc(effects, func(e twophase.Effect) bool { return e.Op == twophase.Completed }) {
				t.handler.delays.lastToApply = t.participants[i].Name
			}
			return effects
		})
	}
	t.send(i, c)
}

// rollbackOldAttempt sends branch i one Rollback for the attempt before a restart. It is not retried.
func (t *transaction) rollbackOldAttempt(i int, old *fsm.Txn) {
	ref := participants.BranchRef(old, i)
	c, response := t.participants[i].SettleCall(ref, "", twophase.Rollback)
	c.Done = func(err error) { _, _ = t.runner.readAck(ref, response, err) } // only to report a heuristic outcome
	t.participants[i].Start(c)
}

// readAck converts the result of a Commit or Rollback to an acknowledgement, and reports a heuristic outcome.
func (rn *Runner) readAck(ref *pb.BranchRef, r *pb.SettleResponse, err error) (fsm.Settled, error) {
	ack := fsm.Settled(r.GetSettled())
	switch {
	case err != nil:
		return 0, err
	case !sameBranch(ref, r.GetBranch()):
		return 0, errBranchMismatch
	case ack == fsm.Unsettled || ack >= fsm.GivenUp: // only an operator gives up
		return 0, fmt.Errorf("the participant returned unknown acknowledgement %d", r.GetSettled())
	case ack.NeedsOperator():
		go rn.reportHeuristic(ref, r)
	}
	return ack, nil
}

// reportHeuristic logs and counts a heuristic outcome if this node still leads. On a deposed leader it could be a
// false alarm: the next leader may have delivered the decision, and the participant may have forgotten the branch
// since.
func (rn *Runner) reportHeuristic(ref *pb.BranchRef, response *pb.SettleResponse) {
	if !rn.handlers.enter() {
		return
	}
	defer rn.handlers.leave()
	if rn.State.Verify(rn.State.Ctx) != nil {
		return
	}
	rn.Clients.LogAbout(ref.GetParticipant(), hclog.Error, "heuristic: a branch was lost or settled outside the protocol, or its commit cannot be proven; "+
		"see 'concordat tx explain ID', repair the data, then run 'concordat tx resolve ID --acknowledge'",
		"txn", ref.GetId(), "found", response.GetSettled().String(), "detail", response.GetMessage())
	rn.Metrics.Heuristics.WithLabelValues(ref.GetParticipant(), response.GetSettled().String()).Inc()
}
