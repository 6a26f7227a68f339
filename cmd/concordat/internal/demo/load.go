package demo

import (
	"context"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/concordat-tx/concordat/rpc/pb"
)

// loadTimeout is the prepare budget of the bookings around the failover. On a busy machine the default would abort
// some, and the audit would blame the failover for that.
const loadTimeout = 30 * time.Second

// result is a booking and the response that its client received.
type result struct {
	booking
	began, ended time.Time
	// outcome is COMMIT, or ABORT with a reason. If it is neither, the request failed with err.
	outcome pb.Outcome
	reason  *pb.Reason
	err     error
}

// soldOut reports whether the booking aborted because the flight has no seat left.
func (r *result) soldOut() bool { return r.reason.GetCode() == pb.Reason_CONDITION }

// load is a set of concurrent clients that book in a loop.
type load struct {
	stopped atomic.Bool
	clients sync.WaitGroup

	mu   sync.Mutex // guards done
	done []result
}

// startLoad starts clients that book until stop is called or ctx is done.
func (c *cluster) startLoad(ctx context.Context, clients int) *load {
	l := &load{}
	for range clients {
		l.clients.Go(func() {
			for ctx.Err() == nil && !l.stopped.Load() {
				r := c.book(ctx, durationpb.New(loadTimeout))
				l.mu.Lock()
				l.done = append(l.done, r)
				l.mu.Unlock()
			}
		})
	}
	return l
}

// stop waits for the bookings in flight and returns all results.
func (l *load) stop() []result {
	l.stopped.Store(true)
	l.clients.Wait()
	return l.results()
}

// results returns the results so far, in order of completion.
func (l *load) results() []result {
	l.mu.Lock()
	defer l.mu.Unlock()
	return slices.Clone(l.done)
}

// book makes a random booking. If a node fails, the client retries at another node with the same id.
// A nil timeout is the default of the cluster.
func (c *cluster) book(ctx context.Context, timeout *durationpb.Duration) result {
	customer := 1 + rand.IntN(customers)
	flight := 1 + rand.IntN(flights)
	b := booking{bookingID(c.bookings.Add(1)), customerName(customer), flightName(flight), int64(100 + flight)}
	req := &pb.SubmitRequest{Id: &b.id, Name: "book a seat", Timeout: timeout}
	for _, name := range participants {
		req.Branches = append(req.Branches, &pb.Branch{Participant: name, Payload: c.stores[name].branch(b)})
	}
	r := result{booking: b, began: time.Now()}
	resp, err := c.client.Submit(ctx, req)
	r.ended = time.Now()
	r.outcome = resp.GetOutcome()
	r.reason = resp.GetReason()
	r.err = err
	return r
}
