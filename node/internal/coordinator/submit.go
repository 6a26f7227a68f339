package coordinator

import (
	"context"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/node/internal/twophase"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/access"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/rpc/retry"
	"github.com/concordat-tx/concordat/rpc/tracing"
)

// responseMargin is how long before a request's deadline the leader stops waiting, to leave time to respond.
const responseMargin = 250 * time.Millisecond

// TransactionView is the leader's view of a transaction.
type TransactionView struct {
	Record *fsm.Txn
	// Results holds the branches' complete results, which the record may omit. If nil, use the record's.
	Results [][]byte
	// Own has the digests of the application branches that the caller of Submit settles itself (A5).
	Own []fsm.Digest
}

// Submit begins a transaction, or attaches to an existing one with the same id, and waits as req.Wait specifies.
// An abort is a result, not an error. Submit returns ID_REUSED if the id has different content, and
// OUTCOME_UNKNOWN if ctx or the leadership ends before the decision. The caller must have validated req.
func (l *Leadership) Submit(ctx context.Context, req *pb.SubmitRequest) (TransactionView, error) {
	s, err := l.newSubmission(req)
	if err != nil {
		return TransactionView{}, err
	}

	interactive := req.GetRun() != ""
	if interactive && req.GetHeld() {
		l.rememberHeldRun(ctx, req.GetId(), req.GetRun())
	}

	view, err := l.submit(ctx, s)

	// An id that was aborted before it began matches any content. But that is not the outcome of this run, which may
	// have committed earlier and been forgotten. Told ABORT, the caller would roll back its own branches (A6).
	if err == nil && interactive && view.Record.Refused {
		return TransactionView{}, idReused(req.GetId(), view.Record)
	}

	view.Own = s.own
	return view, err
}

// submission is a parsed Submit.
type submission struct {
	req      *pb.SubmitRequest
	receipts []preparedBranch
	// content tells a retry from another transaction with the same id.
	content fsm.Digest
	// digests has one entry for each branch: payloads, then receipts, then own receipts. own is the last part.
	digests, own []fsm.Digest
}

func (l *Leadership) newSubmission(req *pb.SubmitRequest) (submission, error) {
	receipts, err := l.parseSubmit(req)
	if err != nil {
		return submission{}, err
	}

	content, digests := twophase.ContentDigest(twophase.Branches(req))
	if req.GetRun() != "" && len(receipts) == 0 {
		// Receipts name their run. Without any, two runs with equal payloads would pass for retries of each other.
		content = fsm.DigestOf(append(content[:], req.GetRun()...))
	}

	own := digests[len(digests)-len(req.GetOwnReceipts()):]
	return submission{req: req, receipts: receipts, content: content, digests: digests, own: own}, nil
}

// submit begins the transaction if its id is new. Otherwise the request is a retry, or reuses the id by mistake.
func (l *Leadership) submit(ctx context.Context, s submission) (TransactionView, error) {
	req := s.req
	caller := access.CallerOf(ctx)

	t, finished, attached, err := l.lookUp(caller.String(), req, s.receipts, s.content)
	switch {
	case err != nil:
		return TransactionView{}, err

	case finished != nil:
		// The record is from this node's state. If another node leads by now, the id may have expired and been used again.
		if err := l.Verify(ctx); err != nil {
			return TransactionView{}, err
		}
		if !finished.HasContent(s.content) {
			return TransactionView{}, idReused(req.GetId(), finished)
		}
		return TransactionView{Record: finished}, nil

	case attached:
		if t.digest != s.content {
			rec, _, _ := t.state()
			return TransactionView{}, idReused(req.GetId(), rec)
		}
		return l.awaitVerified(ctx, t, req.GetWait(), s.own...)
	}

	t.span = tracing.FromContext(ctx)
	t.own = s.own
	if req.GetReport() != nil {
		t.report = l.cleanReport(caller, req.GetReport())
	}

	// This needs no Verify: a quorum logs the decision during this call, which proves the leadership.
	t.begin(s)
	return l.await(ctx, t, req.GetWait(), s.own...)
}

// awaitVerified waits like await and then verifies the leadership. A leader that was paused
// may hold an old transaction while a newer leader has begun another with the same id (P10).
func (l *Leadership) awaitVerified(ctx context.Context, t *transaction, wait pb.Wait, own ...fsm.Digest) (TransactionView, error) {
	view, err := l.await(ctx, t, wait, own...)
	if err == nil {
		err = l.Verify(ctx)
	}
	return view, err
}

// lookUp returns the running transaction with the request's id (attached), or its finished record, or else a new
// transaction that the caller must begin. Limits apply only to new ids, so they never reject a retry (P10).
func (l *Leadership) lookUp(submitter string, req *pb.SubmitRequest, receipts []preparedBranch, content fsm.Digest) (t *transaction, finished *fsm.Txn, attached bool, err error) {
	id := req.GetId()
	l.mu.Lock()
	defer l.mu.Unlock()

	if l.closed {
		return nil, nil, false, NotLeader(l.Replica)
	}
	if t := l.transactionLocked(id); t != nil {
		return t, nil, true, nil
	}

	names := make([]string, 0, len(req.GetBranches())+len(receipts))
	for _, b := range req.GetBranches() {
		names = append(names, b.GetParticipant())
	}
	for _, a := range receipts {
		names = append(names, a.participant)
	}
	participants := make([]*fsm.Participant, len(names))

	// A transaction is removed from the map only after its record is finished, so with l.mu held it cannot be
	// missed in both places.
	l.Replica.View(func(m *fsm.Machine) {
		if finished = m.TxnOrOutcome(id); finished == nil {
			err = l.checkNewID(m, req, receipts)
		}
		for i, name := range names {
			participants[i] = m.Participant(name)
		}
	})
	if finished != nil || err != nil {
		return nil, finished, false, err
	}

	bytes, err := l.admit(submitter, req, receipts, names, participants)
	if err != nil {
		return nil, nil, false, err
	}
	return l.addLocked(id, submitter, content, names, bytes), nil, false, nil
}

// await waits for the decision and, with Wait_COMPLETED, for the acknowledgements of all branches but the
// caller's own. The transaction continues if ctx ends first (P11).
func (l *Leadership) await(ctx context.Context, t *transaction, wait pb.Wait, own ...fsm.Digest) (TransactionView, error) {
	defer t.addCaller(ctx)()

	select {
	case <-t.decided:
	case <-ctx.Done():
		return TransactionView{}, txnErrorf(t.id, rpc.ReasonOutcomeUnknown,
			"the call ended before transaction %s was decided; it continues: submit it again with the same id, or get it, to learn its outcome", t.id)
	}
	rec, results, err := t.state()

	// The caller settles its own branches only after this response, so waiting for those would only delay it. And if
	// the id may have committed in a lost history, its Rollback may wait for an operator.
	othersWillSettle := len(own) < len(t.participants) && !rec.MayHaveCommitted()
	if err == nil && wait == pb.Wait_COMPLETED && othersWillSettle {
		early, cancel := BeforeDeadline(ctx)
		defer cancel()
		others, stop := t.completedExcept(own)
		defer stop()

		select {
		case <-t.completed:
		case <-others:
		case <-early.Done(): // return at least the decision
		case <-l.ctx.Done():
		}
		rec, results, err = t.state()
	}
	return TransactionView{Record: rec, Results: results}, err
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
	t.shared.callersUntil = max(t.shared.callersUntil, t.l.now()+left-min(responseMargin, left/4))
	return func() {
		t.shared.mu.Lock()
		defer t.shared.mu.Unlock()
		t.shared.callers--
	}
}

// BeforeDeadline returns a context that expires shortly before ctx, leaving time to send a response.
func BeforeDeadline(ctx context.Context) (context.Context, context.CancelFunc) {
	deadline, ok := ctx.Deadline()
	if !ok {
		return context.WithCancel(ctx)
	}
	return context.WithDeadline(ctx, deadline.Add(-min(responseMargin, time.Until(deadline)/4)))
}

// AwaitDecision waits while the id's transaction is undecided, but only until shortly before the deadline of ctx.
func (l *Leadership) AwaitDecision(ctx context.Context, id string) {
	t := l.transaction(id)
	if t == nil {
		return
	}

	ctx, cancel := BeforeDeadline(ctx)
	defer cancel()
	select {
	case <-t.decided:
	case <-ctx.Done():
	case <-l.ctx.Done():
	}
}

// getPause is the interval at which Get polls for a pending Begin or Finish.
const getPause = 2 * time.Millisecond

// Get returns the running transaction with the id; Record is nil if there is none. It waits until a pending Begin
// is logged. If all branches have acknowledged, it also waits for the Finish. Otherwise a client could see COMMITTED
// here and then COMMITTING at the next leader.
func (l *Leadership) Get(ctx context.Context, id string) (TransactionView, error) {
	t := l.transaction(id)
	if t == nil {
		return TransactionView{}, nil
	}
	for ; l.ctx.Err() == nil; retry.Sleep(ctx, getPause) {
		rec, results, err := t.state()
		beginFailed := rec == nil && err != nil
		logged := rec != nil && (!rec.State.Finished() || rec.FinishIndex > 0)
		if beginFailed || logged {
			return TransactionView{Record: rec, Results: results}, nil
		}
		if ctx.Err() != nil {
			return TransactionView{}, ctx.Err()
		}
	}
	return TransactionView{}, NotLeader(l.Replica)
}

// Progress returns the progress of each branch, or nil if the id is not running. RetryAt is relative to now.
func (l *Leadership) Progress(id string) []twophase.Branch {
	t := l.transaction(id)
	if t == nil {
		return nil
	}
	branches := t.progress()
	for i := range branches {
		if b := &branches[i]; b.RetryAt != 0 {
			b.RetryAt = max(b.RetryAt-l.now(), 1)
		}
	}
	return branches
}
