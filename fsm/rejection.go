package fsm

import "fmt"

// RejectionKind is the reason why a command was rejected.
type RejectionKind string

// Rejection kinds. A rejection is a regular result, identical on every replica, not a failure of the log.
const (
	kindNone RejectionKind = ""
	// KindNotFound: the id is not known.
	KindNotFound RejectionKind = "not found"
	// KindExists: the id is known; the record is in the result.
	KindExists RejectionKind = "exists"
	// KindNotDecided: the command needs a decision, and there is none yet.
	KindNotDecided RejectionKind = "not decided"
	// KindDecided: the transaction is already decided; the record is in the result.
	KindDecided RejectionKind = "already decided"
	// KindNotFinished: some branches have not acknowledged the decision.
	KindNotFinished RejectionKind = "not finished"
	// KindFinished: the transaction is already finished.
	KindFinished RejectionKind = "already finished"
	// KindOtherAttempt: the command names a different attempt than the record.
	KindOtherAttempt RejectionKind = "other attempt"
	// KindAttemptBegun: the attempt has already begun (P3).
	KindAttemptBegun RejectionKind = "attempt began before"
	// KindWrongTerm: the entry was logged in a different term than it was proposed in.
	KindWrongTerm RejectionKind = "wrong term"
	// KindExpired: since is below the highest forgotten Finish (P10).
	KindExpired RejectionKind = "expired"
	// KindRunRefused: the run has a refusal (A3).
	KindRunRefused RejectionKind = "run refused"
	// KindOldEpoch: a receipt or a command does not belong to the current epoch of the participant's database (F2).
	KindOldEpoch RejectionKind = "old epoch"
	// KindLossNotAccepted: the instance lacks commits, or may lack some, and the command does not accept that (F6).
	KindLossNotAccepted RejectionKind = "loss not accepted"
	// KindParticipantUnknown: a branch names a participant that is not registered.
	KindParticipantUnknown RejectionKind = "participant unknown"
	// KindParticipantClosed: a branch names a participant that is draining or removed, or a removed one registers itself.
	KindParticipantClosed RejectionKind = "participant closed"
	// KindQuarantined: the participant is quarantined, and the command does not lift the quarantine.
	KindQuarantined RejectionKind = "participant quarantined"
	// KindVotes: the votes are invalid, or a COMMIT lacks a yes vote from some branch.
	KindVotes RejectionKind = "votes missing"
	// KindUnacknowledged: a Finish lacks the settlement of some branch.
	KindUnacknowledged RejectionKind = "acknowledgements missing"
	// KindMalformed: the command breaks a limit that the leader should have checked.
	KindMalformed RejectionKind = "malformed"
	// KindIncarnation: the participant's incarnation differs from the registered one.
	KindIncarnation RejectionKind = "other incarnation"
	// KindPolicyChanged: the policy has changed since the proposer read it.
	KindPolicyChanged RejectionKind = "policy changed"
)

// Rejection describes a rejected command. State is the transaction's state at that time.
type Rejection struct {
	Kind   RejectionKind
	State  State
	Detail string
}

func (r *Rejection) Error() string {
	text := string(r.Kind)
	if r.State != Unknown { // registry commands have no transaction
		text += fmt.Sprintf(" (state %s)", r.State)
	}
	if r.Detail != "" {
		text += ": " + r.Detail
	}
	return text
}
