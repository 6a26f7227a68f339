package kv

import (
	"context"
	"errors"
	"testing"

	"go.uber.org/goleak"

	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/store"
	"github.com/concordat-tx/concordat/rpc/pb"
)

func TestDuplicateRequestsDoNotSync(t *testing.T) {
	s := testStore(t, newPath(t))
	w := work("t", 1, ops(add("k", 1)))
	runTx(t, s, w)
	before := s.Stats().Syncs
	commit(t, s, w)
	mustAbort(t, s, w, pb.Reason_SUPERSEDED)
	if got := s.Stats().Syncs; got != before {
		t.Errorf("%d syncs for repeated messages", got-before)
	}
}

// A commit of an older generation makes Prepare skip the Handler. If Forget drops that commit before the
// committer rechecks the journal, there is no work to save, and Prepare must be retried.
func TestForgetBetweenCheckAndWrite(t *testing.T) {
	s := testStore(t, newPath(t))
	w := work("t", 1, ops(add("k", 1)))
	runTx(t, s, w)
	old := w.Ref
	w.Attempt.Generation++
	execute, err := s.mustExecute(w)
	if err = errors.Join(err, s.Forget(t.Context(), w.Attempt, []participant.Ref{old})); err != nil || execute {
		t.Fatalf("execute %t, %v", execute, err)
	}
	if v, err := s.savePrepared(t.Context(), w, nil); !participant.IsTransient(err) {
		t.Errorf("got %v, %v; want a transient error", v, err)
	}
}

func TestCloseEndsWaiting(t *testing.T) {
	defer goleak.VerifyNone(t, goleak.IgnoreCurrent())
	s, err := Open(newPath(t), Options{})
	if err != nil {
		t.Fatal(err)
	}
	mustPrepare(t, s, work("young", 5, ops(add("k", 1))))
	out := make(chan error, 2)
	go func() { _, err := s.Prepare(context.Background(), work("old", 1, ops(add("k", 1)))); out <- err }()
	go func() { _, err := s.Read(context.Background(), &pb.ReadRequest{Keys: []string{"k"}}); out <- err }()
	eventually(t, "both wait", func() bool { return s.locks.queued("k") == 1 && s.locks.readsWaiting("k") == 1 })
	if err := s.Close(); err != nil {
		t.Fatal(err)
	}
	for range 2 {
		if err := <-out; err == nil {
			t.Error("a call that waited succeeded after Close")
		}
	}
	if _, err := s.Prepare(t.Context(), work("late", 9, ops(add("j", 1)))); !errors.Is(err, store.ErrClosed) {
		t.Errorf("prepare after Close: %v", err)
	}
	if _, err := s.Commit(t.Context(), work("young", 5, ops(add("k", 1))).Ref); !errors.Is(err, store.ErrClosed) {
		t.Errorf("commit after Close: %v", err)
	}
}

func TestTombstoneRejectsLatePrepare(t *testing.T) {
	s := testStore(t, newPath(t))
	w := work("t", 3, ops(add("k", 1)))
	rollback(t, s, w)
	mustAbort(t, s, w, pb.Reason_SUPERSEDED)
	newer := work("t", 4, ops(add("k", 1)))
	runTx(t, s, newer)
	if got, err := s.Commit(testContext(t), participant.Ref{ID: "t", Attempt: attempt(3), Digest: w.Digest}); err != nil || got.Settled != pb.Settled_HEURISTIC_ROLLBACK {
		t.Errorf("commit of a rolled-back attempt: %v %v", got, err)
	}
}
