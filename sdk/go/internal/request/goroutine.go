package request

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"

	"github.com/concordat-tx/concordat/sdk/go/internal/localtx"
	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// The requests by the goroutine that runs their handler or function, and their number.
var (
	claims     sync.Map
	claimCount atomic.Int32
)

// ClaimGoroutine says that the calling goroutine works for the request, until release is called.
func (r *Request) ClaimGoroutine() (release func()) {
	id := localtx.GoroutineID()
	outer, nested := claims.Swap(id, r)
	claimCount.Add(1)

	return func() {
		claimCount.Add(-1)
		if nested && outer.(*Request).Active() {
			claims.CompareAndSwap(id, r, outer)
		} else {
			claims.CompareAndDelete(id, r)
		}
	}
}

// CheckLostContext returns an error if ctx has no run although its goroutine works for one. The work would commit alone.
// It is for calls and for pools that are not strict, which accept a context without any mark.
// Finding the goroutine takes a stack trace, so that is left to unmarked contexts while the process is in a transaction.
func CheckLostContext(ctx context.Context) error {
	if claimCount.Load() == 0 || IsOutside(ctx) {
		return nil
	}
	if handler, ok := ctx.Value(key{}).(*ordinary); ok && handler.runs.Load() == 0 {
		return nil
	}

	if r, claimed := claims.Load(localtx.GoroutineID()); claimed && r.(*Request).Active() {
		return fmt.Errorf("%w: this statement or call lacks the context of transaction %s, and would commit outside it; pass the context that the handler or "+
			"the transaction's function receives (with gin: c.Request.Context()), or mark the work with concordat.Outside if it may commit alone. "+
			"Give code that takes no context, such as a session store, the pool or client that is not wrapped; its writes then commit alone", wire.ErrNoTransaction, r.(*Request).ID)
	}
	return nil
}
