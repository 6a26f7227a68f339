package coordinator

import (
	"bytes"
	"errors"
	"fmt"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/node/twophase"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// errBranchMismatch: the answer names another branch than was asked (P3).
var errBranchMismatch = errors.New("the participant answered for another branch")

// fence heads a message to a participant (P14).
func (l *Leadership) fence(participant string) *pb.Fence {
	f := &pb.Fence{
		ClusterId: l.ClusterID, Generation: l.generation, Term: l.Term, Participant: participant,
		Floor: rpc.AttemptProto(l.attempts.Floor()),
	}
	if p := l.participant(participant); p != nil {
		f.Incarnation = p.Incarnation
	}
	return f
}

func branchRef(t *fsm.Txn, i int) *pb.BranchRef {
	b := &t.Branches[i]
	return &pb.BranchRef{Id: t.ID, Attempt: rpc.AttemptProto(t.Attempt), Participant: b.Participant, Digest: b.Digest[:]}
}

// matches reports whether an answer is for the branch that was asked.
func matches(asked, got *pb.BranchRef) bool {
	return asked.GetId() == got.GetId() && asked.GetParticipant() == got.GetParticipant() &&
		rpc.AttemptFrom(asked.GetAttempt()) == rpc.AttemptFrom(got.GetAttempt()) &&
		bytes.Equal(asked.GetDigest(), got.GetDigest())
}

// send makes a call to branch i, in place of the one that is under way.
func (t *transaction) send(i int, c *call) {
	b := &t.branches[i]
	b.cancel(b.out)
	b.out = c
	b.start(c)
}

func (t *transaction) cancelCalls() {
	for i := range t.branches {
		t.branches[i].cancel(t.branches[i].out)
		t.branches[i].out = nil
	}
}

// answered handles the end of a call to branch i. It ignores a call that was cancelled or replaced.
func (t *transaction) answered(i int, c *call, err error, handle func(now time.Duration) []twophase.Effect) {
	t.post(func(now time.Duration) []twophase.Effect {
		b := &t.branches[i]
		if b.out != c {
			return nil
		}
		b.out = nil
		if err == nil {
			return handle(now)
		}
		t.l.metrics.retries.WithLabelValues(b.name, opNames[c.op]).Inc()
		if t.d.Branch(i).Failed == 0 { // the rest is in the metric and the alert
			t.l.Log.Debug("a call failed; it is repeated", "txn", t.id, "participant", b.name, "op", opNames[c.op],
				"reason", string(rpc.ReasonOf(err)), "error", err)
		}
		effects := t.d.OnFailed(now, i, c.op, err)
		if errors.Is(err, twophase.ErrDown) && b.down() == nil {
			// It answers again since, and its wake may have come before this event.
			effects = append(effects, t.d.OnReachable(now, i)...)
		}
		return effects
	})
}

// prepare asks branch i for its vote.
func (t *transaction) prepare(i int, budget time.Duration) {
	rec, answer := t.d.Record(), &pb.PrepareResponse{}
	participant, ref := rec.Branches[i].Participant, branchRef(rec, i)
	c := &call{op: twophase.Prepare, timeout: budget, answer: answer, method: pb.Participant_Prepare_FullMethodName}
	c.request = func() proto.Message {
		return &pb.PrepareRequest{
			Fence: t.l.fence(participant), Branch: ref, Priority: rpc.AttemptProto(rec.Priority()),
			Payload: rec.Payload(i), BudgetMs: uint32(max(budget.Milliseconds(), 1)),
		}
	}
	c.done = func(err error) {
		vote, err := readVote(ref, answer, err)
		t.answered(i, c, err, func(now time.Duration) []twophase.Effect {
			t.l.metrics.votes.WithLabelValues(participant, pb.Vote(vote.Vote).String()).Inc()
			t.l.grow(t, len(vote.Result))
			if vote.Reason != nil && vote.Reason.Code == twophase.ReasonConflict {
				t.blockedBy = answer.GetBlockedBy()
				t.d.RetryConflicts(t.conflictsUntil())
			}
			return t.d.OnVote(now, i, vote)
		})
	}
	t.send(i, c)
}

// readVote reads the answer to a Prepare. An error that no repetition can mend is a vote to
// abort. An endpoint that is not the participant is no such error while others may answer.
func readVote(ref *pb.BranchRef, r *pb.PrepareResponse, err error) (twophase.PrepareResult, error) {
	abort := func(reason *fsm.Reason) (twophase.PrepareResult, error) {
		return twophase.PrepareResult{Vote: fsm.VoteAborted, Reason: reason}, nil
	}
	if err != nil {
		reason := twophase.AbortReason(err)
		if reason == nil || wrongEndpoint(err) && !errors.Is(err, twophase.ErrDown) {
			return twophase.PrepareResult{}, err
		}
		return abort(reason)
	}
	if !matches(ref, r.GetBranch()) {
		return twophase.PrepareResult{}, errBranchMismatch
	}
	switch r.GetVote() {
	case pb.Vote_VOTE_PREPARED, pb.Vote_VOTE_READ_ONLY:
		if size := len(r.GetResult()); size > fsm.MaxResultBytes {
			return abort(&fsm.Reason{
				Code:    fsm.ReasonCode(pb.Reason_INVALID),
				Message: fmt.Sprintf("the result has %d bytes, at most %d are allowed", size, fsm.MaxResultBytes),
			})
		}
		return twophase.PrepareResult{Vote: fsm.Vote(r.GetVote()), Result: r.GetResult()}, nil
	case pb.Vote_VOTE_ABORTED:
		if r.GetReason() == nil {
			return abort(nil)
		}
		return abort(&fsm.Reason{
			Code: fsm.ReasonCode(r.GetReason().GetCode()), Participant: ref.GetParticipant(),
			Message: r.GetReason().GetMessage(),
		})
	}
	return twophase.PrepareResult{}, fmt.Errorf("the participant answered with vote %d", r.GetVote())
}

// settle tells branch i the decision.
func (t *transaction) settle(i int, op twophase.Op) {
	c, settled := t.settleCall(t.d.Record(), i, op)
	c.done = func(err error) {
		how, err := settled(err)
		t.answered(i, c, err, func(now time.Duration) []twophase.Effect { return t.d.OnAck(now, i, how) })
	}
	t.send(i, c)
}

// rollbackOldAttempt tells branch i to roll back the attempt of a record that a restart has ended.
func (t *transaction) rollbackOldAttempt(i int, ended *fsm.Txn) {
	c, settled := t.settleCall(ended, i, twophase.Rollback)
	c.done = func(err error) { _, _ = settled(err) } // reports a branch that was committed by hand
	t.branches[i].start(c)
}

// settleCall makes a Commit or Rollback, and the function that reads its answer.
func (t *transaction) settleCall(rec *fsm.Txn, i int, op twophase.Op) (c *call, settled func(error) (fsm.Settled, error)) {
	ref, answer := branchRef(rec, i), &pb.SettleResponse{}
	c = &call{op: op, timeout: t.l.Config.CallTimeout, answer: answer, method: pb.Participant_Rollback_FullMethodName}
	if op == twophase.Commit {
		c.method = pb.Participant_Commit_FullMethodName
	}
	c.request = func() proto.Message {
		below := t.l.attempts.FinishedBelow() // read before the floor: both only increase, so it cannot exceed it
		fence := t.l.fence(ref.GetParticipant())
		fence.FinishedBelow = rpc.AttemptProto(below)
		if op == twophase.Commit {
			return &pb.CommitRequest{Fence: fence, Branch: ref}
		}
		return &pb.RollbackRequest{Fence: fence, Branch: ref}
	}
	return c, func(err error) (fsm.Settled, error) {
		how := fsm.Settled(answer.GetSettled())
		switch {
		case err != nil:
			return 0, err
		case !matches(ref, answer.GetBranch()):
			return 0, errBranchMismatch
		case how == fsm.Unsettled || how > fsm.GivenUp:
			return 0, fmt.Errorf("the participant acknowledged with %d", answer.GetSettled())
		case how.NeedsOperator():
			go t.l.reportHeuristic(ref, answer)
		}
		return how, nil
	}
}

// reportHeuristic tells the operator, if this node still leads. Otherwise the
// next leader may have delivered the decision long ago, and the participant may
// have forgotten the branch since.
func (l *Leadership) reportHeuristic(ref *pb.BranchRef, answer *pb.SettleResponse) {
	if !l.handlers.TryRLock() {
		return
	}
	defer l.handlers.RUnlock()
	if l.Verify(l.ctx) != nil {
		return
	}
	l.Log.Error("heuristic: a branch was committed or rolled back by hand; look at it, mend the data, then acknowledge it with 'concordat tx resolve'",
		"txn", ref.GetId(), "participant", ref.GetParticipant(), "found", answer.GetSettled().String(), "detail", answer.GetMessage())
	l.metrics.heuristics.WithLabelValues(ref.GetParticipant(), answer.GetSettled().String()).Inc()
}
