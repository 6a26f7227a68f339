package kv

import (
	"errors"
	"testing"
	"testing/synctest"

	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/internal/store"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc/pb"
)

func TestDuplicateRequestsDoNotSync(t *testing.T) {
	s := newStore(t, Options{})
	w := work("t", 1, ops(add("k", 1)))
	runTx(t, s, w)
	before := s.Stats().Syncs
	commit(t, s, w)
	mustAbort(t, s, w, pb.Reason_SUPERSEDED)
	if got := s.Stats().Syncs; got != before {
		t.Errorf("%d syncs for repeated messages", got-before)
	}
}

// A commit of an older generation makes Prepare skip Work. If Forget drops that commit before the
// committer rechecks the journal, there is no work to save, and Prepare must be retried.
func TestForgetBetweenCheckAndWrite(t *testing.T) {
	s := newStore(t, Options{})
	w := work("t", 1, ops(add("k", 1)))
	runTx(t, s, w)
	old := w.Ref
	w.Attempt.Generation++
	execute, err := s.mustExecute(w)
	if err = errors.Join(err, s.Forget(t.Context(), w.Attempt, []resource.Ref{old})); err != nil || execute {
		t.Fatalf("execute %t, %v", execute, err)
	}
	if v, err := s.savePrepared(t.Context(), w, nil, nil); !participant.IsTransient(err) {
		t.Errorf("got %v, %v; want a transient error", v, err)
	}
}

// synctest also checks that Close leaves no goroutine.
func TestCloseEndsWaiting(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newStore(t, Options{})
		young := work("young", 5, ops(add("k", 1)))
		mustPrepare(t, s, young)
		prepared := async(func() error { return errorOf(s.Prepare(t.Context(), work("old", 1, ops(add("k", 1))))) })
		read := async(func() error { return errorOf(s.Read(t.Context(), &pb.ReadRequest{Keys: []string{"k"}})) })
		must(t, s.Close())
		for call, err := range map[string]error{
			"a Prepare that waited": <-prepared,
			"a Read that waited":    <-read,
			"a late Prepare":        errorOf(s.Prepare(t.Context(), work("late", 9, ops(add("j", 1))))),
			"a late Commit":         errorOf(s.Commit(t.Context(), young.Ref)),
		} {
			if !errors.Is(err, store.ErrClosed) {
				t.Errorf("%s: %v", call, err)
			}
		}
	})
}

func TestTombstoneRejectsLatePrepare(t *testing.T) {
	s := newStore(t, Options{})
	w := work("t", 3, ops(add("k", 1)))
	rollback(t, s, w)
	mustAbort(t, s, w, pb.Reason_SUPERSEDED)
	runTx(t, s, work("t", 4, ops(add("k", 1))))
	if got, err := s.Commit(t.Context(), w.Ref); err != nil || got.Settled != pb.Settled_HEURISTIC_ROLLBACK {
		t.Errorf("commit of a rolled-back attempt: %v %v", got, err)
	}
}

func TestCommitOfAnotherAttemptAppliesNothing(t *testing.T) {
	s := newStore(t, Options{})
	held := work("t", 2, ops(put("k", "1")))
	mustPrepare(t, s, held)
	if got, err := s.Commit(t.Context(), work("t", 1, ops(put("k", "1"))).Ref); err != nil || got.Settled != pb.Settled_SETTLED_UNSPECIFIED {
		t.Errorf("got %v, %v", got, err)
	}

	rollback(t, s, held)
	if got := value(t, s, "k"); got != "" {
		t.Errorf("the key has the value %s", got)
	}
}
