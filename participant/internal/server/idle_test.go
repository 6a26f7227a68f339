package server_test

import (
	"context"
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/internal/receipt"
	"github.com/concordat-tx/concordat/participant/internal/server"
	"github.com/concordat-tx/concordat/participant/internal/sqldb"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// watched is a database that counts the calls of the background loops, and that a test can take down.
type watched struct {
	*applications
	reads, writes, sessionSearches, holdSearches, warmings atomic.Int64
	down, running                                          atomic.Bool
}

func runWatched(t *testing.T, test func(w *watched)) {
	run(t, func(f *fixture) {
		w := &watched{applications: newApplications(f)}
		f.cfg.ResourceManager = w
		f.open()
		w.settle()
		advance(time.Millisecond)
		test(w)
	})
}

// read counts a call. The errors of an outage all differ, as real ones may.
func read[T any](w *watched, result T, err error) (none T, _ error) {
	if n := w.reads.Add(1); w.down.Load() {
		return none, &server.TransientError{Err: fmt.Errorf("call %d has failed", n)}
	}
	return result, err
}

func (w *watched) Poll(ctx context.Context) (sqldb.PollResult, error) {
	result, err := w.applications.Poll(ctx)
	result.Branches = result.Branches || w.running.Load()
	return read(w, result, err)
}

func (w *watched) Identity(ctx context.Context) (resource.Identity, error) {
	id, err := w.applications.Identity(ctx)
	return read(w, id, err)
}

func (w *watched) PreparedApplications(ctx context.Context) ([]receipt.Branch, error) {
	list, err := w.applications.PreparedApplications(ctx)
	return read(w, list, err)
}

func (w *watched) Markers(ctx context.Context, after string, limit int) ([]sqldb.Marker, error) {
	list, err := w.applications.Markers(ctx, after, limit)
	return read(w, list, err)
}

func (w *watched) Held(ctx context.Context) ([]resource.PreparedBranch, error) {
	list, err := w.applications.Held(ctx)
	return read(w, list, err)
}

func (w *watched) Finished(ctx context.Context, limit int) ([]resource.Ref, error) {
	list, err := w.applications.Finished(ctx, limit)
	return read(w, list, err)
}

func (w *watched) Forget(ctx context.Context, floor rpc.Attempt, refs []resource.Ref) error {
	w.writes.Add(1)
	return w.applications.Forget(ctx, floor, refs)
}

func (w *watched) EndExpired(context.Context) ([]uint64, error) {
	w.sessionSearches.Add(1)
	return read[[]uint64](w, nil, nil)
}

func (w *watched) LongRunning(context.Context) ([]uint32, error) {
	w.holdSearches.Add(1)
	return read[[]uint32](w, nil, nil)
}

func (w *watched) EndRuns(context.Context, []string) ([]uint64, error) { return nil, nil }

func (w *watched) KeepWarm(context.Context) { w.warmings.Add(1) }

// probe is a probe of the leader.
func (a *applications) probe(standby, busy bool) {
	_, err := a.server.Describe(a.Context(), &pb.DescribeRequest{Nodes: map[string]string{"n1": "n1:7001"}, Standby: standby, Busy: busy})
	a.must(err)
}

// readsPerMinute probes for a minute, in which other participants' transactions raise the floor.
func (w *watched) readsPerMinute(standby, busy bool) int64 {
	before := w.reads.Load()
	for range 60 {
		w.probe(standby, busy)
		w.floor = attempt(w.floor.Sequence + 1)
		w.settle()
		w.must(w.server.StoreFloor(w.Context()))
		advance(time.Second)
	}
	return w.reads.Load() - before
}

func TestIdleDatabaseIsLeftNearlyAlone(t *testing.T) {
	runWatched(t, func(w *watched) {
		stays := branchOf("split", 1) // a marker that must stay is no work
		w.markers.put(stays, stays)
		w.needed.put(stays, true)

		wantRange(w.fixture, "reads of the agent in use: 60 polls and the turns", w.readsPerMinute(false, false), 71, 72)
		want(w.fixture, "reads of a standby", w.readsPerMinute(true, false), 20)
		want(w.fixture, "writes", w.writes.Load(), 0)

		w.settle(decide(w.add(branchOf("a", 1)), pb.Outcome_COMMIT))
		w.readsPerMinute(false, false)
		if w.writes.Swap(0) == 0 {
			t.Error("the floor was not stored after a commit")
		}
		wantRange(w.fixture, "reads a minute after a commit", w.readsPerMinute(false, false), 71, 72)
		want(w.fixture, "writes a minute after a commit", w.writes.Load(), 0)
	})
}

func TestSessionsStayOpenForFiveMinutesAfterABranch(t *testing.T) {
	runWatched(t, func(w *watched) {
		warmingsPerMinute := func(standby, busy bool) int64 {
			w.readsPerMinute(standby, busy)
			return w.warmings.Swap(0)
		}
		want(w.fixture, "in use, and busy only because of failures", warmingsPerMinute(false, true), 0)
		want(w.fixture, "as a standby of a busy database", warmingsPerMinute(true, true), 30)

		w.settle(decide(w.add(branchOf("a", 1)), pb.Outcome_COMMIT))
		want(w.fixture, "as a standby after a branch", warmingsPerMinute(true, false), 0)
		for range 4 {
			want(w.fixture, "in use after a branch", warmingsPerMinute(false, false), 30)
		}
		want(w.fixture, "in the sixth minute", warmingsPerMinute(false, false), 0)
	})
}

func TestLoopsYieldToTheCallThatWakesThem(t *testing.T) {
	runWatched(t, func(w *watched) {
		advance(time.Minute + 500*time.Millisecond)
		w.sessionSearches.Store(0)
		w.settle(decide(w.add(branchOf("a", 1)), pb.Outcome_COMMIT))
		advance(40 * time.Millisecond)
		want(w.fixture, "searches during the transaction", w.sessionSearches.Load(), 0)
		advance(210 * time.Millisecond)
		want(w.fixture, "searches afterwards", w.sessionSearches.Load(), 1)
	})
}

func TestStandbyOfABusyDatabaseStaysReady(t *testing.T) {
	runWatched(t, func(w *watched) {
		w.readsPerMinute(true, true)
		advance(5 * time.Second) // the leader has died

		b := w.add(branchOf("a", 1))
		w.answers.put(b, decide(b, pb.Outcome_COMMIT))
		advance(400 * time.Millisecond)
		w.wantPrepared("after two lists")
	})
}

// A standby still ends expired branches, which must not depend on a leader (L9).
func TestStandbyLeavesLostHoldsToTheEndpointInUse(t *testing.T) {
	runWatched(t, func(w *watched) {
		w.readsPerMinute(true, true)
		want(w.fixture, "searches for holds by a standby", w.holdSearches.Load(), 0)
		wantRange(w.fixture, "its searches for expired sessions", w.sessionSearches.Load(), 235, 241)

		w.probe(false, true)
		advance(500 * time.Millisecond)
		want(w.fixture, "searches for holds once it is in use", w.holdSearches.Load(), 1)
	})
}

func TestBranchesInAnIdleDatabaseWaitAtMostASecondLonger(t *testing.T) {
	for phase := range 10 { // of the branch between two polls
		idleFor := time.Minute + time.Duration(phase)*100*time.Millisecond

		runWatched(t, func(w *watched) {
			advance(idleFor)
			released, abandoned := w.add(branchOf("a", 1)), w.add(branchOf("b", 1))
			w.answers.put(released, presume(released))
			advance(time.Second + 400*time.Millisecond)
			w.wantPrepared("after the end of the run", abandoned)
			advance(abandoned.Timeout)
			w.wantPrepared("after the timeout")
		})

		runWatched(t, func(w *watched) {
			advance(idleFor)
			w.running.Store(true)
			advance(time.Second)
			w.sessionSearches.Store(0)
			advance(time.Minute)
			if n := w.sessionSearches.Load(); n < 235 {
				t.Errorf("%d searches for expired sessions in a minute with a running branch, want four a second", n)
			}
		})
	}
}

func TestStandbyWatchesAnIdleDatabaseOnceTheLeaderIsSilent(t *testing.T) {
	runWatched(t, func(w *watched) {
		w.probe(true, false)
		w.add(branchOf("a", 1))
		advance(6 * time.Second)
		want(w.fixture, "known branches", w.describe().GetPrepared(), 1)
	})
}

func TestMarkersOfAnIdleDatabaseAreDeleted(t *testing.T) {
	runWatched(t, func(w *watched) {
		advance(time.Minute)
		b := branchOf("a", 1)
		w.markers.put(b, b)
		advance(30 * time.Second)
		want(w.fixture, "markers", len(w.markers.all()), 0)
	})
}

func TestOutageCostsOneWarningAMinute(t *testing.T) {
	for _, busy := range []bool{false, true} {
		runWatched(t, func(w *watched) {
			w.down.Store(true)
			for range 3 {
				w.readsPerMinute(false, busy)
			}
			want(w.fixture, "unreachable", fmt.Sprint(w.describe().GetDatabaseUnreachable()), "true")
			want(w.fixture, "warnings in three minutes", w.log.lines("WARN", ""), 3)

			for range 25 { // it comes and goes
				w.down.Store(!w.down.Load())
				advance(2 * time.Second)
			}
			want(w.fixture, "unreachable afterwards", fmt.Sprint(w.describe().GetDatabaseUnreachable()), "false")
			if n := w.log.lines("WARN", "") + w.log.lines("INFO", ""); n > 6 {
				t.Errorf("%d lines in four minutes", n)
			}
		})
	}
}
