package participant_test

import (
	"context"
	"fmt"
	"runtime"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// busyCounter simulates steady load: Finished always returns a full batch of new branches, preceded by first
// until that is forgotten.
type busyCounter struct {
	*counter
	first     participant.Ref
	gone      atomic.Bool
	forgotten atomic.Int64
	last      uint64 // used only by the forget loop
}

func (l *busyCounter) Finished(_ context.Context, limit int) (refs []participant.Ref, _ error) {
	if !l.gone.Load() {
		refs = append(refs, l.first)
	}
	for len(refs) < limit {
		l.last++
		refs = append(refs, work(fmt.Sprintf("t%d", l.last), l.last, "").Ref)
	}
	return refs, nil
}

func (l *busyCounter) Forget(_ context.Context, _ rpc.Attempt, refs []participant.Ref) error {
	for _, r := range refs {
		if r == l.first {
			l.gone.Store(true)
		}
	}
	l.forgotten.Add(int64(len(refs)))
	return nil
}

// allFinished is a leader that reports every branch as finished, except late until released is set.
type allFinished struct {
	late     string
	released atomic.Bool
}

func (*allFinished) Nodes() []string { return []string{"n1"} }

func (a *allFinished) Outcomes(_ context.Context, _ string, req *pb.OutcomesRequest) (*pb.OutcomesResponse, error) {
	resp := &pb.OutcomesResponse{Leader: true, Term: 1, Floor: rpc.AttemptProto(rpc.Attempt{Generation: 1, Term: 2})}
	for _, b := range req.GetBranches() {
		resp.Outcomes = append(resp.Outcomes, &pb.BranchOutcome{Branch: b, Finished: b.GetId() != a.late || a.released.Load()})
	}
	return resp, nil
}

// Under steady load, a retained branch is checked again later, and forgotten branches use no memory.
func TestForgetUnderSteadyLoad(t *testing.T) {
	const many = 200_000
	rm, leader := &busyCounter{first: work("first", 1, "").Ref}, &allFinished{late: "first"}
	f := newFixture(t, leader, func(cfg *participant.Config, c *counter) {
		rm.counter = c
		cfg.ResourceManager, cfg.ForgetEvery = rm, 10*time.Millisecond
	})
	f.eventually("some are forgotten", func() bool { return rm.forgotten.Load() > many/4 })
	if rm.gone.Load() {
		t.Fatal("forgotten although the cluster has not finished it")
	}
	before := heapBytes()
	f.eventually("many are forgotten", func() bool { return rm.forgotten.Load() > many/4+many })
	// Keeping them in a map would cost at least 100 bytes each.
	if grown := heapBytes() - before; grown > many*50 {
		t.Errorf("%d KiB are retained for %d forgotten branches", grown>>10, many)
	}
	leader.released.Store(true)
	f.eventually("the first is forgotten", rm.gone.Load)
}

// retainingCounter settles branches immediately and never has one that can be forgotten.
type retainingCounter struct {
	*counter
	scans atomic.Int64
}

func (v *retainingCounter) Rollback(context.Context, participant.Ref) (participant.Settlement, error) {
	return participant.Settlement{Settled: pb.Settled_SETTLED_DONE}, nil
}

func (v *retainingCounter) Finished(context.Context, int) ([]participant.Ref, error) {
	v.scans.Add(1)
	return []participant.Ref{work("stays", 1, "").Ref}, nil
}

// While nothing can be forgotten, the journal is scanned about once a second, however many branches settle.
func TestForgetPausesWithoutProgress(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		rm := &retainingCounter{}
		f := newFixture(t, fakeCluster{newFakeNode(true)}, func(cfg *participant.Config, c *counter) {
			rm.counter = c
			cfg.ResourceManager, cfg.ForgetEvery = rm, time.Hour
		})
		n := uint64(0)
		settleMany := func() {
			for range 1002 {
				n++
				if _, err := f.rollback(work(fmt.Sprintf("t%d", n), n, "add k")); err != nil {
					t.Fatal(err)
				}
			}
			synctest.Wait()
		}
		for range 20 {
			settleMany()
		}
		first := rm.scans.Load()
		time.Sleep(time.Second)
		settleMany()
		if again := rm.scans.Load() - first; first < 1 || first > 8 || again < 1 || again > 8 { // a round scans at most four times
			t.Errorf("%d scans while 20,000 branches settled, then %d; want 1 to 8 each", first, again)
		}
	})
}

// triggerForgetRound rolls back 1001 new branches, which exceeds forgetThreshold.
func (f *fixture) triggerForgetRound(n *uint64) {
	f.Helper()
	for range 1001 {
		*n++
		if _, err := f.rollback(work(fmt.Sprintf("t%d", *n), *n, "add k")); err != nil {
			f.Fatal(err)
		}
	}
	synctest.Wait()
}

func (f *fixture) finished() int {
	f.Helper()
	refs, err := f.c.Finished(f.ctx(), 1<<20)
	if err != nil {
		f.Fatal(err)
	}
	return len(refs)
}

// Branches below the fence's FinishedBelow are forgotten without an inquiry. The rest need an inquiry, which is
// sent periodically, or immediately if FinishedBelow has not advanced.
func TestForgetFinishedBelow(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		leader := newFakeNode(true)
		f := newFixture(t, fakeCluster{leader}, nil)
		n := uint64(0)
		f.floor, f.below = work("", 990, "").Attempt, work("", 1000, "").Attempt // FinishedBelow exceeds the floor
		f.triggerForgetRound(&n)
		if left := f.finished(); left != 1001-989 || leader.calls() != 0 {
			t.Fatalf("%d are left of 1001, 989 below the floor, and %d inquiries were sent", left, leader.calls())
		}
		if _, err := f.prepare(work("t7", 7, "add k")); rpc.ReasonOf(err) != rpc.ReasonBelowFloor {
			t.Errorf("a late Prepare of a forgotten branch: %v", err)
		}
		time.Sleep(time.Second)
		f.floor, f.below = work("", 1995, "").Attempt, work("", 500, "").Attempt // a stale FinishedBelow
		f.triggerForgetRound(&n)
		if left := f.finished(); left != 2002-989 || leader.calls() == 0 {
			t.Fatalf("%d are left of 1013, none newly below, and %d inquiries were sent", left, leader.calls())
		}
		asked := leader.calls()
		time.Sleep(time.Second)
		f.below = work("", 1900, "").Attempt
		f.triggerForgetRound(&n)
		if left := f.finished(); left < 3003-1899 || left > 2014-500 || leader.calls() != asked {
			t.Fatalf("%d are left, 1899 of 3003 are below, and %d inquiries were sent", left, leader.calls()-asked)
		}
		leader.set(func(l *fakeNode) {
			l.floor = f.floor
			for i := range uint64(1950) {
				l.finished[work(fmt.Sprintf("t%d", i+1), i+1, "add k").Ref] = true
			}
		})
		advance(5 * time.Second) // the round that is due
		if left := f.finished(); left != 3003-1950 || leader.calls() == asked {
			t.Errorf("%d are left, the cluster calls 1950 of 3003 finished, and %d inquiries were sent", left, leader.calls()-asked)
		}
		f.restart(fakeCluster{leader})
		if _, err := f.prepare(work("t1898", 1898, "add k")); rpc.ReasonOf(err) != rpc.ReasonBelowFloor {
			t.Errorf("after a restart, a late Prepare of a forgotten branch: %v", err)
		}
	})
}

// A restored cluster does not know the commits that followed its backup. So FinishedBelow must not drop
// branches of an older generation, whether it was received before or after the restore.
func TestFinishedBelowKeepsOlderGenerations(t *testing.T) {
	for _, generation := range []uint64{1, 2} {
		synctest.Test(t, func(t *testing.T) {
			leader := newFakeNode(true)
			f := newFixture(t, fakeCluster{leader}, nil)
			w := work("a-committed", 1, "add k")
			f.mustPrepare(w)
			if generation == 1 {
				f.floor = work("", 5, "").Attempt
				f.below = f.floor
			}
			if _, err := f.commit(w); err != nil {
				t.Fatal(err)
			}
			for n := range uint64(1002) {
				v := work(fmt.Sprintf("t%d", n), n, "add k")
				v.Attempt = rpc.Attempt{Generation: 2, Term: 3, Sequence: n + 1}
				fence := f.fence()
				fence.Generation, fence.Term = 2, 3
				fence.Floor = rpc.AttemptProto(rpc.Attempt{Generation: 2, Term: 3, Sequence: 500})
				if fence.FinishedBelow = nil; generation == 2 {
					fence.FinishedBelow = fence.Floor
				}
				if _, err := f.server.Rollback(f.ctx(), &pb.RollbackRequest{Fence: fence, Branch: branch(v.Ref)}); err != nil {
					t.Fatal(err)
				}
			}
			synctest.Wait()
			if e := f.c.entry("a-committed"); len(e.Committed) != 1 {
				t.Errorf("received in generation %d: the proof that a-committed was committed in generation 1 is gone: %+v", generation, e)
			}
			if left, want := f.finished(), map[uint64]int{1: 1003, 2: 1003 - 499}[generation]; left != want {
				t.Errorf("received in generation %d: %d are left, want %d", generation, left, want)
			}
		})
	}
}

func heapBytes() int64 {
	runtime.GC()
	var m runtime.MemStats
	runtime.ReadMemStats(&m)
	return int64(m.HeapAlloc)
}
