package server_test

import (
	"context"
	"fmt"
	"slices"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/concordat-tx/concordat/internal/limit"
	"github.com/concordat-tx/concordat/participant/internal/branchref"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// batch returns a request with one decision for each of nth(1), nth(2) and so on.
func (f *fixture) batch(outcomes ...pb.Outcome) *pb.SettleBatchRequest {
	req := &pb.SettleBatchRequest{Fence: f.fence()}
	for i, o := range outcomes {
		req.Decisions = append(req.Decisions, &pb.BranchDecision{Branch: branchref.ToProto(nth(i+1).Ref, "p"), Outcome: o})
	}
	return req
}

func (f *fixture) rollbacks(n int) *pb.SettleBatchRequest {
	outcomes := make([]pb.Outcome, n)
	for i := range outcomes {
		outcomes[i] = pb.Outcome_ABORT
	}
	return f.batch(outcomes...)
}

// Each decision of a batch has its own result. A slow or failing branch is not acknowledged, and is settled in the background.
func TestSettleBatch(t *testing.T) {
	run(t, func(f *fixture) {
		failed := false
		f.rm.commit = func(ctx context.Context, ref resource.Ref) (resource.Settlement, error) {
			switch {
			case ref.ID == "t1":
				time.Sleep(time.Second) // paces the slow branch, in virtual time
				if ctx.Err() != nil {
					f.Error("the response has cancelled the slow branch")
				}
			case ref.ID == "t2" && !failed:
				failed = true
				return resource.Settlement{}, errBusy
			}
			return f.c.Commit(ctx, ref)
		}
		f.open()
		for n := 1; n <= 4; n++ {
			f.mustPrepare(nth(n))
		}
		f.mustPrepare(work("t7", 8, "add k7"))
		const commit, abort = pb.Outcome_COMMIT, pb.Outcome_ABORT
		start := time.Now()
		resp, err := f.server.SettleBatch(f.Context(), f.batch(commit, commit, commit, abort, abort, commit, abort))
		f.must(err)
		want(f, "time until the response", time.Since(start), 250*time.Millisecond)
		// Slow, failing, prepared, prepared, a tombstone, a heuristic, another attempt.
		want(f, "done", fmt.Sprint(resp.GetDone()), "[false false true true true false false]")
		advance(time.Second)
		for i, count := range []int64{1, 1, 1, 0, 0, 0} {
			f.wantKey(i+1, count, false)
		}
		f.wantKey(7, 0, true) // another attempt is prepared
		f.wantMetric(6, "settlements_total")
	})
}

// A slow database gets 64 branches at a time, and none after the response: the leader sends the rest again.
func TestSlowBatch(t *testing.T) {
	run(t, func(f *fixture) {
		var all concurrency
		f.rm.rollback = func(ctx context.Context, ref resource.Ref) (resource.Settlement, error) {
			all.call(150 * time.Millisecond)
			return f.c.Rollback(ctx, ref)
		}
		f.open()
		_, err := f.server.SettleBatch(f.Context(), f.rollbacks(1000))
		f.must(err)
		f.server.Close() // waits for those that have started
		want(f, "concurrent calls", all.peak, 64)
		want(f, "calls", all.calls, 128)
	})
}

// The leader sends the next batch as soon as it has a response.
func TestBatchesDoNotPileUpAtAStalledDatabase(t *testing.T) {
	run(t, func(f *fixture) {
		var all concurrency
		f.rm.rollback = func(ctx context.Context, ref resource.Ref) (resource.Settlement, error) {
			all.call(5 * time.Second)
			return f.c.Rollback(ctx, ref)
		}
		f.open()
		for decisions := range slices.Chunk(f.rollbacks(1000).GetDecisions(), 100) {
			req := f.rollbacks(0)
			req.Decisions = decisions
			_, err := f.server.SettleBatch(f.Context(), req)
			f.must(err)
		}
		f.server.Close()
		want(f, "concurrent calls", all.peak, 256)
	})
}

func TestInvalidBatch(t *testing.T) {
	run(t, func(f *fixture) {
		f.open()
		f.mustPrepare(nth(1))
		f.fails(rpc.ReasonInvalidArgument)(f.server.SettleBatch(f.Context(), f.batch(pb.Outcome_COMMIT, pb.Outcome_OUTCOME_UNSPECIFIED)))
		f.fails(rpc.ReasonInvalidArgument)(f.server.SettleBatch(f.Context(), f.rollbacks(1001)))
		f.wantKey(1, 0, true)

		full, err := proto.Marshal(f.rollbacks(1000)) // short names take the most memory for their size
		f.must(err)
		f.must(limit.Unmarshal(full, &pb.SettleBatchRequest{}))
	})
}
