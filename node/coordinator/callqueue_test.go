package coordinator

import (
	"runtime"
	"testing"
	"weak"

	"github.com/concordat-tx/concordat/node/twophase"
)

// The queue must not keep a call in memory after sending it.
func TestQueueKeepsNoSentCalls(t *testing.T) {
	p := &participantClient{problem: errNotProbed}
	p.calls.dispatching = true
	var calls []weak.Pointer[call]
	for range 3 {
		c := &call{op: twophase.Commit, done: func(error) {}}
		calls = append(calls, weak.Make(c))
		p.start(c)
	}
	p.calls.dispatching = false
	p.dispatch()
	runtime.GC()
	for i, c := range calls {
		if c.Value() != nil {
			t.Errorf("call %d is kept", i)
		}
	}
	runtime.KeepAlive(p)
}
