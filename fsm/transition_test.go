package fsm

import (
	"fmt"
	"os"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/fsm/fsmpb"
)

const (
	tableBegin = "<!-- generated from fsm/transition.go: go test ./fsm -run TestTransitionTableInDocs -update -->\n"
	tableEnd   = "<!-- end of the generated table -->"
)

var eventNames = [numEvents]string{
	"Begin", "Decide(COMMIT)", "Decide(ABORT)", "Finish", "Refuse", "Resolve(give up)", "Resolve(acknowledge)", "Restart",
}

// eventCommand returns the command of an event for a transaction over a and b.
func (f *fixture) eventCommand(e Event, id string, a Attempt) *fsmpb.Command {
	return [numEvents]*fsmpb.Command{
		EventBegin:        begin(id, f.attempt(), "a", "b"),
		EventDecideCommit: commit(id, a, VotePrepared, VotePrepared),
		EventDecideAbort:  abort(id, a, VotePrepared, VoteAborted),
		EventFinish:       finish(id, a, SettledDone, SettledDone),
		EventRefuse:       refuse(id),
		EventGiveUp:       giveUp(id, a, "b"),
		EventRestart:      restart(id, a, f.attempt()),
		EventAcknowledge:  acknowledge(id, a),
	}[e]
}

// Every cell has either a next state or a rejection, and applying the event's command has that result.
func TestTransitionTableIsTotal(t *testing.T) {
	for s := range transitions[0] {
		for e := range numEvents {
			state := State(s)
			t.Run(fmt.Sprintf("%s/%s", state, eventNames[e]), func(t *testing.T) {
				cell := transitions[e][s]
				if (cell.to != Unknown) == (cell.reject != kindNone) {
					t.Fatalf("cell %+v must have either a next state or a rejection", cell)
				}
				f := newFixture(t)
				a := f.advance("x", state)
				if got := stateOf(f.m.TxnOrOutcome("x")); got != state {
					t.Fatalf("set up %s, want %s", got, state)
				}
				command := f.eventCommand(e, "x", a)
				if cell.reject != kindNone {
					r := f.reject(command, cell.reject)
					if r.Rejection.State != state {
						t.Errorf("the rejection names state %s, want %s", r.Rejection.State, state)
					}
					if state != Unknown && (r.Txn == nil || r.Txn.State != state) {
						t.Errorf("the rejection has no record")
					}
					return
				}
				f.accept(command)
				if got := stateOf(f.m.TxnOrOutcome("x")); got != cell.to {
					t.Errorf("went to %s, the table says %s", got, cell.to)
				}
				must(t, checkDerived(f.m))
			})
		}
	}
}

func TestStringsOfEveryEnum(t *testing.T) {
	for name, s := range map[string]fmt.Stringer{"200": State(200), "202": ParticipantState(202)} {
		if got := s.String(); got != name {
			t.Errorf("%T %s is %q", s, name, got)
		}
	}
}

// The table in docs/design/protocol.md matches the code.
func TestTransitionTableInDocs(t *testing.T) {
	const path = "../docs/design/protocol.md"
	raw, err := os.ReadFile(path)
	must(t, err)
	head, rest, ok := strings.Cut(string(raw), tableBegin)
	shown, tail, ok2 := strings.Cut(rest, tableEnd)
	if !ok || !ok2 {
		t.Fatalf("%s has no markers for the table", path)
	}
	if shown == transitionTable() {
		return
	}
	if !*update {
		t.Fatalf("%s has an outdated table; run go test ./fsm -run TestTransitionTableInDocs -update", path)
	}
	must(t, os.WriteFile(path, []byte(head+tableBegin+transitionTable()+tableEnd+tail), 0o644))
}

// transitionTable renders the table as Markdown for docs/design/protocol.md.
func transitionTable() string {
	var b strings.Builder
	b.WriteString("| state |")
	for e := range numEvents {
		fmt.Fprintf(&b, " %s |", eventNames[e])
	}
	b.WriteString("\n|---|" + strings.Repeat("---|", int(numEvents)) + "\n")
	for s := range transitions[0] {
		fmt.Fprintf(&b, "| %s |", State(s))
		for e := range numEvents {
			if to, kind := next(State(s), e); kind == kindNone {
				fmt.Fprintf(&b, " → %s |", to)
			} else {
				fmt.Fprintf(&b, " %s |", kind)
			}
		}
		b.WriteString("\n")
	}
	return b.String()
}
