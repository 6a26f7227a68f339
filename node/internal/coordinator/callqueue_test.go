package coordinator

import (
	"runtime"
	"testing"
	"weak"

	"github.com/hashicorp/go-hclog"

	"github.com/concordat-tx/concordat/node/internal/twophase"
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

// A participant that is down is probed periodically. A probe for each retry would keep the leader dialing.
func TestUnsentCallRequestsNoProbe(t *testing.T) {
	down := describeDown([]endpoint{{address: "127.0.0.1:1", problem: errBranchMismatch}})
	p := &participantClient{problem: down, probeNow: make(chan struct{}, 1)}
	p.start(&call{op: twophase.Commit, done: func(error) {}})
	if len(p.probeNow) > 0 {
		t.Error("the call requested a probe")
	}
}

// The endpoint in use may be removed between two periodic probes. The others must then be probed at once.
func TestLosingTheEndpointRequestsAProbe(t *testing.T) {
	l := &Leadership{Coordinator: &Coordinator{Deps: Deps{Log: hclog.NewNullLogger()}}, ctx: t.Context()}
	p := &participantClient{l: l, inUse: "127.0.0.1:1", probeNow: make(chan struct{}, 1), probed: make(chan struct{})}
	p.update(func() { p.endpoints = []endpoint{{address: "127.0.0.1:2", problem: errBranchMismatch}} })
	if len(p.probeNow) == 0 {
		t.Error("no probe was requested")
	}
}
