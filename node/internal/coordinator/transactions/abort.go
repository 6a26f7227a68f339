package transactions

import (
	"cmp"
	"context"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/fsm/fsmpb"
	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/node/internal/coordinator/alert"
	"github.com/concordat-tx/concordat/node/internal/coordinator/history"
	"github.com/concordat-tx/concordat/node/internal/coordinator/replicated"
	"github.com/concordat-tx/concordat/node/internal/twophase"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/access"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Abort aborts an undecided transaction, or returns the outcome of a decided one. For an unknown id it logs a
// Refuse, so that a delayed Submit cannot begin it (P10).
func (rn *Runner) Abort(ctx context.Context, req *pb.AbortRequest) (View, error) {
	id := req.GetId()
	for ctx.Err() == nil && rn.State.Ctx.Err() == nil {
		if t := rn.transaction(id); t != nil {
			view, err := rn.abort(ctx, t, req.GetMessage())
			if !t.beginWasRejected(err) {
				return view, err
			}
			retry.Sleep(ctx, time.Millisecond) // the id is unknown again once t is removed
			continue
		}

		if err := rn.checkRefuse(ctx, req); err != nil {
			return View{}, err
		}

		r, err := rn.State.Replica.Propose(ctx, &fsmpb.Command{Kind: &fsmpb.Command_Refuse{Refuse: &fsmpb.Refuse{
			Id: id, Since: req.GetSince(), HasSince: req.Since != nil, Message: req.GetMessage(), Submitter: access.CallerOf(ctx).String(),
		}}})
		switch {
		case err != nil:
			return View{}, replicated.ProposeError(err, id)
		case r.Txn != nil && r.Txn.State.Decided(): // refused now or decided earlier; the log entry proves leadership
			return View{Record: r.Txn}, nil
		case r.Rejection != nil && r.Rejection.Kind != fsm.KindExists:
			return View{}, replicated.RejectionError(r.Rejection, id)
		}
		// The transaction began between the lookup and the proposal. Retry.
	}
	return View{}, cmp.Or(ctx.Err(), replicated.NotLeader(rn.State.Replica))
}

// beginWasRejected reports whether err, the result of waiting for t, means that t never reached the log. An error
// that is not definite proves nothing, because the Begin may still be applied.
func (t *transaction) beginWasRejected(err error) bool {
	rec, _, _ := t.state()
	return err != nil && rec == nil && rpc.FromError(err).Definite()
}

// checkRefuse returns an error if the id is unknown and may have committed. It needs no Verify, because no leader
// can recover an outcome that was forgotten or lost.
func (rn *Runner) checkRefuse(ctx context.Context, req *pb.AbortRequest) error {
	var known, tooOld bool
	rn.State.Replica.View(func(m *fsm.Machine) {
		known = m.TxnOrOutcome(req.GetId()) != nil
		tooOld = req.Since != nil && m.Expired(req.GetSince())
	})
	overQuota := rn.Retention.CheckShareOfIDs(access.CallerOf(ctx).String(), req.Since != nil)
	sinceProvesNewID := fsm.ProvesNewID(req.Since != nil, req.GetSince())

	switch {
	case known:
		return nil // the Refuse will return its record
	case overQuota != nil:
		return overQuota
	case tooOld:
		return replicated.Expired(req.GetId())
	case rn.History.Unchecked():
		return history.NotReady(req.GetId())
	case sinceProvesNewID && !rn.History.LossClaimed(ctx):
		return nil
	}
	return rn.Census.CheckUnknown(ctx, req.GetId())
}

// abort asks the driver of t to abort, and waits for the decision. That is COMMIT if the driver has already chosen it.
func (rn *Runner) abort(ctx context.Context, t *transaction, message string) (View, error) {
	if rec, _, _ := t.state(); rn.State.DecisionLost(rec) {
		return View{}, rn.Census.Locate(ctx, rpc.TxnErrorf(t.id, rpc.ReasonMayHaveCommitted,
			"transaction %s may have committed in a history that the cluster has lost; an operator must %s", t.id, alert.DecideByHand(t.id)))
	}

	message = cmp.Or(message, "a client asked for the abort")
	t.post(func(now time.Duration) []twophase.Effect {
		return t.shared.driver.OnAbort(now, &fsm.Reason{Code: fsm.ReasonRequested, Message: message})
	})
	return rn.awaitVerified(ctx, t, pb.Wait_DECIDED)
}
