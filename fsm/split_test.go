package fsm

import (
	"fmt"
	"slices"
	"testing"

	"github.com/concordat-tx/concordat/fsm/fsmpb"
)

func TestSplits(t *testing.T) {
	f := newFixture(t)
	record := func(branches ...string) *fsmpb.Command {
		return &fsmpb.Command{Kind: &fsmpb.Command_RecordSplits{RecordSplits: &fsmpb.RecordSplits{Participant: "p", Branches: branches}}}
	}
	want := func(splits ...string) {
		t.Helper()
		if got := roundTrip(t, f.m).Participant("p").Splits; !slices.Equal(got, splits) {
			t.Errorf("got %v, want %v", got, splits)
		}
	}

	f.reject(record("t:run:a"), KindParticipantUnknown)
	f.accept(register("p"))
	f.accept(record("t:run:a", "t2:run:a", "t:run:a"))
	f.accept(remove("p"))
	f.accept(register("p"))
	want("t:run:a", "t2:run:a")

	f.accept(&fsmpb.Command{Kind: &fsmpb.Command_AcknowledgeSplits{AcknowledgeSplits: &fsmpb.AcknowledgeSplits{Id: "t"}}})
	f.accept(record("t:run:a", "t:run:b"))
	want("t2:run:a", "t:run:b")

	for i := range MaxSplits {
		f.accept(record(fmt.Sprintf("invented:run:%d", i)))
	}
	if splits := f.m.Participant("p").Splits; len(splits) != MaxSplits || splits[0] != "t2:run:a" {
		t.Errorf("after a flood: %v", splits)
	}
}
