package server_test

import (
	"context"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/concordat-tx/concordat/participant/internal/branchref"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// A failing commit is retried until it succeeds, without a new request. Its alert starts and resolves once.
func TestDecidedBranchIsRetried(t *testing.T) {
	for how, cause := range map[string]string{"error": errBusy.Error(), "panic": "panicked", "inquiry": errBusy.Error()} {
		subtest(t, how, func(f *fixture) {
			var repaired atomic.Bool
			var calls atomic.Int64
			f.rm.commit = func(ctx context.Context, ref resource.Ref) (resource.Settlement, error) {
				switch calls.Add(1); {
				case repaired.Load():
					return f.c.Commit(ctx, ref)
				case how == "panic":
					panic("a defect")
				}
				return resource.Settlement{}, errBusy
			}
			f.open()
			f.answer(nth(1), answerWait)
			f.mustPrepare(nth(1))
			if how == "inquiry" {
				f.answer(nth(1), answerCommit)
			} else {
				f.fails(rpc.ReasonOutcomeUnknown)(f.commit(nth(1)))
			}
			advance(time.Second)
			wantRange(f, "tries in the first second", calls.Load(), 3, 10)
			advance(59 * time.Second)
			wantRange(f, "tries in a minute", calls.Load(), 30, 60)
			f.wantAlerts("settle", 1, 0)
			// The decision is known, so there is no in_doubt alert.
			if d, _ := f.server.Describe(f.Context(), nil); len(d.GetAlerts()) != 1 || !strings.Contains(d.GetAlerts()[0].GetSummary(), cause) {
				f.Errorf("alerts %v, want one that names %q", d.GetAlerts(), cause)
			}
			repaired.Store(true)
			advance(3 * time.Second)
			f.wantKey(1, 1, false)
			f.wantMetric(0, "prepared")
			f.wantAlerts("settle", 1, 1)
			f.mustSettle(f.commit(nth(1)))
		})
	}
}

// A Commit of an unknown branch is never acknowledged: the heuristic outcome is returned, logged and counted. Below
// the durable floor it is only a warning, because the branch may have been forgotten. A floor that was received
// but not stored does not count.
func TestCommitOfUnknownBranch(t *testing.T) {
	w := nth(1)
	lose := func(f *fixture) error { return f.c.edit(w.ID, func(_ *disk, r *record) { *r = record{} }) }
	for _, tt := range []struct {
		name             string
		drop             func(f *fixture) error
		warnings, errors int
		found            string
	}{
		{"forgotten by another endpoint", func(f *fixture) error { return f.c.Forget(f.Context(), attempt(2), []resource.Ref{w.Ref}) }, 1, 0, "BELOW_FLOOR"},
		{"lost", lose, 0, 1, "HEURISTIC_HAZARD"},
		{"lost under an old floor", func(f *fixture) error { f.floor = attempt(2); return lose(f) }, 0, 1, "HEURISTIC_HAZARD"},
	} {
		subtest(t, tt.name, func(f *fixture) {
			f.open()
			f.mustPrepare(w)
			f.mustSettle(f.commit(w))
			f.must(tt.drop(f))
			if resp, err := f.commit(w); err != nil || resp.GetSettled() != pb.Settled_HEURISTIC_HAZARD || resp.GetMessage() == "" {
				f.Fatalf("Commit: %v, %v", resp, err)
			}
			f.wantMetric(1, "settlements_total", "decision=commit", "settled="+tt.found)
			want(f, "warnings", f.log.lines("WARN", "txn=t1"), tt.warnings)
			want(f, "errors", f.log.lines("ERROR", "txn=t1"), tt.errors)
			want(f, "errors that name the outcome", f.log.lines("ERROR", "found=HEURISTIC_HAZARD"), tt.errors)
			f.wantKey(1, 1, false)
			if !f.c.entry(w.ID).IsZero() {
				f.Errorf("entry %+v", f.c.entry(w.ID))
			}
		})
	}
}

// concurrency records the peak number of concurrent calls.
type concurrency struct {
	mu               sync.Mutex
	now, peak, calls int
}

// call lasts for d.
func (c *concurrency) call(d time.Duration) {
	c.add(1)
	time.Sleep(d)
	c.add(-1)
}

func (c *concurrency) add(n int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.now += n
	c.peak = max(c.peak, c.now)
	c.calls = c.calls + max(n, 0)
}

// If all commits fail, the goroutines and concurrent calls are bounded, and Close stops them.
func TestSettleRetriesAreBounded(t *testing.T) {
	const branches, retried, calls = 5000, 4096, 64
	const others = 16 // unrelated goroutines
	run(t, func(f *fixture) {
		var retries concurrency
		f.rm.commit = func(ctx context.Context, _ resource.Ref) (resource.Settlement, error) {
			if _, retry := ctx.Deadline(); retry { // the requests below have no deadline
				retries.call(50 * time.Millisecond)
			}
			return resource.Settlement{}, errBusy
		}
		f.cfg.Logger = nil
		f.cfg.ForgetEvery = time.Hour
		f.open()
		before := runtime.NumGoroutine()
		for n := 1; n <= branches; n++ {
			f.fails(rpc.ReasonOutcomeUnknown)(f.commit(nth(n)))
		}
		advance(4 * time.Second)
		wantRange(f, "goroutines", runtime.NumGoroutine()-before, retried/2, retried+others)
		f.server.Close()
		synctest.Wait()
		want(f, "concurrent retries", retries.peak, calls)
		wantRange(f, "goroutines after Close", runtime.NumGoroutine(), 0, before+others)
	})
}

// The resource manager never gets concurrent calls for one id, and a waiting request can time out.
func TestCallsOfOneIDAreSerialised(t *testing.T) {
	run(t, func(f *fixture) {
		var all concurrency
		f.rm.prepare = func(ctx context.Context, w resource.Work) (resource.Vote, error) {
			all.call(100 * time.Millisecond)
			return f.c.Prepare(ctx, w)
		}
		f.rm.commit = func(ctx context.Context, ref resource.Ref) (resource.Settlement, error) {
			all.call(100 * time.Millisecond)
			return f.c.Commit(ctx, ref)
		}
		f.open()
		var wg sync.WaitGroup
		wg.Go(func() { f.mustPrepare(nth(1)) })
		synctest.Wait()
		ctx, cancel := context.WithTimeout(f.Context(), 20*time.Millisecond)
		defer cancel()
		f.fails(rpc.ReasonDeadline)(f.server.Commit(ctx, &pb.CommitRequest{Fence: f.fence(), Branch: branchref.ToProto(nth(1).Ref, "p")}))
		advance(time.Second)
		f.wantKey(1, 1, false) // committed in the background
		for range 8 {
			wg.Go(func() { _, _ = f.prepare(nth(2)) }) // checked below
			wg.Go(func() { _, _ = f.commit(nth(2)) })
		}
		wg.Wait()
		want(f, "calls", all.calls, 18)
		want(f, "concurrent calls", all.peak, 1)
		wantRange(f, "commits", f.c.count("k2"), 0, 1)
	})
}

// The leader's retries of a backlog add no calls to those of settleLater, which a slow database can finish in time.
func TestRetriesOfTheLeaderAreBounded(t *testing.T) {
	const branches, calls = 256, 64
	run(t, func(f *fixture) {
		var slow atomic.Bool
		var retries concurrency
		f.rm.rollback = func(ctx context.Context, ref resource.Ref) (resource.Settlement, error) {
			if !slow.Load() {
				return resource.Settlement{}, errBusy
			}
			retries.call(time.Second)
			return f.c.Rollback(ctx, ref)
		}
		f.open()
		for n := 1; n <= branches; n++ {
			f.fails(rpc.ReasonOutcomeUnknown)(f.rollback(nth(n)))
		}
		slow.Store(true)
		var leader sync.WaitGroup
		for n := 1; n <= branches; n++ {
			leader.Go(func() { _, _ = f.rollback(nth(n)) }) // checked below
		}
		leader.Wait()
		advance(time.Minute)
		want(f, "concurrent retries", retries.peak, calls)
		for n := 1; n <= branches; n++ {
			f.mustSettle(f.rollback(nth(n)))
		}
	})
}
