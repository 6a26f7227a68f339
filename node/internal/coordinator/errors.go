package coordinator

import (
	"cmp"
	"errors"
	"time"

	"github.com/concordat-tx/concordat/cluster"
	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

func txnErrorf(id string, reason rpc.ErrorReason, format string, args ...any) *rpc.Error {
	e := rpc.Errorf(reason, format, args...)
	e.Txn = id
	return e
}

func participantErrorf(name string, reason rpc.ErrorReason, format string, args ...any) *rpc.Error {
	e := rpc.Errorf(reason, format, args...)
	e.Participant = name
	return e
}

// NotLeader returns a NOT_LEADER error that names the current leader, if known.
func NotLeader(r *cluster.Replica) error {
	st := r.Status()
	e := rpc.Errorf(rpc.ReasonNotLeader, "node %s does not lead", st.NodeID)
	if st.LeaderID != "" && st.LeaderID != st.NodeID {
		e.LeaderID, e.LeaderAddress = st.LeaderID, AddressOf(r, st.LeaderID)
		e.Message += "; " + st.LeaderID + " does"
	}
	return e
}

// AddressOf returns a node's gRPC address, or "" if the node has not announced one.
func AddressOf(r *cluster.Replica, node string) (address string) {
	r.View(func(m *fsm.Machine) {
		for _, a := range m.Nodes() {
			if a.ID == node {
				address = a.RPCAddress
			}
		}
	})
	return address
}

// idReused returns an error with the state of the transaction that owns the id. rec is its record, or nil before
// its Begin is applied. The message does not suggest a new id: if both requests are the same order, a new id
// would run it twice.
func idReused(id string, rec *fsm.Txn) error {
	state := fsm.Preparing
	if rec.MayHaveCommitted() {
		return MayHaveCommitted(id, rec)
	} else if rec != nil {
		state = rec.State
	}
	e := txnErrorf(id, rpc.ReasonIDReused, "id %s was already used by a transaction with different content, which is %s; this request was not run. "+
		"An id is an idempotency key: if both requests mean the same work, use the outcome of the first", id, state)
	e.Details = map[string]string{"state": pb.State(state).String(), "outcome": OutcomeOf(state).String()}
	return e
}

// OutcomeOf returns COMMIT or ABORT for a decided state, and OUTCOME_UNSPECIFIED otherwise.
func OutcomeOf(s fsm.State) pb.Outcome {
	switch {
	case !s.Decided():
		return pb.Outcome_OUTCOME_UNSPECIFIED
	case s.Commit():
		return pb.Outcome_COMMIT
	}
	return pb.Outcome_ABORT
}

func expired(id string) *rpc.Error {
	return txnErrorf(id, rpc.ReasonExpired,
		"transaction %s may have committed since its first try, and been forgotten or lost in a restore: check the data before you submit it under a new id", id)
}

func runRefused(id, run string) *rpc.Error {
	return txnErrorf(id, rpc.ReasonRunRefused,
		"run %s of transaction %s was released, or exceeded its timeout, so its branches are rolled back; retry the transaction from its start", run, id)
}

func checkingHistory(id string) error {
	return txnErrorf(id, rpc.ReasonNotReady, "the leader is checking with the participants whether its log is complete; try again")
}

// proposeError converts the error of a proposal to an error for the client.
func proposeError(err error, id string) error {
	switch {
	case !cluster.NotApplied(err):
		return txnErrorf(id, rpc.ReasonOutcomeUnknown,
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

func rejectionError(r *fsm.Rejection, id string) *rpc.Error {
	switch r.Kind {
	case fsm.KindExpired:
		return expired(id)
	case fsm.KindRunRefused:
		return runRefused(id, r.Detail)
	case fsm.KindOldEpoch:
		return oldEpoch(id, r.Detail)
	case fsm.KindLossNotAccepted:
		return participantErrorf(r.Detail, rpc.ReasonConflictingState,
			"the loss is not accepted yet, so the next check would list it again; first run 'concordat participants accept-instance %s'", r.Detail)
	case fsm.KindQuarantined:
		return participantErrorf(r.Detail, rpc.ReasonConflictingState, "%s", rpc.QuarantinedError(r.Detail).Message)
	}
	return txnErrorf(id, cmp.Or(rejections[r.Kind], rpc.ReasonConflictingState), "%w", r)
}
