package fsm

import (
	"fmt"
	"slices"
	"testing"

	"pgregory.net/rapid"

	"github.com/concordat-tx/concordat/fsm/fsmpb"
)

// After a record is dropped, its id, content and outcome are still recognized until the outcome is dropped too.
func TestFinishedAreForgotten(t *testing.T) {
	f := newFixture(t)
	f.advance("committed", Committed)
	f.advance("aborted", Aborted)
	f.accept(refuse("refused"))
	a := f.advance("heuristic", Committing)
	f.accept(finish("heuristic", a, SettledDone, HeuristicRollback))
	f.accept(acknowledge("heuristic", a))
	records := map[string]*Txn{}
	for _, id := range []string{"committed", "aborted", "refused", "heuristic"} {
		records[id] = f.m.Txn(id)
	}
	finish := records["committed"].FinishIndex
	f.accept(forget(0, 0, 4))
	f.accept(&fsmpb.Command{Kind: &fsmpb.Command_Forget{Forget: &fsmpb.Forget{}}}) // drops nothing
	check := func() {
		t.Helper()
		for id, want := range records {
			o := f.m.TxnOrOutcome(id)
			if o == nil || !o.OutcomeOnly || o.State != want.State || o.Refused != want.Refused || o.FinishIndex != want.FinishIndex ||
				o.Heuristic() != want.Heuristic() || want.State == Aborted && o.Reason.Code != want.Reason.Code {
				t.Errorf("%s: %+v of %+v", id, o, want)
			}
			if !o.HasContent(want.Digest()) || o.HasContent(Digest{1}) != want.Refused {
				t.Errorf("the content of %s is not recognized", id)
			}
		}
		if f.m.TxnOrOutcome("another") != nil {
			t.Error("an unknown id is recognized")
		}
	}
	check()
	f.reject(begin("committed", f.attempt(), "a"), KindExists)
	f.reject(refuse("aborted"), KindDecided)
	f.reject(abort("committed", a, VoteAborted, VoteNone), KindDecided)
	f.accept(acknowledge("heuristic", a)) // it changes nothing
	if f.m.ForgottenFinish() != 0 || f.m.FinishedCount() != 0 || f.m.OutcomeCount() != 4 {
		t.Errorf("forgotten up to %d, %d records and %d outcomes", f.m.ForgottenFinish(), f.m.FinishedCount(), f.m.OutcomeCount())
	}
	if _, _, err := f.m.Changes(Position{Index: finish}, 10); err == nil {
		t.Error("Changes succeeded although records were dropped")
	}
	f.m = roundTrip(t, f.m)
	check()

	f.accept(forget(0, 0, 3))
	if f.m.TxnOrOutcome("committed") != nil || f.m.ForgottenFinish() != finish {
		t.Error("a dropped outcome is still known")
	}
	f.accept(begin("committed", f.attempt(), "a"))
	f.accept(forgetAll())
	if f.m.OutcomeCount() != 0 {
		t.Error("outcomes are left")
	}
}

func TestNextForget(t *testing.T) {
	f := newFixture(t)
	var index []uint64
	for _, id := range []string{"1", "2", "3", "4", "5"} {
		f.advance(id, Committed)
		index = append(index, f.m.Txn(id).FinishIndex)
	}
	for _, test := range []struct {
		upTo                 uint64
		records, outcomes    int
		recordsLeft, allLeft int
	}{
		{0, 5, 0, 5, 5},
		{0, 9, 9, 5, 5},
		{index[1], 9, 9, 3, 3},
		{0, 2, 9, 2, 5},
		{0, 2, 1, 2, 3},
		{0, 2, 0, 2, 2},
		{index[3], 3, 9, 1, 1},
		{index[4], 0, 0, 0, 0},
	} {
		t.Run(fmt.Sprint(test.upTo, test.records, test.outcomes), func(t *testing.T) {
			c, full := f.m.NextForget(test.upTo, test.records, test.outcomes)
			if (c == nil) != (test.recordsLeft == 5) || full {
				t.Errorf("%v, %v", c, full)
			}
			m := roundTrip(t, f.m)
			for range 2 { // it may be applied twice
				if _, err := m.Apply(f.index+1, 1, encode(t, 1, forget(test.upTo, uint64(test.records), uint64(test.outcomes)))); err != nil {
					t.Fatal(err)
				}
				if err := checkDerived(m); err != nil || m.FinishedCount() != test.recordsLeft || m.FinishedCount()+m.OutcomeCount() != test.allLeft {
					t.Errorf("%d records and %d outcomes are left, %v", m.FinishedCount(), m.OutcomeCount(), err)
				}
			}
		})
	}
	if c, full := f.m.NextForget(0, 9, 9); c != nil || full {
		t.Errorf("%v, %v", c, full)
	}
}

// TestManyFinished covers block boundaries and ids with the same hash prefix.
func TestManyFinished(t *testing.T) {
	const n = 150_000 // two of them share the first 4 bytes of their hashes
	m := New()
	id := func(i int) string { return fmt.Sprintf("t-%d", i) }
	for i := range n {
		m.addFinished(&Txn{ID: id(i), State: Committed, FinishIndex: uint64(i + 1)})
	}
	if len(m.byID.byHash) == 0 {
		t.Error("the test data has no hash prefix collision")
	}
	for dropped := 0; dropped <= n; dropped += n / 3 {
		must(t, checkFinished(m))
		for _, i := range []int{0, dropped - 1, dropped, dropped + 1, n - 1} {
			if x := m.TxnOrOutcome(id(i)); i >= 0 && (x != nil) != (i >= dropped && i < n) {
				t.Fatalf("%d dropped, %d is %v", dropped, i, x)
			}
		}
		enforce(m, uint64(dropped+n/3), n/6, n)
	}
}

// enforce applies Forget commands as a leader does.
func enforce(m *Machine, upTo uint64, records, outcomes int) {
	for more := true; more; {
		var c *fsmpb.Forget
		if c, more = m.NextForget(upTo, records, outcomes); c != nil {
			m.applyForget(c)
		}
	}
}

// A submitter alone may use all outcomes. It loses a young one only while no other submitter has more, even if another came first.
func TestSubmittersShareTheOutcomes(t *testing.T) {
	const records, outcomes = 10, 100
	f := newFixture(t)
	count := map[string]int{}
	add := func(submitter string, n int) {
		for range n {
			c := refuse(fmt.Sprint(submitter, count[submitter]))
			c.GetRefuse().Submitter = submitter
			f.accept(c)
			count[submitter]++
		}
		enforce(f.m, 0, records, outcomes)
		f.m = roundTrip(t, f.m)
		must(t, checkDerived(f.m))
	}
	expect := func(submitter string, newest int) {
		t.Helper()
		for i := range count[submitter] {
			if known := f.m.TxnOrOutcome(fmt.Sprint(submitter, i)) != nil; known != (i >= count[submitter]-newest) {
				t.Fatalf("id %d of %s, of which the newest %d should be known: known is %t", i, submitter, newest, known)
			}
		}
	}
	add("ann", 300)
	expect("ann", records+outcomes)
	add("bob", 40)
	expect("bob", 40)
	add("ann", 1000)
	expect("bob", 40)
	expect("ann", records+outcomes-40)
	if f.m.LargestSubmitter() != "ann" {
		t.Errorf("the largest submitter is %q", f.m.LargestSubmitter())
	}
	add("bob", 1000)
	expect("ann", outcomes/2)
	expect("bob", records+outcomes/2)
	if enforce(f.m, f.index, records, outcomes); len(f.m.finished.submitters) > 0 {
		t.Error("submitters without outcomes are kept")
	}
}

// TestQueue compares a queue, and clones of it, with slices.
func TestQueue(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		start := rapid.Uint64Range(0, 2*blockLen).Draw(t, "start")
		q := queue[int]{first: start, end: start}
		clone := q
		want := []int(nil)
		cloned := []int(nil)
		listed := func(q *queue[int]) (list []int) {
			for n := q.first; n < q.end; n++ {
				list = append(list, *q.at(n))
			}
			return list
		}
		t.Repeat(map[string]func(*rapid.T){
			"add": func(t *rapid.T) {
				for range rapid.IntRange(1, 2*blockLen).Draw(t, "count") {
					q.add(int(q.end))
					want = append(want, int(q.end-1))
				}
			},
			"drop": func(t *rapid.T) {
				n := rapid.IntRange(0, len(want)).Draw(t, "count")
				for range n {
					q.drop()
				}
				want = want[n:]
			},
			"clone": func(*rapid.T) { clone, cloned = q.clone(), slices.Clone(want) },
			"": func(t *rapid.T) {
				if !slices.Equal(listed(&q), want) || !slices.Equal(listed(&clone), cloned) || q.len() != len(want) {
					t.Fatalf("%d elements, want %d", q.len(), len(want))
				}
			},
		})
	})
}

// The index knows only four bytes of each id's hash. An id that shares them must not get the other's outcome.
func TestIDsWithTheSameHashPrefix(t *testing.T) {
	var known, other string
	seen := map[uint32]string{}
	for i := 0; known == ""; i++ {
		other = fmt.Sprint("t", i)
		prefix := hashID(other).prefix()
		known = seen[prefix]
		seen[prefix] = other
	}

	f := newFixture(t)
	f.advance(known, Committed)
	for _, form := range []string{"record", "outcome"} {
		if got := f.m.TxnOrOutcome(other); got != nil || f.m.TxnOrOutcome(known) == nil {
			t.Errorf("beside the %s of %s, %s is %+v", form, known, other, got)
		}
		f.accept(forget(0, 0, 1))
	}
	if got := f.m.Txn(known); got != nil {
		t.Errorf("an outcome passes for a record: %+v", got)
	}
}
