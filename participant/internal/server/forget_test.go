package server_test

import (
	"context"
	"errors"
	"fmt"
	"math"
	"runtime"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/concordat-tx/concordat/participant/internal/branchref"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// rollBackMany rolls back the 1001 branches after nth(last), which starts a round of the forget loop.
func (f *fixture) rollBackMany(last int) {
	for n := range 1001 {
		f.mustSettle(f.rollback(nth(last + n + 1)))
	}
	synctest.Wait()
}

// finished returns the number of finished branches in the journal.
func (f *fixture) finished() int {
	refs, err := f.c.Finished(f.Context(), 1<<20)
	f.must(err)
	return len(refs)
}

// A branch is dropped only if the leader reports it as finished and below the floor of the same response.
func TestForget(t *testing.T) {
	run(t, func(f *fixture) {
		follower := &fakeNode{follower: true, finished: func(resource.Ref) bool { return true }}
		follower.floor.Store(100)
		f.leader.finished = func(r resource.Ref) bool { return r != nth(1).Ref }
		f.cfg.Cluster = fakeCluster{follower, f.leader}
		f.cfg.ForgetEvery = 10 * time.Millisecond
		f.open()
		for n := 1; n <= 6; n += 2 {
			f.mustPrepare(nth(n))
			f.mustSettle(f.commit(nth(n)))
			f.mustPrepare(nth(n + 1))
			f.mustSettle(f.rollback(nth(n + 1)))
		}
		advance(time.Second)
		wantRange(f, "inquiries", f.leader.calls.Load(), 6, 100)
		want(f, "branches left below the floor of a follower", f.finished(), 6)
		f.leader.floor.Store(5)
		advance(time.Second)
		want(f, "branches left: one not finished, two not below the floor", f.finished(), 3)
		f.wantMetric(3, "forgotten_total")
		f.fails(rpc.ReasonBelowFloor)(f.prepare(nth(2)))
		f.open()
		f.fails(rpc.ReasonBelowFloor)(f.prepare(nth(2)))
	})
}

// A participant that always gave up too early would repeat its most expensive question forever, and keep the leader slow.
func TestForgetWaitsForASlowLeader(t *testing.T) {
	run(t, func(f *fixture) {
		f.leader.floor.Store(math.MaxUint64)
		f.leader.finished = func(resource.Ref) bool { return true }
		f.leader.delay.Store(int64(15 * time.Second))
		f.open()
		f.mustSettle(f.rollback(nth(1)))

		advance(time.Minute)
		want(f, "branches left", f.finished(), 0)
		wantRange(f, "inquiries", f.leader.calls.Load(), 1, 2)
	})
}

// Retained branches do not hide later ones, and one round forgets several batches.
func TestForgetSkipsRetainedBranches(t *testing.T) {
	run(t, func(f *fixture) {
		f.leader.floor.Store(math.MaxUint64)
		f.leader.finished = func(r resource.Ref) bool { return r.ID[0] == 'u' } // Finished lists these last
		for n := 1; n <= 1500; n++ {
			_, err1 := f.c.Rollback(f.Context(), nth(n).Ref)
			_, err2 := f.c.Rollback(f.Context(), work(fmt.Sprint("u", n), uint64(n), "").Ref)
			f.must(errors.Join(err1, err2))
		}
		f.openWithPrepared(0)
		advance(6 * time.Second) // one round
		f.wantMetric(1500, "forgotten_total")
	})
}

// Under steady load, a retained branch is checked again later, and forgotten branches use no memory.
func TestForgetUnderSteadyLoad(t *testing.T) {
	run(t, func(f *fixture) {
		var released, gone atomic.Bool
		first := nth(1).Ref
		last := uint64(1)
		f.leader.floor.Store(math.MaxUint64)
		f.leader.finished = func(r resource.Ref) bool { return r != first || released.Load() }
		f.rm.finished = func(_ context.Context, limit int) (refs []resource.Ref, _ error) {
			if !gone.Load() {
				refs = append(refs, first)
			}
			for ; len(refs) < limit; last++ {
				refs = append(refs, resource.Ref{ID: "t", Attempt: attempt(last)})
			}
			return refs, nil
		}
		f.rm.forget = func(_ context.Context, _ rpc.Attempt, refs []resource.Ref) error {
			gone.CompareAndSwap(false, slices.Contains(refs, first))
			return nil
		}
		const round, pause = 32_000, 200 * time.Millisecond // branches per round, and the time between rounds
		f.openWithPrepared(0)
		advance(f.cfg.ForgetEvery)
		before := heapBytes()
		advance(3 * pause)
		wantRange(f, "forgotten branches", f.metric("forgotten_total"), 3.9*round, 4*round)
		wantRange(f, "growth of the heap", heapBytes()-before, math.MinInt64, 3*round*50) // a map needs 100 bytes for each
		if gone.Load() {
			f.Fatal("forgotten although the cluster has not finished it")
		}
		released.Store(true)
		advance(pause)
		if !gone.Load() {
			f.Error("the retained branch is not forgotten")
		}
	})
}

// While nothing can be forgotten, the journal is scanned about once a second, however many branches settle.
func TestForgetPausesWithoutProgress(t *testing.T) {
	run(t, func(f *fixture) {
		var scans atomic.Int64
		f.rm.finished = func(context.Context, int) ([]resource.Ref, error) {
			scans.Add(1)
			return []resource.Ref{nth(1).Ref}, nil
		}
		f.cfg.ForgetEvery = time.Hour
		f.open()
		for range 20 {
			f.rollBackMany(0)
		}
		wantRange(f, "scans while 20,000 branches settled", scans.Swap(0), 1, 8) // a round scans at most four times
		time.Sleep(time.Second)
		f.rollBackMany(0)
		wantRange(f, "scans after a second", scans.Load(), 1, 8)
	})
}

// Branches below the fence's FinishedBelow are forgotten without an inquiry. The rest need an inquiry, which is
// sent periodically, or immediately if FinishedBelow has not advanced.
func TestForgetFinishedBelow(t *testing.T) {
	run(t, func(f *fixture) {
		f.leader.finished = func(r resource.Ref) bool { return r.Attempt.Sequence <= 1950 }
		f.open()
		f.floor = attempt(990)
		f.below = attempt(1000) // FinishedBelow exceeds the floor
		f.rollBackMany(0)
		want(f, "branches left", f.finished(), 1001-989)
		want(f, "inquiries", f.leader.calls.Swap(0), 0)
		f.fails(rpc.ReasonBelowFloor)(f.prepare(nth(7)))

		time.Sleep(time.Second)
		f.floor = attempt(1995)
		f.below = attempt(500) // a stale FinishedBelow
		f.rollBackMany(1001)
		want(f, "branches left", f.finished(), 2002-989)
		wantRange(f, "inquiries", f.leader.calls.Swap(0), 1, maxInquiries)

		time.Sleep(time.Second)
		f.below = attempt(1900)
		f.rollBackMany(2002)
		wantRange(f, "branches left", f.finished(), 3003-1899, 2014-500)
		want(f, "inquiries", f.leader.calls.Swap(0), 0)

		f.leader.floor.Store(1995)
		advance(5 * time.Second) // the round that is due
		want(f, "branches left", f.finished(), 3003-1950)
		wantRange(f, "inquiries", f.leader.calls.Swap(0), 1, maxInquiries)
		f.open()
		f.fails(rpc.ReasonBelowFloor)(f.prepare(nth(1898)))
	})
}

// maxInquiries is the number of batches in one round of the forget loop.
const maxInquiries = 32

// A restored cluster does not know the commits that followed its backup. So FinishedBelow must not drop
// branches of an older generation, whether it was received before or after the restore.
func TestFinishedBelowKeepsOlderGenerations(t *testing.T) {
	for received, left := range map[string]int{"before": 1003, "after": 1003 - 499} {
		subtest(t, received, func(f *fixture) {
			f.open()
			w := work("a-committed", 1, "add k")
			f.mustPrepare(w)
			restored := &pb.Fence{ClusterId: "c1", Generation: 2, Term: 3, Participant: "p", Floor: &pb.Attempt{Generation: 2, Term: 3, Sequence: 500}}
			if received == "before" {
				f.floor = attempt(5)
				f.below = attempt(5)
			} else {
				restored.FinishedBelow = restored.Floor
			}
			f.mustSettle(f.commit(w))
			for n := 1; n <= 1002; n++ {
				b := branchref.ToProto(nth(n).Ref, "p")
				b.Attempt.Generation = 2
				b.Attempt.Term = 3
				f.mustSettle(f.server.Rollback(f.Context(), &pb.RollbackRequest{Fence: restored, Branch: b}))
			}
			synctest.Wait()
			want(f, "proofs of the commit in generation 1", len(f.c.entry(w.ID).Committed), 1)
			want(f, "branches left", f.finished(), left)
		})
	}
}

func heapBytes() int64 {
	runtime.GC()
	var m runtime.MemStats
	runtime.ReadMemStats(&m)
	return int64(m.HeapAlloc)
}
