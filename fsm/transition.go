package fsm

// Event is a kind of command: a column of the transition table.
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

func movesTo(to State) cell           { return cell{to: to} }
func rejects(kind RejectionKind) cell { return cell{reject: kind} }

// transitions maps a state and an event to the next state. apply_txn.go has the additional checks of attempt,
// votes, registry and since.
var transitions = [...][numEvents]cell{
	Unknown: {
		EventBegin:        movesTo(Preparing),
		EventDecideCommit: rejects(KindNotFound),
		EventDecideAbort:  rejects(KindNotFound),
		EventFinish:       rejects(KindNotFound),
		EventRefuse:       movesTo(Aborted),
		EventGiveUp:       rejects(KindNotFound),
		EventAcknowledge:  rejects(KindNotFound),
		EventRestart:      rejects(KindNotFound),
	},
	Preparing: {
		EventBegin:        rejects(KindExists),
		EventDecideCommit: movesTo(Committing),
		EventDecideAbort:  movesTo(Aborting),
		EventFinish:       rejects(KindNotDecided),
		EventRefuse:       rejects(KindExists),
		EventGiveUp:       rejects(KindNotDecided),
		EventAcknowledge:  rejects(KindNotDecided),
		EventRestart:      movesTo(Preparing),
	},
	Committing: decidedRow(Committing, Committed),
	Aborting:   decidedRow(Aborting, Aborted),
	Committed:  finishedRow(Committed),
	Aborted:    finishedRow(Aborted),
}

// decidedRow returns the row of a state that is decided but not finished.
func decidedRow(state, end State) [numEvents]cell {
	return [numEvents]cell{
		EventBegin:        rejects(KindExists),
		EventDecideCommit: rejects(KindDecided),
		EventDecideAbort:  rejects(KindDecided),
		EventFinish:       movesTo(end),
		EventRefuse:       rejects(KindDecided),
		EventGiveUp:       movesTo(state),
		EventAcknowledge:  rejects(KindNotFinished),
		EventRestart:      rejects(KindDecided),
	}
}

// finishedRow returns the row of a finished state.
func finishedRow(state State) [numEvents]cell {
	return [numEvents]cell{
		EventBegin:        rejects(KindExists),
		EventDecideCommit: rejects(KindDecided),
		EventDecideAbort:  rejects(KindDecided),
		EventFinish:       rejects(KindFinished),
		EventRefuse:       rejects(KindDecided),
		EventGiveUp:       rejects(KindFinished),
		EventAcknowledge:  movesTo(state),
		EventRestart:      rejects(KindDecided),
	}
}

// next returns the state after event e. If e is not allowed in s, kind is the reason, otherwise kindNone.
func next(s State, e Event) (to State, kind RejectionKind) {
	c := transitions[s][e]
	return c.to, c.reject
}
