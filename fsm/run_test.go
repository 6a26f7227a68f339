package fsm

import (
	"slices"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/fsm/fsmpb"
)

// beginRun returns a Begin of a run. A branch PARTICIPANT=NONCE is an application branch; any other has a payload.
func beginRun(id, run string, a Attempt, since uint64, branches ...string) *fsmpb.Command {
	return beginWith(id, a, func(c *fsmpb.Begin) {
		c.Run = run
		c.Since = since
		c.HasSince = true
		c.Digest = nil
		for _, text := range branches {
			b := &fsmpb.BeginBranch{Participant: text, Payload: []byte("payload")}
			if participant, nonce, ok := strings.Cut(text, "="); ok {
				b = &fsmpb.BeginBranch{Participant: participant, Payload: []byte(id + ":" + run + ":" + nonce), Application: true}
			}
			c.Branches = append(c.Branches, b)
		}
	})
}

// refuseRun returns a refusal: of a Release with a since, and otherwise of an agent.
func refuseRun(id, run string, since ...uint64) *fsmpb.Command {
	r := &fsmpb.RefuseRuns_Run{Id: id, Run: run}
	if len(since) > 0 {
		r.Since = since[0]
		r.HasSince = true
	}
	return &fsmpb.Command{Kind: &fsmpb.Command_RefuseRuns{RefuseRuns: &fsmpb.RefuseRuns{Runs: []*fsmpb.RefuseRuns_Run{r}}}}
}

func (f *fixture) wantRefusal(id, run string, want Refusal) {
	f.t.Helper()
	if _, got := roundTrip(f.t, f.m).Run(id, run); got != want {
		f.t.Fatalf("%s:%s has the refusal %d, want %d", id, run, got, want)
	}
}

func TestReceiptsAloneDecide(t *testing.T) {
	f := newFixture(t)
	a := f.attempt()
	c := beginRun("t", "r", a, f.index, "a=1", "a=2", "b=1")
	x := f.accept(c).Txn
	if x.State != Committing || x.DecideIndex != x.BeginIndex || x.Branches[1].Name() != "t:r:2" || x.Result(1) != nil || f.m.UnsettledBranches("a") != 2 {
		t.Fatalf("%+v", x)
	}
	if ids, _, err := Decisions(encode(t, 1, c), 1); !slices.Equal(ids, []string{"t"}) {
		t.Errorf("the entry decides %v, %v", ids, err)
	}
	if status, _ := f.m.BranchStatus("t", a, "a", x.Branches[0].Digest); status != Mismatched {
		t.Errorf("an inquiry about a payload gets the status %d of an application branch", status)
	}
	f.accept(finish("t", a, SettledDone, HeuristicHazard, SettledDone))
	x, _ = roundTrip(t, f.m).Run("t", "r")
	if x.Branches[0].Name() != "" || x.Branches[1].Name() != "t:r:2" {
		t.Errorf("only a branch that needs an operator keeps its name: %+v", x.Branches)
	}
	if !x.Lists("a", "t:r:1") || x.Lists("b", "t:r:2") || x.Lists("a", "t:r:3") {
		t.Errorf("the finished record lists other branches: %+v", x.Branches)
	}
}

func TestReceiptsBesidePayloads(t *testing.T) {
	f := newFixture(t)
	a, next := f.attempt(), f.attempt()
	if x := f.accept(beginRun("t", "r", a, f.index, "c", "a=1", "a=2")).Txn; x.State != Preparing || x.Payload(1) != nil {
		t.Fatalf("%+v", x)
	}
	f.accept(restart("t", a, next))
	f.reject(commit("t", next, VoteNone, VotePrepared, VotePrepared), KindVotes)
	// Whatever a Decide says about an application branch, it stays prepared and must get the decision.
	f.accept(abort("t", next, VoteReadOnly, VoteReadOnly, VoteNone))
	x := f.accept(giveUp("t", next, "a")).Txn
	for _, b := range x.Branches[1:] {
		if b.Vote != VotePrepared || b.Settled != GivenUp || b.Name() == "" {
			t.Errorf("%+v", b)
		}
	}
	must(t, checkDerived(f.m))
}

func TestRunGuards(t *testing.T) {
	f := newFixture(t)
	for _, branches := range [][]string{{"a=1", "a=1"}, {"a=1", "a"}, {"a", "a=1"}} {
		f.reject(beginRun("t", "r", f.attempt(), f.index, branches...), KindMalformed)
	}
	for _, change := range []func(*fsmpb.Begin){
		func(c *fsmpb.Begin) { c.HasSince = false },
		func(c *fsmpb.Begin) { c.Run = "" },
		func(c *fsmpb.Begin) { c.Run = "other" },
		func(c *fsmpb.Begin) { c.Id = "other" },
	} {
		c := beginRun("t", "r", f.attempt(), f.index, "a=1")
		change(c.GetBegin())
		f.reject(c, KindMalformed)
	}
	f.accept(remove("b"))
	f.reject(beginRun("t", "r", f.attempt(), f.index, "b=1"), KindParticipantClosed)
}

func TestRefusalOfARun(t *testing.T) {
	f := newFixture(t)
	since := f.index
	f.accept(refuseRun("t", "r"))
	f.wantRefusal("t", "r", RefusedPresumed)
	f.reject(beginRun("t", "r", f.attempt(), since, "a=1"), KindRunRefused)
	f.reject(beginRun("t", "r", f.attempt(), since, "a"), KindRunRefused)
	f.accept(refuseRun("t", "r", since))
	f.accept(refuseRun("t", "r"))
	f.wantRefusal("t", "r", RefusedCertain)
	if changes, _, _ := f.m.Changes(Position{}, 10); len(changes) > 0 || len(allTxns(f.m)) > 0 || f.m.FinishedCount() > 0 {
		t.Errorf("a refusal appears as a transaction: %v", changes)
	}

	// The id is free. A run with a record cannot be refused, and the record comes first in the checks.
	f.accept(beginRun("t", "next", f.attempt(), since, "a=1", "b"))
	before := f.content()
	if f.accept(refuseRun("t", "next", since)); f.content() != before {
		t.Error("a PREPARING run was refused")
	}
	f.reject(beginRun("t", "r", f.attempt(), since, "a=1"), KindExists)
}

func TestForgottenRefusalExpiresItsRun(t *testing.T) {
	f := newFixture(t)
	since := f.index
	f.accept(refuseRun("t", "r", since))
	c, _ := f.m.NextForget(f.m.LastFinish(), 10, 10)
	f.accept(&fsmpb.Command{Kind: &fsmpb.Command_Forget{Forget: c}})
	f.wantRefusal("t", "r", NotRefused)
	f.reject(beginRun("t", "r", f.attempt(), since, "a=1"), KindExpired)
	f.accept(refuseRun("t", "r", since)) // the run may have committed and been forgotten
	f.wantRefusal("t", "r", RefusedPresumed)
	f.reject(beginRun("t", "r", f.attempt(), since, "a=1"), KindExpired)
}

func TestRefusalIsPresumedBesideAnOutcome(t *testing.T) {
	f := newFixture(t)
	since := f.index
	a := f.attempt()
	f.apply(beginRun("t", "r", a, since, "a=1"), finish("t", a, SettledDone), refuseRun("t", "other", since))
	f.wantRefusal("t", "other", RefusedCertain)
	f.apply(forget(0, 0, 10), refuseRun("t", "r", since))
	f.wantRefusal("t", "r", RefusedPresumed)
	if r := f.reject(beginRun("t", "r", f.attempt(), since, "a=1"), KindExists); r.Txn.State != Committed {
		t.Errorf("the outcome is %s", r.Txn.State)
	}
}

func TestRefusalsTakeOneShareOfTheRetention(t *testing.T) {
	f := newFixture(t)
	f.advance("t", Committed)
	for _, run := range []string{"r1", "r2", "r3"} {
		f.accept(refuseRun("u", run))
	}
	f.accept(forget(0, 0, 2))
	if f.m.TxnOrOutcome("t") == nil || f.m.OutcomeCount() != 2 {
		t.Errorf("refusals have displaced an outcome; %d are left", f.m.OutcomeCount())
	}
}

// Only an operator's decision can commit an id without a Begin.
func TestRefuseCommitsOnlyForAnOperator(t *testing.T) {
	c := refuse("t")
	c.GetRefuse().Commit = true
	if x := newFixture(t).accept(c).Txn; x.State != Aborted || x.Resolved() {
		t.Errorf("the record is %+v", x)
	}
}

// A payload that looks like the name of a branch does not make that branch a part of the commit (A4).
func TestRecordListsOnlyApplicationBranches(t *testing.T) {
	f := newFixture(t)
	x := f.accept(beginRun("t", "r", f.attempt(), f.index, "a=1", "b")).Txn
	if !x.Lists("a", "t:r:1") || x.Lists("b", "t:r:1") || x.Lists("a", "t:r:2") || x.Lists("b", "payload") {
		t.Errorf("the record is %+v", x)
	}
	if !f.m.RunUnfinished("t", "r") || f.m.RunUnfinished("t", "other") {
		t.Error("the record counts for another run")
	}
}
