package request

import (
	"bytes"
	"context"
	"fmt"
	"runtime"
	"sync"
	"sync/atomic"
)

// goroutineID identifies the calling goroutine, as other languages identify a thread. Go gives that number only in the
// first line of a stack trace; no frame is read. It never decides to which transaction a statement belongs.
func goroutineID() string {
	var buffer [40]byte // for "goroutine 123 [running]:"
	id, _, _ := bytes.Cut(buffer[:runtime.Stack(buffer[:], false)], []byte(" ["))
	return string(id)
}

// The requests by the goroutine that runs their handler or function, and their number.
var (
	claims     sync.Map
	claimCount atomic.Int32
)

// ClaimGoroutine says that the calling goroutine works for the request, until release is called.
func (r *Request) ClaimGoroutine() (release func()) {
	id := goroutineID()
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
	if claimCount.Load() == 0 || IsLocal(ctx) {
		return nil
	}
	if handler, ok := ctx.Value(key{}).(*ordinary); ok && handler.runs.Load() == 0 {
		return nil
	}

	if r, claimed := claims.Load(goroutineID()); claimed && r.(*Request).Active() {
		return fmt.Errorf("%w: this statement or call lacks the context of transaction %s, and would commit outside it; pass the context that the handler or "+
			"the transaction's function receives (with gin: c.Request.Context()), or mark the work with concordat.Local. "+
			"Give code that takes no context, such as a session store, the pool or client that is not wrapped", ErrNoTransaction, r.(*Request).ID)
	}
	return nil
}
