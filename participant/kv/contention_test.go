package kv

import (
	"context"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"pgregory.net/rapid"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/internal/kvop"
	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/seed"
)

// patience limits a call, so that a deadlock fails the test.
const patience = 2 * time.Minute

// driver is a minimal coordinator. After a CONFLICT it pauses briefly and retries with the original priority.
type driver struct {
	t         testing.TB
	stores    []*kvStore
	attempts  atomic.Uint64
	conflicts atomic.Int64
}

// submit runs payloads[i] on store i, skipping empty ones, until the transaction commits or aborts for a reason
// other than CONFLICT. It returns the votes and whether it committed.
func (d *driver) submit(payloads []string) ([]resource.Vote, bool) {
	priority := attempt(d.attempts.Add(1))
	for own := priority; ; own = attempt(d.attempts.Add(1)) {
		votes, committed := d.try(own, priority, payloads)
		final := func(v resource.Vote) bool { return v.Kind == pb.Vote_VOTE_ABORTED && v.Code != pb.Reason_CONFLICT }
		if committed || slices.ContainsFunc(votes, final) {
			return votes, committed
		}
		d.conflicts.Add(1)
		<-time.After(time.Duration(1+seed.Rand.IntN(10)) * time.Millisecond)
	}
}

func (d *driver) try(own, priority rpc.Attempt, payloads []string) ([]resource.Vote, bool) {
	id := fmt.Sprintf("t%d", own.Sequence)
	votes := make([]resource.Vote, len(d.stores))
	ref := func(i int) resource.Ref {
		return resource.Ref{ID: id, Attempt: own, Digest: fsm.DigestOf([]byte(payloads[i]))}
	}
	d.each(payloads, func(ctx context.Context, i int) {
		w := participant.Work{Ref: ref(i), Priority: priority, Payload: []byte(payloads[i])}
		var err error
		if votes[i], err = d.stores[i].Prepare(ctx, w); err != nil {
			d.t.Errorf("prepare: %v", err)
		}
	})
	commit := !slices.ContainsFunc(votes, func(v resource.Vote) bool { return v.Kind == pb.Vote_VOTE_ABORTED })
	d.each(payloads, func(ctx context.Context, i int) {
		settle := d.stores[i].Rollback
		if commit {
			settle = d.stores[i].Commit
		}
		if got, err := settle(ctx, ref(i)); err != nil || got != resource.Done {
			d.t.Errorf("settle: %v %v", got, err)
		}
	})
	return votes, commit
}

func (d *driver) each(payloads []string, f func(context.Context, int)) {
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	defer cancel()
	var wg sync.WaitGroup
	for i := range d.stores {
		if payloads[i] != "" {
			wg.Go(func() { f(ctx, i) })
		}
	}
	wg.Wait()
}

// 64 clients transfer amounts between a few keys on two stores and read them. Some transfers are rolled back,
// so a dirty read would be visible.
func TestLostUpdateAndDirtyRead(t *testing.T) {
	const clients, keys = 64, 3
	rounds := 8
	if testing.Short() {
		rounds = 2
	}
	d := &driver{t: t, stores: []*kvStore{newStore(t, Options{}), newStore(t, Options{})}}
	var wg sync.WaitGroup
	var committed atomic.Int64
	for client := range clients {
		wg.Go(func() {
			r := rand.New(rand.NewPCG(1, uint64(client)))
			for round := range rounds {
				key := fmt.Sprintf("k%d", r.IntN(keys))
				// a and b change together. Only transactions that abort at the other store add odd numbers.
				left := ops(add("a/"+key, 2), add("b/"+key, 2))
				right := ops(add(key, -2), get(key))
				bad := r.IntN(4) == 0
				if bad {
					left = ops(add("a/"+key, 1), add("b/"+key, 1))
					right = ops(add(key, -1), `{"op":"check","key":"never","exists":true}`)
				}
				votes, ok := d.submit([]string{left, right})
				timedOut := func(v resource.Vote) bool { return v.Code == pb.Reason_TIMEOUT }
				if ok == bad || slices.ContainsFunc(votes, timedOut) {
					t.Errorf("client %d, round %d: committed %t: %+v", client, round, ok, votes)
				}
				if ok {
					committed.Add(1)
				}
				readPair(t, d.stores[0], "a/"+key, "b/"+key)
			}
		})
	}
	wg.Wait()
	var sums [2]int64
	for i, s := range d.stores {
		scan, err := s.Scan(t.Context(), &pb.ScanRequest{})
		must(t, err)
		for _, item := range scan.Items {
			sums[i] += number(t, item)
		}
		if scan.Locks != 0 {
			t.Errorf("%d locks are left in store %d", scan.Locks, i)
		}
	}
	if sums[0] != 4*committed.Load() || sums[1] != -2*committed.Load() {
		t.Errorf("sums %v after %d commits", sums, committed.Load())
	}
	t.Logf("%d commits, %d conflicts, %+v", committed.Load(), d.conflicts.Load(), d.stores[0].Stats())
}

// readPair reads two keys that always change together.
func readPair(t *testing.T, s *kvStore, a, b string) {
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	defer cancel()
	r, err := s.Read(ctx, &pb.ReadRequest{Keys: []string{a, b}})
	if err != nil {
		t.Errorf("read: %v", err)
		return
	}
	x, y := number(t, r.Items[0]), number(t, r.Items[1])
	if x != y || x%2 != 0 {
		t.Errorf("read %d and %d: not one committed state", x, y)
	}
}

// load submits transactions from concurrent clients until stop is called.
func (d *driver) load(clients int, payloads func(client int) []string) (stop func()) {
	var stopped atomic.Bool
	var wg sync.WaitGroup
	for client := range clients {
		wg.Go(func() {
			for !stopped.Load() {
				d.submit(payloads(client))
			}
		})
	}
	return func() { stopped.Store(true); wg.Wait() }
}

// A read of two keys completes although writers keep one of them locked nearly all the time.
func TestReadsAreNotStarved(t *testing.T) {
	d := &driver{t: t, stores: []*kvStore{newStore(t, Options{})}}
	stop := d.load(8, func(client int) []string { return []string{ops(add(fmt.Sprintf("k%d", client%2), 1))} })
	defer stop()
	ctx, cancel := context.WithTimeout(t.Context(), patience)
	defer cancel()
	for range 50 {
		if _, err := d.stores[0].Read(ctx, &pb.ReadRequest{Keys: []string{"k0", "k1"}}); err != nil {
			t.Errorf("read: %v", err)
		}
	}
}

// A transaction that keeps its priority commits despite a stream of younger ones.
func TestOldestIsNotStarved(t *testing.T) {
	d := &driver{t: t, stores: []*kvStore{newStore(t, Options{}), newStore(t, Options{})}}
	stop := d.load(12, func(client int) []string {
		one := ops(add(string(rune('a'+client%3)), 1))
		return []string{one, one}
	})
	defer stop()
	all := ops(add("a", 1), add("b", 1), add("c", 1))
	for range 10 {
		if _, ok := d.submit([]string{all, all}); !ok {
			t.Error("did not commit")
		}
	}
}

// listBranch reads some lists and appends its number to others, so the lists record the execution order.
type listBranch struct {
	number        int
	reads, writes []string
	observed      map[string]string
}

func (b *listBranch) payload() string {
	var list []string
	for _, k := range b.reads {
		list = append(list, get(k))
	}
	for _, k := range b.writes {
		list = append(list, fmt.Sprintf(`{"op":"append","key":%q,"value":%d}`, k, b.number))
	}
	return ops(list...)
}

// serializable reports whether some serial order of branches yields their observed reads and the final state end.
func serializable(branches []*listBranch, end map[string]string) bool {
	state := map[string]kvop.Value{}
	var search func(done int) bool
	search = func(done int) bool {
		if done == 1<<len(branches)-1 {
			got := map[string]string{}
			for k, v := range state {
				got[k] = v.String()
			}
			return maps.Equal(got, end)
		}
		for i, b := range branches {
			if done&(1<<i) != 0 || slices.ContainsFunc(b.reads, func(k string) bool { return state[k].String() != b.observed[k] }) {
				continue
			}
			old := maps.Clone(state)
			for _, k := range b.writes {
				state[k] = state[k].With(kvop.Number(int64(b.number)))
			}
			if search(done | 1<<i) {
				return true
			}
			state = old
		}
		return false
	}
	return search(0)
}

func TestSerializabilityCheckFindsLostUpdate(t *testing.T) {
	a := &listBranch{number: 0, reads: []string{"x"}, writes: []string{"x"}, observed: map[string]string{"x": "null"}}
	b := &listBranch{number: 1, reads: []string{"x"}, writes: []string{"x"}, observed: map[string]string{"x": "[0]"}}
	if !serializable([]*listBranch{b, a}, map[string]string{"x": "[0,1]"}) {
		t.Error("a serial execution was rejected")
	}
	b.observed["x"] = "null"
	if serializable([]*listBranch{a, b}, map[string]string{"x": "[0,1]"}) {
		t.Error("a lost update was accepted")
	}
}

// Random concurrent branches must be equivalent to some serial order.
func TestSerializable(t *testing.T) {
	rapid.Check(t, func(rt *rapid.T) {
		s := newStore(t, Options{memTableBytes: smallMemTable})
		defer s.Close()
		d := &driver{t: t, stores: []*kvStore{s}}
		keys := rapid.SampledFrom([]string{"x", "y", "z"})
		branches := make([]*listBranch, rapid.IntRange(2, 8).Draw(rt, "branches"))
		for i := range branches {
			branches[i] = &listBranch{
				number:   i,
				reads:    rapid.SliceOfNDistinct(keys, 0, 3, rapid.ID[string]).Draw(rt, "reads"),
				writes:   rapid.SliceOfNDistinct(keys, 1, 2, rapid.ID[string]).Draw(rt, "writes"),
				observed: map[string]string{},
			}
		}
		var wg sync.WaitGroup
		for _, b := range branches {
			wg.Go(func() {
				votes, _ := d.submit([]string{b.payload()})
				results, err := kvop.ParseResults(votes[0].Result)
				if err != nil {
					rt.Errorf("results: %v", err)
				}
				for _, r := range results {
					b.observed[r.Key] = r.Value.String()
				}
			})
		}
		wg.Wait()
		end := map[string]string{}
		for _, k := range []string{"x", "y", "z"} {
			if v := value(t, s, k); v != "" {
				end[k] = v
			}
		}
		if !serializable(branches, end) {
			rt.Fatalf("no serial order explains the final state %v", end)
		}
	})
}
