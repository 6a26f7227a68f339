package fsm

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/fsm/fsmpb"
)

// A joining process adds its endpoints. A different incarnation cannot join.
func TestJoin(t *testing.T) {
	at := func(join bool, endpoints ...string) func(*fsmpb.RegisterParticipant) {
		return func(c *fsmpb.RegisterParticipant) { c.Join, c.Endpoints = join, endpoints }
	}
	f := newFixture(t)
	f.accept(registerWith("db", at(true, "one:1")))
	f.accept(registerWith("db", at(true, "two:1")))
	r := f.accept(registerWith("db", at(true, "two:1", "three:1")))
	if got := strings.Join(r.Participant.Endpoints, " "); got != "one:1 two:1 three:1" {
		t.Errorf("endpoints %s", got)
	}
	var many []string
	for i := range MaxEndpoints - 2 {
		many = append(many, fmt.Sprint("more:", i))
	}
	f.reject(registerWith("db", at(true, many...)), KindMalformed)
	other := f.apply(registerWith("db", func(c *fsmpb.RegisterParticipant) {
		c.Join = true
		c.Endpoints = []string{"other:1"}
		c.Incarnation = "other incarnation"
	}))[0]
	if other.Rejection == nil || other.Rejection.Kind != KindIncarnation {
		t.Errorf("other incarnation: %v", other.Rejection)
	}
	if got := f.m.Participant("db"); len(got.Endpoints) != 3 || got.PendingIncarnation != "other incarnation" {
		t.Errorf("%+v", got)
	}
	if r := f.accept(registerWith("db", at(false, "four:1"))); len(r.Participant.Endpoints) != 1 {
		t.Errorf("endpoints %v", r.Participant.Endpoints)
	}
	f.accept(remove("db"))
	if r := f.accept(registerWith("db", at(true, "five:1"))); len(r.Participant.Endpoints) != 1 {
		t.Errorf("endpoints after its removal %v", r.Participant.Endpoints)
	}
}

// A stopping process removes its own endpoint. The participant and its last endpoint remain.
func TestRemoveEndpoints(t *testing.T) {
	f := newFixture(t)
	f.accept(registerWith("db", func(c *fsmpb.RegisterParticipant) { c.Endpoints = []string{"one:1", "two:1", "three:1"} }))
	for _, step := range []struct {
		removed []string
		left    string
	}{
		{[]string{"two:1", "unknown:1"}, "one:1 three:1"},
		{[]string{"one:1", "three:1"}, "three:1"},
		{[]string{"three:1"}, "three:1"},
	} {
		c := remove("db")
		c.GetRemoveParticipant().Endpoints = step.removed
		r := f.accept(c)
		if got := strings.Join(r.Participant.Endpoints, " "); got != step.left || r.Participant.State != ParticipantActive {
			t.Errorf("without %v: %s at %s", step.removed, r.Participant.State, got)
		}
	}
	if got := roundTrip(t, f.m).Participant("db"); !got.Stopped {
		t.Errorf("restored: %+v", got)
	}
	r := f.accept(registerWith("db", func(c *fsmpb.RegisterParticipant) { c.Join, c.Endpoints = true, []string{"four:1"} }))
	if got := strings.Join(r.Participant.Endpoints, " "); got != "four:1" || r.Participant.Stopped {
		t.Errorf("after another one has joined: %+v", r.Participant)
	}
}

// P18: a removed participant drains until its last branch is settled.
func TestRemoveDrains(t *testing.T) {
	settle := map[string]func(f *fixture, a Attempt){
		"Finish":                 func(f *fixture, a Attempt) { f.accept(finish("x", a, SettledDone, SettledDone)) },
		"an operator's give up":  func(f *fixture, a Attempt) { f.accept(giveUp("x", a, "a")) },
		"a heuristic settlement": func(f *fixture, a Attempt) { f.accept(finish("x", a, HeuristicHazard, SettledDone)) },
	}
	for name, done := range settle {
		t.Run(name, func(t *testing.T) {
			f := newFixture(t)
			a := f.begin("x", "a", "b")
			if r := f.accept(remove("a")); r.Participant.State != ParticipantDraining {
				t.Fatalf("state %s", r.Participant.State)
			}
			f.reject(begin("y", f.attempt(), "a"), KindParticipantClosed)
			f.accept(commit("x", a, VotePrepared, VotePrepared))
			f.wantParticipant("a", ParticipantDraining)
			done(f, a)
			f.wantParticipant("a", ParticipantRemoved)
			f.reject(begin("y", f.attempt(), "a"), KindParticipantClosed)
			// Inquiries of a removed participant are still answered.
			if s, _ := f.m.BranchStatus("x", a, "a", f.m.Txn("x").Branches[0].Digest); s != DecidedCommit {
				t.Errorf("status %d", s)
			}
		})
	}
	t.Run("READ_ONLY", func(t *testing.T) {
		f := newFixture(t)
		a := f.begin("x", "a", "b")
		f.accept(remove("a"))
		f.accept(commit("x", a, VoteReadOnly, VotePrepared))
		f.wantParticipant("a", ParticipantRemoved)
	})
	t.Run("idle: removed immediately", func(t *testing.T) {
		f := newFixture(t)
		if r := f.accept(remove("a")); r.Participant.State != ParticipantRemoved {
			t.Errorf("state %s", r.Participant.State)
		}
		if r := f.accept(remove("a")); r.Participant.State != ParticipantRemoved {
			t.Errorf("state %s when removed again", r.Participant.State)
		}
		f.reject(remove("unknown"), KindParticipantUnknown)
		f.accept(registerWith("a", incarnation("new data")))
		f.begin("y", "a")
	})
}

// Registering again, as a restart does, updates the endpoints but does not cancel a removal.
func TestRegisterDoesNotEndADrain(t *testing.T) {
	f := newFixture(t)
	a := f.begin("x", "a", "b")
	f.accept(remove("a"))
	r := f.accept(registerWith("a", func(c *fsmpb.RegisterParticipant) { c.Endpoints = []string{"a:9001"} }))
	if r.Participant.State != ParticipantDraining || r.Participant.Endpoints[0] != "a:9001" {
		t.Fatalf("%+v", r.Participant)
	}
	f.reject(begin("y", f.attempt(), "a"), KindParticipantClosed)
	f.accept(abort("x", a, VoteNone, VoteAborted))
	f.accept(finish("x", a, SettledDone, SettledDone))
	f.wantParticipant("a", ParticipantRemoved)
}

// P14: a different incarnation needs an operator's approval. The registered one keeps working meanwhile, because
// any user can start a participant on an empty directory.
func TestIncarnation(t *testing.T) {
	f := newFixture(t)
	f.accept(registerWith("a", incarnation("")))
	if got := f.m.Participant("a"); got.Incarnation != "a-1" || !got.Open() {
		t.Fatalf("a registration without an incarnation changed it: %+v", got)
	}
	other := func(c *fsmpb.RegisterParticipant) {
		c.Incarnation = "a-2"
		c.Endpoints = []string{"elsewhere:1"}
		c.Kind = "new"
	}
	r := f.apply(registerWith("a", other))[0]
	if r.Rejection == nil || r.Rejection.Kind != KindIncarnation {
		t.Fatalf("other incarnation: %v", r.Rejection)
	}
	isPending := func(p *Participant) bool {
		return p.Incarnation == "a-1" && p.PendingIncarnation == "a-2" && p.Endpoints[0] == "a:9000" && p.Kind == "kv" && p.Open()
	}
	if got := f.m.Participant("a"); !isPending(got) {
		t.Fatalf("%+v", got)
	}
	f.begin("meanwhile", "a")
	if got := roundTrip(t, f.m).Participant("a"); !isPending(got) {
		t.Fatalf("restored: %+v", got)
	}
	r = f.accept(registerWith("a", func(c *fsmpb.RegisterParticipant) { c.Incarnation, c.Accept = "a-2", true }))
	if r.Participant.Incarnation != "a-2" || !r.Participant.Open() {
		t.Fatalf("accepted: %+v", r.Participant)
	}
	f.begin("x", "a")

	t.Run("the registered incarnation returns", func(t *testing.T) {
		f := newFixture(t)
		f.apply(registerWith("a", incarnation("a-2")))
		f.accept(register("a"))
		if got := f.m.Participant("a"); got.Incarnation != "a-1" || got.PendingIncarnation != "" || !got.Open() {
			t.Errorf("%+v", got)
		}
	})
	t.Run("a draining name stays closed", func(t *testing.T) {
		f := newFixture(t)
		f.begin("x", "a")
		f.accept(remove("a"))
		f.apply(registerWith("a", incarnation("a-2")))
		f.reject(begin("y", f.attempt(), "a"), KindParticipantClosed)
	})
	t.Run("the first incarnation of a manually added name", func(t *testing.T) {
		f := newFixture(t)
		f.accept(registerWith("d", incarnation("")))
		f.accept(registerWith("d", incarnation("d-1")))
		if got := f.m.Participant("d").Incarnation; got != "d-1" {
			t.Errorf("incarnation %q", got)
		}
	})
}

func TestRegisterGuards(t *testing.T) {
	long := strings.Repeat("x", 300)
	tests := map[string]func(*fsmpb.RegisterParticipant){
		"no endpoint":        func(c *fsmpb.RegisterParticipant) { c.Endpoints = nil },
		"17 endpoints":       func(c *fsmpb.RegisterParticipant) { c.Endpoints = slices.Repeat([]string{"a:1"}, MaxEndpoints+1) },
		"an empty endpoint":  func(c *fsmpb.RegisterParticipant) { c.Endpoints = []string{""} },
		"a long endpoint":    func(c *fsmpb.RegisterParticipant) { c.Endpoints = []string{long} },
		"a long kind":        func(c *fsmpb.RegisterParticipant) { c.Kind = long },
		"a long incarnation": incarnation(long),
	}
	for name, change := range tests {
		t.Run(name, func(t *testing.T) {
			newFixture(t).reject(registerWith("d", change), KindMalformed)
		})
	}
	t.Run("a node without an id", func(t *testing.T) { newFixture(t).reject(announce(""), KindMalformed) })
	t.Run("a node with a long id", func(t *testing.T) { newFixture(t).reject(announce(long), KindMalformed) })
}

func TestRegistryIsListedByName(t *testing.T) {
	f := newFixture(t)
	f.accept(register("0"))
	var names []string
	for _, p := range f.m.Participants() {
		names = append(names, p.Name)
	}
	if !slices.Equal(names, []string{"0", "a", "b", "c"}) {
		t.Errorf("%v", names)
	}
}

func (f *fixture) wantParticipant(name string, want ParticipantState) {
	f.t.Helper()
	if got := f.m.Participant(name).State; got != want {
		f.t.Fatalf("%s is %s, want %s", name, got, want)
	}
}
