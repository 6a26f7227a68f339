package fsm

import "fmt"

// RejectionKind is the reason why a command was rejected.
type RejectionKind uint8

// Rejection kinds. A rejection is a regular result, identical on every replica, not a failure of the log.
const (
	kindNone RejectionKind = iota
	// KindNotFound: the id is not known.
	KindNotFound
	// KindExists: the id is known; the record is in the result.
	KindExists
	// KindNotDecided: the command needs a decision, and there is none yet.
	KindNotDecided
	// KindDecided: the transaction is already decided; the record is in the result.
	KindDecided
	// KindNotFinished: some branches have not acknowledged the decision.
	KindNotFinished
	// KindFinished: the transaction is already finished.
	KindFinished
	// KindOtherAttempt: the command names a different attempt than the record.
	KindOtherAttempt
	// KindAttemptBegun: the attempt has already begun (P3).
	KindAttemptBegun
	// KindWrongTerm: the entry was logged in a different term than it was proposed in.
	KindWrongTerm
	// KindExpired: since is below the highest forgotten Finish (P10).
	KindExpired
	// KindParticipantUnknown: a branch names a participant that is not registered.
	KindParticipantUnknown
	// KindParticipantClosed: a branch names a participant that is draining or removed.
	KindParticipantClosed
	// KindVotes: the votes are invalid, or a COMMIT lacks a yes vote from some branch.
	KindVotes
	// KindUnacknowledged: a Finish lacks the settlement of some branch.
	KindUnacknowledged
	// KindMalformed: the command breaks a limit that the leader should have checked.
	KindMalformed
	// KindIncarnation: the participant's incarnation differs from the registered one.
	KindIncarnation
	// KindPolicyChanged: the policy has changed since the proposer read it.
	KindPolicyChanged
)

var kindNames = [...]string{
	"none", "not found", "exists", "not decided", "already decided", "not finished", "already finished",
	"other attempt", "attempt began before", "wrong term", "expired", "participant unknown", "participant closed",
	"votes missing", "acknowledgements missing", "malformed", "other incarnation", "policy changed",
}

func (k RejectionKind) String() string { return nameOf(kindNames[:], k) }

// Rejection describes a rejected command. State is the transaction's state at that time.
type Rejection struct {
	Kind   RejectionKind
	State  State
	Detail string
}

func (r *Rejection) Error() string {
	text := r.Kind.String()
	if r.State != Unknown { // registry commands have no transaction
		text += fmt.Sprintf(" (state %s)", r.State)
	}
	if r.Detail != "" {
		text += ": " + r.Detail
	}
	return text
}
