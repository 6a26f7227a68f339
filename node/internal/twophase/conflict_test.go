package twophase

import (
	"strings"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/fsm"
)

func conflict() PrepareResult {
	return PrepareResult{Vote: fsm.VoteAborted, Reason: &fsm.Reason{Code: ReasonConflict, Message: `key "ann" is locked by transaction x`}}
}

// restarted returns the record after the driver's Restart is applied.
func restarted(d *Driver) *fsm.Txn {
	t := *d.Record()
	first := t.Priority()
	t.First = &first
	t.Attempt.Sequence++
	return &t
}

func TestConflictRestarts(t *testing.T) {
	d, _ := New(config(), preparing("a", "b", "c"), 1)
	old := d.Record()
	expect(t, "a is prepared", d.OnVote(2, 0, PrepareResult{Vote: fsm.VotePrepared}))
	expect(t, "b conflicts", d.OnVote(3, 1, conflict()), Restart)
	effects := d.OnApplied(4, restarted(d))
	expect(t, "restarted", effects, Release, Release) // a is prepared, and c may be
	if effects[0].Branch != 0 || effects[1].Branch != 2 || effects[0].Record != old {
		t.Errorf("released %+v", effects)
	}
	if d.Next() != 4+conflictPauseMin {
		t.Errorf("wakes at %s", d.Next())
	}
	expect(t, "the lock is free", d.OnUnblocked(5), Prepare, Prepare, Prepare)
	for i := range 2 {
		expect(t, "prepared", d.OnVote(6, i, PrepareResult{Vote: fsm.VotePrepared}))
	}
	expect(t, "all are prepared", d.OnVote(6, 2, PrepareResult{Vote: fsm.VotePrepared}), Decide)
	if !d.decision.Commit {
		t.Error("aborted")
	}
}

// A transaction that times out after a conflict reports the conflict and the lock holder.
func TestConflictAtTheDeadline(t *testing.T) {
	check := func(d *Driver) {
		t.Helper()
		r := d.decision.Reason
		if r.Code != ReasonConflict || !strings.Contains(r.Message, "locked by transaction x") {
			t.Errorf("aborted for %+v", r)
		}
	}
	d, _ := New(config(), preparing("a"), 1)
	d.RetryConflicts(10 * time.Millisecond)
	expect(t, "too late", d.OnVote(11*time.Millisecond, 0, conflict()), Decide)
	check(d)

	d, _ = New(config(), preparing("a"), 1)
	d.RetryConflicts(10 * time.Millisecond)
	d.PauseAfterRestart(time.Second)
	expect(t, "in time", d.OnVote(2, 0, conflict()), Restart)
	expect(t, "restarted", d.OnApplied(3, restarted(d)))
	if d.Next() != 10*time.Millisecond {
		t.Errorf("wakes at %s", d.Next())
	}
	expect(t, "the deadline", d.OnTime(10*time.Millisecond), Decide)
	check(d)
}

// Waiting for a lock does not use up the prepare budget.
func TestBudgetAfterTheWait(t *testing.T) {
	d, _ := New(config(), preparing("a"), 1)
	budget := d.Record().Timeout()
	d.RetryConflicts(10 * budget)
	d.PauseAfterRestart(2 * budget)
	expect(t, "a conflict", d.OnVote(1, 0, conflict()), Restart)
	expect(t, "restarted", d.OnApplied(1, restarted(d)))
	expect(t, "the budget ends in the wait", d.OnTime(1+budget))
	expect(t, "the wait ends", d.OnTime(1+2*budget), Prepare)
}

// A Restart with an unknown result is proposed again. A concurrent abort also applies to the new attempt.
func TestAbortWhileRestarting(t *testing.T) {
	d, _ := New(config(), preparing("a"), 1)
	expect(t, "conflict", d.OnVote(2, 0, conflict()), Restart)
	expect(t, "not applied", d.OnNotApplied(3))
	expect(t, "again", d.OnTime(d.Next()), Restart)
	d.OnNotApplied(4)
	expect(t, "a client aborts", d.OnAbort(5, &fsm.Reason{Code: fsm.ReasonRequested}))
	expect(t, "abort", d.OnTime(d.Next()), Decide)
	expect(t, "it had been restarted", d.OnApplied(time.Second, restarted(d)), Decide)
	expect(t, "aborted", d.OnApplied(2*time.Second, decided(d)), Decided, Rollback)
}

// With InOrder, branches are prepared by participant name. A timeout blames only a participant that was called.
func TestPreparedInOrder(t *testing.T) {
	cfg := config()
	cfg.InOrder = func(*fsm.Txn) bool { return true }
	d, effects := New(cfg, preparing("b", "c", "a"), 1)
	for _, i := range []int{2, 0, 1} {
		expect(t, "the next", effects, Prepare)
		if effects[0].Branch != i {
			t.Fatalf("branch %d is prepared, want %d", effects[0].Branch, i)
		}
		effects = d.OnVote(2, i, PrepareResult{Vote: fsm.VotePrepared})
	}
	expect(t, "all are prepared", effects, Decide)

	d, _ = New(cfg, preparing("b", "a"), 1)
	expect(t, "the deadline", d.OnTime(d.Next()), Decide)
	if got := d.decision.Reason.Participant; got != "a" {
		t.Errorf("%s is blamed", got)
	}
}

// The result of the Begin can arrive after that of a Restart. It must not bring the old attempt back (P3).
func TestRecordOfAnEarlierAttemptIsIgnored(t *testing.T) {
	begun, restarted := preparing("a"), preparing("a")
	restarted.Attempt.Sequence++
	d, _ := New(config(), restarted, 1)
	expect(t, "the Begin", d.OnApplied(2, begun))
	if d.Record() != restarted {
		t.Errorf("the driver has returned to attempt %s", d.Record().Attempt)
	}
}

// Between a proposal and its result, a late vote or request must not change what a retry of that proposal says.
func TestProposalIsNotChangedWhileItIsPending(t *testing.T) {
	d, _ := New(config(), preparing("a"), 1)
	expect(t, "the vote", d.OnVote(2, 0, PrepareResult{Vote: yes}), Decide)
	d.OnAbort(3, &fsm.Reason{})
	if !DecideCommand(d).GetDecide().GetCommit() {
		t.Error("a request has replaced the decision")
	}

	d, _ = New(config(), preparing("a"), 1)
	expect(t, "the conflict", d.OnVote(2, 0, PrepareResult{Vote: no, Reason: &fsm.Reason{Code: ReasonConflict}}), Restart)
	d.OnVote(3, 0, PrepareResult{Vote: yes})
	d.OnNotApplied(4)
	expect(t, "the retry", d.OnTime(d.Next()), Restart)
}
