package request

import (
	"context"
	"sync"
	"sync/atomic"

	"github.com/concordat-tx/concordat/sdk/go/internal/localtx"
	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// If a handler passes the wrong context to a call or statement, that work commits outside the transaction. As a safety
// net, the library records which goroutines are executing a run, and rejects any call or statement that they make with
// a context that carries no run.

// claims maps the id of each goroutine that is running a handler or transaction function to its *Request. claimCount
// counts the active claims, so that CheckLostContext can return quickly if there are none.
var (
	claims     sync.Map
	claimCount atomic.Int32
)

// ClaimGoroutine associates the calling goroutine with the request until release is called.
func (r *Request) ClaimGoroutine() (release func()) {
	id := localtx.GoroutineID()
	outer, nested := claims.Swap(id, r)
	claimCount.Add(1)

	return func() {
		claimCount.Add(-1)

		// If this run began inside another run on the same goroutine, give the goroutine back to the outer run.
		if nested && outer.(*Request).Active() {
			claims.CompareAndSwap(id, r, outer)
		} else {
			claims.CompareAndDelete(id, r)
		}
	}
}

// IsEnclosed reports whether the calling code was started by a run, for example as outside work or as a callback.
func IsEnclosed(ctx context.Context) bool {
	if derivesFromRun(ctx) {
		return true
	}
	_, claimed := claims.Load(localtx.GoroutineID())
	return claimed
}

// CheckLostContext detects a statement or call that was given the wrong context, and would therefore commit outside the
// transaction. It returns an error if this goroutine is executing a run but ctx carries no run. Lenient pools and
// outgoing calls need this check, because they otherwise accept any context.
//
// Identifying the goroutine requires a stack trace, so the cheaper checks come first.
func CheckLostContext(ctx context.Context) error {
	if claimCount.Load() == 0 || IsOutside(ctx) {
		return nil
	}

	// The context belongs to an incoming request that has no transaction, and whose handler has not begun one.
	if handler, ok := ctx.Value(key{}).(*ordinary); ok && handler.runs.Load() == 0 {
		return nil
	}

	if r, claimed := claims.Load(localtx.GoroutineID()); claimed && r.(*Request).Active() {
		return surveyed(wire.Errorf("context-lost", "%w: this statement or call lacks the context of transaction %s, and would commit outside it; pass the context that the handler or the "+
			"transaction function receives (with gin: c.Request.Context()), or mark the work with concordat.Outside if it may commit independently. For code that "+
			"takes no context, such as a session store, use a pool or client that is not wrapped; its writes then commit independently", wire.ErrNoTransaction, r.(*Request).ID))
	}
	return nil
}
