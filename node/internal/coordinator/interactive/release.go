package interactive

import (
	"context"
	"slices"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/fsm/fsmpb"
	"github.com/concordat-tx/concordat/internal/tracing"
	"github.com/concordat-tx/concordat/node/internal/coordinator/history"
	"github.com/concordat-tx/concordat/node/internal/coordinator/metrics"
	"github.com/concordat-tx/concordat/node/internal/coordinator/participants"
	"github.com/concordat-tx/concordat/node/internal/coordinator/replicated"
	"github.com/concordat-tx/concordat/rpc/access"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Release refuses a run that has no record, and starts to roll back the listed branches (A3). It returns the run's
// outcome if that is certain. A decision and a refusal are final, so it needs no Verify.
func (rs *Runs) Release(ctx context.Context, req *pb.ReleaseRequest) (pb.Outcome, error) {
	id := req.GetId()
	run := req.GetRun()
	if req.GetHeld() {
		rs.RememberHeldRun(ctx, id, run)
	}
	rs.Clients.NoteFailureAt(access.CallerOf(ctx), req.GetParticipant())

	rec, refusal := rs.State.Run(id, run)
	if rec == nil && refusal != fsm.RefusedCertain {
		// If this log is an old copy, the run may have committed in the part that is missing.
		if rs.History.Unchecked() {
			return 0, history.NotReady(id)
		}

		// The since value proves that the run has not committed, unless a participant says that history was lost (A7).
		proof := req.Since != nil && !rs.History.LossClaimed(ctx)
		if err := rs.refuseRuns(ctx, id, metrics.CauseReleased, &fsmpb.RefuseRuns_Run{Id: id, Run: run, Since: req.GetSince(), HasSince: proof}); err != nil {
			return 0, err
		}
		rec, refusal = rs.State.Run(id, run)
	}

	// A Submit came first, so the run follows its decision.
	if rec != nil {
		return replicated.OutcomeOf(rec.State), nil
	}

	var rolledBack []string
	for _, a := range rs.usableReceipts(ctx, req) {
		if d, _ := rs.DecisionOf(a.ParticipantName, a.Branch, nil, refusal); d != nil {
			d.Traceparent = tracing.FromContext(ctx).Traceparent()
			rs.rollBackReleased(access.CallerOf(ctx).String(), a.ParticipantName, d)
			rolledBack = append(rolledBack, a.ParticipantName)
		}
	}
	rs.Reports.NoteRelease(access.CallerOf(ctx), id, run, rolledBack)

	if refusal == fsm.RefusedCertain {
		return pb.Outcome_ABORT, nil
	}
	return pb.Outcome_OUTCOME_UNSPECIFIED, nil
}

// usableReceipts returns the receipts of a Release that are valid, and whose participants the caller may see. It ignores the
// others, because a caller passes on what services have sent, and one bad receipt must not keep all branches locked.
func (rs *Runs) usableReceipts(ctx context.Context, req *pb.ReleaseRequest) (list []PreparedBranch) {
	receipts := req.GetReceipts()
	for _, text := range receipts[:min(len(receipts), fsm.MaxBranches)] {
		parsed, err := rs.parseReceipts(req.GetId(), req.GetRun(), []string{text}, nil)
		if err == nil && access.CallerOf(ctx).SeesParticipant(parsed[0].ParticipantName) && !slices.Contains(list, parsed[0]) {
			list = append(list, parsed[0])
		}
	}
	return list
}

// rollBackReleased sends one rollback of a released branch. It is not retried: the agent's inquiry gets the same answer.
func (rs *Runs) rollBackReleased(caller, participant string, d *pb.ApplicationDecision) {
	if r := rs.State.Participant(participant); !participants.Callable(r) || !participants.IsSQL(r) {
		return
	}
	rs.Clients.Get(participant).RollBackReleased(caller, d)
}
