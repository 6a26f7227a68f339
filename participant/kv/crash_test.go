package kv

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/internal/store"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc/pb"
)

func TestCrashAfterPrepareKeepsLocksAndResult(t *testing.T) {
	s := newStore(t, Options{})
	runTx(t, s, work("seed", 1, ops(put("a", `7`))))
	w := work("held", 2, ops(get("a"), add("b", 1), `{"op":"delete","key":"a"}`))
	result := mustPrepare(t, s, w).Result
	reader := work("reader", 3, ops(get("c")))
	mustPrepare(t, s, reader)

	r := newStore(t, Options{fs: afterCrash(s)})
	if n := r.Locks(); n != 3 {
		t.Errorf("%d locks after the crash, want 3", n)
	}
	held, err := r.Held(t.Context())
	if err != nil || len(held) != 2 || held[0].Ref != w.Ref || held[1].Ref != reader.Ref || held[0].Priority != w.Priority {
		t.Errorf("held %+v, %v", held, err)
	}
	mustAbort(t, r, work("young", 4, ops(get("b"))), pb.Reason_CONFLICT)
	mustAbort(t, r, work("young", 5, ops(add("c", 1))), pb.Reason_CONFLICT)
	mustPrepare(t, r, work("young", 6, ops(get("c")))) // shared locks stay shared
	if again := mustPrepare(t, r, w).Result; string(again) != string(result) {
		t.Errorf("result %s, first it was %s", again, result)
	}
	if got := value(t, r, "a"); got != "7" {
		t.Errorf("a is %s before the commit", got)
	}
	commit(t, r, w)
	if a, b := value(t, r, "a"), value(t, r, "b"); a != "" || b != "1" {
		t.Errorf("a is %q, b is %q after the commit", a, b)
	}
}

func TestTakeOverKeepsLocksAndOlderPriority(t *testing.T) {
	s := newStore(t, Options{})
	first := work("t", 5, ops(get("k"), add("k", 1)))
	result := mustPrepare(t, s, first).Result
	second := first
	second.Attempt = attempt(9)
	second.Priority = attempt(9)
	if got := mustPrepare(t, s, second).Result; string(got) != string(result) {
		t.Errorf("result %s, want %s", got, result)
	}
	if got, err := s.Commit(t.Context(), first.Ref); err != nil || got.Settled != pb.Settled_SETTLED_UNSPECIFIED {
		t.Errorf("commit of the older attempt: %v, %v", got, err)
	}
	for name, store := range map[string]*kvStore{"now": s, "after a crash": newStore(t, Options{fs: afterCrash(s)})} {
		held, err := store.Held(t.Context())
		if err != nil || len(held) != 1 || held[0].Ref != second.Ref || held[0].Priority != attempt(5) {
			t.Errorf("%s: held %+v, %v", name, held, err)
		}
		// Older than attempt 9, younger than the priority that was kept.
		mustAbort(t, store, work("middle", 7, ops(add("k", 1))), pb.Reason_CONFLICT)
		commit(t, store, second)
		if n := store.Locks(); n != 0 {
			t.Errorf("%s: %d locks are left", name, n)
		}
	}
}

// After a failed sync, that call and all later calls fail (P15).
func TestWriteErrorIsFinal(t *testing.T) {
	var fatal error
	var fail atomic.Bool
	s := newStore(t, Options{
		Fatal: func(err error) { fatal = errors.Join(fatal, err) },
		sync: func(sync func() error) error {
			if fail.Load() {
				return errors.New("the disk is broken")
			}
			return sync()
		},
	})
	w := work("t", 1, ops(add("k", 1)))
	mustPrepare(t, s, w)
	fail.Store(true)
	if _, err := s.Commit(t.Context(), w.Ref); !errors.Is(err, store.ErrWrite) || !strings.HasPrefix(err.Error(), testPath+": ") {
		t.Errorf("commit: %v", err)
	}
	if !errors.Is(fatal, store.ErrWrite) {
		t.Errorf("fatal: %v", fatal)
	}
	first := fatal
	for name, err := range map[string]error{
		"prepare":  errorOf(s.Prepare(t.Context(), work("u", 2, ops(add("j", 1))))),
		"rollback": errorOf(s.Rollback(t.Context(), w.Ref)),
		"held":     errorOf(s.Held(t.Context())),
		"finished": errorOf(s.Finished(t.Context(), 1)),
		"identity": errorOf(s.Identity(t.Context())),
		"bind":     s.Bind(t.Context(), resource.Binding{}),
		"read":     errorOf(s.Read(t.Context(), &pb.ReadRequest{Keys: []string{"j"}})),
		"scan":     errorOf(s.Scan(t.Context(), &pb.ScanRequest{})),
	} {
		if err == nil {
			t.Errorf("%s succeeds after a failed write", name)
		}
	}
	if fatal != first {
		t.Errorf("fatal was called again: %v", fatal)
	}
}

// Votes, acknowledgements and the release of locks all wait for the sync.
func TestNoAnswerBeforeTheSync(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		gate := make(chan struct{})
		defer close(gate)
		s := newStore(t, Options{sync: func(sync func() error) error { <-gate; return sync() }})
		w := work("t", 1, ops(add("k", 1)))
		voted := async(func() resource.Vote { return mustPrepare(t, s, w) })
		if len(voted) != 0 {
			t.Fatal("voted before the sync")
		}
		gate <- struct{}{}
		<-voted
		acked := async(func() int { commit(t, s, w); return s.Locks() })
		if len(acked) != 0 || s.Locks() != 1 {
			t.Fatalf("before the sync: %d acknowledgements, %d locks", len(acked), s.Locks())
		}
		gate <- struct{}{}
		if locks := <-acked; locks != 0 {
			t.Fatalf("%d locks after the acknowledgement", locks)
		}
	})
}

// If the budget expires before the write is queued, the branch aborts and leaves nothing behind.
func TestBudgetEndsBeforeTheWrite(t *testing.T) {
	s := newStore(t, Options{})
	ctx, cancel := context.WithCancel(context.Background())
	s.options.Work = func(ctx context.Context, tx *Tx, w participant.Work) ([]byte, error) {
		result, err := Operations(ctx, tx, w)
		cancel()
		return result, err
	}
	v, err := s.Prepare(ctx, work("t", 1, ops(add("k", 1))))
	if err != nil || v.Kind != pb.Vote_VOTE_ABORTED || v.Code != pb.Reason_TIMEOUT {
		t.Fatalf("%v %v", v, err)
	}
	if s.Locks() != 0 || s.Stats().Held != 0 {
		t.Errorf("left: %+v", s.Stats())
	}
}

func TestFinishedWrapsAround(t *testing.T) {
	s := newStore(t, Options{})
	want := map[resource.Ref]bool{}
	for i := range 10 {
		w := work(fmt.Sprintf("t%d", i), uint64(i+1), ops(add("k", 1)))
		if i%2 == 0 {
			runTx(t, s, w)
		} else {
			rollback(t, s, w) // a tombstone
		}
		want[w.Ref] = true
	}
	mustPrepare(t, s, work("held", 100, ops(add("k", 1))))
	seen := map[resource.Ref]int{}
	for range 10 {
		refs, err := s.Finished(t.Context(), 3)
		if err != nil || len(refs) != 3 {
			t.Fatalf("%d references, %v", len(refs), err)
		}
		for _, r := range refs {
			seen[r]++
		}
	}
	for r := range want {
		if seen[r] != 3 {
			t.Errorf("%s was listed %d times in three rounds", r.ID, seen[r])
		}
	}
	all, err := s.Finished(t.Context(), 1000)
	if err != nil || len(all) != 10 {
		t.Fatalf("%d references, %v", len(all), err)
	}
	must(t, s.Forget(t.Context(), attempt(11), all))
	if left, _ := s.Finished(t.Context(), 1000); len(left) != 0 {
		t.Errorf("left: %v", left)
	}
	if id, _ := s.Identity(t.Context()); id.Binding.Floor != attempt(11) {
		t.Errorf("floor %v", id.Binding.Floor)
	}
	mustAbort(t, s, work("t1", 2, ops(add("k", 1))), pb.Reason_SUPERSEDED)
	n := 0
	must(t, s.View(func(tx *store.Tx) error {
		return tx.EachRecord(func(string, store.Record) error { n++; return nil })
	}))
	if n != 1 {
		t.Errorf("%d journal records are left, want that of the held branch", n)
	}
}
