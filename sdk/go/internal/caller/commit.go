package caller

import (
	"cmp"
	"context"
	"slices"

	"github.com/concordat-tx/concordat/sdk/go/internal/branch"
	"github.com/concordat-tx/concordat/sdk/go/internal/cluster"
	"github.com/concordat-tx/concordat/sdk/go/internal/request"
	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// abandon rolls back a run that has sent no Submit.
func (t *transaction) abandon(ctx context.Context, st *cluster.Status, r *request.Request) {
	r.Close()
	_ = r.Settle(false)
	if r.Effects.Summary().Exposed {
		t.release(ctx, st, r)
	}
}

// release gives up the run, and returns its outcome if that is certain.
func (t *transaction) release(ctx context.Context, st *cluster.Status, r *request.Request) string {
	sum := r.Effects.Summary()
	receipts := slices.Concat(sum.Receipts, sum.Own)
	body := cluster.Submission{Run: r.Run, Since: st.Index, Held: t.Hold, Receipts: receipts[:min(len(receipts), request.MaxReceipts)]}
	if f := r.Failures.Failure(); f != nil {
		body.Participant = f.Participant()
	}
	return t.cluster.Release(ctx, st, t.ID, &body)
}

// commit submits a prepared run. It follows the table "Ending a run" of docs/design/libraries/caller.md.
func (t *transaction) commit(ctx context.Context, st *cluster.Status, r *request.Request) (_ cluster.Result, retry bool, _ error) {
	sum := r.Effects.Summary()
	if sum.OnePhase.MayHaveCommitted() {
		result, err := t.onePhaseResult(sum.OnePhase)
		return result, false, err
	}
	if nothingToCommit := len(sum.Receipts)+len(sum.Own)+len(sum.Payloads) == 0; nothingToCommit {
		if sum.Exposed { // a call that has failed, here or in a service, may have left a branch
			t.release(ctx, st, r)
		}
		return cluster.Result{ID: t.ID, Committed: true}, false, nil
	}

	body := t.submission(st, r)
	resp, submit, err := t.cluster.Submit(ctx, st, body, r.Close) // while it is repeated, the application needs its connections
	result := cluster.Result{ID: t.ID}

	switch {
	case err == nil && resp.Outcome == "COMMIT":
		result, err := t.complete(ctx, st, r, body, resp)
		return result, false, err
	case err == nil: // ABORT
		_ = r.Settle(false)
		_, aborted := resp.Result(t.ID)
		// A logged ABORT uses up a chosen id, and after a heuristic outcome a part of the work may have committed.
		retry = resp.Reason.Code == "CONFLICT" && !t.ChosenID && !resp.IsHeuristic()
		return result, retry, aborted
	case !submit.Sent: // no node can decide to commit
		t.abandon(ctx, st, r)
		return result, false, err.AsError(t.ID, nil)
	}

	// A proxy may have repeated the Submit, and that copy may commit. So only the Release allows a rollback.
	aborted := false
	if body.Run != "" {
		switch t.release(ctx, st, r) {
		case "COMMIT":
			result, err := t.complete(ctx, st, r, body, nil)
			return result, false, err
		case "ABORT":
			_ = r.Settle(false)
			aborted = true
		}
	}
	if !aborted {
		r.Effects.TakeCallbacks() // none may run while a copy of the Submit could commit
	}

	if !aborted && submit.Unanswered {
		return result, false, err.AsError(t.ID, wire.ErrUnknownOutcome)
	}
	if err.Details.Action != "RETRY" {
		return result, false, err.AsError(t.ID, nil)
	}

	t.cluster.Refresh(st)
	if t.ChosenID && !t.submitted { // another call may have committed the id, and there may be no retry to find that out
		r.Close()
		if used := t.cluster.CheckID(ctx, st, t.ID); used != nil {
			return result, false, used
		}
	}
	return result, true, err.AsError(t.ID, wire.ErrConflict)
}

// reasonOnePhase is the reason of an unknown outcome that the cluster cannot resolve.
const reasonOnePhase = "ONE_PHASE"

// onePhaseResult returns what the application gets for a run that has ended without the cluster.
func (t *transaction) onePhaseResult(outcome branch.OnePhaseOutcome) (cluster.Result, error) {
	if outcome.Committed {
		return cluster.Result{ID: t.ID, Committed: true, OnePhase: true}, nil
	}

	unknown := &wire.Error{ID: t.ID, Reason: reasonOnePhase, Kind: wire.ErrUnknownOutcome, Message: "its one-phase commit has failed, but the database has not reported a rollback. " +
		"The cluster cannot tell whether it has committed, because it has no record of it; check the data before you repeat the work"}
	return cluster.Result{ID: t.ID}, unknown.Because(outcome.Unknown)
}

// submission returns the body of a run's Submit.
func (t *transaction) submission(st *cluster.Status, r *request.Request) *cluster.Submission {
	sum := r.Effects.Summary()
	body := &cluster.Submission{ID: t.ID, Since: st.Index, Wait: "COMPLETED", ChosenID: t.ChosenID, Receipts: sum.Receipts, OwnReceipts: sum.Own, Branches: sum.Payloads}

	// With a chosen id, the run tells the cluster that this is not a repetition of another call with the same payloads.
	if sum.Exposed || t.ChosenID && !t.submitted {
		body.Run, body.Held, body.Report = r.Run, t.Hold, t.report()
	}
	if t.submitted && t.Timeout > 0 {
		body.Timeout = cluster.Seconds(t.Timeout)
	}
	return body
}

// complete commits the caller's branches of a committed run, and waits for the others, so that the application can read
// its writes. resp is nil if only a Release has told the outcome.
func (t *transaction) complete(ctx context.Context, st *cluster.Status, r *request.Request, body *cluster.Submission, resp *cluster.Response) (cluster.Result, error) {
	ownCommitted := r.Settle(true) == nil
	othersAwaited := resp != nil

	if !othersAwaited {
		resp = &cluster.Response{Outcome: "COMMIT", Pending: wire.Participants(body.Receipts)}
		for _, b := range body.Branches {
			resp.Pending = append(resp.Pending, b.Participant)
		}
	}
	if !ownCommitted { // the agents do it, and the cluster waits for them unless the receipts are listed as the caller's own
		resp.Pending = append(resp.Pending, wire.Participants(body.OwnReceipts)...)
		body.Receipts, body.OwnReceipts = slices.Concat(body.Receipts, body.OwnReceipts), nil
	}

	// A repeated Submit only waits. If it fails, the transaction has still committed, and the result names what is pending.
	if !ownCommitted || !othersAwaited {
		resp = cmp.Or(t.cluster.AwaitBranches(ctx, st, body), resp)
	}

	slices.Sort(resp.Pending)
	resp.Pending = slices.Compact(resp.Pending)
	return resp.Result(t.ID)
}
