package sqlbranch

import (
	"context"
	"errors"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc"
)

const timeout = 2 * time.Second

func priority(n uint64) participant.Work {
	a := rpc.Attempt{Generation: 1, Term: 1, Sequence: n}
	return participant.Work{Ref: resource.Ref{Attempt: a}, Priority: a}
}

func (c *Limiter) queue() int {
	c.mu.Lock()
	defer c.mu.Unlock()
	return len(c.waiting)
}

// acquireAsync starts acquire and returns when it has blocked or finished.
func (c *Limiter) acquireAsync(ctx context.Context, w participant.Work) (admitted chan error) {
	admitted = make(chan error, 1)
	go func() { admitted <- c.acquire(ctx, w) }()
	synctest.Wait()
	return admitted
}

func TestLimiterAdaptsToConflicts(t *testing.T) {
	c := NewLimiter(16, 8, PreparedLimit{})
	work := func(conflict bool, want int) {
		t.Helper()
		if err := c.acquire(t.Context(), priority(1)); err != nil {
			t.Fatal(err)
		}
		if c.release(conflict); c.limit.current != want {
			t.Fatalf("limit %d, want %d", c.limit.current, want)
		}
	}
	for _, want := range []int{8, 4, 2, 1, 1} {
		work(true, want)
	}
	for limit := 1; limit < 16; limit++ {
		for range growAfter*limit - 1 {
			work(false, limit)
		}
		work(false, limit+1)
	}
	for range 10 * growAfter * 16 {
		work(false, 16)
	}
}

func TestLimiterAdmitsByPriority(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := NewLimiter(1, 8, PreparedLimit{})
		c.acquireAsync(t.Context(), priority(100))
		results := make(chan uint64, 4)
		for _, n := range []uint64{5, 3, 9, 1} {
			go func() {
				if err := c.acquire(t.Context(), priority(n)); err != nil {
					t.Error(err)
				}
				results <- n
			}()
		}
		ctx, cancel := context.WithCancelCause(t.Context())
		gone := errors.New("gone")
		left := c.acquireAsync(ctx, priority(2))
		cancel(gone)
		if err := <-left; !errors.Is(err, gone) {
			t.Errorf("canceled acquire = %v, want the context's cause", err)
		}
		var order []uint64
		for range 4 {
			c.release(false)
			order = append(order, <-results)
		}
		if !slices.IsSorted(order) {
			t.Errorf("admitted in order %v, want ascending", order)
		}
		c.release(false)
		if err := c.acquire(t.Context(), priority(7)); err != nil || c.queue() != 0 {
			t.Errorf("a slot leaked: %v, %d waiting", err, c.queue())
		}
	})
}

// No branch is admitted while settlements are backed up.
func TestLimiterWaitsForSettlements(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := NewLimiter(4, 2, PreparedLimit{})
		var done []func()
		for range 5 {
			done = append(done, c.TrackSettlement())
		}
		admitted := c.acquireAsync(t.Context(), priority(1))
		if c.queue() != 1 {
			t.Fatal("the branch was admitted")
		}
		for _, d := range done {
			d()
		}
		if err := <-admitted; err != nil || c.settling != 0 {
			t.Errorf("acquire = %v with %d pending settlements, want nil and 0", err, c.settling)
		}
	})
}

// At the PreparedLimit a branch waits until any process settles one, for at most half of its budget.
func TestPreparedLimit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var known, actual atomic.Int64
		known.Store(2)
		actual.Store(2)
		c := NewLimiter(4, 4, PreparedLimit{Max: 2, Count: func() int { return int(known.Load()) }, Recount: func() { known.Store(actual.Load()) }})
		ctx, cancel := context.WithTimeout(t.Context(), timeout)
		defer cancel()
		start := time.Now()
		if err := c.acquire(ctx, priority(1)); !errors.Is(err, errCapacity) || time.Since(start) != timeout/2 {
			t.Fatalf("acquire = %v after %s, want errCapacity after half of %s", err, time.Since(start), timeout)
		}
		admitted := c.acquireAsync(t.Context(), priority(2))
		actual.Store(1) // another process has settled one
		if err := <-admitted; err != nil {
			t.Fatal(err)
		}
		admitted = c.acquireAsync(t.Context(), priority(3))
		if c.queue() != 1 {
			t.Fatal("the branch was admitted")
		}
		c.release(false)
		if err := <-admitted; err != nil {
			t.Fatal(err)
		}
	})
}

// A database that has just started is slow: it opens connections and reads its catalog. Many clients then wait at the
// PreparedLimit. None gets errCapacity, because that would abort its transaction.
func TestSlowStartIsNotExhaustion(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		db := newFakeDB(1)
		start := time.Now()
		var sequence atomic.Uint64
		var clients sync.WaitGroup
		for n := range 4 * maxPrepared {
			clients.Go(func() {
				time.Sleep(time.Duration(n) * timeout / 1000)
				for time.Since(start) < 2*timeout {
					ctx, cancel := context.WithTimeout(t.Context(), timeout)
					err := db.prepare(ctx, priority(sequence.Add(1)))
					if cancel(); errors.Is(err, errCapacity) {
						t.Errorf("after %v: %v", time.Since(start), err)
						return
					} else if err == nil {
						time.Sleep(timeout / 3) // until the decision
						db.settle()
					}
					time.Sleep(branchTime)
				}
			})
		}
		clients.Wait()
	})
}

func TestRestartedBranchIsShedLast(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := NewLimiter(1, 1, PreparedLimit{})
		c.acquireAsync(t.Context(), priority(1))
		ctx, cancel := context.WithTimeout(t.Context(), timeout)
		defer cancel()
		restarted := priority(100)
		restarted.Priority = priority(2).Priority
		results := c.acquireAsync(ctx, restarted)
		time.Sleep(timeout/shedDivisor + 1)
		for n := uint64(200); n < 300; n++ {
			if err := c.acquire(ctx, priority(n)); !errors.Is(err, errContended) {
				t.Fatalf("acquire = %v, want errContended", err)
			}
		}
		c.release(false)
		if err := <-results; err != nil {
			t.Error(err)
		}
	})
}
