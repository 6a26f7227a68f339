package replicated

import (
	"cmp"
	"errors"
	"time"

	"github.com/concordat-tx/concordat/cluster"
	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/internal/shell"
	"github.com/concordat-tx/concordat/rpc"
)

// NotLeader returns a NOT_LEADER error that names the current leader, if known.
func NotLeader(r *cluster.Replica) error {
	st := r.Status()
	e := rpc.Errorf(rpc.ReasonNotLeader, "node %s does not lead", st.NodeID)
	if st.LeaderID != "" && st.LeaderID != st.NodeID {
		e.LeaderID = st.LeaderID
		e.LeaderAddress = AddressOf(r, st.LeaderID)
		e.Message += "; " + st.LeaderID + " does"
	}
	return e
}

// ProposeError converts the error of a proposal to an error for the client.
func ProposeError(err error, id string) error {
	switch {
	case !cluster.NotApplied(err):
		return rpc.TxnErrorf(id, rpc.ReasonOutcomeUnknown,
			"it is unknown whether transaction %s began; submit the same id and content again, or abort the id: %w", id, err)
	case errors.Is(err, cluster.ErrQueueFull):
		e := rpc.Errorf(rpc.ReasonOverloaded, "the log's queue is full; try again later")
		e.RetryAfter = 250 * time.Millisecond
		return e
	case errors.Is(err, cluster.ErrTooLarge), errors.Is(err, cluster.ErrUnencodable):
		return rpc.Errorf(rpc.ReasonInvalidArgument, "this request cannot be logged: %w", err)
	}
	return rpc.Errorf(rpc.ReasonNotLeader, "this node does not lead: %w", err)
}

// rejections maps state machine rejections to error reasons. The default is CONFLICTING_STATE.
var rejections = map[fsm.RejectionKind]rpc.ErrorReason{
	fsm.KindNotFound:           rpc.ReasonNotFound,
	fsm.KindNotDecided:         rpc.ReasonNotDecided,
	fsm.KindParticipantUnknown: rpc.ReasonParticipantUnknown,
	fsm.KindParticipantClosed:  rpc.ReasonParticipantDraining,
	fsm.KindIncarnation:        rpc.ReasonWrongIncarnation,
	fsm.KindMalformed:          rpc.ReasonInvalidArgument,
	// The policy or the leadership changed concurrently, so the client should retry.
	fsm.KindPolicyChanged: rpc.ReasonNotReady,
	fsm.KindWrongTerm:     rpc.ReasonNotReady, fsm.KindAttemptBegun: rpc.ReasonNotReady, fsm.KindExists: rpc.ReasonNotReady,
}

// RejectionError converts the state machine's rejection of a command to an error for the client.
func RejectionError(r *fsm.Rejection, id string) *rpc.Error {
	switch r.Kind {
	case fsm.KindExpired:
		return Expired(id)
	case fsm.KindRunRefused:
		return RunRefused(id, r.Detail)
	case fsm.KindOldEpoch:
		return OldEpoch(id, r.Detail)
	case fsm.KindLossNotAccepted:
		return rpc.ParticipantErrorf(r.Detail, rpc.ReasonConflictingState,
			"the loss is not accepted yet, so the next check would list it again; first run '%s'", shell.Command("concordat participants accept", r.Detail, "--accept-loss"))
	case fsm.KindQuarantined:
		return rpc.ParticipantErrorf(r.Detail, rpc.ReasonConflictingState, "%s", rpc.QuarantinedError(r.Detail).Message)
	}
	return rpc.TxnErrorf(id, cmp.Or(rejections[r.Kind], rpc.ReasonConflictingState), "%w", r)
}

// Expired returns the error for an id whose since value is older than what the state remembers (P10).
func Expired(id string) *rpc.Error {
	return rpc.TxnErrorf(id, rpc.ReasonExpired,
		"transaction %s may have committed since its first try, and been forgotten or lost in a restore: check the data before you submit it under a new id", id)
}

// RunRefused returns the error for a run that can no longer begin (A3).
func RunRefused(id, run string) *rpc.Error {
	return rpc.TxnErrorf(id, rpc.ReasonRunRefused,
		"run %s of transaction %s was released, or exceeded its timeout, so its branches are rolled back; retry the transaction from its start", run, id)
}

// OldEpoch returns the error for a run with a receipt from before a restart or failover of its database (F2).
func OldEpoch(id, participant string) *rpc.Error {
	e := rpc.TxnErrorf(id, rpc.ReasonRunRefused, "the database of participant %s has restarted or failed over since the branch was prepared, "+
		"or the branch is on a former primary; retry the transaction from its start", participant)
	e.Participant = participant
	return e
}
