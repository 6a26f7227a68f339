package fsm

import (
	"cmp"
	"math"
	"slices"
	"strconv"
	"time"
)

// State is the state of a transaction.
type State uint8

// Transaction states. The values match the wire protocol.
const (
	Unknown State = iota
	Preparing
	Committing
	Aborting
	Committed
	Aborted
)

func (s State) String() string {
	return nameOf(s, "UNKNOWN", "PREPARING", "COMMITTING", "ABORTING", "COMMITTED", "ABORTED")
}

// nameOf returns a value's name, or its number if it has none.
func nameOf[T ~uint8](v T, names ...string) string {
	if int(v) < len(names) {
		return names[v]
	}
	return strconv.Itoa(int(v))
}

// Decided reports whether the outcome is fixed.
func (s State) Decided() bool { return s >= Committing && s <= Aborted }

// Finished reports whether the transaction is decided and all its branches are settled.
func (s State) Finished() bool { return s == Committed || s == Aborted }

// Commit reports whether the decision was COMMIT.
func (s State) Commit() bool { return s == Committing || s == Committed }

// Vote is a branch's response to Prepare.
type Vote uint8

// Votes. The values match the wire protocol. VoteNone means that no vote was received.
const (
	VoteNone Vote = iota
	VotePrepared
	VoteReadOnly
	VoteAborted
)

func (v Vote) String() string { return nameOf(v, "no vote", "PREPARED", "READ_ONLY", "ABORTED") }

// Yes reports whether the vote allows COMMIT.
func (v Vote) Yes() bool { return v == VotePrepared || v == VoteReadOnly }

// Settled says how a branch of a decided transaction was settled.
type Settled uint8

// Settlements. The values match the wire protocol.
const (
	Unsettled Settled = iota
	SettledDone
	HeuristicCommit
	HeuristicRollback
	HeuristicHazard
	GivenUp
	// Lost: the database has lost the branch of a commit. No record has this value; see Machine.WithLosses.
	Lost
)

// NeedsOperator reports whether an operator must acknowledge the settlement (P8).
func (s Settled) NeedsOperator() bool { return s > SettledDone && s <= Lost }

// ReasonCode classifies an abort. The values match the wire protocol.
type ReasonCode uint32

// Reason is why a transaction or a branch aborted.
type Reason struct {
	Code        ReasonCode
	Participant string
	Message     string
}

// Txn is the record of a transaction. It is immutable once stored (I5).
type Txn struct {
	ID string
	// Run is the run of an interactive transaction, or "".
	Run string
	// Name is what the application calls the transaction, or "".
	Name string
	// Submitter is the identity that first submitted or aborted the id. The transaction counts against its shares (ADR 0051).
	Submitter string
	Attempt   Attempt
	// First is the first attempt; nil if the transaction was never restarted.
	First *Attempt
	State State
	// Refused means that a client aborted the id before it began, or that it is Resolved. There are no branches.
	Refused bool
	// Acknowledged means that an operator has acknowledged the heuristic or given-up branches.
	Acknowledged bool
	// MayRepeatLost means that the transaction began while IDsLost was true, and nothing showed that its id was new.
	MayRepeatLost bool
	// OutcomeOnly means that the full record was dropped. Only ID, State, Refused, FinishIndex, Reason.Code,
	// Heuristic and HasContent are valid.
	OutcomeOnly bool
	TimeoutMS   uint32
	Reason      *Reason
	BeginIndex  uint64
	DecideIndex uint64
	FinishIndex uint64
	// BegunMS is the leader's Unix time at Begin, in milliseconds, or 0 if unknown. The next two fields are
	// offsets from it. All three are for display only (P11).
	BegunMS                         int64
	DecidedAfterMS, FinishedAfterMS uint32
	Branches                        []Branch
	// digest is set only if it differs from the digest computed from the branches.
	digest *Digest
	// heuristic is set only if OutcomeOnly; otherwise it is computed from the branches.
	heuristic Heuristic
}

// Branch is one participant's part of a transaction.
type Branch struct {
	Participant string
	Digest      Digest
	Vote        Vote
	Settled     Settled
	// Truncated means that the result was too large for the log.
	Truncated bool
	// Application means that an application has prepared the branch (A2). Digest is that of its Name. A participant
	// may have several such branches, but then no other.
	Application bool
	// Epoch is the epoch in an application branch's receipt. It is cleared when the transaction is decided (F2).
	Epoch uint32
	// Content is the payload before the decision and the result after it, or the name of an application branch.
	Content []byte
	// Reason is why the branch voted ABORTED or was given up, or nil.
	Reason *Reason
}

// Priority returns the first attempt, which orders transactions in a lock conflict (P12).
func (t *Txn) Priority() Attempt { return *cmp.Or(t.First, &t.Attempt) }

// supersedes reports whether a lies between t's first attempt, inclusive, and its current attempt, exclusive.
func (t *Txn) supersedes(a Attempt) bool { return !a.Less(t.Priority()) && a.Less(t.Attempt) }

// Digest returns the content digest (see DigestOfContent), or zero for a refused transaction.
func (t *Txn) Digest() Digest {
	switch {
	case t.Refused:
		return Digest{}
	case t.digest != nil:
		return *t.digest
	}
	return DigestOfContent(len(t.Branches), func(i int) (string, Digest) { return t.Branches[i].Participant, t.Branches[i].Digest })
}

// SetDigest sets the content digest. It stores d only if d differs from the computed digest.
func (t *Txn) SetDigest(d Digest) {
	if t.Digest() != d {
		t.digest = &d
	}
}

// Payload returns the payload of branch i, or nil after the decision.
func (t *Txn) Payload(i int) []byte {
	if t.State.Decided() || t.Branches[i].Application {
		return nil
	}
	return t.Branches[i].Content
}

// Result returns the logged result of branch i, or nil before the decision.
func (t *Txn) Result(i int) []byte {
	if !t.State.Decided() || t.Branches[i].Application {
		return nil
	}
	return t.Branches[i].Content
}

// Timeout returns the time limit of the prepare phase.
func (t *Txn) Timeout() time.Duration { return time.Duration(t.TimeoutMS) * time.Millisecond }

// sinceBegin returns the milliseconds from Begin to the Unix time at, capped at about 49 days.
func (t *Txn) sinceBegin(at int64) uint32 {
	if t.BegunMS == 0 || at <= t.BegunMS { // the time is unknown, or the clock went backwards
		return 0
	}
	return uint32(min(at-t.BegunMS, math.MaxUint32))
}

// NeedsOperator reports whether an operator must acknowledge t before it can be forgotten.
func (t *Txn) NeedsOperator() bool {
	return !t.Acknowledged && slices.ContainsFunc(t.Branches, func(b Branch) bool { return b.Settled.NeedsOperator() })
}

// Owes reports whether t is decided and branch i has not acknowledged the decision.
func (t *Txn) Owes(i int) bool {
	return t.State.Decided() && t.Branches[i].Settled == Unsettled
}

// BranchOf returns the index of a participant's first branch, or -1.
func (t *Txn) BranchOf(participant string) int {
	return slices.IndexFunc(t.Branches, func(b Branch) bool { return b.Participant == participant })
}

// clone returns a copy whose branches may be modified until it is stored.
func (t *Txn) clone() *Txn {
	c := *t
	c.Branches = slices.Clone(t.Branches)
	return &c
}

// Heuristic summarizes a transaction in which branches were settled outside the protocol.
type Heuristic uint8

// Heuristic outcomes. The values match the wire protocol.
const (
	NoHeuristic Heuristic = iota
	// AllCommitted: every branch was committed, against or before the decision.
	AllCommitted
	// AllRolledBack: every branch was rolled back, against or before the decision.
	AllRolledBack
	// Mixed: some branches were committed and others rolled back.
	Mixed
	// MaybeMixed: a participant has no trace of a branch that should have been committed.
	MaybeMixed
)

// Heuristic computes the heuristic outcome. It ignores given-up branches, whose result is unknown, and the
// READ_ONLY branches of a commit. It assumes that unsettled branches will follow the decision.
func (t *Txn) Heuristic() Heuristic {
	if t.OutcomeOnly {
		return t.heuristic
	}
	var found, committed, rolledBack bool
	for _, b := range t.Branches {
		switch {
		case b.Settled == HeuristicHazard:
			return MaybeMixed
		case b.Settled == HeuristicCommit:
			found = true
			committed = true
		case b.Settled == HeuristicRollback, b.Settled == Lost:
			found = true
			rolledBack = true
		case b.Settled == GivenUp || b.Vote == VoteReadOnly && t.State.Commit():
		case t.State.Commit():
			committed = true
		default:
			rolledBack = true
		}
	}
	switch {
	case !found:
		return NoHeuristic
	case committed && rolledBack:
		return Mixed
	case committed:
		return AllCommitted
	}
	return AllRolledBack
}
