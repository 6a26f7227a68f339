package suite

import (
	"fmt"
	"sync"
	"sync/atomic"

	"github.com/concordat-tx/concordat/rpc/pb"
)

var concurrencyChecks = []Check{
	{"concurrent/many transactions", "P6", 0,
		"the leader runs many transactions concurrently and retries requests that got no response", func(t *checkRun) {
			t.concurrently(24, func(i int) {
				b := t.newBranch()
				t.concurrently(2, func(int) { t.prepare(b) })
				t.concurrently(2, func(int) { t.settle(b, i%4 != 0) })
			})
		}},
	{"concurrent/one key", "P5", effects | locks,
		"an update is lost if two branches both read a key before either writes it", func(t *checkRun) {
			const n = 12
			key := t.unique("k")
			var prepared atomic.Bool
			t.concurrently(n, func(int) {
				b := t.branchOn(key)
				switch v := t.vote(b); {
				case v.prepared():
					prepared.Store(true)
					t.prepare(b) // the same vote again
					t.commit(b)
				case !v.aborted(pb.Reason_CONFLICT):
					t.fail("Prepare of "+b.String()+" concurrently with others on that key", "VOTE_PREPARED or VOTE_ABORTED(CONFLICT)", "%s", v)
				}
			})
			if !prepared.Load() {
				t.fail(fmt.Sprintf("%d concurrent Prepares on one key", n), "at least one VOTE_PREPARED", "only aborts")
			}
		}},
	{"concurrent/messages of one branch", "P6", 0,
		"a Rollback can arrive during a Prepare; once it is acknowledged, the branch must not be prepared", func(t *checkRun) {
			for range 8 {
				b := t.newBranch()
				t.concurrently(4, func(i int) {
					if i == 3 {
						t.rollback(b)
					} else {
						_ = t.vote(b) // any response is acceptable
					}
				})
				t.prepare(b)
				t.rollback(b)
			}
		}},
}

// concurrently runs f in n goroutines and propagates the first failure.
func (t *checkRun) concurrently(n int, f func(i int)) {
	var first atomic.Pointer[Result]
	var wg sync.WaitGroup
	for i := range n {
		wg.Go(func() { first.CompareAndSwap(nil, catch(func() { f(i) })) })
	}
	wg.Wait()
	if f := first.Load(); f != nil {
		panic(f)
	}
}
