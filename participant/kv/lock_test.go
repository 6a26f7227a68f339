package kv

import (
	"bytes"
	"context"
	"errors"
	"runtime"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/concordat-tx/concordat/participant/internal/store"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

// lockFixture is a lockTable without a store. It only counts snapshots.
type lockFixture struct {
	*testing.T
	table     *lockTable
	snapshots int
}

func newLockFixture(t *testing.T) *lockFixture {
	b := &lockFixture{T: t}
	b.table = newLockTable()
	b.table.openSnapshot = func() store.Snapshot { b.snapshots++; return store.Failed(nil) }
	return b
}

func (b *lockFixture) owner(txn string, age uint64) *lockOwner {
	return newLockOwner(resource.Ref{ID: txn, Attempt: attempt(age)}, attempt(age))
}

// request returns the channel that receives the outcome of a request.
func (b *lockFixture) request(o *lockOwner, key string, m lockMode) <-chan error {
	return b.table.request(o, key, m).outcome
}

func (b *lockFixture) wantGranted(c <-chan error) {
	b.Helper()
	must(b, <-c)
}

func (b *lockFixture) wantConflict(c <-chan error, holder string) {
	b.Helper()
	var conflict *conflictError
	if err := <-c; !errors.As(err, &conflict) || conflict.holder != holder {
		b.Fatalf("got %v, want a conflict with %s", err, holder)
	}
}

func (b *lockFixture) wantWaiting(c <-chan error) {
	b.Helper()
	if len(c) > 0 {
		b.Fatalf("does not wait: %v", <-c)
	}
}

func (b *lockFixture) wantEmpty() {
	b.Helper()
	if len(b.table.keys) != 0 || b.table.size() != 0 {
		b.Errorf("left in the table: %d keys, %d locks", len(b.table.keys), b.table.size())
	}
}

func TestWaitDie(t *testing.T) {
	b := newLockFixture(t)
	oldest := b.owner("oldest", 1)
	old := b.owner("old", 2)
	middle := b.owner("middle", 3)
	young := b.owner("young", 4)
	b.wantGranted(b.request(middle, "k", exclusive))
	b.wantConflict(b.request(young, "k", exclusive), "middle")
	b.wantConflict(b.request(young, "k", shared), "middle")
	first := b.request(old, "k", exclusive)
	second := b.request(oldest, "k", exclusive)
	b.wantWaiting(first)
	b.wantWaiting(second)
	// The oldest gets the lock. The other waiter now has an older holder and aborts.
	b.table.release(middle)
	b.wantGranted(second)
	b.wantConflict(first, "oldest")
	b.table.release(oldest)
	b.table.release(old)
	b.wantEmpty()
}

// A decided holder waits for nothing, so younger branches may wait for it.
func TestDecidedHolderIsWaitedFor(t *testing.T) {
	b := newLockFixture(t)
	old, young, younger := b.owner("old", 1), b.owner("young", 2), b.owner("younger", 3)
	b.wantGranted(b.request(old, "k", exclusive))
	b.wantConflict(b.request(young, "k", exclusive), "old")
	b.table.keep(old)
	b.table.markDecided(old.Ref)
	first, second := b.request(young, "k", exclusive), b.request(younger, "k", exclusive)
	b.wantWaiting(first)
	b.wantWaiting(second)
	b.table.release(old)
	b.wantGranted(first)
	b.wantConflict(second, "young")
	b.table.release(young)
	b.wantEmpty()
}

func TestSharedLocks(t *testing.T) {
	b := newLockFixture(t)
	a, c, d, w := b.owner("a", 1), b.owner("c", 5), b.owner("d", 6), b.owner("w", 3)
	b.wantGranted(b.request(c, "k", shared))
	b.wantGranted(b.request(d, "k", shared))
	writer := b.request(w, "k", exclusive)
	b.wantWaiting(writer)
	// A younger reader cannot overtake the waiting writer. An older reader does, which aborts the writer.
	b.wantConflict(b.request(b.owner("e", 7), "k", shared), "c")
	b.wantGranted(b.request(a, "k", shared))
	b.wantConflict(writer, "a")
	for _, o := range []*lockOwner{a, c, d, w} {
		b.table.release(o)
	}
	b.wantEmpty()
}

func TestUpgrade(t *testing.T) {
	b := newLockFixture(t)
	old, young, oldest := b.owner("old", 2), b.owner("young", 3), b.owner("oldest", 1)
	b.wantGranted(b.request(old, "k", shared))
	b.wantGranted(b.request(young, "k", shared))
	waiter := b.request(oldest, "k", exclusive)
	upgrade := b.request(old, "k", exclusive)
	b.wantWaiting(upgrade)
	b.wantConflict(b.request(young, "k", exclusive), "old")
	b.table.release(young)
	b.wantGranted(upgrade)
	b.wantWaiting(waiter)
	b.table.release(old)
	b.wantGranted(waiter)
	b.table.release(oldest)
	b.wantEmpty()
}

// All lock waits of a branch share one deadline, so that the conflict is reported within the budget.
func TestWaitsForSeveralKeysEndTogether(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := newLockFixture(t)
		waiter := b.owner("waiter", 1)
		waiter.waitUntil = time.Now().Add(4 * time.Second)
		start := time.Now()
		for i, key := range []string{"a", "b", "c"} {
			holder := b.owner("holder-"+key, uint64(i+2))
			must(t, b.table.acquire(t.Context(), holder, key, exclusive))
			time.AfterFunc(1500*time.Millisecond, func() { b.table.release(holder) })
			err := b.table.acquire(t.Context(), waiter, key, exclusive)
			if conflict := (*conflictError)(nil); key == "c" != errors.As(err, &conflict) {
				t.Fatalf("key %s: %v", key, err)
			}
		}
		if waited := time.Since(start); waited != 4*time.Second {
			t.Errorf("waited %s", waited)
		}
		time.Sleep(time.Second) // the last release, in virtual time
	})
}

func TestLockWaitEndsWithItsContext(t *testing.T) {
	b := newLockFixture(t)
	holder, waiter := b.owner("holder", 2), b.owner("waiter", 1)
	b.wantGranted(b.request(holder, "k", exclusive))
	ctx, cancel := context.WithCancel(context.Background())
	cancel()
	var timeout *lockTimeoutError
	if err := b.table.acquire(ctx, waiter, "k", exclusive); !errors.As(err, &timeout) || timeout.holder != "holder" {
		t.Fatalf("got %v", err)
	}
	b.table.release(holder)
	b.table.release(waiter)
	b.wantEmpty()
}

func TestTakenOverHolderGetsOlder(t *testing.T) {
	b := newLockFixture(t)
	holder, waiter := b.owner("holder", 5), b.owner("waiter", 3)
	b.wantGranted(b.request(holder, "k", exclusive))
	c := b.request(waiter, "k", exclusive)
	b.wantWaiting(c)
	b.table.keep(holder)
	b.table.takeOver(resource.Ref{ID: holder.ID, Attempt: attempt(6)}, attempt(2))
	b.wantConflict(c, "holder")
}

// read starts a plain read, and returns its result channel once it waits.
func (b *lockFixture) read(ctx context.Context, keys ...string) <-chan error {
	out := make(chan error, 1)
	before := b.table.readsWaiting(keys[0])
	go func() { out <- b.table.snapshot(ctx, keys)(nil) }()
	eventually.True(b, "the read waits", func() bool { return len(out) == 1 || b.table.readsWaiting(keys[0]) > before })
	return out
}

func (t *lockTable) readsWaiting(key string) int {
	t.mu.Lock()
	defer t.mu.Unlock()
	if l := t.keys[key]; l != nil {
		return len(l.reads)
	}
	return 0
}

func TestReadsAreServedBeforeTheNextLock(t *testing.T) {
	b := newLockFixture(t)
	writer, next := b.owner("writer", 2), b.owner("next", 1)
	b.wantGranted(b.request(writer, "k", exclusive))
	waiter := b.request(next, "k", exclusive)
	r := b.read(t.Context(), "k", "k", "free")
	b.wantWaiting(r)
	b.table.release(writer)
	b.wantGranted(r)
	b.wantGranted(waiter)
	if b.snapshots != 1 {
		t.Errorf("%d snapshots", b.snapshots)
	}
	b.table.release(next)
	b.wantEmpty()
}

// A multi-key read claims its keys once all writers that block it are younger (I4).
func TestClaims(t *testing.T) {
	b := newLockFixture(t)
	old, late := b.owner("old", 1), b.owner("late", 12)
	b.table.observe(attempt(10)) // the read's age
	b.wantGranted(b.request(old, "a", exclusive))
	r := b.read(t.Context(), "a", "b")
	// An older writer blocks the read, so it claims nothing yet.
	b.wantGranted(b.request(late, "b", exclusive))
	b.table.release(old)
	b.wantWaiting(r)
	// Now only a younger writer blocks it.
	b.wantConflict(b.request(b.owner("later", 13), "a", exclusive), "late")
	reader := b.owner("reader", 14)
	b.wantGranted(b.request(reader, "a", shared)) // a claim does not affect shared locks
	b.table.release(reader)
	older := b.owner("older", 9)
	b.wantGranted(b.request(older, "c", exclusive))
	b.wantConflict(b.request(late, "a", exclusive), "late") // the claim also applies to the blocking writer
	b.table.release(older)
	b.table.release(late)
	b.wantGranted(r)
}

func TestOlderBranchPassesAClaim(t *testing.T) {
	b := newLockFixture(t)
	b.table.observe(attempt(10))
	late, older := b.owner("late", 12), b.owner("older", 9)
	b.wantGranted(b.request(late, "a", exclusive))
	r := b.read(t.Context(), "a", "b")
	b.wantGranted(b.request(older, "b", exclusive))
	b.table.release(late)
	b.wantWaiting(r)
	b.table.release(older)
	b.wantGranted(r)
	b.wantEmpty()
}

func TestPreparedBranchIsNeverTheVictim(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newStore(t, Options{})
		young := work("young", 5, ops(add("k", 1)))
		mustPrepare(t, s, young)
		if v := mustAbort(t, s, work("younger", 6, ops(add("k", 1))), pb.Reason_CONFLICT); !strings.Contains(v.Message, `"k"`) || v.BlockedBy != "young" {
			t.Errorf("message %q, blocked by %s", v.Message, v.BlockedBy)
		}
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		// The older branch gives up before its budget ends, and the leader tries again.
		v, err := s.Prepare(ctx, work("old", 1, ops(add("j", 1), add("k", 1))))
		if err != nil || v.Code != pb.Reason_CONFLICT || !strings.Contains(v.Message, "young") || v.BlockedBy != "young" || s.Locks() != 1 {
			t.Fatalf("got %v, %v; %d locks", v, err, s.Locks())
		}
		commit(t, s, young)
	})
}

// running reports whether a goroutine is inside a function.
func running(function string) bool {
	stacks := make([]byte, 1<<20)
	return bytes.Contains(stacks[:runtime.Stack(stacks, true)], []byte(function))
}

// If the last writer releases its lock while a cancelled read waits for the mutex, the read is served.
func TestReadCancelledWhileBeingServed(t *testing.T) {
	b := newLockFixture(t)
	second, cancel := context.WithCancel(t.Context())
	b.table.openSnapshot = func() store.Snapshot { // the mutex is held
		if b.snapshots++; b.snapshots == 1 {
			cancel()
			eventually.True(t, "the second read is cancelled", func() bool { return running("abandonRead") })
		}
		return store.Failed(nil)
	}
	writer := b.owner("writer", 1)
	b.wantGranted(b.request(writer, "k", exclusive))
	first := b.read(t.Context(), "k")
	served := b.read(second, "k")
	b.table.release(writer)
	b.wantGranted(first)
	b.wantGranted(served)
	if b.snapshots != 2 {
		t.Errorf("%d snapshots", b.snapshots)
	}
	b.wantEmpty()
}
