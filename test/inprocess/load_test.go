package inprocess

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/internal/kvop"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/seed"
	"github.com/concordat-tx/concordat/test/support/testgroup"
)

const (
	// keys is the number of distinct keys that the clients contend for.
	keys = 3
	// poison is added only by transactions that must abort.
	poison = 1_000_000
)

// fullSpeedCommits keeps the load at full speed for the fault that follows awaitCommits.
const fullSpeedCommits = 100

// load runs clients that increment and read a few keys at participants p and q. Every increment must commit,
// despite node failures.
type load struct {
	env       *testEnv
	committed atomic.Int64
	awaited   atomic.Int64     // the value of committed that the test last waited for
	clients   []*client.Client // each starts at a different node
	adders    []*adder
	end       context.CancelFunc
	running   sync.WaitGroup
}

// adder is one client.
type adder struct {
	*load
	client *client.Client
	name   string
	added  [keys]int
}

// start adds n clients. Each must complete at least three rounds, which detects starvation.
func (l *load) start(n int) {
	l.env.t.Helper()
	ctx, cancel := context.WithCancel(context.Background())
	l.end = cancel
	l.env.t.Cleanup(func() {
		cancel()
		l.running.Wait()
	})
	for nodes := l.env.addresses(); len(l.clients) < len(nodes); nodes = append(nodes[1:], nodes[0]) {
		l.clients = append(l.clients, l.env.newClient(nodes...))
	}
	for range n {
		c := len(l.adders)
		a := &adder{load: l, client: l.clients[c%len(l.clients)], name: fmt.Sprintf("c%d", c)}
		l.adders = append(l.adders, a)
		l.running.Go(func() {
			for i := 0; ctx.Err() == nil || i < 3; i++ {
				a.round(fmt.Sprintf("%s-%d", a.name, i), seed.Rand.IntN(keys))
				l.pause(ctx)
			}
		})
	}
}

// pause slows a client down once the load is well past the commits that the test waited for. At full speed,
// the load would cost much processor time for every virtual second that the test waits.
func (l *load) pause(ctx context.Context) {
	if l.committed.Load() > l.awaited.Load()+fullSpeedCommits {
		select {
		case <-ctx.Done():
		case <-time.After(200 * time.Millisecond):
		}
	}
}

// awaitCommits waits until n more transactions have committed.
func (l *load) awaitCommits(n int64) {
	l.env.t.Helper()
	l.awaited.Store(l.committed.Load() + n)
	l.env.waitUntil("more transactions commit", func() bool { return l.committed.Load() >= l.awaited.Load() })
}

// stop stops the clients and compares their acknowledged increments with the data.
func (l *load) stop() {
	l.env.t.Helper()
	l.end()
	l.running.Wait()
	l.env.awaitIdle()
	for k := range keys {
		sum := 0
		for _, a := range l.adders {
			sum += a.added[k]
		}
		key := fmt.Sprintf("k%d", k)
		l.env.participants["p"].wantValue(key, fmt.Sprint(sum))
		l.env.participants["p"].wantValue(key+"-twin", fmt.Sprint(sum))
		l.env.participants["q"].wantValue(key, fmt.Sprint(sum))
	}
}

// submit submits a transaction and expects a decision.
func (a *adder) submit(id string, branches ...*pb.Branch) *pb.TransactionResponse {
	ctx, cancel := context.WithTimeout(context.Background(), waitTimeout)
	defer cancel()
	r, err := a.client.Submit(ctx, request(id, pb.Wait(seed.Rand.IntN(2)), branches...))
	if err != nil {
		a.env.t.Errorf("%s: %v", id, err)
	}
	return r
}

// round increments three keys that must stay equal. Then, at random, it reads them or runs a failing transaction.
func (a *adder) round(id string, k int) {
	key := fmt.Sprintf("k%d", k)
	if r := a.submit(id, branch("p", add(key, 1), add(key+"-twin", 1)), branch("q", add(key, 1))); r.GetOutcome() != pb.Outcome_COMMIT {
		a.env.t.Errorf("%s aborted: %v", id, r.GetReason())
		return
	}
	a.added[k]++
	a.committed.Add(1)
	switch seed.Rand.IntN(4) {
	case 0: // a plain read is consistent and includes this client's commits
		ctx, cancel := context.WithTimeout(context.Background(), waitTimeout)
		defer cancel()
		items, err := a.client.ReadKV(ctx, "p", key, key+"-twin")
		for ; err != nil && ctx.Err() == nil; items, err = a.client.ReadKV(ctx, "p", key, key+"-twin") {
			time.Sleep(10 * time.Millisecond) // the participant restarts
		}
		if err != nil {
			a.env.t.Errorf("read: %v", err)
			return
		}
		a.check(id, k, string(items[0].GetValueJson()), string(items[1].GetValueJson()))
	case 1:
		r := a.submit(id+"-get", branch("p", get(key)), branch("q", get(key)))
		var values []string
		for _, b := range r.GetBranches() {
			results, err := kvop.ParseResults(b.GetResult())
			if err != nil || len(results) != 1 {
				a.env.t.Errorf("%s: result %q: %v", id, b.GetResult(), err)
				return
			}
			values = append(values, string(results[0].Value.AppendJSON(nil)))
		}
		a.check(id, k, values...)
	case 2:
		r := a.submit(id+"-bad", branch("p", add(key, poison)), branch("q", `{"op":"check","key":"none","exists":true}`))
		if code := r.GetReason().GetCode(); r.GetOutcome() != pb.Outcome_ABORT || code != pb.Reason_CONDITION && code != pb.Reason_CONFLICT {
			a.env.t.Errorf("%s should have aborted: %v", id, r)
		}
	}
}

// check verifies that two values read together are equal, committed and not stale.
func (a *adder) check(id string, k int, values ...string) {
	n := 0
	if len(values) != 2 || values[0] != values[1] {
		a.env.t.Errorf("%s saw %v", id, values)
	} else if _, err := fmt.Sscan(values[0], &n); err != nil || n >= poison || n < a.added[k] {
		a.env.t.Errorf("%s saw %v after %d commits of its own, %v", id, values, a.added[k], err)
	}
}

// Many clients use the same few keys: sums are exact, no read sees a value that was never
// committed, every client progresses, and no lock wait ends in a timeout.
func TestManyClientsOnFewKeys(t *testing.T) {
	testgroup.Race(t)
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		l := load{env: newEnv(t, options{nodes: 3}, "p", "q")}
		l.start(32)
		l.stop()
	})
}
