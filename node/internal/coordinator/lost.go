package coordinator

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/fsm/fsmpb"
	"github.com/concordat-tx/concordat/node/internal/twophase"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/access"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/rpc/receipt"
)

// This file handles the ids and the prepared branches whose outcome the log does not know (ADR 0028). The
// leader settles such branches for the operator, and logs the decision first. If the operator called each participant,
// nothing would keep two of them from getting opposite decisions.

// listTimeout limits one ListPrepared, so that a silent participant does not hold up an answer.
const listTimeout = time.Second

// ListPrepared returns one page of a participant's prepared branches, and marks those that wait for an operator.
func (l *Leadership) ListPrepared(ctx context.Context, req *pb.ListPreparedRequest) (*pb.ListPreparedResponse, error) {
	name := req.GetParticipant()
	switch p := l.participant(name); {
	case p == nil || p.State == fsm.ParticipantRemoved:
		return nil, participantErrorf(name, rpc.ReasonParticipantUnknown, "the registry has no participant %q", name)
	case p.Quarantine != nil:
		return nil, rpc.QuarantinedError(name)
	case p.Detached():
		return nil, rpc.DetachedError(name)
	}
	ctx, cancel := context.WithTimeout(ctx, listTimeout)
	defer cancel()
	var page *pb.ListPreparedResponse
	conn, err := l.client(name).connection()
	if err == nil {
		page, err = pb.NewParticipantClient(conn).ListPrepared(ctx, req)
	}
	if err == nil {
		err = l.checkPage(req, page)
	}
	if err != nil {
		return nil, participantErrorf(name, rpc.ReasonParticipantUnavailable, "participant %s does not list its prepared branches: %q",
			name, fsm.Truncate(rpc.FromError(err).Message, fsm.MaxReasonBytes))
	}
	for _, b := range page.GetBranches() {
		b.NeedsOperator = l.needsOperator(b)
	}
	return page, nil
}

// checkPage returns an error unless a participant has listed only what req asks for.
func (l *Leadership) checkPage(req *pb.ListPreparedRequest, page *pb.ListPreparedResponse) error {
	if n := len(page.GetBranches()); n > rpc.MaxPreparedPage || n == 0 && page.GetMore() {
		return fmt.Errorf("it sent a page of %d branches", n)
	}
	previous := ""
	for _, b := range page.GetBranches() {
		ref := b.GetBranch()
		// An id has at most one branch with a payload. Its application branches follow, in the order of their names.
		key, valid := ref.GetId()+" "+b.GetApplication(), len(ref.GetDigest()) == fsm.DigestBytes
		if b.GetApplication() != "" {
			parsed, err := l.parseBranches("", req.GetParticipant(), b.GetApplication())
			valid = err == nil && parsed[0].ID == ref.GetId()
		}
		if !valid || fsm.CheckID("id", ref.GetId()) != nil || ref.GetId() <= req.GetAfter() || key <= previous ||
			req.GetId() != "" && ref.GetId() != req.GetId() || ref.GetParticipant() != req.GetParticipant() {
			return errors.New("it sent a branch that is invalid, out of order or not asked for")
		}
		previous = key
	}
	return nil
}

// needsOperator reports whether only an operator can settle a branch from a checked page.
func (l *Leadership) needsOperator(b *pb.PreparedBranch) bool {
	application, ok := receipt.ParseBranch(b.GetApplication())
	if !ok {
		_, needs := l.statusOf(b.GetBranch())
		return needs
	}
	rec, refusal := l.run(application.ID, application.Run)
	_, lost := l.decisionOf(b.GetBranch().GetParticipant(), application, rec, refusal)
	// Only the agent knows that a branch is older than a restore of its database. Then no presumption applies (A7).
	return lost || b.GetNeedsOperator() && rec == nil && refusal != fsm.RefusedCertain
}

// statusOf returns what the log says about a prepared branch that has a payload, and whether only an operator can settle the branch:
// the leader does not deliver a decision, and no inquiry yields one (P7, P14).
func (l *Leadership) statusOf(ref *pb.BranchRef) (status fsm.BranchStatus, needsOperator bool) {
	var rec *fsm.Txn
	attempt, finished := rpc.AttemptFrom(ref.GetAttempt()), false
	digest, _ := fsm.DigestFrom(ref.GetDigest())
	l.Replica.View(func(m *fsm.Machine) {
		status, finished = m.BranchStatus(ref.GetId(), attempt, ref.GetParticipant(), digest)
		rec = m.Txn(ref.GetId())
	})
	older := attempt.Generation < l.generation
	switch status {
	case fsm.Forgotten, fsm.Mismatched:
		return status, true
	case fsm.DecidedCommit, fsm.DecidedAbort:
		return status, older && finished
	case fsm.Undecided:
		return status, l.decisionLost(rec)
	}
	return status, older
}

// findWaiting returns the branches of an id that wait for an operator, and the participants that did not answer. It
// asks only the participants that the caller may see.
func (l *Leadership) findWaiting(ctx context.Context, id string) (waiting []*pb.PreparedBranch, silent []string) {
	asked := slices.DeleteFunc(l.registered(), func(p *fsm.Participant) bool { return !access.CallerOf(ctx).SeesParticipant(p.Name) })
	ctx, cancel := BeforeDeadline(ctx)
	defer cancel()
	pages := make([]*pb.ListPreparedResponse, len(asked))
	var calls sync.WaitGroup
	for i, p := range asked {
		calls.Go(func() { pages[i], _ = l.ListPrepared(ctx, &pb.ListPreparedRequest{Participant: p.Name, Id: id}) })
	}
	calls.Wait()
	for i, page := range pages {
		if page == nil {
			silent = append(silent, asked[i].Name)
		}
		for _, b := range page.GetBranches() {
			if b.GetNeedsOperator() {
				waiting = append(waiting, b)
			}
		}
	}
	return waiting, silent
}

// MayHaveCommitted returns the error for an id that may have committed in a lost history. rec is the record of an
// aborted try since then, or nil.
func MayHaveCommitted(id string, rec *fsm.Txn) *rpc.Error {
	e := txnErrorf(id, rpc.ReasonMayHaveCommitted, "transaction %s may have committed in a history that the cluster no longer has. "+
		"Do not submit its work under a new id before you have checked the participants' data", id)
	if rec != nil {
		e.Message += ". Its latest try was aborted"
		if text := rec.Reason.Message; text != "" {
			e.Message += ": " + text
		}
	}
	return e
}

// lossClaimed reports whether a participant that the caller may use says that the log is incomplete: it is quarantined,
// or follows a newer generation. These nodes have begun no generation for that, so no since shows that an id is new.
// The claim may be false, so it does not affect other callers.
func (l *Leadership) lossClaimed(ctx context.Context) bool {
	return slices.ContainsFunc(l.registered(), func(p *fsm.Participant) bool {
		return (p.Quarantine != nil || l.client(p.Name).superseded.Load()) && access.CallerOf(ctx).SeesParticipant(p.Name)
	})
}

// Locate adds to an error about an id where that id is prepared. It returns e.
func (l *Leadership) Locate(ctx context.Context, e *rpc.Error) *rpc.Error {
	if !read(l, (*fsm.Machine).IDsLost) && !l.alerts.fires(alertLost) && !l.lossClaimed(ctx) {
		return e // it is not worth asking the participants
	}
	waiting, silent := l.findWaiting(ctx, e.Txn)
	var holders []string
	for _, b := range waiting {
		holders = append(holders, b.GetBranch().GetParticipant())
	}
	holders = slices.Compact(holders)
	e.Details = map[string]string{}
	if len(holders) > 0 {
		e.Details[rpc.DetailPreparedAt] = strings.Join(holders, ",")
		e.Message += ". It is prepared at " + strings.Join(holders, ", ") + " and waits for an operator: see 'concordat tx explain " + e.Txn + "'"
	}
	if len(silent) > 0 {
		e.Details[rpc.DetailSilent] = strings.Join(silent, ",")
		e.Message += ". It may be prepared at " + strings.Join(silent, ", ") + ", which did not answer"
	}
	return e
}

// CheckUnknown returns MAY_HAVE_COMMITTED for an id that is not in the log, if the log may have lost ids or a participant
// holds a branch of it for an operator.
func (l *Leadership) CheckUnknown(ctx context.Context, id string) error {
	if e := l.Locate(ctx, MayHaveCommitted(id, nil)); read(l, (*fsm.Machine).IDsLost) || l.lossClaimed(ctx) || e.Details[rpc.DetailPreparedAt] != "" {
		return e
	}
	return nil
}

// forgetLostIDs ends fsm.Machine.IDsLost once nothing has waited for an operator during the retention. The lost ids
// would then be forgotten in any case (P8). waited is the last time at which something waited.
func (l *Leadership) forgetLostIDs(waited *time.Duration) {
	if !read(l, (*fsm.Machine).IDsLost) {
		return
	}
	if l.alerts.fires(alertLost) || slices.ContainsFunc(l.registered(), (*fsm.Participant).Detached) {
		*waited = l.now()
	}
	// A participant that is down, or that reports no alerts, may still hold a lost branch.
	if l.now()-*waited < l.Config.Retention.Age || slices.ContainsFunc(l.registered(), l.mayHoldWaiting) {
		return
	}
	if _, err := l.Replica.Propose(l.ctx, &fsmpb.Command{Kind: &fsmpb.Command_Forget{Forget: &fsmpb.Forget{LostIdsBefore: l.generation}}}); err == nil {
		l.Log.Info("the ids of the lost history have passed out of retention; an unknown id counts as new again")
	}
}

// mayHoldWaiting reports whether p has a branch that waits for an operator, or does not list all its branches in time.
func (l *Leadership) mayHoldWaiting(p *fsm.Participant) bool {
	ctx, cancel := context.WithTimeout(l.ctx, listTimeout)
	defer cancel()
	for req := (&pb.ListPreparedRequest{Participant: p.Name}); ; {
		page, err := l.ListPrepared(ctx, req)
		if err != nil || slices.ContainsFunc(page.GetBranches(), (*pb.PreparedBranch).GetNeedsOperator) {
			return true
		}
		if !page.GetMore() {
			return false
		}
		req.After = page.GetBranches()[len(page.GetBranches())-1].GetBranch().GetId()
	}
}

// resolveLost applies an operator's decision to an id: it logs the decision, unless the log has another transaction
// with that id, and settles the branches that wait for an operator. It is safe to repeat. rec may be nil.
func (l *Leadership) resolveLost(ctx context.Context, req *pb.ResolveRequest, rec *fsm.Txn) (view TransactionView, err error) {
	id, commit := req.GetId(), req.GetDecision() == pb.Outcome_COMMIT
	waiting, silent := l.findWaiting(ctx, id)
	run := ""
	if commit {
		if run, err = l.chooseRun(req, waiting, silent); err == nil {
			err = l.checkAttempts(waiting)
		}
		if err != nil {
			return view, err
		}
		l.interruptPause()
	}
	if rec == nil && len(waiting) > 0 {
		r, err := l.Replica.Propose(ctx, &fsmpb.Command{Kind: &fsmpb.Command_Refuse{Refuse: &fsmpb.Refuse{
			Id: id, Resolved: true, Commit: commit, Run: run, Message: twophase.OperatorAbortMessage,
		}}})
		if err != nil {
			return view, proposeError(err, id)
		}
		rec = r.Txn
	}
	switch {
	case rec != nil && rec.Resolved():
		if rec.State.Commit() != commit || rec.Run != "" && rec.Run != run {
			return view, txnErrorf(id, rpc.ReasonConflictingState, "an operator has already decided %s for transaction %s, and that is final", OutcomeOf(rec.State), id)
		}
	case l.predatesLoss(rec):
		if view, err = l.decideLost(req, rec); err != nil {
			return view, err
		}
	case len(waiting) == 0:
		return view, nothingToResolve(id, rec, silent)
	}
	if view.Record == nil {
		view.Record = resolution(id, commit, waiting, silent)
		view.Record.Run = run
	}
	l.Log.Warn("an operator decided a transaction", "txn", id, "decision", req.GetDecision().String(), "branches", len(waiting))
	for _, b := range waiting {
		err = errors.Join(err, l.settleWaiting(ctx, b, commit && (b.GetApplication() == "" || runOf(b) == run)))
	}
	if err != nil {
		return TransactionView{}, txnErrorf(id, rpc.ReasonConflictingState, "not every branch of %s is settled; fix the cause and repeat the request: %v", id, err)
	}
	return view, nil
}

// predatesLoss reports whether rec is the record of a transaction that the lost history may have decided. rec may be nil.
func (l *Leadership) predatesLoss(rec *fsm.Txn) bool {
	return rec != nil && !rec.Refused && !rec.OutcomeOnly && (l.older(rec) || l.disputed(rec)) && !rec.MayHaveCommitted()
}

// runOf returns the run of an application branch, or "" for another branch.
func runOf(b *pb.PreparedBranch) string {
	application, _ := receipt.ParseBranch(b.GetApplication())
	return application.Run
}

// chooseRun returns the run whose application branches an operator's COMMIT applies to, or "" if there is none. At
// most one run of an id has committed, so the branches of the others are rolled back (A7).
func (l *Leadership) chooseRun(req *pb.ResolveRequest, waiting []*pb.PreparedBranch, silent []string) (string, error) {
	id, run := req.GetId(), req.GetRun()
	rec := read(l, func(m *fsm.Machine) *fsm.Txn { return m.TxnOrOutcome(id) })
	var runs []string
	for _, b := range waiting {
		if b.GetApplication() != "" && !slices.Contains(runs, runOf(b)) {
			runs = append(runs, runOf(b))
		}
	}
	sole := len(runs) == 1 && rec == nil && !slices.ContainsFunc(silent, func(name string) bool { return isSQL(l.participant(name)) })
	logged := l.predatesLoss(rec) || rec != nil && rec.Resolved() && rec.Run != ""
	switch {
	case logged && run != "" && run != rec.Run:
		return "", txnErrorf(id, rpc.ReasonConflictingState, "the log has transaction %s with the run %q, so run %s cannot commit; leave out --run", id, rec.Run, run)
	case logged && !rec.Refused: // the record lists the branches
		return rec.Run, nil
	case logged:
		run = rec.Run
	case len(runs) == 0:
		return "", nil
	case run == "" && sole:
		run = runs[0]
	case !slices.Contains(runs, run):
		return "", txnErrorf(id, rpc.ReasonConflictingState, "branches of these runs of %s wait: %s. Name the run that has committed, as in --run %s; the others are rolled back. "+
			"The markers in the databases show it. If none of these runs has committed, use --abort", id, strings.Join(runs, ", "), runs[0])
	}
	return run, checkRepeated(run, waiting)
}

// checkRepeated returns an error if a run has several waiting branches at one participant. Without the run's record,
// nothing tells an independent call from one that a proxy has repeated.
func checkRepeated(run string, waiting []*pb.PreparedBranch) error {
	for i := 1; i < len(waiting); i++ { // they are sorted by participant and name
		a, b := waiting[i-1], waiting[i]
		if ref := b.GetBranch(); runOf(a) == run && runOf(b) == run && a.GetBranch().GetParticipant() == ref.GetParticipant() {
			return txnErrorf(ref.GetId(), rpc.ReasonConflictingState, "run %s has several branches at %s, such as %s and %s, and one may be the repetition of a call. "+
				"Commit or roll back each of them in the database. Then repeat the request if other branches wait", run, ref.GetParticipant(), a.GetApplication(), b.GetApplication())
		}
	}
	return nil
}

// checkAttempts returns an error if the branches cannot be of one committed transaction. Every participant has
// prepared the attempt that commits, and holds at most one attempt (P6).
func (l *Leadership) checkAttempts(waiting []*pb.PreparedBranch) error {
	var first *pb.BranchRef
	for _, b := range waiting {
		ref := b.GetBranch()
		switch status, _ := l.statusOf(ref); {
		case b.GetApplication() != "": // it has no attempt
		case status == fsm.DecidedAbort: // it is rolled back in any case
		case first == nil:
			first = ref
		case !proto.Equal(first.GetAttempt(), ref.GetAttempt()):
			return txnErrorf(ref.GetId(), rpc.ReasonConflictingState, "transaction %s cannot have committed, because %s and %s hold different attempts of it: abort it. "+
				"If you know that it has committed, one of them reports a false branch: revoke and remove that participant, and repeat the request",
				ref.GetId(), first.GetParticipant(), ref.GetParticipant())
		}
	}
	return nil
}

func nothingToResolve(id string, rec *fsm.Txn, silent []string) error {
	e := txnErrorf(id, rpc.ReasonNotFound, "no branch of transaction %s waits for an operator", id)
	if rec != nil && !rec.Refused && !rec.MayHaveCommitted() {
		e.Reason, e.Message = rpc.ReasonConflictingState, e.Message+", and the cluster decides the transactions of its current generation"
	}
	if len(silent) > 0 {
		e.Message += "; " + strings.Join(silent, ", ") + " did not answer"
	}
	return e
}

// resolution returns the answer to an operator's decision about branches that the log has no record of. The silent
// participants are pending, because they may hold a branch.
func resolution(id string, commit bool, settled []*pb.PreparedBranch, silent []string) *fsm.Txn {
	t := &fsm.Txn{ID: id, Refused: true, State: fsm.Aborted}
	switch {
	case commit && len(silent) > 0:
		t.State = fsm.Committing
	case commit:
		t.State = fsm.Committed
	case len(silent) > 0:
		t.State = fsm.Aborting
	}
	for _, b := range settled {
		t.Branches = append(t.Branches, fsm.Branch{
			Participant: b.GetBranch().GetParticipant(), Application: b.GetApplication() != "", Vote: fsm.VotePrepared, Settled: fsm.SettledDone,
		})
	}
	for _, name := range silent {
		t.Branches = append(t.Branches, fsm.Branch{Participant: name})
	}
	return t
}

// settleWaiting sends a branch one ordinary Commit or Rollback. A decision that the log has for the branch's attempt
// takes precedence over commit.
func (l *Leadership) settleWaiting(ctx context.Context, b *pb.PreparedBranch, commit bool) error {
	ref := b.GetBranch()
	switch status, _ := l.statusOf(ref); {
	case !l.needsOperator(b):
		return nil // decideLost has logged its decision
	case b.GetApplication() != "":
	case status == fsm.DecidedCommit, status == fsm.DecidedAbort:
		commit = status == fsm.DecidedCommit
	}
	op := twophase.Rollback
	if commit {
		op = twophase.Commit
	}
	p := l.client(ref.GetParticipant())
	c, response := p.settleCall(ref, b.GetApplication(), op)
	if err := p.invoke(ctx, c); err != nil {
		return fmt.Errorf("%s: %q", ref.GetParticipant(), fsm.Truncate(rpc.FromError(err).Message, fsm.MaxReasonBytes))
	}
	if found := response.GetSettled(); found != pb.Settled_SETTLED_DONE {
		return fmt.Errorf("%s reports %s: check its data", ref.GetParticipant(), found)
	}
	return nil
}
