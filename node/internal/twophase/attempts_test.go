package twophase

import (
	"slices"
	"testing"

	"pgregory.net/rapid"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/seed"
)

func at(sequence uint64) fsm.Attempt { return fsm.Attempt{Generation: 1, Term: 5, Sequence: sequence} }

func TestReclaim(t *testing.T) {
	a := NewAttempts(at(0), 0, nil)
	first, second := a.Allocate(), a.Allocate()
	a.Reclaim(first) // not the newest, so it leaves a gap
	if v := a.View(first); v != pb.BranchOutcome_ABORT {
		t.Errorf("the view of %s after Reclaim is %s, want ABORT", first, v)
	}
	a.Reclaim(second)
	if next := a.Allocate(); next != second {
		t.Errorf("allocated %s, want the reclaimed %s", next, second)
	}
}

// TestAttempts checks Floor and FinishedBelow against a model of plain lists. Neither may decrease, and
// FinishedBelow may not exceed Floor.
func TestAttempts(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		live := []*fsm.Txn{
			{Attempt: fsm.Attempt{Generation: 1, Term: 3, Sequence: 7}, State: fsm.Committing},
			{Attempt: fsm.Attempt{Generation: 1, Term: 4, Sequence: 1}, State: fsm.Preparing},
			{Attempt: fsm.Attempt{Generation: 1, Term: 4, Sequence: 9}, State: fsm.Aborting},
		}
		live = live[:rapid.IntRange(0, 3).Draw(t, "resumed")]
		a := NewAttempts(at(0), 0, live)
		var open, unfinished []fsm.Attempt
		for _, r := range live {
			if unfinished = append(unfinished, r.Attempt); r.State == fsm.Preparing {
				open = append(open, r.Attempt)
			}
		}
		without := func(list []fsm.Attempt, x fsm.Attempt) []fsm.Attempt {
			return slices.DeleteFunc(slices.Clone(list), func(y fsm.Attempt) bool { return x == y })
		}
		begun := at(0)
		lowest := func(list []fsm.Attempt) fsm.Attempt {
			next := a.last
			proven := begun
			next.Sequence++
			proven.Sequence++
			if len(list) > 0 {
				next = list[0]
			}
			if proven.Less(next) {
				return proven
			}
			return next
		}
		floor := a.Floor()
		below := a.FinishedBelow()
		for range rapid.IntRange(0, 60).Draw(t, "steps") {
			switch decided := slices.DeleteFunc(slices.Clone(unfinished), func(x fsm.Attempt) bool { return slices.Contains(open, x) }); {
			case rapid.IntRange(0, 3).Draw(t, "step") < 2:
				allocated := a.Allocate()
				open = append(open, allocated)
				unfinished = append(unfinished, allocated)
			case len(decided) > 0 && rapid.Bool().Draw(t, "finishes"):
				done := rapid.SampledFrom(decided).Draw(t, "which")
				a.Finished(done)
				unfinished = without(unfinished, done)
			case len(open) > 0:
				done := rapid.SampledFrom(open).Draw(t, "which")
				open = without(open, done)
				switch end := rapid.SampledFrom([]string{"decided", "never", "never logged"}).Draw(t, "end"); {
				case end == "decided" || done.Term != 5:
					a.Decided(done)
					if begun.Less(done) {
						begun = done
					}
				case end == "never":
					a.Abandon(done)
					unfinished = without(unfinished, done)
				default:
					a.Reclaim(done)
					unfinished = without(unfinished, done)
				}
				if _, isOpen := a.open.find(done); isOpen {
					t.Fatalf("%s is still open", done)
				}
			}
			for _, o := range open {
				if v := a.View(o); v != pb.BranchOutcome_WAIT {
					t.Fatalf("%s is open, but the answer is %s", o, v)
				}
			}
			if got, want := a.Floor(), lowest(open); got != want || got.Less(floor) {
				t.Fatalf("floor %s, want %s; it was %s", got, want, floor)
			}
			if got, want := a.FinishedBelow(), lowest(unfinished); got != want || got.Less(below) || a.Floor().Less(got) {
				t.Fatalf("finished below %s, want %s; it was %s, the floor is %s", got, want, below, a.Floor())
			}
			floor = a.Floor()
			below = a.FinishedBelow()
		}
	})
}

// BenchmarkBacklog finishes 100,000 resumed attempts in random order.
func BenchmarkBacklog(b *testing.B) {
	live := make([]*fsm.Txn, 100_000)
	for i := range live {
		live[i] = &fsm.Txn{Attempt: fsm.Attempt{Generation: 1, Term: 1, Sequence: uint64(i + 1)}, State: fsm.Aborting}
	}
	order := seed.Rand.Perm(len(live))
	for b.Loop() {
		a := NewAttempts(fsm.Attempt{Generation: 1, Term: 2}, 0, live)
		for _, i := range order {
			a.Finished(live[i].Attempt)
		}
	}
}
