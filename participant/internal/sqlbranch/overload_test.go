package sqlbranch

import (
	"context"
	"math/rand/v2"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/concordat-tx/concordat/participant"
)

// fakeDB simulates a database with limited concurrency.
type fakeDB struct {
	*Limiter
	random   *rand.Rand
	mu       sync.Mutex // guards the fields below
	prepared int
	highest  int
}

const (
	slots       = 8
	branchTime  = 20 * time.Millisecond // 400 branches per second
	maxPrepared = 48
)

func newFakeDB(seed uint64) *fakeDB {
	d := &fakeDB{random: rand.New(rand.NewPCG(seed, seed))}
	d.Limiter = NewLimiter(slots, slots, PreparedLimit{Max: maxPrepared, Recount: func() {}, Count: func() int {
		d.mu.Lock()
		defer d.mu.Unlock()
		return d.prepared
	}})
	return d
}

// pause sleeps for a random time with the given mean.
func (d *fakeDB) pause(usually time.Duration) {
	d.mu.Lock()
	took := usually/2 + time.Duration(d.random.Int64N(int64(usually)))
	d.mu.Unlock()
	time.Sleep(took)
}

func (d *fakeDB) count(n int) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.prepared += n
	d.highest = max(d.highest, d.prepared)
}

func (d *fakeDB) prepare(ctx context.Context, w participant.Work) error {
	if err := d.acquire(ctx, w); err != nil {
		return err
	}
	defer d.release(false)
	d.pause(branchTime)
	d.count(1)
	return nil
}

func (d *fakeDB) settle() {
	done := d.TrackSettlement()
	defer done()
	d.pause(branchTime / 4)
	d.count(-1)
}

// transact simulates a leader: the first ABORTED vote or the timeout aborts the transaction.
func transact(dbs []*fakeDB, w participant.Work, settling *sync.WaitGroup) (committed bool) {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	votes := make(chan error, len(dbs))
	decided := make(chan struct{})
	for _, d := range dbs {
		settling.Go(func() {
			d.pause(4 * time.Millisecond) // network delay
			err := d.prepare(ctx, w)
			if votes <- err; err == nil {
				<-decided
				d.settle()
			}
		})
	}
	defer close(decided)
	committed = true
	for range dbs {
		if <-votes != nil {
			committed = false
			cancel()
		}
	}
	return committed && ctx.Err() == nil
}

// Two overloaded databases commit at least 0.8 of their capacity, and recover as soon as the load drops.
func TestLimitersShedTheSameTransactions(t *testing.T) {
	const capacity = float64(time.Second) / float64(branchTime) * slots
	synctest.Test(t, func(t *testing.T) {
		dbs := []*fakeDB{newFakeDB(1), newFakeDB(2)}
		var sequence uint64
		var settling sync.WaitGroup
		load := func(share float64, during time.Duration) (done float64) {
			var mu sync.Mutex
			var all sync.WaitGroup
			committed := 0
			for range int(share * capacity * during.Seconds()) {
				sequence++
				w := priority(sequence)
				all.Go(func() {
					if transact(dbs, w, &settling) {
						mu.Lock()
						defer mu.Unlock()
						committed++
					}
				})
				time.Sleep(time.Duration(float64(time.Second) / share / capacity))
			}
			all.Wait()
			return float64(committed) / during.Seconds() / capacity
		}
		if done := load(0.6, 5*time.Second); done < 0.599 {
			t.Errorf("throughput %.2f at load 0.6", done)
		}
		for _, share := range []float64{1.1, 2, 4} {
			if done := load(share, 20*time.Second); done < 0.8 {
				t.Errorf("load %.1f: throughput %.2f, want at least 0.8", share, done)
			}
			if done := load(0.6, 5*time.Second); done < 0.599 {
				t.Errorf("throughput %.2f at load 0.6 after the overload", done)
			}
		}
		settling.Wait()
		for _, d := range dbs {
			if d.highest > maxPrepared {
				t.Errorf("%d branches were prepared, want at most %d", d.highest, maxPrepared)
			}
			if d.queue() != 0 || d.active != 0 || d.settling != 0 {
				t.Errorf("%d waiting, %d active and %d settling at the end, want 0", d.queue(), d.active, d.settling)
			}
		}
	})
}
