package caller

import (
	"cmp"
	"context"
	"slices"
	"strings"
	"time"

	"github.com/concordat-tx/concordat/sdk/go/internal/branch"
	"github.com/concordat-tx/concordat/sdk/go/internal/cluster"
	"github.com/concordat-tx/concordat/sdk/go/internal/request"
	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// This file ends a run, using two operations in the cluster's API. Submit passes the receipts of the prepared branches
// and asks the cluster to commit. Release tells the cluster that the caller has given up, so that the branches can be
// rolled back without waiting for their timeout. Once a Submit may have reached the cluster, the caller must not roll
// back its own branches until the cluster confirms an abort.

// abandon rolls back a run whose Submit was never sent. If the run has failed because an agent terminated one of its
// sessions, abandon replaces its failure with the cause, and returns that. Here and below, st is the cluster's status
// from just before the run began.
func (t *transaction) abandon(ctx context.Context, st *cluster.Status, r *request.Request) (cause *wire.Failure) {
	r.Close()
	_ = r.Settle(false) // false means roll back

	f := r.Failures.Failure()
	switch {
	case f != nil && f.Name == wire.ConnectionLost:
		if cause = endedWait(t.ID, t.release(ctx, st, r, false)); cause != nil {
			r.Failures.Replace(cause)
		}
	case r.Effects.Summary().Exposed: // the run made a call or sent a prepare, so branches may remain
		t.release(ctx, st, r, false)
	}
	return cause
}

// release asks the cluster to abandon the run. The outcome is "ABORT" if the cluster confirms the abort, "COMMIT" if an
// earlier Submit has already committed the run, or "" if it is uncertain. See cluster.Client.Release for patient.
func (t *transaction) release(ctx context.Context, st *cluster.Status, r *request.Request, patient bool) cluster.Response {
	sum := r.Effects.Summary()
	receipts := slices.Concat(sum.Receipts, sum.Own)
	body := cluster.Submission{Run: r.Run, Since: st.Index, Held: t.Hold, Receipts: receipts[:min(len(receipts), request.MaxReceipts)]}
	if f := r.Failures.Failure(); f != nil {
		body.Participant = f.Participant()
	}
	return t.cluster.Release(ctx, st, t.ID, &body, patient)
}

// commit submits a prepared run and acts on the response. retry is true if the run did not commit and a new run may
// succeed. See "Ending a run" in docs/design/libraries/caller.md.
func (t *transaction) commit(ctx context.Context, st *cluster.Status, r *request.Request) (_ cluster.Result, retry bool, _ error) {
	sum := r.Effects.Summary()
	if sum.OnePhase.MayHaveCommitted() {
		result, err := t.onePhaseResult(sum.OnePhase)
		return result, false, err
	}
	if nothingToCommit := len(sum.Receipts)+len(sum.Own)+len(sum.Payloads) == 0; nothingToCommit {
		if sum.Exposed { // a failed call, whether ours or a service's, may have left a branch behind
			t.release(ctx, st, r, false)
		}
		t.countSuccess()
		return cluster.Result{ID: t.ID, Committed: true}, false, nil
	}

	body := t.submission(st, r)

	// If the Submit has to be resent, a failover may be in progress. The cluster client therefore calls r.Close before
	// resending, so that the run does not tie up database connections during the wait.
	resp, submit, err := t.cluster.Submit(ctx, st, body, r.Close)
	result := cluster.Result{ID: t.ID}

	switch {
	case err == nil && resp.Outcome == "COMMIT":
		result, err := t.complete(ctx, st, r, body, resp)
		return result, false, err
	case err == nil: // ABORT
		_ = r.Settle(false)
		_, aborted := resp.Result(t.ID)
		// Do not retry if the application chose the id, because an aborted id cannot be reused. Do not retry after a
		// heuristic outcome either, because part of the work may have committed.
		retry = resp.Reason.Code == "CONFLICT" && !t.ChosenID && !resp.IsHeuristic()
		return result, retry, aborted
	case !submit.Sent: // the cluster never received the Submit, so it cannot commit
		t.abandon(ctx, st, r)
		unsent := err.AsError(t.ID, nil)
		unsent.Message = strings.TrimSuffix("the commit request reached no node, so this call committed nothing: "+unsent.Message, ": ")
		return result, false, unsent
	}

	// The Submit was sent, but returned an error. Even an explicit rejection does not prove that the run cannot commit,
	// because a proxy may have duplicated the request, and the cluster may accept the duplicate. Ask for the outcome
	// with a Release, and roll back only if it confirms the abort. A Submit without a run id consists only of payloads,
	// and has nothing to release.
	aborted := false
	if body.Run != "" {
		// After RETRY, there is a leader, and its answer can spare the application an unknown outcome. It is worth waiting
		// for, because a new leader first checks that its log is complete.
		patient := submit.Unanswered && err.Details.Action == "RETRY"
		switch t.release(ctx, st, r, patient).Outcome {
		case "COMMIT":
			result, err := t.complete(ctx, st, r, body, nil)
			return result, false, err
		case "ABORT":
			_ = r.Settle(false)
			aborted = true
		}
	}
	if !aborted {
		r.Effects.TakeCallbacks() // the outcome is uncertain, so discard the callbacks without running them
	}

	// If any transmission of the Submit went unanswered, it may still take effect. Otherwise, the cluster's error says
	// whether a new run is worth trying.
	if !aborted && submit.Unanswered {
		return result, false, err.AsError(t.ID, wire.ErrUnknownOutcome)
	}
	if err.Details.Action != "RETRY" {
		return result, false, err.AsError(t.ID, nil)
	}

	// The rejection may be due to an outdated status, so fetch a new one for the next run.
	t.cluster.Refresh(st)
	if t.ChosenID && !t.submitted {
		// Another caller may have committed a transaction with this id. The next run would detect that, but this run
		// may be the last, so check now. Otherwise the application might see only a conflict, and wrongly assume that
		// nothing had committed.
		r.Close()
		if used := t.cluster.CheckID(ctx, st, t.ID, r.Run, t.outwaits); used != nil {
			return result, false, used
		}
	}
	return result, true, err.AsError(t.ID, wire.ErrConflict)
}

// reasonOnePhase is the reason code for a one-phase commit whose outcome is unknown.
const reasonOnePhase = "ONE_PHASE"

// onePhaseResult converts the outcome of a one-phase commit into the application's result.
func (t *transaction) onePhaseResult(outcome branch.OnePhaseOutcome) (cluster.Result, error) {
	if outcome.Committed {
		t.countSuccess()
		return cluster.Result{ID: t.ID, Committed: true, OnePhase: true}, nil
	}

	unknown := &wire.Error{ID: t.ID, Reason: reasonOnePhase, Kind: wire.ErrUnknownOutcome, Name: "unknown-outcome-one-phase", Message: "the one-phase commit returned an error, but the database did not confirm a " +
		"rollback. The cluster cannot tell whether the transaction committed, because it keeps no record of one-phase commits; check the data before you repeat the work"}
	return cluster.Result{ID: t.ID}, unknown.Because(outcome.Unknown)
}

// submission returns the body of a run's Submit.
func (t *transaction) submission(st *cluster.Status, r *request.Request) *cluster.Submission {
	sum := r.Effects.Summary()
	body := &cluster.Submission{ID: t.ID, Since: st.Index, Wait: "COMPLETED", ChosenID: t.ChosenID, Receipts: sum.Receipts, OwnReceipts: sum.Own, Branches: sum.Payloads}
	body.Report = t.report(time.Since(t.begun) >= slowTransaction)

	// Include the run id if the run may have prepared any branches (Exposed). Also include it if the application passed
	// WithID to Client.Transaction. With WithID, two callers can submit the same transaction id and payloads, and the
	// cluster needs the run id to tell them apart.
	if sum.Exposed || t.ChosenID && !t.submitted {
		body.Run = r.Run
		body.Held = t.Hold
	}
	if t.submitted && t.Timeout > 0 {
		body.Timeout = cluster.Seconds(t.Timeout)
	}
	return body
}

// complete commits the caller's own branches after a COMMIT decision, and waits for the other branches so that the
// application can read its writes. resp is nil if the outcome came from a Release.
func (t *transaction) complete(ctx context.Context, st *cluster.Status, r *request.Request, body *cluster.Submission, resp *cluster.Response) (cluster.Result, error) {
	ownCommitted := r.Settle(true) == nil
	othersAwaited := resp != nil // a successful Submit has already waited for the other branches

	if !othersAwaited {
		resp = &cluster.Response{Outcome: "COMMIT", Pending: wire.Participants(body.Receipts)}
		for _, b := range body.Branches {
			resp.Pending = append(resp.Pending, b.Participant)
		}
	}
	if !ownCommitted {
		// We could not commit our own branches, so the agents will. To wait for the agents, we repeat the Submit below.
		// A Submit does not wait for the branches in OwnReceipts, so move ours to Receipts first.
		resp.Pending = append(resp.Pending, wire.Participants(body.OwnReceipts)...)
		body.Receipts = slices.Concat(body.Receipts, body.OwnReceipts)
		body.OwnReceipts = nil
	}

	// AwaitBranches repeats the Submit, solely to wait for the branches. If it fails, the transaction is still
	// committed, and the result lists the pending participants.
	if !ownCommitted || !othersAwaited {
		resp = cmp.Or(t.cluster.AwaitBranches(ctx, st, body), resp)
	}

	slices.Sort(resp.Pending)
	resp.Pending = slices.Compact(resp.Pending)
	return resp.Result(t.ID)
}
