package transactions

import (
	"cmp"
	"context"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/internal/tracing"
	"github.com/concordat-tx/concordat/node/internal/coordinator/history"
	"github.com/concordat-tx/concordat/node/internal/coordinator/interactive"
	"github.com/concordat-tx/concordat/node/internal/coordinator/replicated"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/access"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// View is the leader's view of a transaction.
type View struct {
	Record *fsm.Txn
	// Results holds the branches' complete results, which the record may omit. If nil, use the record's.
	Results [][]byte
	// Own has the digests of the application branches that the caller of Submit settles itself (A5).
	Own []fsm.Digest
}

// Submit begins a transaction, or attaches to an existing one with the same id, and waits as req.Wait specifies.
// An abort is a result, not an error. Submit returns ID_REUSED if the id has different content, and
// OUTCOME_UNKNOWN if ctx or the leadership ends before the decision. The caller must have validated req.
func (rn *Runner) Submit(ctx context.Context, req *pb.SubmitRequest) (View, error) {
	s, err := rn.newSubmission(req)
	if err != nil {
		return View{}, err
	}
	rn.rememberHolds(ctx, req)

	t, finished, attached, err := rn.findOrAdd(access.CallerOf(ctx).String(), s)
	switch {
	case err != nil:
		return View{}, err
	case finished != nil:
		return s.answer(rn.repeatOutcome(ctx, s, finished))
	case attached:
		return s.answer(rn.attach(ctx, s, t))
	}

	// The id is new. Leadership needs no separate confirmation, because a quorum logs the decision during this call.
	t.noteCaller(ctx, s)
	t.begin(s)
	return s.answer(rn.await(ctx, t, req.GetWait(), s.own...))
}

// repeatOutcome answers a Submit whose id belongs to a finished transaction.
func (rn *Runner) repeatOutcome(ctx context.Context, s submission, finished *fsm.Txn) (View, error) {
	// The record is from this node's state. If another node leads by now, the id may have expired and been used again.
	if err := rn.State.Verify(ctx); err != nil {
		return View{}, err
	}
	if !finished.HasContent(s.content) {
		return View{}, idReused(s.req.GetId(), finished)
	}
	return View{Record: finished}, nil
}

// attach answers a Submit whose id belongs to a running transaction.
func (rn *Runner) attach(ctx context.Context, s submission, t *transaction) (View, error) {
	if t.digest != s.content {
		rec, _, _ := t.state()
		return View{}, idReused(t.id, rec)
	}
	return rn.awaitVerified(ctx, t, s.req.GetWait(), s.own...)
}

// noteCaller keeps the trace, the own branches and the report of the Submit that begins t.
func (t *transaction) noteCaller(ctx context.Context, s submission) {
	t.span = tracing.FromContext(ctx)
	t.own = s.own

	caller, report := access.CallerOf(ctx), s.req.GetReport()
	if report != nil {
		t.runner.Reports.NoteCounts(caller, report)
	}
	if name := cmp.Or(s.req.GetName(), report.GetName()); name != "" || report != nil && s.req.GetRun() != "" {
		t.report = t.runner.Reports.Clean(caller, name, report)
	}
}

// awaitVerified waits like await and then verifies the leadership. A leader that was paused
// may hold an old transaction while a newer leader has begun another with the same id (P10).
func (rn *Runner) awaitVerified(ctx context.Context, t *transaction, wait pb.Wait, own ...fsm.Digest) (View, error) {
	view, err := rn.await(ctx, t, wait, own...)
	if err == nil {
		err = rn.State.Verify(ctx)
	}
	return view, err
}

// findOrAdd returns the running transaction with the request's id (attached), or its finished record. Otherwise it adds
// a new transaction, which the caller must begin. Limits apply only to new ids, so they never reject a retry (P10).
func (rn *Runner) findOrAdd(submitter string, s submission) (t *transaction, finished *fsm.Txn, attached bool, err error) {
	id := s.req.GetId()
	rn.mu.Lock()
	defer rn.mu.Unlock()

	if rn.closed {
		return nil, nil, false, replicated.NotLeader(rn.State.Replica)
	}
	if t := rn.transactionLocked(id); t != nil {
		return t, nil, true, nil
	}

	names := s.participants()
	records := make([]*fsm.Participant, len(names))

	// A transaction is removed from the map only after its record is finished, so with rn.mu held it cannot be
	// missed in both places.
	rn.State.Replica.View(func(m *fsm.Machine) {
		if finished = m.TxnOrOutcome(id); finished == nil {
			err = rn.checkNewID(m, s.req, s.receipts)
		}
		for i, name := range names {
			records[i] = m.Participant(name)
		}
	})
	if finished != nil || err != nil {
		return nil, finished, false, err
	}

	bytes, err := rn.admit(submitter, s.req, s.receipts, names, records)
	if err != nil {
		return nil, nil, false, err
	}
	return rn.addLocked(id, submitter, s.content, names, bytes), nil, false, nil
}

// await waits for the decision and, with Wait_COMPLETED, for the acknowledgements of all branches but the
// caller's own. The transaction continues if ctx ends first (P11).
func (rn *Runner) await(ctx context.Context, t *transaction, wait pb.Wait, own ...fsm.Digest) (View, error) {
	defer t.addCaller(ctx)()

	select {
	case <-t.decided:
	case <-ctx.Done():
		return View{}, rpc.TxnErrorf(t.id, rpc.ReasonOutcomeUnknown,
			"the call ended before transaction %s was decided; it continues: submit it again with the same id, or get it, to learn its outcome", t.id)
	}
	rec, results, err := t.state()

	// The caller settles its own branches only after this response, so waiting for those would only delay it. And if
	// the id may have committed in a lost history, its Rollback may wait for an operator.
	othersWillSettle := len(own) < len(t.participants) && !rec.MayHaveCommitted()
	if err == nil && wait == pb.Wait_COMPLETED && othersWillSettle {
		early, cancel := rpc.BeforeDeadline(ctx)
		defer cancel()
		others, stop := t.completedExcept(own)
		defer stop()

		select {
		case <-t.completed:
		case <-others:
		case <-early.Done(): // return at least the decision
		case <-rn.State.Ctx.Done():
		}
		rec, results, err = t.state()
	}
	return View{Record: rec, Results: results}, err
}

// addCaller registers a waiting caller. Conflicts are retried until shortly before its deadline.
func (t *transaction) addCaller(ctx context.Context) (remove func()) {
	left := rpc.DefaultDeadline
	if deadline, ok := ctx.Deadline(); ok {
		left = min(left, time.Until(deadline))
	}

	t.shared.mu.Lock()
	defer t.shared.mu.Unlock()
	t.shared.callers++
	t.shared.callersUntil = max(t.shared.callersUntil, t.runner.State.Now()+left-min(rpc.ResponseMargin, left/4))
	return func() {
		t.shared.mu.Lock()
		defer t.shared.mu.Unlock()
		t.shared.callers--
	}
}

// checkNewID returns an error unless a Submit whose id has no record may begin (A6). The order of the checks matters:
// RUN_REFUSED tells the caller that its run has not committed, which is certain only if the earlier checks pass.
func (rn *Runner) checkNewID(m *fsm.Machine, req *pb.SubmitRequest, receipts []interactive.PreparedBranch) error {
	// The cluster from before a restore may still be running, and may have rolled back its generation's branches (A7).
	for _, a := range receipts {
		if a.Generation != rn.State.Generation {
			e := rpc.TxnErrorf(a.ID, rpc.ReasonWrongGeneration, "%s: the cluster was restored: the branch is of generation %d, and the cluster of generation %d. "+
				"Release the run; if no earlier try can have committed it, retry the transaction", a.Field, a.Generation, rn.State.Generation)
			e.Participant = a.ParticipantName
			return e
		}
	}

	// The state has forgotten something since the first try. That may be this id's commit, or its run's refusal.
	if req.Since != nil && m.Expired(req.GetSince()) {
		return replicated.Expired(req.GetId())
	}

	// After a refusal, agents roll back the run's branches. A commit would apply only the rest (A3).
	if req.GetRun() != "" {
		if _, refusal := m.Run(req.GetId(), req.GetRun()); refusal != fsm.NotRefused {
			return replicated.RunRefused(req.GetId(), req.GetRun())
		}
	}

	// The server that has the branch is no longer the primary, or may have lost it in a restart (F2). Any other epoch
	// is left to the state machine: this leader may be deposed, and its successor may have committed the run.
	for _, a := range receipts {
		if p := m.Participant(a.ParticipantName); p != nil && p.Open() && !p.Detached() && p.Database != nil && a.Epoch < p.Database.Epoch {
			return replicated.OldEpoch(a.ID, a.ParticipantName)
		}
	}
	return nil
}

// idReused returns an error with the state of the transaction that owns the id. rec is its record, or nil before
// its Begin is applied. The message does not suggest a new id: if both requests are the same order, a new id
// would run it twice.
func idReused(id string, rec *fsm.Txn) error {
	state := fsm.Preparing
	if rec.MayHaveCommitted() {
		return history.MayHaveCommitted(id, rec)
	} else if rec != nil {
		state = rec.State
	}
	e := rpc.TxnErrorf(id, rpc.ReasonIDReused, "id %s was already used by a transaction with different content, which is %s; this request was not run. "+
		"An id is an idempotency key: if both requests mean the same work, use the outcome of the first", id, state)
	e.Details = map[string]string{"state": pb.State(state).String(), "outcome": replicated.OutcomeOf(state).String()}
	return e
}
