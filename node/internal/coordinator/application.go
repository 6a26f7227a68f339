package coordinator

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/fsm/fsmpb"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/access"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/rpc/receipt"
	"github.com/concordat-tx/concordat/rpc/tracing"
)

// This file has the leader's rules for application branches (docs/design/interactive-protocol.md).

// maxReleasing limits the rollbacks of released branches that wait for one participant. Each identity gets a share.
// The agent finds the other branches by itself.
const maxReleasing = 1024

// preparedBranch is a parsed receipt: a branch that an application has prepared.
type preparedBranch struct {
	receipt.Branch
	participant string
	field       string // of the request
}

// isSQL reports whether applications can prepare branches in the participant's database.
func isSQL(p *fsm.Participant) bool {
	return p != nil && (p.Kind == "postgres" || p.Kind == "mysql" || p.Kind == "mariadb")
}

// parseReceipts parses the receipts of a run, followed by its own receipts. It returns INVALID_ARGUMENT for one that
// is malformed, repeated, or of another id, run or cluster (A2).
func (l *Leadership) parseReceipts(id, run string, receipts, own []string) ([]preparedBranch, error) {
	list := make([]preparedBranch, 0, len(receipts)+len(own))
	for i := range cap(list) {
		name, from := "receipts", receipts
		if i >= len(receipts) {
			name, from, i = "own_receipts", own, i-len(receipts)
		}
		field := fmt.Sprintf("%s[%d]", name, i)

		participant, b, err := receipt.Parse(field, from[i])
		switch {
		case err != nil:
			return nil, err
		case b.ID != id || b.Run != run:
			return nil, rpc.FieldErrorf(field, "a branch of "+id+":"+run, "one of %s:%s", b.ID, b.Run)
		case b.Cluster != l.clusterDigest:
			return nil, rpc.FieldErrorf(field, "a branch of cluster "+l.ClusterID, "one from a database that another cluster uses as participant %s", participant)
		case slices.ContainsFunc(list, func(a preparedBranch) bool { return a.Name == b.Name }):
			return nil, rpc.FieldErrorf(field, "each receipt once", "%q again", from[i])
		}
		list = append(list, preparedBranch{b, participant, field})
	}
	return list, nil
}

// parseSubmit is parseReceipts for a Submit, in which a participant has either receipts or a payload.
func (l *Leadership) parseSubmit(req *pb.SubmitRequest) ([]preparedBranch, error) {
	list, err := l.parseReceipts(req.GetId(), req.GetRun(), req.GetReceipts(), req.GetOwnReceipts())
	for _, a := range list {
		if slices.ContainsFunc(req.GetBranches(), func(b *pb.Branch) bool { return b.GetParticipant() == a.participant }) {
			return nil, rpc.FieldErrorf(a.field, "a participant that has no payload in branches", "%q, which has one", a.participant)
		}
	}
	return list, err
}

// checkNewID returns an error unless a Submit whose id has no record may begin, in the order of A6. The order matters:
// RUN_REFUSED tells the caller that its run has not committed, which is certain only if the earlier checks pass.
func (l *Leadership) checkNewID(m *fsm.Machine, req *pb.SubmitRequest, receipts []preparedBranch) error {
	// The cluster from before a restore may still be running, and may have rolled back its generation's branches (A7).
	for _, a := range receipts {
		if a.Generation != l.generation {
			e := txnErrorf(a.ID, rpc.ReasonWrongGeneration, "%s: the cluster was restored: the branch is of generation %d, and the cluster of generation %d. "+
				"Release the run; if no earlier try can have committed it, retry the transaction", a.field, a.Generation, l.generation)
			e.Participant = a.participant
			return e
		}
	}

	// The state has forgotten something since the first try. That may be this id's commit, or its run's refusal.
	if req.Since != nil && m.Expired(req.GetSince()) {
		return expired(req.GetId())
	}

	// After a refusal, agents roll back the run's branches. A commit would apply only the rest (A3).
	if req.GetRun() != "" {
		if _, refusal := m.Run(req.GetId(), req.GetRun()); refusal != fsm.NotRefused {
			return runRefused(req.GetId(), req.GetRun())
		}
	}

	// The server that has the branch is no longer the database's, or may have lost it in a restart (F2). Any other
	// epoch is left to the state machine: this leader may be deposed, and its successor may have committed the run.
	for _, a := range receipts {
		if p := m.Participant(a.participant); p != nil && p.Open() && !p.Detached() && p.Database != nil && a.Epoch < p.Database.Epoch {
			return oldEpoch(a.ID, a.participant)
		}
	}
	return nil
}

// checkAgent returns an error unless the leader may take a receipt of a participant as its vote. The participant's
// fence may show that the log is old (P14), so the first probe must have ended. It need not have succeeded.
func checkAgent(r *fsm.Participant, p *participantClient, field string) error {
	switch {
	case !isSQL(r):
		return rpc.FieldErrorf(field, "a receipt of a PostgreSQL, MariaDB or MySQL participant", "one of %s, whose kind is %q", r.Name, r.Kind)
	case p == nil || !isClosed(p.probed):
		return participantErrorf(r.Name, rpc.ReasonNotReady, "the leader is checking with participant %s whether its log is complete; try again", r.Name)
	}
	return nil
}

// bind sends an agent a fence after each probe. Applications can name their branches only when the database has the
// cluster and the generation (A1), and the agent learns which instance to use (F2).
func (p *participantClient) bind(ctx context.Context, conn *rpc.Conn) {
	if r := p.l.participant(p.name); isSQL(r) && (r.Database == nil || r.Database.Instance != "") {
		p.sent.Store(true)
		_, _ = pb.NewParticipantClient(conn).SettleApplications(ctx, &pb.SettleApplicationsRequest{Fence: p.l.fence(p.name)})
	}
}

func (l *Leadership) run(id, run string) (rec *fsm.Txn, refusal fsm.Refusal) {
	l.Replica.View(func(m *fsm.Machine) { rec, refusal = m.Run(id, run) })
	return rec, refusal
}

// refuseRuns logs refusals. The state machine skips a run that has begun meanwhile, so the caller must read the
// result from the state. cause is a label of the metric.
func (l *Leadership) refuseRuns(ctx context.Context, id, cause string, runs ...*fsmpb.RefuseRuns_Run) error {
	_, err := l.propose(ctx, id, &fsmpb.Command{Kind: &fsmpb.Command_RefuseRuns{RefuseRuns: &fsmpb.RefuseRuns{Runs: runs}}})
	if err == nil {
		l.metrics.refusals.WithLabelValues(cause).Add(float64(len(runs)))
	}
	return err
}

// Release refuses a run that has no record, and starts to roll back the listed branches (A3). It returns the run's
// outcome if that is certain. A decision and a refusal are final, so it needs no Verify.
func (l *Leadership) Release(ctx context.Context, req *pb.ReleaseRequest) (pb.Outcome, error) {
	id, run := req.GetId(), req.GetRun()
	if req.GetHeld() {
		l.rememberHeldRun(ctx, id, run)
	}
	l.noteFailureAt(access.CallerOf(ctx), req.GetParticipant())

	rec, refusal := l.run(id, run)
	if rec == nil && refusal != fsm.RefusedCertain {
		// If this log is an old copy, the run may have committed in the part that is missing.
		if l.historyUnchecked() {
			return 0, checkingHistory(id)
		}

		// The since proves that the run has not committed, unless a participant says that history was lost (A7).
		proof := req.Since != nil && !l.lossClaimed(ctx)
		if err := l.refuseRuns(ctx, id, causeReleased, &fsmpb.RefuseRuns_Run{Id: id, Run: run, Since: req.GetSince(), HasSince: proof}); err != nil {
			return 0, err
		}
		rec, refusal = l.run(id, run)
	}

	// A Submit came first, so the run follows its decision.
	if rec != nil {
		return OutcomeOf(rec.State), nil
	}

	var rolledBack []string
	for _, a := range l.usableReceipts(ctx, req) {
		if d, _ := l.decisionOf(a.participant, a.Branch, nil, refusal); d != nil {
			d.Traceparent = tracing.FromContext(ctx).Traceparent()
			l.rollBackReleased(access.CallerOf(ctx).String(), a.participant, d)
			rolledBack = append(rolledBack, a.participant)
		}
	}
	l.noteRelease(access.CallerOf(ctx), id, rolledBack)

	if refusal == fsm.RefusedCertain {
		return pb.Outcome_ABORT, nil
	}
	return pb.Outcome_OUTCOME_UNSPECIFIED, nil
}

// usableReceipts returns the receipts of a Release that are valid, and whose participants the caller may know. The
// others are no error: a caller passes on what services have sent, and one bad receipt must not keep all branches locked.
func (l *Leadership) usableReceipts(ctx context.Context, req *pb.ReleaseRequest) (list []preparedBranch) {
	receipts := req.GetReceipts()
	for _, text := range receipts[:min(len(receipts), fsm.MaxBranches)] {
		parsed, err := l.parseReceipts(req.GetId(), req.GetRun(), []string{text}, nil)
		if err == nil && access.CallerOf(ctx).SeesParticipant(parsed[0].participant) && !slices.Contains(list, parsed[0]) {
			list = append(list, parsed[0])
		}
	}
	return list
}

// rollBackReleased sends one rollback of a released branch. It is not retried: the agent's inquiry gets the same answer.
func (l *Leadership) rollBackReleased(caller, participant string, d *pb.ApplicationDecision) {
	if r := l.participant(participant); !callable(r) || !isSQL(r) {
		return
	}
	if p := l.client(participant); p.releasing.Take(caller, 1) == nil {
		p.start(&call{decision: d, response: &pb.SettleResponse{}, done: func(error) { p.releasing.Add(caller, -1) }})
	}
}

// decisionOf is the table of A4. It returns the decision of a prepared branch whose run has the given record or
// refusal. If there is none, lost reports whether the branch waits for an operator (A7).
func (l *Leadership) decisionOf(participant string, b receipt.Branch, rec *fsm.Txn, refusal fsm.Refusal) (_ *pb.ApplicationDecision, lost bool) {
	d := &pb.ApplicationDecision{Branch: b.Name, Outcome: pb.Outcome_ABORT}
	switch {
	case rec != nil && !rec.State.Decided():
		return nil, l.decisionLost(rec)
	case rec != nil && rec.State.Commit() && rec.Lists(participant, b.Name):
		d.Outcome = pb.Outcome_COMMIT
	case rec != nil, refusal == fsm.RefusedCertain:
		// The run has aborted, or has committed without this branch, whose receipt the caller never got.
	case b.Generation != l.generation:
		// The run may have committed in a history that this log lacks.
		return nil, true
	case refusal == fsm.RefusedPresumed && l.unchecked(participant, b):
		// The run may be a commit that was forgotten before the database went back (F6).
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
// too, but only once it is written, and a former primary's row counts as admitted before that.
func (l *Leadership) unchecked(participant string, b receipt.Branch) bool {
	d := l.database(participant)
	return d != nil && b.Epoch < d.UncheckedBelow
}

// parseBranches parses names that a participant reports. Each must be of that participant and this cluster.
func (l *Leadership) parseBranches(field, participant string, names ...string) ([]receipt.Branch, error) {
	list, owner := make([]receipt.Branch, len(names)), receipt.Digest(participant)
	for i, name := range names {
		b, ok := receipt.ParseBranch(name)
		if !ok || b.Participant != owner || b.Cluster != l.clusterDigest {
			return nil, rpc.FieldErrorf(field, "names of application branches of participant "+participant+" in this cluster", "%.200q", name)
		}
		list[i] = b
	}
	return list, nil
}

// ApplicationOutcomes answers an agent about its prepared application branches (A4), its markers (A8) and its
// running branches (A9).
func (l *Leadership) ApplicationOutcomes(ctx context.Context, req *pb.ApplicationOutcomesRequest) (*pb.ApplicationOutcomesResponse, error) {
	participant := req.GetParticipant()
	if id := req.GetClusterId(); id != "" && id != l.ClusterID {
		return nil, rpc.Errorf(rpc.ReasonWrongCluster, "the branches are of cluster %.64q, this is %s", id, l.ClusterID)
	}

	prepared, errPrepared := l.parseBranches("prepared", participant, req.GetPrepared()...)
	timedOut, errTimedOut := l.parseBranches("timed_out", participant, req.GetTimedOut()...)
	committed, errCommitted := l.parseBranches("committed", participant, req.GetCommitted()...)
	if err := cmp.Or(errPrepared, errTimedOut, errCommitted); err != nil {
		return nil, err
	}

	if !l.mayAnswer(participant) || !isSQL(l.participant(participant)) {
		return nil, participantErrorf(participant, rpc.ReasonParticipantUnavailable,
			"the leader answers only a registered SQL database that it has reached; see the state of %s in 'concordat participants list'", participant)
	}

	// A deposed leader lacks the newest records, and would have markers deleted that its successor needs.
	if err := l.Verify(ctx); err != nil {
		return nil, err
	}

	out := &pb.ApplicationOutcomesResponse{EndedRuns: l.endedRuns(req.GetRunningTags())}

	// Until the participants have confirmed that the log is complete, a run that it lacks may have committed.
	if !l.historyUnchecked() {
		if err := l.refuseTimedOut(ctx, participant, timedOut); err != nil {
			return nil, err
		}
		deletable, watermark, err := l.judgeMarkers(ctx, participant, committed, req.GetCommittedAges())
		if err != nil {
			return nil, err
		}
		out.Finished, out.Watermark = deletable, watermark
	}

	// Any other server than the admitted one may hold a branch whose commit the state has forgotten (F2). The agent of a
	// removed participant gets no fences, so it can only check its own row.
	r := l.participant(participant)
	mayPresume := r.Counts(req.GetEpoch()) || r.State == fsm.ParticipantRemoved

	for _, b := range append(prepared, timedOut...) {
		rec, refusal := l.run(b.ID, b.Run)
		if d, lost := l.decisionOf(participant, b, rec, refusal); d != nil && (mayPresume || !d.GetPresumed()) {
			out.Decisions = append(out.Decisions, d)
			if runCommitted := rec != nil && rec.State.Commit(); runCommitted && d.GetOutcome() == pb.Outcome_ABORT {
				l.noteUnlisted(participant, b)
			}
		} else if lost {
			out.Lost = append(out.Lost, b.Name)
		}
	}
	return out, nil
}

// refuseTimedOut refuses the unknown runs of branches whose timeout has passed. The runs beyond the participant's
// allowance wait for its next inquiry.
func (l *Leadership) refuseTimedOut(ctx context.Context, participant string, branches []receipt.Branch) error {
	var runs []*fsmpb.RefuseRuns_Run
	for _, b := range branches {
		rec, refusal := l.run(b.ID, b.Run)
		unknown := rec == nil && refusal == fsm.NotRefused
		if unknown && b.Generation == l.generation && l.allowanceOf(participant).refusals.Allow() {
			runs = append(runs, &fsmpb.RefuseRuns_Run{Id: b.ID, Run: b.Run})
		}
	}
	if len(runs) == 0 {
		return nil
	}
	if err := l.refuseRuns(ctx, "", causeTimedOut, runs...); err != nil {
		return err
	}

	for _, r := range runs {
		l.reportAbandoned(participant, r.GetId(), r.GetRun())
	}
	return nil
}
