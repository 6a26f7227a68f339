package transactions

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/fsm/fsmpb"
	"github.com/concordat-tx/concordat/node/internal/coordinator/replicated"
	"github.com/concordat-tx/concordat/node/internal/twophase"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/access"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// This file implements an operator's actions on running transactions.

// Retry ends the backoff of transaction id or, if participant is set, of all branches at that participant. It
// returns the number of affected transactions.
func (rn *Runner) Retry(id, participant string) (uint32, error) {
	if participant != "" {
		if rn.State.Participant(participant) == nil {
			return 0, rpc.ParticipantErrorf(participant, rpc.ReasonParticipantUnknown, "the registry has no participant %q", participant)
		}
		rn.Clients.Get(participant).RequestProbe() // in case it is marked down
		return rn.Wake(participant), nil
	}
	t := rn.transaction(id)
	if t == nil {
		return 0, nil
	}
	for _, p := range t.participants {
		p.RequestProbe()
		t.wake(p.Name)
	}
	return 1, nil
}

// LogResolution logs a Resolve for the attempt in rec, so that it cannot affect a later transaction that reuses the id
// (P3). rec may be nil.
func (rn *Runner) LogResolution(ctx context.Context, req *pb.ResolveRequest, rec *fsm.Txn) (View, error) {
	c := &fsmpb.Resolve{Id: req.GetId(), GiveUp: req.GetGiveUp(), Acknowledge: req.GetAcknowledge(), Operator: access.CallerOf(ctx).String()}
	if rec != nil && !rec.Refused {
		c.Attempt = twophase.AttemptLog(rec.Attempt)
	}
	var rejected *fsm.Result // do not log a command that would be rejected
	rn.State.Replica.View(func(m *fsm.Machine) { _, _, rejected = m.CheckResolve(c) })
	if rejected != nil && givenUp(rec, req.GetGiveUp()) { // an earlier try did it, and the transaction has finished since
		return View{Record: rec}, nil
	}
	if rejected != nil {
		return View{}, replicated.RejectionError(rejected.Rejection, req.GetId())
	}
	r, err := rn.State.Propose(ctx, req.GetId(), &fsmpb.Command{Kind: &fsmpb.Command_Resolve{Resolve: c}})
	rn.reread(req.GetId()) // even after an error, the command may have been applied
	if err != nil {
		return View{}, err
	}
	rn.Log.Warn("an operator resolved a transaction", "txn", req.GetId(), "give_up", req.GetGiveUp(),
		"acknowledge", req.GetAcknowledge(), "operator", c.GetOperator())
	return View{Record: r.Txn}, nil
}

// givenUp reports whether every named participant, at least one, is given up in rec. rec may be nil.
func givenUp(rec *fsm.Txn, participants []string) bool {
	return rec != nil && len(participants) > 0 && !slices.ContainsFunc(participants, func(name string) bool {
		return !slices.ContainsFunc(rec.Branches, func(b fsm.Branch) bool { return b.Participant == name && b.Settled == fsm.GivenUp })
	})
}

// reread gives a running transaction its record after an operator's command has changed it.
func (rn *Runner) reread(id string) {
	if t := rn.transaction(id); t != nil {
		t.post(func(now time.Duration) []twophase.Effect {
			rec := rn.State.Record(id) // read in the handler, because events may arrive out of log order
			if rec == nil || rec.Attempt != t.shared.driver.Record().Attempt {
				return nil
			}
			t.shared.rec = rec
			return t.shared.driver.OnApplied(now, rec)
		})
	}
}

// GiveUp aborts a participant's undecided transactions, and gives up all its unacknowledged branches. It skips
// transactions that only an operator can decide.
func (rn *Runner) GiveUp(ctx context.Context, name string) error {
	var aborts sync.WaitGroup
	for _, t := range rn.all() {
		if t.branchAt(name) >= 0 && !isClosed(t.decided) {
			// After a failure the transaction stays undecided, and the response shows the participant as draining.
			aborts.Go(func() { _, _ = rn.abort(ctx, t, "an operator gave up participant "+name) })
		}
	}
	aborts.Wait()
	for _, rec := range replicated.Read(rn.State, (*fsm.Machine).Unfinished) {
		i := rec.BranchOf(name) // until the Finish, the log has the same settlement for all branches of a participant
		if i < 0 || !rec.State.Decided() {
			continue
		}
		if !rec.Owes(i) {
			rn.reread(rec.ID) // an earlier call may have given it up and lost the result
			continue
		}
		_, err := rn.LogResolution(ctx, &pb.ResolveRequest{Id: rec.ID, GiveUp: []string{name}}, rec)
		if err != nil && rpc.ReasonOf(err) != rpc.ReasonConflictingState { // CONFLICTING_STATE: settled concurrently
			return err
		}
	}
	return nil
}

// DecideLost logs an operator's decision for a transaction of an older generation and starts to deliver it. It
// sends no Prepare, because a participant may have committed and forgotten its branch.
func (rn *Runner) DecideLost(req *pb.ResolveRequest, rec *fsm.Txn) (View, error) {
	id := req.GetId()
	commit := req.GetDecision() == pb.Outcome_COMMIT
	// Ignore the caller's deadline: a logged decision needs a driver.
	r, err := rn.State.Replica.Propose(rn.State.Ctx, twophase.OperatorDecideCommand(rec, commit))
	if err != nil {
		return View{}, replicated.ProposeError(err, id)
	}
	if r.Txn == nil || !r.Txn.State.Decided() || r.Txn.State.Commit() != commit {
		return View{}, replicated.RejectionError(r.Rejection, id)
	}
	if t := rn.transaction(id); t != nil {
		t.postUrgent(func(now time.Duration) []twophase.Effect {
			if t.shared.driver != nil || t.backlog { // leaveBacklog must find t, so it must not finish before
				return nil
			}
			t.shared.rec = r.Txn
			closeOnce(t.decided)
			return t.newDriver(now, r.Txn)
		})
	}
	return View{Record: r.Txn}, nil
}
