package fsm

import (
	"testing"

	"github.com/concordat-tx/concordat/fsm/fsmpb"
)

// F6. An acknowledgement changes no data, so the commit must not look complete afterwards.
func TestLossStaysKnownAfterItsAcknowledgement(t *testing.T) {
	f := newFixture(t)
	f.accept(f.m.RaiseVersionCommand(versionLossMarks))
	f.addDatabase()
	f.commitAtBank("lost")
	f.commitAtBank("intact")
	f.failOver(0, "lost")
	f.accept(admit("bank", 2, true))

	want := func(when string, heuristic Heuristic, needsOperator bool) {
		t.Helper()
		m := roundTrip(t, f.m)
		if shown := m.WithLosses(m.TxnOrOutcome("lost")); shown.Heuristic() != heuristic || shown.NeedsOperator() != needsOperator || m.HasListedLosses() != needsOperator {
			t.Errorf("%s, the commit is shown as %+v", when, shown)
		}
		if intact := m.TxnOrOutcome("intact"); intact != nil && m.WithLosses(intact) != intact {
			t.Errorf("%s, another commit is shown as %+v", when, m.WithLosses(intact))
		}
	}
	want("before the acknowledgement", Mixed, true)
	f.accept(acknowledgeLosses("bank", 2))
	want("after the acknowledgement", Mixed, false)
	f.raise()
	want("below the watermark", Mixed, false)

	// An older backup lacks the repair too.
	f.failOver(0, "lost")
	want("after a restore", Mixed, true)
	f.accept(admit("bank", 3, true))
	f.accept(acknowledgeLosses("bank", 3))
	f.raise()

	f.accept(&fsmpb.Command{Kind: &fsmpb.Command_Forget{Forget: &fsmpb.Forget{Retention: &fsmpb.Retention{Outcomes: 10}}}})
	if !f.m.TxnOrOutcome("lost").OutcomeOnly {
		t.Fatal("the record is still there")
	}
	want("without its record", Mixed, false)

	f.accept(forgetAll())
	f.commitAtBank("lost")
	want("for a new use of the id", NoHeuristic, false)
}

// Retention may have dropped the outcome while the loss was listed. Nothing would remove its mark.
func TestLossWithoutAnOutcomeLeavesNoMark(t *testing.T) {
	f := newFixture(t)
	f.accept(f.m.RaiseVersionCommand(versionLossMarks))
	f.addDatabase()
	f.commitAtBank("lost")
	f.failOver(0, "lost")
	f.accept(admit("bank", 2, true))
	f.accept(forgetAll())

	f.accept(acknowledgeLosses("bank", 2))
	if shown := f.m.WithLosses(f.m.Txn("lost")); shown.Heuristic() != Mixed || shown.NeedsOperator() {
		t.Errorf("the commit is shown as %+v", shown)
	}
	f.raise()
	if f.m.TxnOrOutcome("lost") != nil || len(f.m.lossMarks) > 0 {
		t.Errorf("the state still has %+v and %v", f.m.TxnOrOutcome("lost"), f.m.lossMarks)
	}
}
