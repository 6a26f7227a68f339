package fsm

// Event is a kind of command: a row of the transition table.
type Event uint8

// The events.
const (
	EventBegin Event = iota
	EventDecideCommit
	EventDecideAbort
	EventFinish
	EventRefuse
	EventGiveUp
	EventAcknowledge
	// EventRestart gives an undecided transaction a new attempt (P12).
	EventRestart
	numEvents
)

// cell is one entry of the table: the next state, or the reason for a rejection.
type cell struct {
	to     State
	reject RejectionKind
}

var (
	notFound    = cell{reject: KindNotFound}
	exists      = cell{reject: KindExists}
	notDecided  = cell{reject: KindNotDecided}
	isDecided   = cell{reject: KindDecided}
	notFinished = cell{reject: KindNotFinished}
	isFinished  = cell{reject: KindFinished}
)

// transitions maps an event and a state to the next state. apply_txn.go has the additional checks of attempt,
// votes, registry and since.
var transitions = [numEvents][Aborted + 1]cell{
	// The columns:     Unknown, Preparing, Committing, Aborting, Committed, Aborted
	EventBegin:        {{to: Preparing}, exists, exists, exists, exists, exists},
	EventRefuse:       {{to: Aborted}, exists, isDecided, isDecided, isDecided, isDecided},
	EventRestart:      {notFound, {to: Preparing}, isDecided, isDecided, isDecided, isDecided},
	EventDecideCommit: {notFound, {to: Committing}, isDecided, isDecided, isDecided, isDecided},
	EventDecideAbort:  {notFound, {to: Aborting}, isDecided, isDecided, isDecided, isDecided},
	EventGiveUp:       {notFound, notDecided, {to: Committing}, {to: Aborting}, isFinished, isFinished},
	EventFinish:       {notFound, notDecided, {to: Committed}, {to: Aborted}, isFinished, isFinished},
	EventAcknowledge:  {notFound, notDecided, notFinished, notFinished, {to: Committed}, {to: Aborted}},
}

// next returns the state after event e. If e is not allowed in s, kind is the reason, otherwise kindNone.
func next(s State, e Event) (to State, kind RejectionKind) {
	c := transitions[e][s]
	return c.to, c.reject
}
