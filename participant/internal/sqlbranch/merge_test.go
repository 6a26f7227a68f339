package sqlbranch

import (
	"errors"
	"fmt"
	"slices"
	"testing"

	"pgregory.net/rapid"

	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

var errStopped = errors.New("the process has stopped")

// database models the encoded rows and the prepared branch of one id.
type database struct {
	entry, overlay []byte
	branch         *resource.Ref
	prepared       []byte // the entry's row if branch is committed
	writes         int    // remaining before the process stops; negative means unlimited
}

// write makes one durable change, or stops before it.
func (d *database) write(change func()) error {
	if d.writes == 0 {
		return errStopped
	}
	d.writes--
	change()
	return nil
}

// listed returns the prepared branch, if there is one.
func (d *database) listed() []resource.Ref {
	if d.branch == nil {
		return nil
	}
	return []resource.Ref{*d.branch}
}

func (d *database) view(t *rapid.T) View {
	m, err := Decode("t", d.entry, d.overlay, d.listed()...)
	if err != nil {
		t.Fatal(err)
	}
	return m
}

// ready completes an interrupted rollback or fold and returns the state.
func (d *database) ready(t *rapid.T) (m View, err error) {
	for m = d.view(t); err == nil && (m.RollbackStarted || m.NeedsFold); m = d.view(t) {
		if m.RollbackStarted {
			err = d.write(func() { d.branch = nil })
		} else {
			err = d.write(func() { d.entry, d.overlay = EncodeEntry(m.Entry), nil })
		}
	}
	return m, err
}

func (d *database) prepare(t *rapid.T, ref resource.Ref, floor rpc.Attempt, result bool) (pb.Vote, pb.Reason_Code, error) {
	m, err := d.ready(t)
	if err != nil {
		return 0, 0, err
	}
	v, overlay := m.OnPrepare(ref, floor)
	if v.MustSave {
		err = d.write(func() { d.overlay = overlay.Encode() })
	}
	switch v.Step {
	case resource.Execute:
		if result {
			if err := d.write(func() { d.overlay = NewOverlay(ref, nil).Encode() }); err != nil {
				return 0, 0, err
			}
		}
		err = d.write(func() { d.branch, d.prepared = &ref, AfterCommit(m.Entry, ref) })
	case resource.Reject:
		return pb.Vote_VOTE_ABORTED, v.Code, err
	}
	return pb.Vote_VOTE_PREPARED, 0, err
}

func (d *database) settle(t *rapid.T, ref resource.Ref, commit bool) (pb.Settled, error) {
	m, err := d.ready(t)
	if err != nil {
		return 0, err
	}
	if commit {
		v := m.Entry.OnCommit(ref)
		if v.Step == resource.Apply {
			err = d.write(func() { d.entry, d.branch = d.prepared, nil })
			if err == nil && !d.view(t).ProvesCommit(m.Branch) {
				t.Fatalf("a commit of %s shows no proof", m.Branch.Attempt)
			}
		}
		return v.Settled, err
	}
	v := m.Entry.OnRollback(ref)
	switch v.Step {
	case resource.Apply:
		if err = d.write(func() { d.overlay = m.BranchOverlay().StartRollback().Encode() }); err == nil {
			err = d.write(func() { d.branch = nil })
		}
	case resource.Tombstone:
		err = d.write(func() { d.entry = EncodeEntry(v.Entry) })
	}
	return v.Settled, err
}

func (d *database) forget(t *rapid.T, floor rpc.Attempt, refs []resource.Ref) error {
	m, err := d.ready(t)
	if err != nil {
		return err
	}
	return d.write(func() {
		if m.Entry.Held != nil {
			d.overlay = m.BranchOverlay().Forget(floor, refs).Encode()
			return
		}
		d.entry = EncodeEntry(m.Entry.Forget(floor, refs))
	})
}

// oracle keeps the same id as a single resource.JournalEntry, as the embedded store does.
type oracle struct {
	e     resource.JournalEntry
	floor rpc.Attempt
}

func (w *oracle) prepare(ref resource.Ref) (pb.Vote, pb.Reason_Code) {
	v := w.e.OnPrepare(ref, w.floor)
	switch v.Step {
	case resource.Execute:
		w.e = v.Entry.Hold(participant.Work{Ref: ref}, nil)
	case resource.TakeOver:
		w.e = v.Entry
	case resource.Reject:
		if v.MustSave {
			w.e = v.Entry
		}
		return pb.Vote_VOTE_ABORTED, v.Code
	}
	return pb.Vote_VOTE_PREPARED, 0
}

func (w *oracle) settle(ref resource.Ref, commit bool) pb.Settled {
	v := w.e.OnRollback(ref)
	if commit {
		v = w.e.OnCommit(ref)
	}
	if v.Step == resource.Apply || v.Step == resource.Tombstone {
		w.e = v.Entry
	}
	return v.Settled
}

// probes returns the verdicts of e for every possible reference, to compare entries by behavior.
func probes(e resource.JournalEntry, floor rpc.Attempt) string {
	s := ""
	for n := range uint64(attempts) {
		for _, content := range []byte{1, 2} {
			ref := refOf(n+1, content)
			p := e.OnPrepare(ref, floor)
			c := e.OnCommit(ref)
			r := e.OnRollback(ref)
			s += fmt.Sprintf("%d/%d: %d %v, %d %v, %d %v\n", n+1, content, p.Step, p.Code, c.Step, c.Settled, r.Step, r.Settled)
		}
	}
	return s
}

const attempts = 7

func refOf(n uint64, content byte) resource.Ref {
	return resource.Ref{ID: "t", Attempt: rpc.Attempt{Generation: 1, Term: 1, Sequence: n}, Digest: rpc.Digest{content}}
}

// The merged state behaves like a single entry for any sequence of calls and any crash between writes.
func TestMergeMatchesSingleEntry(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		d := &database{}
		w := &oracle{}
		for range rapid.IntRange(1, 25).Draw(t, "steps") {
			ref := refOf(rapid.Uint64Range(1, attempts).Draw(t, "attempt"), rapid.SampledFrom([]byte{1, 1, 2}).Draw(t, "content"))
			stop := rapid.SampledFrom([]int{-1, -1, 0, 1, 2, 3}).Draw(t, "stops after")
			kind := rapid.SampledFrom([]string{"prepare", "prepare", "commit", "rollback", "forget"}).Draw(t, "kind")
			result := rapid.Bool().Draw(t, "result")
			floor := w.floor
			if kind == "forget" {
				floor = rpc.Attempt{Generation: 1, Term: 1, Sequence: max(w.floor.Sequence, ref.Attempt.Sequence)}
			}
			refs := w.e.Finished()
			before := probes(w.e, w.floor)
			call := func() (answer string, err error) {
				switch kind {
				case "prepare":
					vote, code, err := d.prepare(t, ref, w.floor, result)
					return fmt.Sprint(vote, code), err
				case "forget":
					return "", d.forget(t, floor, refs)
				}
				settled, err := d.settle(t, ref, kind == "commit")
				return settled.String(), err
			}
			d.writes = stop
			answer, err := call()
			d.writes = -1
			stopped := probes(d.view(t).Entry, w.floor)
			want := ""
			switch kind {
			case "prepare":
				vote, code := w.prepare(ref)
				want = fmt.Sprint(vote, code)
			case "forget":
				w.e = w.e.Forget(floor, refs)
				w.floor = floor
			default:
				want = w.settle(ref, kind == "commit").String()
			}
			if err != nil {
				// Forget also raises the floor, so only its final state is compared.
				if after := probes(w.e, w.floor); kind != "forget" && stopped != before && stopped != after {
					t.Fatalf("%s of %v was not atomic:\nbefore\n%safter\n%sfound\n%s", kind, ref.Attempt, before, after, stopped)
				}
				if answer, err = call(); err != nil {
					t.Fatal(err)
				}
			}
			if answer != want {
				t.Fatalf("%s of %v answered %s, want %s", kind, ref.Attempt, answer, want)
			}
			compare(t, d, w)
		}
	})
}

func compare(t *rapid.T, d *database, w *oracle) {
	m := d.view(t)
	if got, want := probes(m.Entry, w.floor), probes(w.e, w.floor); got != want {
		t.Fatalf("the merged entry answers\n%swant\n%s", got, want)
	}
	if m.NeedsFold != (m.Overlay != nil && d.branch == nil) {
		t.Fatalf("NeedsFold is %v", m.NeedsFold)
	}
	// Neither dropping a plain overlay nor folding twice changes the entry.
	if m.NeedsFold && string(d.overlay) == string(NewOverlay(m.Overlay.Branch, nil).Encode()) {
		if got, want := probes(m.Row, w.floor), probes(w.e, w.floor); got != want {
			t.Fatalf("without its plain overlay it answers\n%swant\n%s", got, want)
		}
	}
	if m.NeedsFold {
		if got, want := probes(Merge(m.Entry, m.Overlay).Entry, w.floor), probes(w.e, w.floor); got != want {
			t.Fatalf("folded twice it answers\n%swant\n%s", got, want)
		}
	}
}

func TestMergeAfterManualSettlement(t *testing.T) {
	a, b := refOf(1, 1), refOf(2, 1)
	taken := Overlay{Branch: a, Attempt: b.Attempt}
	committed := resource.JournalEntry{Max: a.Attempt, Committed: []resource.Ref{a}}

	byHand := Merge(committed, &taken).Entry
	if v := byHand.OnRollback(b); v.Settled != pb.Settled_HEURISTIC_COMMIT {
		t.Errorf("committed by hand, decided ABORT: %v", v.Settled)
	}
	if v := byHand.OnCommit(b); v.Step != resource.AlreadySettled {
		t.Errorf("committed by hand, decided COMMIT: %v", v.Step)
	}
	undone := taken.StartRollback()
	if v := Merge(committed, &undone).Entry.OnRollback(b); v.Settled != pb.Settled_HEURISTIC_COMMIT {
		t.Errorf("committed by hand while we rolled back: %v", v.Settled)
	}
	gone := Merge(resource.JournalEntry{}, &taken).Entry
	if v := gone.OnCommit(b); v.Settled != pb.Settled_HEURISTIC_HAZARD {
		t.Errorf("rolled back by hand, decided COMMIT: %v", v.Settled)
	}
	// The list was read before the row.
	if m := Merge(committed, nil, a); m.Entry.Held != nil || !slices.Contains(m.Entry.Committed, a) {
		t.Errorf("a branch that is listed and proven is %+v", m)
	}
}
