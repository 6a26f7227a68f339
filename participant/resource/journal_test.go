package resource_test

import (
	"fmt"
	"reflect"
	"testing"

	"pgregory.net/rapid"

	"github.com/concordat-tx/concordat/participant/internal/suite"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc/pb"
)

func ref(sequence uint64, content byte) resource.Ref {
	return resource.Ref{ID: "t", Attempt: attempt(sequence), Digest: resource.Digest{content}}
}

// journal follows the verdicts of a JournalEntry, as a resource manager does.
type journal struct {
	entry   resource.JournalEntry
	floor   resource.Attempt
	commits map[resource.Ref]int
}

func (j *journal) prepare(r resource.Ref) resource.PrepareVerdict {
	v := j.entry.OnPrepare(r, j.floor)
	if v.Step == resource.Execute {
		v.Entry = v.Entry.Hold(resource.Work{Ref: r}, nil)
	}
	if v.Step == resource.Execute || v.MustSave {
		j.entry = v.Entry
	}
	return v
}

func (j *journal) settle(r resource.Ref, commit bool) resource.SettleVerdict {
	v := j.entry.OnRollback(r)
	if commit {
		v = j.entry.OnCommit(r)
	}
	if v.Step == resource.Apply && commit {
		j.commits[r]++
	}
	if v.Step == resource.Apply || v.Step == resource.Tombstone {
		j.entry = v.Entry
	}
	return v
}

func (j *journal) forget(floor resource.Attempt) []resource.Ref {
	refs := j.entry.Finished()
	j.entry = j.entry.Forget(floor, refs)
	j.floor = resource.Newer(j.floor, floor)
	return refs
}

func drawRef(t *rapid.T) resource.Ref {
	return ref(rapid.Uint64Range(1, 6).Draw(t, "attempt"), rapid.SampledFrom([]byte{'x', 'x', 'y'}).Draw(t, "content"))
}

// Random requests get the same results as in the model, and repeating a request changes nothing.
func TestEntryFollowsModel(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		j := &journal{commits: make(map[resource.Ref]int)}
		m := &suite.Model{}
		for range rapid.IntRange(1, 40).Draw(t, "steps") {
			r := drawRef(t)
			before := clone(j.entry)
			old := j.entry
			switch kind := rapid.SampledFrom([]string{"prepare", "commit", "rollback", "forget"}).Draw(t, "kind"); kind {
			case "prepare":
				v := j.prepare(r)
				vote, code := m.Prepare(r)
				if got := v.Vote().Kind; got != vote || v.Code != code {
					t.Fatalf("Prepare %v: %v %v, want %v %v", r, got, v.Code, vote, code)
				}
				again := j.prepare(r)
				if again.Vote().Kind != vote || again.Step == resource.Execute || again.Step == resource.TakeOver || again.MustSave {
					t.Fatalf("Prepare %v again: step %d, store %v", r, again.Step, again.MustSave)
				}
			case "commit", "rollback":
				commit := kind == "commit"
				want := m.Rollback
				if commit {
					want = m.Commit
				}
				v := j.settle(r, commit)
				settled := want(r)
				if v.Settled != settled {
					t.Fatalf("%s %v: %v, want %v", kind, r, v.Settled, settled)
				}
				stored := clone(j.entry)
				if again := j.settle(r, commit); again.Settled != settled || !reflect.DeepEqual(clone(j.entry), stored) {
					t.Fatalf("%s %v again: %v, want %v and no change", kind, r, again.Settled, settled)
				}
			case "forget":
				floor := resource.Newer(j.floor, attempt(rapid.Uint64Range(1, 7).Draw(t, "floor")))
				m.Forget(floor, j.forget(floor))
			}
			if !reflect.DeepEqual(clone(old), before) {
				t.Fatalf("a method changed its entry: %+v, was %+v", old, before)
			}
			checkEntry(t, j, m)
		}
	})
}

// checkEntry checks the invariants of one participant.
func checkEntry(t *rapid.T, j *journal, m *suite.Model) {
	e := j.entry
	if (e.Held == nil) != (m.Held == nil) || e.Held != nil && (e.Held.Attempt != m.Held.Attempt || e.Held.Digest != m.Held.Digest) {
		t.Fatalf("held %+v, want %+v", e.Held, m.Held)
	}
	for r, n := range j.commits {
		if n > 1 {
			t.Fatalf("%v was committed %d times", r, n)
		}
	}
	seen := make(map[resource.Attempt]bool)
	for _, r := range e.Finished() {
		if seen[r.Attempt] {
			t.Fatalf("attempt %s is finished twice: %+v", r.Attempt, e)
		}
		seen[r.Attempt] = true
		if e.Max.Less(r.Attempt) {
			t.Fatalf("attempt %s is finished and newer than the newest, %s", r.Attempt, e.Max)
		}
		if e.Held != nil && e.Held.Attempt == r.Attempt {
			t.Fatalf("attempt %s is held and finished", r.Attempt)
		}
	}
	if e.Held == nil && len(e.Finished()) == 0 && !e.IsZero() {
		t.Fatalf("entry %+v can never be forgotten", e)
	}
}

// clone returns a deep copy of e, with empty slices instead of nil ones.
func clone(e resource.JournalEntry) resource.JournalEntry {
	c := resource.JournalEntry{Max: e.Max}
	if e.Held != nil {
		c.Held = new(*e.Held)
	}
	c.Committed = append([]resource.Ref{}, e.Committed...)
	c.Refused = append([]resource.Ref{}, e.Refused...)
	return c
}

func TestEntryRemembersAcrossForget(t *testing.T) {
	j := &journal{commits: make(map[resource.Ref]int)}
	one, two := ref(1, 'x'), ref(2, 'y')
	j.prepare(one)
	j.settle(one, true)
	j.settle(two, false)
	for _, step := range []struct {
		floor uint64
		left  int
	}{{1, 2}, {2, 1}, {3, 0}} {
		t.Run(fmt.Sprintf("floor %d", step.floor), func(t *testing.T) {
			j.forget(attempt(step.floor))
			if got := len(j.entry.Finished()); got != step.left {
				t.Fatalf("%d finished references are left, want %d", got, step.left)
			}
			for _, r := range []resource.Ref{one, two} {
				if v := j.entry.OnPrepare(r, j.floor); v.Step != resource.Reject || v.Code != pb.Reason_SUPERSEDED {
					t.Errorf("a late Prepare of %s: step %d, want a refusal", r.Attempt, v.Step)
				}
			}
		})
	}
	if !j.entry.IsZero() {
		t.Errorf("left: %+v", j.entry)
	}
}

// After the cluster is restored from a backup, work of an older generation is neither repeated nor taken over.
func TestEntryOfAnOlderGeneration(t *testing.T) {
	again := ref(1, 'x')
	again.Attempt.Generation = 2
	for name, settle := range map[string]bool{"committed": true, "prepared": false} {
		t.Run(name, func(t *testing.T) {
			j := &journal{commits: make(map[resource.Ref]int)}
			j.prepare(ref(7, 'x'))
			if settle {
				j.settle(ref(7, 'x'), true)
			}
			for range 2 {
				if v := j.prepare(again); v.Step != resource.Reject || v.Code != pb.Reason_MAY_HAVE_COMMITTED {
					t.Fatalf("step %d, %v", v.Step, v.Code)
				}
			}
			if held := j.entry.Held; held == nil != settle || held != nil && held.Attempt != ref(7, 'x').Attempt {
				t.Errorf("holds %+v", held)
			}
		})
	}
}

func attempt(sequence uint64) resource.Attempt {
	return resource.Attempt{Generation: 1, Term: 1, Sequence: sequence}
}

// Each part of an entry refuses something, so each keeps the entry alive until the floor does that instead.
func TestEntryKeepsWhatTheFloorDoesNotCover(t *testing.T) {
	for _, e := range []resource.JournalEntry{
		{Max: attempt(5)},
		{Committed: []resource.Ref{ref(5, 0)}},
		{Refused: []resource.Ref{ref(5, 0)}},
	} {
		e = e.Forget(attempt(5), e.Finished())
		if v := e.OnPrepare(ref(5, 0), attempt(5)); e.IsZero() || v.Step != resource.Reject {
			t.Errorf("%+v: %+v", e, v)
		}
	}
}
