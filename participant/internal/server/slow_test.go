package server_test

import (
	"context"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/internal/receipt"
	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/participant/internal/sqldb"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// slowDatabase takes a while for each call, and counts the calls by method.
type slowDatabase struct {
	*applications
	delay atomic.Int64 // a time.Duration

	mu                         sync.Mutex // guards the fields below
	running, givenUp, finished map[string]int
}

func runSlow(t *testing.T, test func(d *slowDatabase)) {
	run(t, func(f *fixture) {
		d := &slowDatabase{applications: newApplications(f), running: map[string]int{}, givenUp: map[string]int{}, finished: map[string]int{}}
		f.cfg.ResourceManager = d
		f.open()
		d.settle()
		test(d)
	})
}

func (d *slowDatabase) wait(ctx context.Context, method string) error {
	delay := time.Duration(d.delay.Load())
	if delay == 0 {
		return nil
	}

	d.mu.Lock()
	if d.running[method]++; d.running[method] > 2 {
		d.Errorf("%d calls of %s are in flight", d.running[method], method)
	}
	d.mu.Unlock()

	err := retry.Sleep(ctx, delay)

	d.mu.Lock()
	defer d.mu.Unlock()
	d.running[method]--
	if err != nil {
		d.givenUp[method]++
	} else {
		d.finished[method]++
	}
	return err
}

func (d *slowDatabase) Identity(ctx context.Context) (resource.Identity, error) {
	if err := d.wait(ctx, "Identity"); err != nil {
		return resource.Identity{}, err
	}
	return d.applications.Identity(ctx)
}

func (d *slowDatabase) Bind(ctx context.Context, b resource.Binding) error {
	if err := d.wait(ctx, "Bind"); err != nil {
		return err
	}
	return d.applications.Bind(ctx, b)
}

func (d *slowDatabase) Poll(ctx context.Context) (sqldb.PollResult, error) {
	return sqldb.PollResult{}, d.wait(ctx, "Poll")
}

func (d *slowDatabase) PreparedApplications(ctx context.Context) ([]receipt.Branch, error) {
	return nil, d.wait(ctx, "PreparedApplications")
}

func (d *slowDatabase) Markers(ctx context.Context, _ string, _ int) ([]sqldb.Marker, error) {
	return nil, d.wait(ctx, "Markers")
}

func (d *slowDatabase) Held(ctx context.Context) ([]resource.PreparedBranch, error) {
	return nil, d.wait(ctx, "Held")
}

func (d *slowDatabase) Finished(ctx context.Context, _ int) ([]resource.Ref, error) {
	return nil, d.wait(ctx, "Finished")
}

func (d *slowDatabase) Forget(ctx context.Context, _ rpc.Attempt, _ []resource.Ref) error {
	return d.wait(ctx, "Forget")
}

func (d *slowDatabase) EndExpired(ctx context.Context) ([]uint64, error) {
	return nil, d.wait(ctx, "EndExpired")
}

func (d *slowDatabase) LongRunning(ctx context.Context) ([]uint32, error) {
	return nil, d.wait(ctx, "LongRunning")
}

func (d *slowDatabase) EndRuns(context.Context, []string) ([]uint64, error) { return nil, nil }

// Each background call finishes in the end, and is given up only while its limit grows.
func TestSlowDatabaseIsWaitedFor(t *testing.T) {
	runSlow(t, func(d *slowDatabase) {
		d.delay.Store(int64(15 * time.Second))
		d.term++
		d.floor = attempt(5)

		// The leader's probes give the fence half a second each.
		for range 300 {
			d.probe(false, true)
			ctx, cancel := context.WithTimeout(d.Context(), time.Second/2)
			_, _ = d.server.SettleApplications(ctx, &pb.SettleApplicationsRequest{Fence: d.fence()})
			cancel()
			advance(time.Second / 2)
		}
		d.floor = attempt(6)
		d.settle()
		for range 4 {
			d.probe(false, true)
			_ = d.server.StoreFloor(d.Context())
		}
		advance(5 * time.Minute) // idle

		d.mu.Lock()
		defer d.mu.Unlock()
		for _, method := range []string{"Identity", "Poll", "Bind", "PreparedApplications", "Markers", "Held", "Finished", "Forget", "EndExpired", "LongRunning"} {
			if d.finished[method] == 0 || d.givenUp[method] > 3 {
				d.Errorf("%s has finished %d times, and was given up %d times", method, d.finished[method], d.givenUp[method])
			}
		}
	})
}

// However much time a ping has by now, the leader learns of its silence after a second.
func TestSilenceIsReportedAfterSlowness(t *testing.T) {
	runSlow(t, func(d *slowDatabase) {
		unreachable := func() bool {
			resp, err := d.server.Describe(d.Context(), &pb.DescribeRequest{})
			d.must(err)
			return resp.GetDatabaseUnreachable()
		}

		d.delay.Store(int64(15 * time.Second))
		advance(time.Minute)
		d.delay.Store(0)
		advance(17 * time.Second)
		if unreachable() {
			d.Fatal("the database is unreachable although it answers")
		}

		d.delay.Store(int64(time.Hour))
		advance(2*time.Second + time.Millisecond) // the time between two pings, and the limit
		if !unreachable() {
			d.Error("a dead database is not reported")
		}
	})
}
