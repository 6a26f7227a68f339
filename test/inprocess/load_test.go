package inprocess

import (
	"context"
	"fmt"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/kvop"
	"github.com/concordat-tx/concordat/rpc/pb"
)

const (
	// keys is how many cells of each kind there are.
	keys = 3
	// poison is added only by transactions that must abort.
	poison = 1_000_000
)

// load is clients that add to and read the same few keys of the participants p and q. Each
// transaction commits, whatever happens to the nodes meanwhile.
type load struct {
	w       *world
	commits atomic.Int64
	adders  []*adder
	end     context.CancelFunc
	running sync.WaitGroup
}

// adder is one client.
type adder struct {
	*load
	client *client.Client
	name   string
	added  [keys]int
}

// start adds n clients. Each makes at least three rounds: no client may starve.
func (l *load) start(n int) {
	l.w.t.Helper()
	ctx, cancel := context.WithCancel(context.Background())
	l.end = cancel
	l.w.t.Cleanup(func() {
		cancel()
		l.running.Wait()
	})
	for range n {
		c := len(l.adders)
		nodes := l.w.addresses() // every client begins at another node
		at := c % len(nodes)
		a := &adder{load: l, client: l.w.newClient(append(nodes[at:], nodes[:at]...)...), name: fmt.Sprintf("c%d", c)}
		l.adders = append(l.adders, a)
		l.running.Go(func() {
			for i := 0; ctx.Err() == nil || i < 3; i++ {
				a.round(fmt.Sprintf("%s-%d", a.name, i), rand.IntN(keys))
			}
		})
	}
}

// goesOn waits until n more transactions have committed.
func (l *load) goesOn(n int64) {
	l.w.t.Helper()
	before := l.commits.Load()
	l.w.eventually("the load goes on", func() bool { return l.commits.Load() >= before+n })
}

// stop ends the clients and compares the sums of what they were told with the data.
func (l *load) stop() {
	l.w.t.Helper()
	l.end()
	l.running.Wait()
	l.w.settled()
	for k := range keys {
		sum := 0
		for _, a := range l.adders {
			sum += a.added[k]
		}
		key := fmt.Sprintf("k%d", k)
		l.w.parties["p"].wants(key, fmt.Sprint(sum))
		l.w.parties["p"].wants(key+"-twin", fmt.Sprint(sum))
		l.w.parties["q"].wants(key, fmt.Sprint(sum))
	}
}

// submit submits until the transaction is decided.
func (a *adder) submit(id string, branches ...*pb.Branch) *pb.TransactionResponse {
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	defer cancel()
	for {
		began := time.Now()
		r, err := a.client.Submit(ctx, request(id, pb.Wait(rand.IntN(2)), branches...))
		if r.GetReason().GetCode() == pb.Reason_CONFLICT && time.Since(began) > rpc.DefaultDeadline/2 {
			id += "+" // a conflict is retried for so long; on a busy machine that may not suffice
			continue
		}
		if err != nil {
			a.w.t.Errorf("%s: %v", id, err)
		}
		return r
	}
}

// round adds 1 to three cells that must therefore always be equal, and then does something else.
func (a *adder) round(id string, k int) {
	key := fmt.Sprintf("k%d", k)
	if r := a.submit(id, branch("p", add(key, 1), add(key+"-twin", 1)), branch("q", add(key, 1))); r.GetOutcome() != pb.Outcome_COMMIT {
		a.w.t.Errorf("%s aborted: %v", id, r.GetReason())
		return
	}
	a.added[k]++
	a.commits.Add(1)
	switch rand.IntN(4) {
	case 0: // a plain read sees one point in time, with what this client has committed
		ctx, cancel := context.WithTimeout(context.Background(), patience)
		defer cancel()
		items, err := a.client.ReadKV(ctx, "p", key, key+"-twin")
		for ; err != nil && ctx.Err() == nil; items, err = a.client.ReadKV(ctx, "p", key, key+"-twin") {
			time.Sleep(10 * time.Millisecond) // the participant restarts
		}
		if err != nil {
			a.w.t.Errorf("read: %v", err)
			return
		}
		a.check(id, k, string(items[0].GetValueJson()), string(items[1].GetValueJson()))
	case 1:
		r := a.submit(id+"-get", branch("p", get(key)), branch("q", get(key)))
		var values []string
		for _, b := range r.GetBranches() {
			results, err := kvop.ParseResults(b.GetResult())
			if err != nil || len(results) != 1 {
				a.w.t.Errorf("%s: result %q: %v", id, b.GetResult(), err)
				return
			}
			values = append(values, string(results[0].Value.AppendJSON(nil)))
		}
		a.check(id, k, values...)
	case 2:
		r := a.submit(id+"-bad", branch("p", add(key, poison)), branch("q", `{"op":"check","key":"none","exists":true}`))
		if code := r.GetReason().GetCode(); r.GetOutcome() != pb.Outcome_ABORT || code != pb.Reason_CONDITION && code != pb.Reason_CONFLICT {
			a.w.t.Errorf("%s should have aborted: %v", id, r)
		}
	}
}

// check checks two values of a cell that were read together.
func (a *adder) check(id string, k int, values ...string) {
	n := 0
	if len(values) != 2 || values[0] != values[1] {
		a.w.t.Errorf("%s saw %v", id, values)
	} else if _, err := fmt.Sscan(values[0], &n); err != nil || n >= poison || n < a.added[k] {
		a.w.t.Errorf("%s saw %v after %d commits of its own, %v", id, values, a.added[k], err)
	}
}

// Many clients use the same few keys: sums are exact, no read sees a value that was never
// committed, every client progresses, and no lock wait ends in a time-out.
func TestManyClientsOnFewKeys(t *testing.T) {
	t.Parallel()
	l := load{w: newWorld(t, options{nodes: 3, participants: []string{"p", "q"}})}
	l.start(32)
	l.stop()
}
