package operator

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/fsm/fsmpb"
	"github.com/concordat-tx/concordat/internal/receipt"
	"github.com/concordat-tx/concordat/internal/shell"
	"github.com/concordat-tx/concordat/node/internal/coordinator/participants"
	"github.com/concordat-tx/concordat/node/internal/coordinator/replicated"
	"github.com/concordat-tx/concordat/node/internal/coordinator/transactions"
	"github.com/concordat-tx/concordat/node/internal/twophase"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// This file settles the prepared branches whose outcome the log does not know (P14). The leader settles them for
// the operator, and logs the decision first. If the operator called each participant, nothing would keep two of them
// from getting opposite decisions.

// resolveLost applies an operator's decision to an id: it logs the decision, unless the log has another transaction
// with that id, and settles the branches that wait for an operator. It is safe to repeat. rec may be nil.
func (o *Resolver) resolveLost(ctx context.Context, req *pb.ResolveRequest, rec *fsm.Txn) (view transactions.View, err error) {
	id := req.GetId()
	commit := req.GetDecision() == pb.Outcome_COMMIT
	waiting, silent := o.Census.FindWaiting(ctx, id)
	evidence := o.Census.Evidence(ctx, id, waiting)
	run := ""
	if commit {
		if run, err = o.chooseRun(req, waiting, silent, evidence); err == nil {
			err = o.checkAttempts(waiting)
		}
		if err != nil {
			return view, err
		}
	}

	if o.decisionIsOpen(rec, waiting) && !req.GetForce() {
		if err := o.checkEvidence(req, rec, run, evidence); err != nil {
			return view, err
		}
	}
	if commit {
		o.Pauses.Interrupt()
	}

	// If the id has committed, an abort only removes leftovers. A logged ABORT would tell its client to repeat the work.
	onlyLeftovers := !commit && len(evidence.GetCommitted()) > 0
	if rec == nil && len(waiting) > 0 && !onlyLeftovers {
		r, err := o.State.Replica.Propose(ctx, &fsmpb.Command{Kind: &fsmpb.Command_Refuse{Refuse: &fsmpb.Refuse{
			Id: id, Resolved: true, Commit: commit, Run: run, Message: twophase.OperatorAbortMessage,
		}}})
		if err != nil {
			return view, replicated.ProposeError(err, id)
		}
		rec = r.Txn
	}
	switch {
	case rec != nil && rec.Resolved():
		if rec.State.Commit() != commit || rec.Run != "" && rec.Run != run {
			return view, rpc.TxnErrorf(id, rpc.ReasonConflictingState, "an operator has already decided %s for transaction %s, and that is final", replicated.OutcomeOf(rec.State), id)
		}
	case o.predatesLoss(rec):
		if view, err = o.Transactions.DecideLost(req, rec); err != nil {
			return view, err
		}
	case len(waiting) == 0:
		return view, nothingToResolve(id, rec, silent)
	}
	if view.Record == nil {
		view.Record = resolution(id, commit, waiting, silent)
		view.Record.Run = run
	}
	o.Log.Warn("an operator decided a transaction", "txn", id, "decision", req.GetDecision().String(), "branches", len(waiting))
	for _, b := range waiting {
		err = errors.Join(err, o.settleWaiting(ctx, b, commit && (b.GetApplication() == "" || runOf(b) == run)))
	}
	if err != nil {
		return transactions.View{}, rpc.TxnErrorf(id, rpc.ReasonConflictingState, "not every branch of %s is settled; fix the cause and repeat the request: %v", id, err)
	}
	return view, nil
}

// decisionIsOpen reports whether there is something to decide, and the log has no final decision for it yet.
func (o *Resolver) decisionIsOpen(rec *fsm.Txn, waiting []*pb.PreparedBranch) bool {
	if o.predatesLoss(rec) {
		return !rec.State.Decided()
	}
	return len(waiting) > 0 && (rec == nil || !rec.Resolved())
}

// checkEvidence returns an error if the markers contradict an operator's decision, or if an unreachable database might hold
// markers that do (A7). run is the result of chooseRun. A forged marker can block a decision, but never outweighs a real one.
func (o *Resolver) checkEvidence(req *pb.ResolveRequest, rec *fsm.Txn, run string, e *pb.Evidence) error {
	id := req.GetId()
	refuse := func(format string, args ...any) error {
		return rpc.TxnErrorf(id, rpc.ReasonConflictingState, "%s. Nothing was changed; see '%s'", fmt.Sprintf(format, args...), shell.Command("concordat tx explain", id))
	}
	commit := req.GetDecision() == pb.Outcome_COMMIT

	for _, marker := range e.GetCommitted() {
		incomplete := rpc.RunWaits(e, marker.GetRun()) || o.predatesLoss(rec) && rec.Run == marker.GetRun()
		switch {
		case commit && run != "" && marker.GetRun() != run:
			return refuse("run %s has committed at %s, so committing run %s would apply the work twice", marker.GetRun(), marker.GetParticipant(), run)
		case !commit && incomplete:
			return refuse("run %s has committed at %s, so an abort would leave the transaction partially applied", marker.GetRun(), marker.GetParticipant())
		}
	}

	// A commit of one run aborts the others, so it needs every database too, unless the run is certain.
	if runIsCertain := run == "" || o.predatesLoss(rec) || hasMarker(e, run); commit && runIsCertain {
		return nil
	}
	if unavailable := e.GetUnavailable(); len(unavailable) > 0 {
		return refuse("a run of the transaction may have committed at %s, which could not be asked", strings.Join(unavailable, ", "))
	}
	return nil
}

func hasMarker(e *pb.Evidence, run string) bool {
	return slices.ContainsFunc(e.GetCommitted(), func(b *pb.Evidence_Branch) bool { return b.GetRun() == run })
}

// predatesLoss reports whether rec is the record of a transaction that the lost history may have decided. rec may be nil.
func (o *Resolver) predatesLoss(rec *fsm.Txn) bool {
	return rec != nil && !rec.Refused && !rec.OutcomeOnly && (o.State.Older(rec) || o.State.Disputed(rec)) && !rec.MayHaveCommitted()
}

// runOf returns the run of an application branch, or "" for another branch.
func runOf(b *pb.PreparedBranch) string {
	application, _ := receipt.ParseBranch(b.GetApplication())
	return application.Run
}

// chooseRun returns the run whose application branches an operator's COMMIT applies to, or "" if there is none. At
// most one run of an id has committed, so the branches of the others are rolled back (A7).
func (o *Resolver) chooseRun(req *pb.ResolveRequest, waiting []*pb.PreparedBranch, silent []string, evidence *pb.Evidence) (string, error) {
	id := req.GetId()
	run := req.GetRun()
	rec := replicated.Read(o.State, func(m *fsm.Machine) *fsm.Txn { return m.TxnOrOutcome(id) })
	var runs []string
	for _, b := range waiting {
		if b.GetApplication() != "" && !slices.Contains(runs, runOf(b)) {
			runs = append(runs, runOf(b))
		}
	}
	sole := len(runs) == 1 && rec == nil && !slices.ContainsFunc(silent, func(name string) bool { return participants.IsSQL(o.State.Participant(name)) })
	logged := o.predatesLoss(rec) || rec != nil && rec.Resolved() && rec.Run != ""
	switch {
	case logged && run != "" && run != rec.Run:
		return "", rpc.TxnErrorf(id, rpc.ReasonConflictingState, "the log has transaction %s with the run %q, so run %s cannot commit; leave out --run", id, rec.Run, run)
	case logged && !rec.Refused: // the record lists the branches
		return rec.Run, nil
	case logged:
		run = rec.Run
	case len(runs) == 0:
		return "", nil
	case run == "" && sole:
		run = runs[0]
	case hasMarker(evidence, run) && rpc.RunWaits(evidence, run): // perhaps only with its submitted branches
	case !slices.Contains(runs, run):
		return "", rpc.TxnErrorf(id, rpc.ReasonConflictingState, "branches of these runs of %s wait: %s. Name the run that has committed, as in --run %s; the others are rolled back. "+
			"'concordat tx explain' shows the markers. If none of these runs has committed, use --abort", id, strings.Join(runs, ", "), runs[0])
	}
	return run, checkRepeated(run, waiting)
}

// checkRepeated returns an error if a run has several waiting branches at one participant. Without the run's record, an
// independent call cannot be distinguished from one that a proxy has repeated.
func checkRepeated(run string, waiting []*pb.PreparedBranch) error {
	for i := 1; i < len(waiting); i++ { // they are sorted by participant and name
		a, b := waiting[i-1], waiting[i]
		if ref := b.GetBranch(); runOf(a) == run && runOf(b) == run && a.GetBranch().GetParticipant() == ref.GetParticipant() {
			return rpc.TxnErrorf(ref.GetId(), rpc.ReasonConflictingState, "run %s has several branches at %s, such as %s and %s, and one may be the repetition of a call. "+
				"Commit or roll back each of them in the database. Then repeat the request if other branches wait", run, ref.GetParticipant(), a.GetApplication(), b.GetApplication())
		}
	}
	return nil
}

// checkAttempts returns an error if the branches cannot all belong to one committed transaction. Every participant has
// prepared the attempt that commits, and holds at most one attempt (P6).
func (o *Resolver) checkAttempts(waiting []*pb.PreparedBranch) error {
	var first *pb.BranchRef
	for _, b := range waiting {
		ref := b.GetBranch()
		switch status, _ := o.Census.StatusOf(ref); {
		case b.GetApplication() != "": // it has no attempt
		case status == fsm.DecidedAbort: // it is rolled back in any case
		case first == nil:
			first = ref
		case !proto.Equal(first.GetAttempt(), ref.GetAttempt()):
			return rpc.TxnErrorf(ref.GetId(), rpc.ReasonConflictingState, "transaction %s cannot have committed, because %s and %s hold different attempts of it: abort it. "+
				"If you know that it has committed, one of them reports a false branch: revoke and remove that participant, and repeat the request",
				ref.GetId(), first.GetParticipant(), ref.GetParticipant())
		}
	}
	return nil
}

func nothingToResolve(id string, rec *fsm.Txn, silent []string) error {
	e := rpc.TxnErrorf(id, rpc.ReasonNotFound, "no branch of transaction %s waits for an operator", id)
	if rec != nil && !rec.Refused && !rec.MayHaveCommitted() {
		e.Reason = rpc.ReasonConflictingState
		e.Message = e.Message + ", and the cluster decides the transactions of its current generation"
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
func (o *Resolver) settleWaiting(ctx context.Context, b *pb.PreparedBranch, commit bool) error {
	ref := b.GetBranch()
	switch status, _ := o.Census.StatusOf(ref); {
	case !o.Census.NeedsOperator(b):
		return nil // DecideLost has logged its decision
	case b.GetApplication() != "":
	case status == fsm.DecidedCommit, status == fsm.DecidedAbort:
		commit = status == fsm.DecidedCommit
	}
	op := twophase.Rollback
	if commit {
		op = twophase.Commit
	}
	p := o.Clients.Get(ref.GetParticipant())
	c, response := p.SettleCall(ref, b.GetApplication(), op)
	if err := p.Invoke(ctx, c); err != nil {
		return fmt.Errorf("%s: %q", ref.GetParticipant(), fsm.Truncate(rpc.FromError(err).Message, fsm.MaxReasonBytes))
	}
	if found := response.GetSettled(); found != pb.Settled_SETTLED_DONE {
		return fmt.Errorf("%s reports %s: check its data", ref.GetParticipant(), found)
	}
	return nil
}
