package server_test

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// failFirst returns err from the first calls of Prepare.
func failFirst(times int32, err error) func(c *counter) prepareFunc {
	return func(c *counter) prepareFunc {
		var n atomic.Int32
		return func(ctx context.Context, w resource.Work) (resource.Vote, error) {
			if n.Add(1) <= times {
				return resource.Vote{}, err
			}
			return c.Prepare(ctx, w)
		}
	}
}

// block waits until the context of Prepare ends.
func block(ctx context.Context, _ resource.Work) (resource.Vote, error) {
	<-ctx.Done()
	return resource.Vote{}, ctx.Err()
}

// failAfterWrite prepares the branch and then returns an error.
func failAfterWrite(after error) func(c *counter) prepareFunc {
	return func(c *counter) prepareFunc {
		return func(ctx context.Context, w resource.Work) (resource.Vote, error) {
			_, err := c.Prepare(ctx, w)
			return resource.Vote{}, errors.Join(err, after)
		}
	}
}

var votesAfterErrors = []struct {
	name   string
	rm     func(c *counter) prepareFunc
	vote   pb.Vote
	code   pb.Reason_Code
	reason rpc.ErrorReason // of the error, if there is no vote
}{
	{"fails transiently twice", failFirst(2, participant.Transient(errBusy)), pb.Vote_VOTE_PREPARED, 0, ""},
	{"fails transiently thrice", failFirst(3, participant.Transient(errBusy)), pb.Vote_VOTE_ABORTED, pb.Reason_FAILED, ""},
	{"fails permanently", failFirst(1, errBusy), pb.Vote_VOTE_ABORTED, pb.Reason_FAILED, ""},
	{"fails after the write", failAfterWrite(errBusy), 0, 0, rpc.ReasonOutcomeUnknown},
	{"fails transiently after the write", failAfterWrite(participant.Transient(errBusy)), 0, 0, rpc.ReasonOutcomeUnknown},
	{"panics", func(*counter) prepareFunc {
		return func(context.Context, resource.Work) (resource.Vote, error) { panic("a defect") }
	}, pb.Vote_VOTE_ABORTED, pb.Reason_FAILED, ""},
	{"panics after the write", func(c *counter) prepareFunc {
		return func(ctx context.Context, w resource.Work) (resource.Vote, error) {
			_, err := c.Prepare(ctx, w)
			panic(err)
		}
	}, 0, 0, rpc.ReasonOutcomeUnknown},
	{"does not vote", func(*counter) prepareFunc {
		return func(context.Context, resource.Work) (resource.Vote, error) { return resource.Vote{}, nil }
	}, pb.Vote_VOTE_ABORTED, pb.Reason_FAILED, ""},
	{"is killed", func(c *counter) prepareFunc {
		return func(context.Context, resource.Work) (resource.Vote, error) {
			c.kill()
			return resource.Vote{}, errDead
		}
	}, 0, 0, rpc.ReasonOutcomeUnknown},
	{"has a large result", func(c *counter) prepareFunc {
		return func(ctx context.Context, w resource.Work) (resource.Vote, error) {
			v, err := c.Prepare(ctx, w)
			v.Result = make([]byte, 64<<10+1)
			return v, err
		}
	}, pb.Vote_VOTE_ABORTED, pb.Reason_INVALID, ""},
	{"exceeds its budget", func(*counter) prepareFunc { return block }, 0, 0, rpc.ReasonDeadline},
}

func TestVoteAfterErrors(t *testing.T) {
	for _, tt := range votesAfterErrors {
		subtest(t, tt.name, func(f *fixture) {
			f.rm.prepare = tt.rm(f.c)
			f.open()
			resp, err := f.prepare(nth(1))
			f.fails(tt.reason)(resp, err)
			if resp.GetVote() != tt.vote || resp.GetReason().GetCode() != tt.code {
				f.Fatalf("Prepare: %v; want %v %v", resp, tt.vote, tt.code)
			}
			if err == nil {
				f.wantKey(1, 0, tt.vote == pb.Vote_VOTE_PREPARED)
				f.wantMetric(1, "votes_total", "vote="+tt.vote.String())
			}
		})
	}
}

// Prepare waits for an unavailable service. If it stays down, the vote gives the cause within the budget.
func TestUnavailableUntilTheBudgetEnds(t *testing.T) {
	const budget = 5 * time.Second
	for calls, vote := range map[int32]pb.Vote{20: pb.Vote_VOTE_PREPARED, 1 << 30: pb.Vote_VOTE_ABORTED} {
		run(t, func(f *fixture) {
			f.rm.prepare = failFirst(calls, participant.Unavailable(errors.New("connection refused")))(f.c)
			f.open()
			start := time.Now()
			resp, err := f.prepare(nth(1))
			if err != nil || resp.GetVote() != vote || vote == pb.Vote_VOTE_ABORTED && resp.GetReason().GetMessage() != "connection refused" {
				f.Errorf("Prepare: %v, %v; want %v", resp, err, vote)
			}
			wantRange(f, "time until the vote", time.Since(start), budget/2, budget-budget/10)
		})
	}
}

// A repeated Prepare that fails must leave the prepared branch intact.
func TestPromiseSurvivesErrors(t *testing.T) {
	run(t, func(f *fixture) {
		f.open()
		f.mustPrepare(nth(1))
		f.rm.prepare = failFirst(1, errBusy)(f.c)
		f.fails(rpc.ReasonOutcomeUnknown)(f.prepare(nth(1)))
		f.mustSettle(f.commit(nth(1)))
		f.wantKey(1, 1, false)
	})
}

// A Rollback cancels a Prepare that waits for a lock.
func TestRollbackStopsPrepare(t *testing.T) {
	run(t, func(f *fixture) {
		f.rm.prepare = block
		f.open()
		var prepare sync.WaitGroup
		prepare.Go(func() { f.fails(rpc.ReasonCancelled)(f.prepare(nth(1))) })
		synctest.Wait()
		start := time.Now()
		f.mustSettle(f.rollback(nth(1)))
		prepare.Wait()
		want(f, "duration of the Rollback", time.Since(start), 0)
	})
}

// A Prepare ends at its budget or its deadline, whichever is earlier. With neither, it gets 1 ms.
func TestBudget(t *testing.T) {
	for _, tt := range []struct {
		name     string
		ms       uint32
		deadline time.Duration // of the call, 0 for none
		want     time.Duration
	}{
		{"budget", 300, 0, 300 * time.Millisecond},
		{"budget before the deadline", 300, time.Second, 300 * time.Millisecond},
		{"deadline before the budget", 3000, time.Second, time.Second},
		{"too large a budget", 1 << 31, 0, fsm.MaxTimeout},
		{"deadline only", 0, time.Second, time.Second},
		{"neither", 0, 0, time.Millisecond},
	} {
		subtest(t, tt.name, func(f *fixture) {
			f.rm.prepare = block
			f.open()
			ctx := context.Background()
			if tt.deadline > 0 {
				var cancel context.CancelFunc
				ctx, cancel = context.WithTimeout(ctx, tt.deadline)
				defer cancel()
			}
			req := f.prepareRequest(nth(1))
			start := time.Now()
			req.BudgetMs = tt.ms
			f.fails(rpc.ReasonDeadline)(f.server.Prepare(ctx, req))
			want(f, "duration", time.Since(start), tt.want)
		})
	}
}

// ABORTED says that nothing is prepared, which only a successful rollback shows.
func TestNoVoteIfALargeResultStaysPrepared(t *testing.T) {
	for name, rollback := range map[string]settleFunc{
		"fails":    func(context.Context, resource.Ref) (resource.Settlement, error) { return resource.Done, errBusy },
		"declines": func(context.Context, resource.Ref) (resource.Settlement, error) { return resource.Settlement{}, nil },
	} {
		subtest(t, name, func(f *fixture) {
			f.rm.prepare = func(context.Context, resource.Work) (resource.Vote, error) {
				return resource.Prepared(make([]byte, fsm.MaxResultBytes+1)), nil
			}
			f.rm.rollback = rollback
			f.open()
			f.fails(rpc.ReasonOutcomeUnknown)(f.prepare(nth(1)))
		})
	}
}
