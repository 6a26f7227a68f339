package fsm

import (
	"fmt"
	"slices"
	"testing"

	"pgregory.net/rapid"

	"github.com/concordat-tx/concordat/fsm/fsmpb"
)

func startEpoch(participant string, epoch uint32, watermark uint64) *fsmpb.Command {
	c := &fsmpb.StartEpoch{Participant: participant, Epoch: epoch, Instance: fmt.Sprint("data/", epoch), Watermark: watermark}
	return &fsmpb.Command{Kind: &fsmpb.Command_StartEpoch{StartEpoch: c}}
}

// recordDisagreement returns a command for a disagreement of two agents. Without witnesses, it ends one.
func recordDisagreement(participant string, epoch uint32, witnesses ...string) *fsmpb.Command {
	c := &fsmpb.RecordDisagreement{Participant: participant, Epoch: epoch}
	if len(witnesses) > 0 {
		c.Disagreement = &fsmpb.Disagreement{Agents: 2, Witnesses: witnesses}
	}
	return &fsmpb.Command{Kind: &fsmpb.Command_RecordDisagreement{RecordDisagreement: c}}
}

func recordCheck(participant string, epoch uint32, id string, lostBranches uint64) *fsmpb.Command {
	c := &fsmpb.RecordCheck{Participant: participant, Epoch: epoch, Commits: []*fsmpb.RecordCheck_Commit{{Id: id, LostBranches: lostBranches}}}
	return &fsmpb.Command{Kind: &fsmpb.Command_RecordCheck{RecordCheck: c}}
}

func admit(participant string, epoch uint32, acceptLoss bool) *fsmpb.Command {
	return &fsmpb.Command{Kind: &fsmpb.Command_Admit{Admit: &fsmpb.Admit{Participant: participant, Epoch: epoch, AcceptLoss: acceptLoss}}}
}

func raiseWatermark(participant string, epoch uint32, watermark uint64) *fsmpb.Command {
	c := &fsmpb.RaiseWatermark{Participant: participant, Epoch: epoch, Watermark: watermark}
	return &fsmpb.Command{Kind: &fsmpb.Command_RaiseWatermark{RaiseWatermark: c}}
}

func acknowledgeLosses(participant string, epoch uint32) *fsmpb.Command {
	return &fsmpb.Command{Kind: &fsmpb.Command_AcknowledgeLosses{AcknowledgeLosses: &fsmpb.AcknowledgeLosses{Participant: participant, Epoch: epoch}}}
}

func asDatabase(c *fsmpb.RegisterParticipant) { c.Database = true }

// drawDatabaseCommand draws a command about participant b. Most are of its current epoch.
func drawDatabaseCommand(t *rapid.T, m *Machine, id string) *fsmpb.Command {
	d := m.Database("b")
	if d == nil {
		return registerWith("b", func(c *fsmpb.RegisterParticipant) { c.Database, c.Incarnation, c.Accept = true, "3", true })
	}

	epoch := d.Epoch + rapid.SampledFrom([]uint32{0, 0, 0, 0, 1}).Draw(t, "epoch")
	watermark := m.position(rapid.Uint64Range(0, m.Index()).Draw(t, "watermark"))
	return rapid.SampledFrom([]*fsmpb.Command{
		admit("b", epoch, true), admit("b", epoch, false), startEpoch("b", d.Epoch+1, watermark), raiseWatermark("b", epoch, watermark),
		recordCheck("b", epoch, id, rapid.Uint64Range(0, 3).Draw(t, "lost")), acknowledgeLosses("b", epoch),
		recordDisagreement("b", epoch, "right:1"), recordDisagreement("b", epoch),
	}).Draw(t, "command")
}

// addDatabase registers the database bank, and admits its first instance.
func (f *fixture) addDatabase() {
	f.accept(registerWith("bank", asDatabase))
	f.accept(startEpoch("bank", 1, 0))
	f.accept(admit("bank", 1, false))
}

func (f *fixture) epoch() uint32 { return f.m.Database("bank").Epoch }

func commitInEpoch(id string, a Attempt, epoch uint32) *fsmpb.Command {
	c := commit(id, a, VotePrepared, VotePrepared)
	c.GetDecide().Votes[1].Epoch = epoch
	return c
}

// commitAtBank commits and finishes a transaction over a and bank.
func (f *fixture) commitAtBank(id string) {
	a := f.attempt()
	for _, r := range f.apply(begin(id, a, "a", "bank"), commitInEpoch(id, a, f.epoch()), finish(id, a, SettledDone, SettledDone)) {
		if r.Rejection != nil {
			f.t.Fatalf("rejected: %v", r.Rejection)
		}
	}
}

// raise logs the current position as the watermark of bank, and returns it.
func (f *fixture) raise() uint64 {
	f.accept(raiseWatermark("bank", f.epoch(), f.m.Position()))
	return f.m.Watermark("bank")
}

// failOver turns to an instance with the given watermark that lacks the given commits.
func (f *fixture) failOver(watermark uint64, lost ...string) {
	f.accept(startEpoch("bank", f.epoch()+1, watermark))
	for _, id := range lost {
		f.accept(recordCheck("bank", f.epoch(), id, 1<<1))
	}
}

func (f *fixture) wantCheck(watermark uint64, wantComplete bool, want ...string) {
	f.t.Helper()
	commits, complete := roundTrip(f.t, f.m).Snapshot().CommitsToCheck("bank", watermark)
	var got []string
	for _, c := range commits {
		got = append(got, c.Txn.ID)
	}
	if complete != wantComplete || !slices.Equal(got, want) {
		f.t.Errorf("the check covers %v, complete: %t; want %v, %t", got, complete, want, wantComplete)
	}
}

func (f *fixture) wantLosses(want ...string) {
	f.t.Helper()
	if got, _ := roundTrip(f.t, f.m).Losses("bank", Position{}, 10); !slices.Equal(idsOf(got), want) {
		f.t.Errorf("the losses are %v, want %v", idsOf(got), want)
	}
}

// F2.
func TestVoteOfAFormerPrimaryCommitsNothing(t *testing.T) {
	f := newFixture(t)
	f.addDatabase()
	pending, old := f.begin("pending", "a", "bank"), f.begin("old", "a", "bank")

	f.failOver(0)
	f.accept(commitInEpoch("pending", pending, 2))
	f.accept(admit("bank", 2, false))
	f.accept(commitInEpoch("old", old, 1))

	for _, id := range []string{"pending", "old"} {
		if x := f.m.Txn(id); x.State != Aborting {
			t.Errorf("%s is %s", id, x.State)
		}
	}
}

// F1.
func TestCommitsAboveTheWatermarkOutliveTheRetention(t *testing.T) {
	f := newFixture(t)
	f.addDatabase()
	first := f.raise()
	f.commitAtBank("below")
	second := f.raise()
	f.commitAtBank("above")
	f.wantCheck(first, true, "below", "above")

	f.accept(forgetAll())
	f.wantCheck(second, true, "above")
	f.wantCheck(first, false, "above")

	third := f.raise()
	f.wantCheck(third, true)
	f.wantCheck(second, false)
	if len(f.m.kept) > 0 {
		t.Errorf("the state still keeps %v", f.m.kept)
	}
}

// F5, F6.
func TestAbortIsPresumedOnlyIfNoCommitIsUnchecked(t *testing.T) {
	f := newFixture(t)
	f.addDatabase()
	presumes := func(epoch uint32, a Attempt, want bool) {
		t.Helper()
		if got := roundTrip(t, f.m).PresumesAbort("bank", epoch, a); got != want {
			t.Errorf("in epoch %d, the abort of %s is presumed: %t", epoch, a, got)
		}
	}

	first := f.begin("first", "a", "bank")
	presumes(1, first, true)
	f.failOver(0)
	presumes(1, first, false)
	presumes(2, first, false)
	f.accept(admit("bank", 2, false))
	presumes(2, first, true)

	givenUp := f.begin("given-up", "a", "bank")
	f.accept(commitInEpoch("given-up", givenUp, 2))
	f.accept(giveUp("given-up", givenUp, "a", "bank"))
	f.accept(finish("given-up", givenUp, GivenUp, GivenUp))
	f.accept(acknowledge("given-up", givenUp))
	f.accept(forgetAll())
	presumes(2, givenUp, false)

	beforeIncomplete := f.begin("before", "a", "bank")
	presumes(2, beforeIncomplete, true)
	f.failOver(0)
	f.accept(&fsmpb.Command{Kind: &fsmpb.Command_RecordCheck{RecordCheck: &fsmpb.RecordCheck{Participant: "bank", Epoch: 3, Incomplete: true}}})
	f.accept(admit("bank", 3, true))
	presumes(3, beforeIncomplete, false)
	presumes(3, f.begin("after", "a", "bank"), true)
}

// F7 holds for the database whose own claim has started the generation too.
func TestGenerationForgetsTheInstanceOfTheClaimant(t *testing.T) {
	f := newFixture(t)
	f.addDatabase()
	forgets := func(c *fsmpb.Command) {
		t.Helper()
		watermark := f.raise()
		f.accept(c)
		f.wantCheck(watermark, false)
		if d := f.m.Database("bank"); d.Instance != "" {
			t.Fatalf("generation %d still knows %+v", f.m.Generation(), d)
		}

		f.failOver(watermark)
		f.accept(admit("bank", f.epoch(), true))
	}

	forgets(claim("bank", 1, 1))
	f.accept(claim("bank", 2, 2)) // the second claim is quarantined
	forgets(acknowledgeClaim("bank", true))
}

// The agent of a removed participant deletes evidence without a watermark. A later check must not take that for a loss.
func TestCommitsBeforeARemovalAreNotReportedAsLost(t *testing.T) {
	f := newFixture(t)
	f.addDatabase()
	removeAndAdd := func() {
		f.accept(remove("bank"))
		f.accept(registerWith("bank", asDatabase))
	}

	first := f.raise()
	f.commitAtBank("covered")
	second := f.raise()
	removeAndAdd()
	f.wantCheck(first, true, "covered")
	f.wantCheck(second, true)

	f.commitAtBank("last")
	removeAndAdd()
	f.wantCheck(second, false)
	f.wantCheck(f.raise(), true)
}

// F5 and F6.
func TestLossNeedsAnAcceptanceAndAnAcknowledgement(t *testing.T) {
	f := newFixture(t)
	f.addDatabase()
	watermark := f.raise()
	f.commitAtBank("lost")
	f.raise()

	f.failOver(watermark, "lost")
	f.accept(forgetAll())
	f.wantCheck(watermark, true, "lost")
	f.reject(admit("bank", 2, false), KindLossNotAccepted)
	f.reject(acknowledgeLosses("bank", 2), KindLossNotAccepted)
	f.reject(admit("bank", 1, true), KindOldEpoch)
	f.reject(raiseWatermark("bank", 1, f.m.Position()), KindOldEpoch)

	f.accept(admit("bank", 2, true))
	f.failOver(f.raise())
	f.accept(admit("bank", 3, false))
	f.accept(acknowledgeLosses("bank", 1))
	f.wantLosses("lost")

	f.accept(acknowledgeLosses("bank", 3))
	f.wantLosses()
	if len(f.m.kept) > 0 {
		t.Errorf("the state still keeps %v", f.m.kept)
	}
}

// F3.
func TestDisagreementLastsAsLongAsItsInstance(t *testing.T) {
	f := newFixture(t)
	f.addDatabase()
	wantWitnesses := func(want ...string) {
		t.Helper()
		for _, s := range []*Snapshot{f.m.Snapshot(), f.m.SnapshotWithoutTransactions()} {
			got := restore(t, snapshotBytes(t, s)).Database("bank").Disagreement
			if (got == nil) != (want == nil) || !slices.Equal(got.Proto().GetWitnesses(), want) {
				t.Errorf("the disagreement is %+v, want the witnesses %v", got, want)
			}
		}
	}

	f.accept(recordDisagreement("bank", 1, "right:1"))
	f.accept(registerWith("bank", asDatabase))
	f.raise()
	wantWitnesses("right:1")

	sameInstance := startEpoch("bank", 2, 0)
	sameInstance.GetStartEpoch().Instance = f.m.Database("bank").Instance
	f.accept(sameInstance)
	f.reject(recordDisagreement("bank", 1), KindOldEpoch)
	wantWitnesses("right:1")

	chosen := startEpoch("bank", 3, 0)
	chosen.GetStartEpoch().Disagreement = &fsmpb.Disagreement{Agents: 2, Witnesses: []string{"other:1"}}
	f.accept(chosen)
	wantWitnesses("other:1")

	f.failOver(0)
	wantWitnesses()

	f.accept(recordDisagreement("bank", 4, "right:1"))
	f.accept(recordDisagreement("bank", 4))
	wantWitnesses()
}

// With the default retention, a check covers a minute of 1,000 commits a second.
func TestDefaultRetentionCoversAMinute(t *testing.T) {
	const commits = 60 * 1000
	f := newFixture(t)
	f.addDatabase()
	watermark := f.raise()
	for i := range commits {
		f.commitAtBank(fmt.Sprint("t-", i))
	}
	f.raise()
	f.accept(forget(0, DefaultRetentionCount, DefaultRetentionOutcomes))

	if list, complete := f.m.Snapshot().CommitsToCheck("bank", watermark); !complete || len(list) != commits {
		t.Errorf("the check covers %d commits, complete: %t", len(list), complete)
	}
}

// F6: an operator who accepts an epoch must not have seen the losses of another one under its number.
func TestNewEpochDropsTheLossesThatAreNotAccepted(t *testing.T) {
	f := newFixture(t)
	f.addDatabase()
	watermark := f.raise()
	f.commitAtBank("accepted")
	f.commitAtBank("waiting")
	f.failOver(watermark, "accepted")
	f.accept(admit("bank", 2, true))
	f.failOver(watermark, "waiting")
	f.accept(forgetAll())

	f.failOver(watermark)
	f.wantLosses("accepted")
	if f.m.AwaitsAcceptance("bank") {
		t.Error("an instance that is not checked yet awaits an acceptance")
	}
	f.wantCheck(watermark, true, "accepted", "waiting")
}

// F6: the instance that lacks the first branch may come back, and its watermark then hides that.
func TestAcceptedLossStaysWhenAnotherInstanceLacksMoreOfIt(t *testing.T) {
	f := newFixture(t)
	f.addDatabase()
	watermark := f.raise()
	f.commitAtBank("lost")
	f.failOver(watermark, "lost")
	f.accept(admit("bank", 2, true))
	passed := f.raise()

	f.failOver(watermark)
	f.accept(recordCheck("bank", 3, "lost", 1<<1|1<<0))
	f.failOver(passed)
	f.wantLosses("lost")
}

// F1. An agent deletes the proof of a commit when the leader says that no check can ask for it.
func TestEvidenceIsNeededUntilTheWatermarkPasses(t *testing.T) {
	f := newFixture(t)
	f.addDatabase()
	want := func(when, id string, want bool) {
		t.Helper()
		if got := f.m.NeedsEvidence(f.m.Txn(id), "bank"); got != want {
			t.Errorf("%s: got %t", when, got)
		}
	}

	a := f.begin("t", "a", "bank")
	f.accept(commitInEpoch("t", a, 1))
	f.raise()
	want("before the Finish", "t", true)
	f.accept(finish("t", a, SettledDone, SettledDone))
	want("above the watermark", "t", true)
	f.raise()
	want("below the watermark", "t", false)

	a = f.begin("aborted", "bank")
	f.accept(abort("aborted", a, VoteNone))
	want("an abort", "aborted", false)
	f.accept(finish("aborted", a, SettledDone))

	f.commitAtBank("last")
	f.accept(remove("bank"))
	want("after the removal", "last", false)
}

// F4.
func TestWhatACheckLooksFor(t *testing.T) {
	f := newFixture(t)
	f.addDatabase()
	a := f.begin("read-only", "a", "bank")
	readOnly := commitInEpoch("read-only", a, 1)
	readOnly.GetDecide().Votes[1].Vote = uint32(VoteReadOnly)
	f.accept(readOnly)
	f.commitAtBank("first")
	f.commitAtBank("second")
	f.failOver(0, "first", "second")

	f.wantCheck(0, true, "first", "second")
	f.wantCheck(f.m.Position(), true, "first", "second") // a server that has caught up takes them off the list
	f.wantCheck(f.m.Position()+1, false, "first", "second")

	page, next := f.m.Losses("bank", Position{}, 1)
	rest, _ := f.m.Losses("bank", next, 2)
	if len(page) != 1 || len(rest) != 1 || rest[0].ID != "second" {
		t.Errorf("the list has the pages %v and %v", page, rest)
	}
}

// F5. No check covers the commits of a lost history.
func TestAbortIsNotPresumedForAnotherGeneration(t *testing.T) {
	f := newFixture(t)
	f.addDatabase()
	a := f.begin("t", "bank")
	f.accept(claim("a", 1, 1))
	f.accept(startEpoch("bank", 2, 0))
	f.accept(admit("bank", 2, false))
	if f.m.PresumesAbort("bank", 2, a) {
		t.Error("the abort is presumed")
	}
}

// F4, F6.
func TestWhatANewEpochKeeps(t *testing.T) {
	f := newFixture(t)
	f.addDatabase()
	forgotten := f.begin("undecided", "bank")
	f.commitAtBank("t")
	f.raise()

	// Only the first server of a generation is admitted by its own word.
	start := startEpoch("bank", 2, 0)
	start.GetStartEpoch().WasAdmitted = true
	if d := f.accept(start).Participant.Database; d.Admitted() || d.Watermark != 0 {
		t.Errorf("a server with an older watermark begins as %+v", d)
	}

	check := recordCheck("bank", 2, "t", 0)
	check.GetRecordCheck().Incomplete = true
	f.accept(check)
	f.reject(admit("bank", 2, false), KindLossNotAccepted)
	if d := f.accept(admit("bank", 2, true)).Participant.Database; d.UncheckedBelow != 2 || d.Incomplete || f.m.PresumesAbort("bank", 2, forgotten) {
		t.Errorf("after an incomplete check: %+v", d)
	}

	if later := f.attempt(); !f.m.PresumesAbort("bank", 2, later) || f.m.PresumesAbort("bank", 1, later) {
		t.Error("an abort must be presumed on the admitted server, and on no other")
	}
}

// F7. Votes and receipts of the former data must not count for new ones.
func TestNewIncarnationIsNotAdmitted(t *testing.T) {
	f := newFixture(t)
	f.addDatabase()
	p := f.accept(registerWith("bank", func(c *fsmpb.RegisterParticipant) { c.Database, c.Incarnation, c.Accept = true, "new", true })).Participant
	if p.Counts(1) {
		t.Errorf("the database is %+v", p.Database)
	}
}

// F6. An acknowledgement covers the branches that the operator has seen, of the transaction that it names.
func TestAcknowledgementCoversOnlyWhatWasListed(t *testing.T) {
	f := newFixture(t)
	f.addDatabase()
	for _, id := range []string{"first", "second"} {
		c := beginRun(id, "r", f.attempt(), f.index, "bank=a", "bank=b")
		for _, b := range c.GetBegin().GetBranches() {
			b.Epoch = 1
		}
		f.accept(c)
	}
	wantListed := func(when string, want int) {
		t.Helper()
		if got, _ := f.m.CountLosses("bank"); got != want {
			t.Errorf("%s: %d commits are listed, want %d", when, got, want)
		}
	}

	f.failOver(0, "first", "second")
	f.accept(admit("bank", 2, true))
	if b := f.m.WithLosses(f.m.Txn("first")).Branches; b[0].Settled == Lost || b[1].Settled != Lost {
		t.Errorf("the branches are shown as %+v", b)
	}
	first := acknowledgeLosses("bank", 2)
	first.GetAcknowledgeLosses().Id = "first"
	f.accept(first)
	wantListed("after the acknowledgement of one", 1)

	f.failOver(0, "first")
	wantListed("after the same loss", 1)
	f.accept(recordCheck("bank", 3, "first", 0b11))
	wantListed("after the loss of another branch", 2)
}
