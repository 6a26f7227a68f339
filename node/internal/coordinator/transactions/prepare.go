package transactions

import (
	"errors"
	"fmt"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/node/internal/coordinator/participants"
	"github.com/concordat-tx/concordat/node/internal/twophase"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// prepare sends a Prepare to branch i and passes the vote to the driver.
func (t *transaction) prepare(i int, budget time.Duration) {
	rec := t.shared.driver.Record()
	response := &pb.PrepareResponse{}
	participant := rec.Branches[i].Participant
	ref := participants.BranchRef(rec, i)
	c := &participants.Call{Op: twophase.Prepare, Timeout: budget, Response: response, Method: pb.Participant_Prepare_FullMethodName}
	var fence *pb.Fence
	c.Request = func() proto.Message {
		fence = t.participants[i].Fence()
		return &pb.PrepareRequest{
			Fence: fence, Branch: ref, Priority: rpc.AttemptProto(rec.Priority()),
			Payload: rec.Payload(i), BudgetMs: uint32(max(budget.Milliseconds(), 1)),
		}
	}

	c.Done = func(err error) {
		vote, err := readVote(ref, response, err)
		vote.Epoch = fence.GetEpoch() // an agent votes only in the fence's epoch (F2)

		// An agent votes FAILED if the branch needs a new connection, and that reaches another instance.
		if err == nil && response.GetReason().GetCode() == pb.Reason_FAILED {
			t.participants[i].NoteFailure()
		}

		t.onResponse(i, c, err, func(now time.Duration) []twophase.Effect {
			t.handler.branches[i].vote.stop(t.age())
			t.runner.Metrics.Votes.WithLabelValues(participant, pb.Vote(vote.Vote).String()).Inc()
			t.handler.bytes += len(vote.Result)
			t.runner.quotas.bytes.Add(t.submitter, len(vote.Result))

			// After a lock conflict, the transaction restarts once the holder of the lock is decided.
			if vote.Reason != nil && vote.Reason.Code == twophase.ReasonConflict {
				t.handler.blockedAt = participant
				t.handler.sameBlocker++
				if t.shared.blockedBy != response.GetBlockedBy() {
					t.shared.blockedBy = response.GetBlockedBy()
					t.handler.sameBlocker = 0
				}
				t.shared.driver.RetryConflicts(t.conflictsUntil())
			}
			return t.shared.driver.OnVote(now, i, vote)
		})
	}
	t.notePrepare(i)
	t.send(i, c)
}

// readVote converts the result of a Prepare to a vote, or to an error if the call should be retried. A permanent
// error counts as a no vote, because the leader may always abort an undecided transaction.
func readVote(ref *pb.BranchRef, r *pb.PrepareResponse, err error) (twophase.PrepareResult, error) {
	no := func(code pb.Reason_Code, message string) (twophase.PrepareResult, error) {
		reason := &fsm.Reason{Code: fsm.ReasonCode(code), Participant: ref.GetParticipant(), Message: message}
		return twophase.PrepareResult{Vote: fsm.VoteAborted, Reason: reason}, nil
	}

	switch reason := rpc.ReasonOf(err); {
	case reason == rpc.ReasonWrongIncarnation && errors.Is(err, twophase.ErrDown): // at every endpoint
		return no(pb.Reason_INCARNATION, rpc.FromError(err).Message)
	case reason == rpc.ReasonInvalidArgument, reason == rpc.ReasonBelowFloor:
		return no(pb.Reason_FAILED, rpc.FromError(err).Message)
	case err != nil:
		return twophase.PrepareResult{}, err
	case !sameBranch(ref, r.GetBranch()):
		// A vote of another attempt says nothing about this one: that branch may be rolled back by now.
		return twophase.PrepareResult{}, errBranchMismatch
	case r.GetVote() == pb.Vote_VOTE_ABORTED && r.GetReason() == nil:
		return twophase.PrepareResult{Vote: fsm.VoteAborted}, nil
	case r.GetVote() == pb.Vote_VOTE_ABORTED:
		return no(r.GetReason().GetCode(), r.GetReason().GetMessage())
	case r.GetVote() != pb.Vote_VOTE_PREPARED && r.GetVote() != pb.Vote_VOTE_READ_ONLY:
		return twophase.PrepareResult{}, fmt.Errorf("the participant returned unknown vote %d", r.GetVote())
	case len(r.GetResult()) > fsm.MaxResultBytes:
		return no(pb.Reason_INVALID, fmt.Sprintf("the result has %d bytes, at most %d are allowed", len(r.GetResult()), fsm.MaxResultBytes))
	}
	return twophase.PrepareResult{Vote: fsm.Vote(r.GetVote()), Result: r.GetResult()}, nil
}
