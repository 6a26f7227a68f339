package sdk

import (
	"fmt"
	"hash/crc32"
	"math/rand/v2"
	"slices"
	"sync"
	"testing"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
	"github.com/concordat-tx/concordat/test/support/seed"
)

// A guardedHandler is a generated request that is correct if a mutex surrounds it.
type guardedHandler struct {
	checks    []int // indexes in stockChecks
	inLocalTx bool
	inService bool
	commits   bool // whether its global transaction does
}

func newGuardedHandler(r *rand.Rand, engine Engine) guardedHandler {
	h := guardedHandler{checks: r.Perm(len(stockChecks)), inLocalTx: r.IntN(2) == 0, inService: r.IntN(2) == 0, commits: r.IntN(5) > 0}
	if engine.IsPostgres() {
		h.checks = h.checks[:1+r.IntN(len(h.checks))]
	} else {
		h.checks = h.checks[:1] // a read cannot wait after a write
	}
	return h
}

func (h guardedHandler) steps(t stockTable) (steps []Step) {
	for _, i := range h.checks {
		steps = append(steps, stockChecks[i](t)...)
	}
	if h.inLocalTx {
		return []Step{Begin("a", steps...)}
	}
	return steps
}

// testUnderMutex runs pairs of generated requests at once, and compares the rows with those of the same requests without
// global transactions.
func testUnderMutex(t *testing.T, target *Target) {
	target.Run(t, Case{Run: func(c *C) {
		table, control := newStockTable(c), newStockTable(c)
		r := rand.New(rand.NewPCG(uint64(crc32.ChecksumIEEE(fmt.Append(nil, c.Variant, c.Engine))), seed.Value))

		for n := 0; n < *handlers/4 && !c.Failed(); n++ {
			c.Timer.Reset(CaseTimeout)
			pair := raceForMutex(table, newGuardedHandler(r, c.Engine), newGuardedHandler(r, c.Engine))
			for _, h := range pair {
				if h.commits {
					c.Script(Outside(h.steps(control)...)).OK()
				}
			}
			c.Check(slices.Equal(table.rows(), control.rows()), "pair %d, %+v, has left %q, and its control %q", n, pair, table.rows(), control.rows())
		}
	}}, false)
}

// raceForMutex returns the handlers in the order in which they got the mutex. Neither is decided before both have had it.
func raceForMutex(t stockTable, pair ...guardedHandler) (order []guardedHandler) {
	c := t.c
	var mutex sync.Mutex
	bothEntered := c.Event("both requests have taken the mutex")

	Concurrently(len(pair), func(i int) {
		h := pair[i]
		unlock := func() {}
		defer func() { unlock(); bothEntered.Set() }() // after a failure
		lock := c.Then(func() {
			mutex.Lock()
			unlock = sync.OnceFunc(mutex.Unlock)
			if order = append(order, h); len(order) == len(pair) {
				bothEntered.Set()
			}
		})

		steps := slices.Concat([]Step{lock}, h.steps(t), []Step{c.Then(func() { unlock() })})
		if h.inService {
			steps = []Step{c.Call(steps...)}
		}
		if steps = append(steps, c.Then(bothEntered.Wait)); h.commits {
			c.Script(WithoutRetries(steps...)).OK()
		} else {
			c.Script(WithoutRetries(append(steps, Fail(500))...)).Fails(Any, "failed on purpose")
		}
	})
	return order
}
