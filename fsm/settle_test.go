package fsm

import (
	"bytes"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/fsm/fsmpb"
)

// I4, P8: Finish needs a settlement for every unsettled branch.
func TestFinishGuards(t *testing.T) {
	tests := map[string]struct {
		state   State
		command func(a Attempt) *fsmpb.Command
		want    RejectionKind
	}{
		"other attempt":          {Committing, func(Attempt) *fsmpb.Command { return finish("x", Attempt{1, 1, 99}, 1, 1) }, KindOtherAttempt},
		"no settlements":         {Committing, func(a Attempt) *fsmpb.Command { return finish("x", a) }, KindUnacknowledged},
		"one missing":            {Aborting, func(a Attempt) *fsmpb.Command { return finish("x", a, SettledDone) }, KindUnacknowledged},
		"one too many":           {Aborting, func(a Attempt) *fsmpb.Command { return finish("x", a, 1, 1, 1) }, KindUnacknowledged},
		"one not settled":        {Committing, func(a Attempt) *fsmpb.Command { return finish("x", a, SettledDone, Unsettled) }, KindUnacknowledged},
		"one unknown":            {Committing, func(a Attempt) *fsmpb.Command { return finish("x", a, SettledDone, GivenUp+1) }, KindUnacknowledged},
		"one that is 1 mod 256":  {Committing, finish256, KindUnacknowledged},
		"give up no branch":      {Committing, func(a Attempt) *fsmpb.Command { return giveUp("x", a) }, KindMalformed},
		"give up a non-branch":   {Committing, func(a Attempt) *fsmpb.Command { return giveUp("x", a, "c") }, KindParticipantUnknown},
		"give up one and a typo": {Aborting, func(a Attempt) *fsmpb.Command { return giveUp("x", a, "a", "bb") }, KindParticipantUnknown},
	}
	for name, test := range tests {
		t.Run(name, func(t *testing.T) {
			f := newFixture(t)
			r := f.reject(test.command(f.advance("x", test.state)), test.want)
			if r.Rejection.State != test.state {
				t.Errorf("the rejection names %s, want %s", r.Rejection.State, test.state)
			}
		})
	}
}

func finish256(a Attempt) *fsmpb.Command {
	c := finish("x", a, SettledDone, SettledDone)
	c.GetFinish().Settled[1] = 256 + uint32(SettledDone)
	return c
}

// P9: a READ_ONLY branch skips phase 2 and needs no acknowledgement.
func TestReadOnly(t *testing.T) {
	f := newFixture(t)
	a := f.begin("x", "a", "b")
	r := f.accept(commit("x", a, VoteReadOnly, VotePrepared))
	if r.Txn.State != Committing || r.Txn.Owes(0) || !r.Txn.Owes(1) {
		t.Fatalf("%+v", r.Txn)
	}
	if f.m.UnsettledBranches("a") != 0 || f.m.UnsettledBranches("b") != 1 {
		t.Errorf("unfinished: %d at a, %d at b", f.m.UnsettledBranches("a"), f.m.UnsettledBranches("b"))
	}
	// Finish does not change a branch that is already settled.
	r = f.accept(finish("x", a, HeuristicHazard, SettledDone))
	if r.Txn.Branches[0].Settled != SettledDone || r.Txn.NeedsOperator() {
		t.Errorf("%+v", r.Txn.Branches)
	}

	t.Run("every branch: finished with the decision", func(t *testing.T) {
		for _, yes := range []bool{true, false} {
			f := newFixture(t)
			r := f.accept(decide("x", f.begin("x", "a", "b"), yes, VoteReadOnly, VoteReadOnly))
			if !r.Txn.State.Finished() || r.Txn.FinishIndex != f.index || r.Txn.State.Commit() != yes {
				t.Errorf("%+v", r.Txn)
			}
			must(t, checkDerived(f.m))
		}
	})
	t.Run("a late Prepare is rolled back", func(t *testing.T) {
		if s, _ := f.m.BranchStatus("x", a, "a", r.Txn.Branches[0].Digest); s != DecidedAbort {
			t.Errorf("status %d", s)
		}
	})
}

// P7: the status that the local state provides for an inquiry.
func TestBranchStatus(t *testing.T) {
	f := newFixture(t)
	never := f.attempt()
	gone := f.advance("g", Committed)
	f.accept(forgetAll())
	preparing := f.advance("p", Preparing)
	committing := f.advance("c", Committing)
	aborted := f.advance("r", Aborted)
	f.accept(refuse("refused"))
	digest := f.m.Txn("p").Branches[0].Digest
	tests := map[string]struct {
		id          string
		attempt     Attempt
		participant string
		digest      Digest
		want        BranchStatus
		finished    bool
	}{
		"never begun":          {"n", never, "a", digest, NeverBegun, false},
		"undecided":            {"p", preparing, "a", digest, Undecided, false},
		"committing":           {"c", committing, "a", digest, DecidedCommit, false},
		"aborted":              {"r", aborted, "a", digest, DecidedAbort, true},
		"forgotten":            {"g", gone, "a", digest, Forgotten, true},
		"other attempt, begun": {"c", preparing, "a", digest, Forgotten, true},
		"other attempt, new":   {"c", never, "a", digest, NeverBegun, false},
		"other digest":         {"c", committing, "a", DigestOf(nil), Mismatched, false},
		"other participant":    {"c", committing, "c", digest, Mismatched, false},
		"no attempt":           {"c", Attempt{}, "a", digest, NeverBegun, false},
		"refused, no attempt":  {"refused", Attempt{}, "a", digest, NeverBegun, false},
		"refused, never begun": {"refused", never, "a", digest, NeverBegun, false},
		"other generation":     {"c", Attempt{2, committing.Term, committing.Sequence}, "a", digest, NeverBegun, false},
		"other term":           {"c", Attempt{1, 2, committing.Sequence}, "a", digest, NeverBegun, false},
	}
	for name, test := range tests {
		t.Run(name, func(t *testing.T) {
			s, finished := f.m.BranchStatus(test.id, test.attempt, test.participant, test.digest)
			if s != test.want || finished != test.finished {
				t.Errorf("status %d, finished %v; want %d, %v", s, finished, test.want, test.finished)
			}
		})
	}
}

// P8: heuristic and given-up branches finish, and are kept until an operator has acknowledged them.
func TestOperator(t *testing.T) {
	tests := map[string]func(f *fixture) Attempt{
		"heuristic": func(f *fixture) Attempt {
			a := f.advance("x", Committing)
			f.accept(finish("x", a, SettledDone, HeuristicRollback))
			return a
		},
		"hazard": func(f *fixture) Attempt {
			a := f.advance("x", Committing)
			f.accept(finish("x", a, HeuristicHazard, SettledDone))
			return a
		},
		"given up": func(f *fixture) Attempt {
			a := f.advance("x", Aborting)
			r := f.accept(giveUp("x", a, "b"))
			if !r.Txn.Owes(0) || r.Txn.Owes(1) || r.Txn.State != Aborting || f.m.UnsettledBranches("b") != 0 {
				f.t.Fatalf("%+v", r.Txn)
			}
			f.accept(giveUp("x", a, "b")) // idempotent
			f.accept(finish("x", a, SettledDone, SettledDone))
			if got := f.m.Txn("x").Branches[1].Settled; got != GivenUp {
				f.t.Fatalf("Finish changed the settlement to %d", got)
			}
			return a
		},
	}
	for name, prepare := range tests {
		t.Run(name, func(t *testing.T) {
			f := newFixture(t)
			a := prepare(f)
			x := f.m.Txn("x")
			if !x.State.Finished() || !x.NeedsOperator() || len(f.m.NeedsOperator()) != 1 {
				t.Fatalf("%+v", x)
			}
			f.accept(forgetAll())
			if f.m.Txn("x") == nil {
				t.Fatal("the transaction was forgotten before it was acknowledged")
			}
			f.reject(acknowledge("x", Attempt{1, 1, 99}), KindOtherAttempt)
			f.accept(acknowledge("x", a))
			f.accept(acknowledge("x", a))
			if got := f.m.Txn("x"); !got.Acknowledged || len(f.m.NeedsOperator()) != 0 {
				t.Errorf("%+v", got)
			}
			f.accept(forgetAll())
			if err := checkDerived(f.m); err != nil || f.m.Txn("x") != nil {
				t.Error(err)
			}
		})
	}
}

// Decide keeps small results and drops payloads; the digest stays.
func TestResultsAreKept(t *testing.T) {
	f := newFixture(t)
	a := f.begin("x", "a", "b", "c")
	digest := f.m.Txn("x").Branches[0].Digest
	if !bytes.Equal(f.m.Txn("x").Payload(0), []byte("work of a")) {
		t.Fatal("no payload while preparing")
	}
	c := commit("x", a, VotePrepared, VotePrepared, VoteReadOnly)
	c.GetDecide().Votes[0].Result = []byte("seat 12A")
	c.GetDecide().Votes[1].Truncated = true
	f.accept(c)
	check := func(m *Machine, when string) {
		x := m.Txn("x")
		if string(x.Result(0)) != "seat 12A" || x.Branches[0].Truncated {
			t.Errorf("%s: result %q", when, x.Result(0))
		}
		if x.Result(1) != nil || !x.Branches[1].Truncated {
			t.Errorf("%s: %+v", when, x.Branches[1])
		}
		if x.Payload(0) != nil || x.Branches[0].Digest != digest {
			t.Errorf("%s: payload %q", when, x.Payload(0))
		}
		if x.Branches[2].Content != nil {
			t.Errorf("%s: a branch without result or reason has a Detail", when)
		}
	}
	check(f.m, "decided")
	f.accept(giveUp("x", a, "a"))
	f.accept(finish("x", a, SettledDone, SettledDone, SettledDone))
	check(f.m, "finished")
	check(roundTrip(t, f.m), "restored")
}

// Results above the limit are dropped and marked as truncated. The Decide still succeeds.
func TestResultsBeyondTheLimit(t *testing.T) {
	f := newFixture(t)
	a := f.begin("x", "a", "b")
	c := commit("x", a, VotePrepared, VotePrepared)
	c.GetDecide().Votes[0].Result = make([]byte, MaxLoggedResultBytes)
	c.GetDecide().Votes[1].Result = []byte("one more")
	x := f.accept(c).Txn
	if len(x.Result(0)) != MaxLoggedResultBytes || x.Branches[0].Truncated {
		t.Errorf("the first has %d bytes", len(x.Result(0)))
	}
	if len(x.Result(1)) != 0 || !x.Branches[1].Truncated {
		t.Errorf("the second has %d bytes, truncated %v", len(x.Result(1)), x.Branches[1].Truncated)
	}
}

func TestTruncate(t *testing.T) {
	const text = "a€ä😀" // characters of 1, 3, 2 and 4 bytes
	for limit, want := range []string{"", "a", "a", "a", "a€", "a€", "a€ä", "a€ä", "a€ä", "a€ä", text, text} {
		if got := Truncate(text, limit); got != want {
			t.Errorf("Truncate(%q, %d) = %q, want %q", text, limit, got, want)
		}
	}
	if got := Truncate("a\xffb", 10); got != "ab" {
		t.Errorf("invalid UTF-8 remains: %q", got)
	}
}

func TestReasonsAreTruncated(t *testing.T) {
	f := newFixture(t)
	a := f.begin("x", "a", "b")
	c := abort("x", a, VoteNone, VoteAborted)
	c.GetDecide().Reason.Participant = strings.Repeat("p", 1<<20)
	c.GetDecide().Votes[1].Reason = &fsmpb.Reason{Code: 3, Participant: strings.Repeat("p", 1<<20), Message: strings.Repeat("m", 1<<20)}
	x := f.accept(c).Txn
	if n := len(x.Reason.Participant) + len(x.Branches[1].Reason.Participant) + len(x.Branches[1].Reason.Message); n > 4*MaxReasonBytes {
		t.Errorf("reasons of %d bytes are kept", n)
	}
	if x.Reason.Message != "no seat left" || x.Reason.Code != 1 || x.Branches[0].Reason != nil {
		t.Errorf("%+v", x.Reason)
	}
}
