package interactive

import (
	"cmp"
	"context"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/fsm/fsmpb"
	"github.com/concordat-tx/concordat/internal/receipt"
	"github.com/concordat-tx/concordat/node/internal/coordinator/metrics"
	"github.com/concordat-tx/concordat/node/internal/coordinator/participants"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// ApplicationOutcomes answers an agent about its prepared application branches (A4), its markers (A8) and its
// running branches (A9).
func (rs *Runs) ApplicationOutcomes(ctx context.Context, req *pb.ApplicationOutcomesRequest) (*pb.ApplicationOutcomesResponse, error) {
	participant := req.GetParticipant()
	if id := req.GetClusterId(); id != "" && id != rs.State.ClusterID {
		return nil, rpc.Errorf(rpc.ReasonWrongCluster, "the branches are of cluster %.64q, this is %s", id, rs.State.ClusterID)
	}

	prepared, errPrepared := rs.ParseBranches("prepared", participant, req.GetPrepared()...)
	timedOut, errTimedOut := rs.ParseBranches("timed_out", participant, req.GetTimedOut()...)
	committed, errCommitted := rs.ParseBranches("committed", participant, req.GetCommitted()...)
	if err := cmp.Or(errPrepared, errTimedOut, errCommitted); err != nil {
		return nil, err
	}

	if !rs.History.MayAnswer(participant) || !participants.IsSQL(rs.State.Participant(participant)) {
		return nil, rpc.ParticipantErrorf(participant, rpc.ReasonParticipantUnavailable,
			"the leader answers only a registered SQL database that it has reached; see the state of %s in 'concordat participants list'", participant)
	}

	// A deposed leader lacks the newest records, and could let the agent delete markers that its successor needs.
	if err := rs.State.Verify(ctx); err != nil {
		return nil, err
	}

	out := &pb.ApplicationOutcomesResponse{EndedRuns: rs.endedRuns(req.GetRunningTags())}

	// Until the participants have confirmed that the log is complete, a run that it lacks may have committed.
	if !rs.History.Unchecked() {
		if err := rs.refuseTimedOut(ctx, participant, timedOut); err != nil {
			return nil, err
		}
		deletable, watermark, err := rs.judgeMarkers(ctx, participant, committed, req.GetCommittedAges())
		if err != nil {
			return nil, err
		}
		out.Finished = deletable
		out.Watermark = watermark
	}

	// Any server other than the admitted one may hold a branch whose commit the state has forgotten (F2). The agent of
	// a removed participant gets no fences, so it can only check its own row.
	r := rs.State.Participant(participant)
	mayPresume := r.Counts(req.GetEpoch()) || r.State == fsm.ParticipantRemoved

	for _, b := range append(prepared, timedOut...) {
		rec, refusal := rs.State.Run(b.ID, b.Run)
		if isBeingDelivered(participant, b, rec) {
			continue
		}
		if d, lost := rs.DecisionOf(participant, b, rec, refusal); d != nil && (mayPresume || !d.GetPresumed()) {
			out.Decisions = append(out.Decisions, d)
			if runCommitted := rec != nil && rec.State.Commit(); runCommitted && d.GetOutcome() == pb.Outcome_ABORT {
				rs.Reports.NoteUnlisted(participant, b)
			}
		} else if lost {
			out.Lost = append(out.Lost, b.Name)
		}
	}
	return out, nil
}

// deliveryTime is how long after a decision the agents' inquiries leave its branches to the caller and the leader.
const deliveryTime = time.Second

// isBeingDelivered reports whether the decision is probably on its way to a branch. All agents ask about the branches of a
// slow run. Only one session can settle each, and PostgreSQL would log an error for the others (A5). A wrong clock
// cannot make a branch wait for longer than deliveryTime.
func isBeingDelivered(participant string, b receipt.Branch, rec *fsm.Txn) bool {
	if rec == nil || !rec.State.Decided() || rec.State.Finished() || !rec.Lists(participant, b.Name) {
		return false
	}
	age := time.Since(time.UnixMilli(rec.BegunMS + int64(rec.DecidedAfterMS)))
	return age >= 0 && age < deliveryTime
}

// refuseTimedOut refuses the unknown runs of branches whose timeout has passed. The runs beyond the participant's
// allowance wait for its next inquiry.
func (rs *Runs) refuseTimedOut(ctx context.Context, participant string, branches []receipt.Branch) error {
	var runs []*fsmpb.RefuseRuns_Run
	for _, b := range branches {
		rec, refusal := rs.State.Run(b.ID, b.Run)
		unknown := rec == nil && refusal == fsm.NotRefused
		if unknown && b.Generation == rs.State.Generation && rs.Clients.MayRefuseRun(participant) {
			runs = append(runs, &fsmpb.RefuseRuns_Run{Id: b.ID, Run: b.Run})
		}
	}
	if len(runs) == 0 {
		return nil
	}
	if err := rs.refuseRuns(ctx, "", metrics.CauseTimedOut, runs...); err != nil {
		return err
	}

	for _, r := range runs {
		rs.Reports.NoteAbandoned(participant, r.GetId(), r.GetRun())
	}
	return nil
}

// DecisionOf returns the decision of a prepared branch whose run has the given record or
// refusal (A4). If there is none, lost reports whether the branch waits for an operator (A7).
func (rs *Runs) DecisionOf(participant string, b receipt.Branch, rec *fsm.Txn, refusal fsm.Refusal) (_ *pb.ApplicationDecision, lost bool) {
	d := &pb.ApplicationDecision{Branch: b.Name, Outcome: pb.Outcome_ABORT}
	switch {
	case rec != nil && !rec.State.Decided():
		return nil, rs.State.DecisionLost(rec)
	case rec != nil && rec.State.Commit() && rec.Lists(participant, b.Name):
		d.Outcome = pb.Outcome_COMMIT
	case rec != nil, refusal == fsm.RefusedCertain:
		// The run has aborted, or has committed without this branch, whose receipt the caller never got.
	case b.Generation != rs.State.Generation:
		// The run may have committed in a history that this log lacks.
		return nil, true
	case refusal == fsm.RefusedPresumed && rs.unchecked(participant, b):
		// The run may be a commit that was forgotten before the database reverted to an older state (F6).
		return nil, true
	case refusal == fsm.RefusedPresumed:
		// The agent checks that no restore of its database has brought back a committed branch.
		d.Presumed = true
	default:
		// The Submit may still come.
		return nil, false
	}
	return d, false
}

// unchecked reports whether a branch is older than an incomplete check of its database. The participant's row says that
// too, but only after it has been updated. Until then, the row of a former primary still appears admitted.
func (rs *Runs) unchecked(participant string, b receipt.Branch) bool {
	d := rs.State.Database(participant)
	return d != nil && b.Epoch < d.UncheckedBelow
}
