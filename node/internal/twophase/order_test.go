package twophase

import (
	"slices"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/fsm"
)

// reaching returns a Config whose participants have the Reach in the map.
func reaching(reach map[string]Reach, inOrder bool) *Config {
	cfg := config()
	cfg.Reach = func(p string) Reach { return reach[p] }
	cfg.InOrder = func(*fsm.Txn) bool { return inOrder }
	return cfg
}

func expectPrepares(t *testing.T, what string, effects []Effect, branches ...int) {
	t.Helper()
	expect(t, what, effects, slices.Repeat([]Op{Prepare}, len(branches))...)
	for i, e := range effects {
		if e.Branch != branches[i] {
			t.Fatalf("%s: effects %v, want the branches %v", what, effects, branches)
		}
	}
}

// No branch is prepared before every participant that was down has voted, even if those come and go.
func TestDownIsPreparedFirst(t *testing.T) {
	reach := map[string]Reach{"b": Down, "c": Down}
	d, effects := New(reaching(reach, false), preparing("a", "b", "c"), 1)
	expectPrepares(t, "two are down", effects, 1, 2)
	expectPrepares(t, "b fails", d.OnFailed(2, 1, Prepare, ErrDown))
	expectPrepares(t, "c fails", d.OnFailed(2, 2, Prepare, ErrDown))
	reach["b"] = Up
	expectPrepares(t, "b is back, and waits for c", d.OnReachable(3, 1))
	for i, want := range []bool{false, false, true} { // quotas and alerts must blame only c
		if b := d.Branch(i); b.Unanswered() != want {
			t.Errorf("branch %d has the error %v", i, b.Err)
		}
	}
	if next := d.Next(); next != time.Second+1 {
		t.Errorf("the timer is set to %v, not to the deadline", next)
	}
	reach["c"] = Up
	expectPrepares(t, "both are back", d.OnReachable(4, 2), 1, 2)
	reach["c"] = Down
	expectPrepares(t, "b fails while it is to wait", d.OnFailed(5, 1, Prepare, errLost))
	expectPrepares(t, "c is down again", d.OnFailed(5, 2, Prepare, ErrDown))
	reach["c"] = Up
	expectPrepares(t, "c is back again", d.OnReachable(time.Second/2, 2), 1, 2)
	expectPrepares(t, "b votes", d.OnVote(time.Second/2, 1, PrepareResult{Vote: yes}))
	expectPrepares(t, "c votes", d.OnVote(time.Second/2, 2, PrepareResult{Vote: yes}), 0)
	expect(t, "a votes", d.OnVote(time.Second/2, 0, PrepareResult{Vote: yes}), Decide)
	if !d.decision.Commit {
		t.Error("it does not commit")
	}

	d, _ = New(reaching(map[string]Reach{"b": Down}, false), preparing("a", "b"), 1)
	expect(t, "the deadline", d.OnTime(d.Next()), Decide)
	if got := d.decision; got.Commit || got.Reason.Participant != "b" {
		t.Errorf("the decision is %+v", got)
	}
}

// A participant delays the others only until it answers if it was never found down, or if all transactions must use one order.
func TestUsualOrderReturns(t *testing.T) {
	for before, want := range map[Reach][]int{NotProbed: {0, 1}, Down: {0}} {
		reach := map[string]Reach{"b": before}
		d, effects := New(reaching(reach, before == Down), preparing("a", "b"), 1)
		expectPrepares(t, "b does not answer", effects, 1)
		expectPrepares(t, "b fails", d.OnFailed(2, 1, Prepare, ErrDown))
		reach["b"] = Up
		expectPrepares(t, "b answers", d.OnReachable(3, 1), want...)
	}
}
