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

// eventCommand returns the command of an event for a transaction over a and b.
func (f *fixture) eventCommand(e Event, id string, a Attempt) *fsmpb.Command {
	switch e {
	case EventBegin:
		return begin(id, f.attempt(), "a", "b")
	case EventDecideCommit:
		return commit(id, a, VotePrepared, VotePrepared)
	case EventDecideAbort:
		return abort(id, a, VotePrepared, VoteAborted)
	case EventFinish:
		return finish(id, a, SettledDone, SettledDone)
	case EventRefuse:
		return refuse(id)
	case EventGiveUp:
		return giveUp(id, a, "b")
	case EventRestart:
		return restart(id, a, f.attempt())
	case EventAcknowledge:
		return acknowledge(id, a)
	}
	f.t.Fatalf("no command for event %d", e)
	return nil
}

// Every cell has either a next state or a rejection, and applying the event's command has that result.
func TestTransitionTableIsTotal(t *testing.T) {
	if len(transitions) != int(Aborted)+1 {
		t.Fatalf("%d states in the table, there are %d", len(transitions), Aborted+1)
	}
	if len(eventNames) != int(numEvents) {
		t.Fatalf("%d names for %d events", len(eventNames), numEvents)
	}
	for s := range transitions {
		for e := range numEvents {
			state := State(s)
			t.Run(fmt.Sprintf("%s/%s", state, e), func(t *testing.T) {
				cell := transitions[s][e]
				if (cell.to != Unknown) == (cell.reject != kindNone) {
					t.Fatalf("cell %+v must have either a next state or a rejection", cell)
				}
				f := newFixture(t)
				a := f.advance("x", state)
				if got := f.m.stateOf("x"); got != state {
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
				if got := f.m.stateOf("x"); got != cell.to {
					t.Errorf("went to %s, the table says %s", got, cell.to)
				}
				if err := checkDerived(f.m); err != nil {
					t.Error(err)
				}
			})
		}
	}
}

func TestStringsOfEveryEnum(t *testing.T) {
	if len(kindNames) != int(KindPolicyChanged)+1 {
		t.Errorf("%d names for %d kinds", len(kindNames), KindPolicyChanged+1)
	}
	for name, s := range map[string]fmt.Stringer{
		"200": State(200), "201": RejectionKind(201), "202": ParticipantState(202), "203": Event(203),
	} {
		if got := s.String(); got != name {
			t.Errorf("%T %s is %q", s, name, got)
		}
	}
}

// The table in docs/protocol.md matches the code.
func TestTransitionTableInDocs(t *testing.T) {
	const path = "../docs/protocol.md"
	raw, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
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
	if err := os.WriteFile(path, []byte(head+tableBegin+transitionTable()+tableEnd+tail), 0o644); err != nil {
		t.Fatal(err)
	}
}

// transitionTable renders the table as Markdown for docs/protocol.md.
func transitionTable() string {
	var b strings.Builder
	b.WriteString("| state |")
	for e := range numEvents {
		fmt.Fprintf(&b, " %s |", e)
	}
	b.WriteString("\n|---|" + strings.Repeat("---|", int(numEvents)) + "\n")
	for s := range transitions {
		fmt.Fprintf(&b, "| %s |", State(s))
		for e := range numEvents {
			if to, kind, ok := next(State(s), e); ok {
				fmt.Fprintf(&b, " → %s |", to)
			} else {
				fmt.Fprintf(&b, " %s |", kind)
			}
		}
		b.WriteString("\n")
	}
	return b.String()
}
