package fsm

import (
	"math"
	"testing"

	"github.com/concordat-tx/concordat/fsm/fsmpb"
)

func claim(participant string, generation, seen uint32) *fsmpb.Command {
	c := &fsmpb.Claim{Participant: participant, Description: "term 9", Generation: generation, SeenGeneration: seen}
	return &fsmpb.Command{Kind: &fsmpb.Command_Claim{Claim: c}}
}

func acknowledgeClaim(participant string, lift bool) *fsmpb.Command {
	c := &fsmpb.AcknowledgeClaim{Participant: participant, LiftQuarantine: lift}
	return &fsmpb.Command{Kind: &fsmpb.Command_AcknowledgeClaim{AcknowledgeClaim: c}}
}

func TestClaims(t *testing.T) {
	f := newFixture(t)
	unregister := remove("p")
	unregister.GetRemoveParticipant().Endpoints = register("p").GetRegisterParticipant().GetEndpoints()
	byItself := func(c *fsmpb.RegisterParticipant) { c.ByParticipant, c.Endpoints = true, []string{"new:1"} }
	for _, step := range []struct {
		what                 string
		command              *fsmpb.Command
		rejection            RejectionKind
		generation           uint32
		claimed, quarantined bool
	}{
		{"a first claim, before it has registered", claim("p", 1, 1), kindNone, 2, true, false},
		{"the same command again", claim("p", 1, 1), kindNone, 2, true, false},
		{"it registers", register("p"), kindNone, 2, true, false},
		{"it unregisters", unregister, kindNone, 2, true, false},
		{"it registers another endpoint", registerWith("p", byItself), kindNone, 2, true, false},
		{"it has other data", registerWith("p", incarnation("other")), KindIncarnation, 2, true, false},
		{"a second claim", claim("p", 2, 2), kindNone, 2, true, true},
		{"it registers in quarantine", registerWith("p", byItself), kindNone, 2, true, true},
		{"an acknowledgement of the first claim", acknowledgeClaim("p", false), KindQuarantined, 2, true, true},
		{"the quarantine is lifted", acknowledgeClaim("p", true), kindNone, 3, false, false},
		{"the same command again", acknowledgeClaim("p", true), kindNone, 3, false, false},
		{"a first claim, of a later generation", claim("p", 3, 7), kindNone, 8, true, false},
		{"an acknowledgement", acknowledgeClaim("p", false), kindNone, 8, false, false},
		{"a claim of the last generation", claim("p", 8, math.MaxUint32), kindNone, 8, false, true},
		{"another participant's claim", claim("q", 8, 8), kindNone, 9, false, true},
		{"lifting needs no further generation", acknowledgeClaim("p", true), kindNone, 9, false, false},
		{"a first claim", claim("p", 9, 9), kindNone, 10, true, false},
		{"a second claim", claim("p", 10, 10), kindNone, 10, true, true},
		{"it is removed", remove("p"), kindNone, 10, true, false},
		{"it registers after its removal", registerWith("p", byItself), KindParticipantClosed, 10, true, false},
	} {
		rejection := kindNone
		if r := f.apply(step.command)[0]; r.Rejection != nil {
			rejection = r.Rejection.Kind
		}
		m := roundTrip(t, f.m)
		p := m.Participant("p")
		if rejection != step.rejection || m.Generation() != step.generation || (p.Claim != "") != step.claimed || (p.Quarantine != nil) != step.quarantined {
			t.Fatalf("%s: rejection %q, generation %d, %+v", step.what, rejection, m.Generation(), p)
		}
	}
}

// If the numbers wrapped around, the participants would take every later leader for an old one.
func TestNoGenerationFollowsTheLast(t *testing.T) {
	f := newFixture(t)
	f.accept(claim("a", 1, math.MaxUint32-1))
	first := f.accept(claim("b", math.MaxUint32, 1)).Participant.Quarantine

	f.term++
	f.accept(claim("b", math.MaxUint32, 1))
	if got := f.m.Participant("b").Quarantine; got != first {
		t.Errorf("a repeated claim has replaced %+v with %+v", first, got)
	}
	f.reject(acknowledgeClaim("b", true), KindMalformed)
}
