package coordinator

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/fsm/fsmpb"
	"github.com/concordat-tx/concordat/node/internal/twophase"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/access"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/rpc/retry"
)

// Abort aborts an undecided transaction, or returns the outcome of a decided one. For an unknown id it logs a
// Refuse, so that a delayed Submit cannot begin it (P10).
func (l *Leadership) Abort(ctx context.Context, req *pb.AbortRequest) (TransactionView, error) {
	id := req.GetId()
	for ctx.Err() == nil && l.ctx.Err() == nil {
		if t := l.transaction(id); t != nil {
			view, err := l.abort(ctx, t, req.GetMessage())
			if rec, _, _ := t.state(); err == nil || rec != nil || !rpc.FromError(err).Definite() {
				return view, err
			}
			retry.Sleep(ctx, time.Millisecond) // its Begin was rejected; wait for its removal
			continue
		}
		if err := l.checkRefuse(ctx, req); err != nil {
			return TransactionView{}, err
		}
		r, err := l.Replica.Propose(ctx, &fsmpb.Command{Kind: &fsmpb.Command_Refuse{Refuse: &fsmpb.Refuse{
			Id: id, Since: req.GetSince(), HasSince: req.Since != nil, Message: req.GetMessage(), Submitter: access.CallerOf(ctx).String(),
		}}})
		switch {
		case err != nil:
			return TransactionView{}, proposeError(err, id)
		case r.Txn != nil && r.Txn.State.Decided(): // refused now or decided earlier; the log entry proves leadership
			return TransactionView{Record: r.Txn}, nil
		case r.Rejection != nil && r.Rejection.Kind != fsm.KindExists:
			return TransactionView{}, rejectionError(r.Rejection, id)
		}
		// The transaction began between the lookup and the proposal. Retry.
	}
	return TransactionView{}, cmp.Or(ctx.Err(), NotLeader(l.Replica))
}

// checkRefuse returns an error if the id is unknown and may have committed. It needs no Verify, because no leader
// can recover an outcome that was forgotten or lost.
func (l *Leadership) checkRefuse(ctx context.Context, req *pb.AbortRequest) error {
	var known, tooOld bool
	l.Replica.View(func(m *fsm.Machine) {
		known, tooOld = m.TxnOrOutcome(req.GetId()) != nil, req.Since != nil && m.Expired(req.GetSince())
	})
	switch full := l.checkShareOfIDs(access.CallerOf(ctx).String(), req.Since != nil); {
	case known:
		return nil
	case full != nil:
		return full
	case tooOld:
		return expired(req.GetId())
	case l.historyUnchecked():
		return checkingHistory(req.GetId())
	case fsm.ProvesNewID(req.Since != nil, req.GetSince()) && !l.lossClaimed(ctx):
		return nil
	}
	return l.CheckUnknown(ctx, req.GetId())
}

func (l *Leadership) abort(ctx context.Context, t *transaction, message string) (TransactionView, error) {
	if rec, _, _ := t.state(); l.decisionLost(rec) {
		return TransactionView{}, l.Locate(ctx, txnErrorf(t.id, rpc.ReasonMayHaveCommitted,
			"transaction %s may have committed in a history that the cluster has lost; an operator must %s", t.id, decideByHand(t.id)))
	}
	message = cmp.Or(message, "a client asked for the abort")
	t.post(func(now time.Duration) []twophase.Effect {
		return t.shared.driver.OnAbort(now, &fsm.Reason{Code: fsm.ReasonRequested, Message: message})
	})
	return l.awaitVerified(ctx, t, pb.Wait_DECIDED)
}

// Retry ends the backoff of transaction id or, if participant is set, of all branches at that participant. It
// returns the number of affected transactions.
func (l *Leadership) Retry(id, participant string) (uint32, error) {
	if participant != "" {
		if l.participant(participant) == nil {
			return 0, participantErrorf(participant, rpc.ReasonParticipantUnknown, "the registry has no participant %q", participant)
		}
		l.client(participant).requestProbe() // in case it is marked down
		return l.wake(participant), nil
	}
	t := l.transaction(id)
	if t == nil {
		return 0, nil
	}
	for _, p := range t.participants {
		p.requestProbe()
		t.wake(p.name)
	}
	return 1, nil
}

// Resolve records an operator's manual resolution: it gives up branches, acknowledges a heuristic outcome or
// replaces a lost decision.
func (l *Leadership) Resolve(ctx context.Context, req *pb.ResolveRequest) (TransactionView, error) {
	rec := l.record(req.GetId())
	for _, name := range req.GetGiveUp() {
		if rec != nil && rec.BranchOf(name) < 0 {
			return TransactionView{}, rpc.FieldErrorf("give_up", "participants of the transaction", "%q", name)
		}
	}
	if err := l.Verify(ctx); err != nil {
		return TransactionView{}, err
	}
	if req.GetDecision() != pb.Outcome_OUTCOME_UNSPECIFIED {
		return l.resolveLost(ctx, req, rec)
	}
	if req.GetAcknowledge() {
		// The transaction may have lost branches, a split and a heuristic outcome. One command acknowledges them all.
		lost, err := l.acknowledgeLostBranches(ctx, req.GetId())
		if err != nil {
			return TransactionView{}, err
		}
		split, err := l.acknowledgeSplits(ctx, req.GetId())
		acknowledged := cmp.Or(split, lost)
		if done := acknowledged != nil && !acknowledged.NeedsOperator(); done || err != nil {
			return TransactionView{Record: acknowledged}, err
		}
	}
	return l.resolve(ctx, req, rec)
}

// givenUp reports whether every named participant, at least one, is given up in rec. rec may be nil.
func givenUp(rec *fsm.Txn, participants []string) bool {
	return rec != nil && len(participants) > 0 && !slices.ContainsFunc(participants, func(name string) bool {
		return !slices.ContainsFunc(rec.Branches, func(b fsm.Branch) bool { return b.Participant == name && b.Settled == fsm.GivenUp })
	})
}

// resolve logs a Resolve for the attempt in rec, so that it cannot affect a later transaction that reuses the id
// (P3). rec may be nil.
func (l *Leadership) resolve(ctx context.Context, req *pb.ResolveRequest, rec *fsm.Txn) (TransactionView, error) {
	c := &fsmpb.Resolve{Id: req.GetId(), GiveUp: req.GetGiveUp(), Acknowledge: req.GetAcknowledge(), Operator: access.CallerOf(ctx).String()}
	if rec != nil && !rec.Refused {
		c.Attempt = twophase.AttemptLog(rec.Attempt)
	}
	var rejected *fsm.Result // do not log a command that would be rejected
	l.Replica.View(func(m *fsm.Machine) { _, _, rejected = m.CheckResolve(c) })
	if rejected != nil && givenUp(rec, req.GetGiveUp()) { // an earlier try did it, and the transaction has finished since
		return TransactionView{Record: rec}, nil
	}
	if rejected != nil {
		return TransactionView{}, rejectionError(rejected.Rejection, req.GetId())
	}
	r, err := l.propose(ctx, req.GetId(), &fsmpb.Command{Kind: &fsmpb.Command_Resolve{Resolve: c}})
	l.reread(req.GetId()) // even after an error, the command may have been applied
	if err != nil {
		return TransactionView{}, err
	}
	l.Log.Warn("an operator resolved a transaction", "txn", req.GetId(), "give_up", req.GetGiveUp(),
		"acknowledge", req.GetAcknowledge(), "operator", c.GetOperator())
	return TransactionView{Record: r.Txn}, nil
}

// reread gives a running transaction its record after an operator's command has changed it.
func (l *Leadership) reread(id string) {
	if t := l.transaction(id); t != nil {
		t.post(func(now time.Duration) []twophase.Effect {
			rec := l.record(id) // read in the handler, because events may arrive out of log order
			if rec == nil || rec.Attempt != t.shared.driver.Record().Attempt {
				return nil
			}
			t.shared.rec = rec
			return t.shared.driver.OnApplied(now, rec)
		})
	}
}

// revocationReserve is the part of fsm.MaxPolicyBytes that only revocations may use.
const revocationReserve = fsm.MaxPolicyBytes / 8

// ChangePolicy logs the policy that results from change, without the tokens that expired before nowMS. It returns
// NOT_READY if another change was logged first.
func (l *Leadership) ChangePolicy(ctx context.Context, nowMS int64, change func(*fsm.Policy) error) error {
	old := read(l, (*fsm.Machine).Policy)
	p := old.Clone()
	if err := change(p); err != nil {
		return err
	}
	maps.DeleteFunc(p.Tokens, func(_ string, t *fsm.Token) bool { return t.ExpiresMS < nowMS })
	size, limit := p.Size(), fsm.MaxPolicyBytes
	if len(p.Revoked) == len(old.Revoked) {
		limit = max(limit-revocationReserve, old.Size())
	}
	if size > limit {
		return rpc.Errorf(rpc.ReasonConflictingState, "grants, tokens and revocations would take %d bytes, and the limit is %d; remove some that are unused", size, limit)
	}
	_, err := l.propose(ctx, "", p.Command())
	return err
}

// RecordAudit logs a record of the audit log, or its result.
func (l *Leadership) RecordAudit(ctx context.Context, r *pb.AuditRecord) error {
	c := &fsmpb.Audit{
		Id: r.GetId(), Recorder: r.GetRecorder(), Caller: r.GetCaller(), Credential: r.GetCredential(),
		Method: r.GetMethod(), Request: r.GetRequest(), Reason: r.GetReason(), Result: r.GetResult(),
	}
	_, err := l.propose(ctx, "", &fsmpb.Command{Kind: &fsmpb.Command_Audit{Audit: c}})
	return err
}
