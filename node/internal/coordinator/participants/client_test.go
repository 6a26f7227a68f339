package participants

import (
	"context"
	"errors"
	"runtime"
	"sync"
	"testing"
	"time"
	"weak"

	"github.com/hashicorp/go-hclog"
	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc"

	"github.com/concordat-tx/concordat/cluster"
	"github.com/concordat-tx/concordat/node/internal/coordinator/metrics"
	"github.com/concordat-tx/concordat/node/internal/coordinator/replicated"
	"github.com/concordat-tx/concordat/node/internal/twophase"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/auth"
)

// newTestClient returns a client that does not probe, and whose replica does not run.
func newTestClient(ctx context.Context, dial rpc.DialFunc) *Client {
	state := &replicated.State{Replica: &cluster.Replica{}, Ctx: ctx, Start: time.Now()}
	cs := New(Deps{
		State: state, Dial: dial, Allowances: &Allowances{}, Metrics: metrics.New(prometheus.NewRegistry()), Log: hclog.NewNullLogger(),
		CallTimeout: time.Hour,
	})
	return cs.newClient("p")
}

// reachableClient returns a client that considers its participant reachable, and fails to dial it.
func reachableClient(ctx context.Context) *Client {
	p := newTestClient(ctx, failDial)
	p.problem = nil
	p.inUse = "127.0.0.1:1"
	return p
}

func (p *Client) setSettling(n int) {
	p.calls.mu.Lock()
	defer p.calls.mu.Unlock()
	p.calls.inFlight = n
}

// length returns the number of Commits and Rollbacks that are queued or in flight.
func (q *callQueue) length() int {
	q.mu.Lock()
	defer q.mu.Unlock()
	return q.inFlight + len(q.waiting)
}

func failDial(string, auth.Identity) (*rpc.Conn, error) { return nil, errors.New("dial failed") }

// A call frees its slot whether it is cancelled while queued, while being sent, or after it failed.
func TestCancelledCallFreesItsSlot(t *testing.T) {
	p := reachableClient(t.Context())
	for range 2000 {
		c := &Call{Op: twophase.Commit, Done: func(error) {}}
		var all sync.WaitGroup
		all.Go(func() { p.Start(c) })
		all.Go(func() { c.Cancel() })
		all.Wait()
		p.dispatch()
		if pending := p.calls.length(); pending != 0 {
			t.Fatalf("%d slots leaked", pending)
		}
	}
}

func TestCancelledCallIsNotSent(t *testing.T) {
	p := reachableClient(t.Context())
	p.setSettling(maxSettling)
	var ended error
	c := &Call{Op: twophase.Commit, Done: func(err error) { ended = err }}
	p.Start(c)
	c.Cancel()
	p.setSettling(0)
	p.dispatch()
	if rpc.ReasonOf(ended) != rpc.ReasonCancelled || p.calls.length() != 0 {
		t.Errorf("the call ended with %v, %d are pending", ended, p.calls.length())
	}
}

// Calls to a participant that is down fail without dialing, including queued calls.
func TestNothingIsSentToAParticipantThatIsDown(t *testing.T) {
	dials := 0
	p := newTestClient(t.Context(), func(string, auth.Identity) (*rpc.Conn, error) { dials++; return nil, errors.New("dial failed") })
	var errs []error
	start := func(op twophase.Op) { p.Start(&Call{Op: op, Done: func(err error) { errs = append(errs, err) }}) }
	p.setSettling(maxSettling)
	start(twophase.Commit)
	start(twophase.Prepare)
	if pending := p.calls.length(); pending != maxSettling+1 || len(errs) != 1 {
		t.Errorf("%d are pending, %d ended", pending, len(errs))
	}
	p.setSettling(0)
	p.dispatch()
	if pending := p.calls.length(); pending != 0 || len(errs) != 2 || dials != 0 || !errors.Is(errors.Join(errs...), twophase.ErrDown) {
		t.Errorf("%d are pending after %d dials; errors: %v", pending, dials, errs)
	}
}

// A call raises the participant's fence, which would hide that the log has lost history (P14). So an endpoint gets
// no calls until a probe has read its identity and fence. Later, an error response does not make it count as down.
func TestFailedProbeDoesNotMakeAnEndpointHealthy(t *testing.T) {
	for _, reason := range []rpc.ErrorReason{rpc.ReasonOverloaded, rpc.ReasonInternal, rpc.ReasonPermissionDenied} {
		fail := func(context.Context, string, any, any, *grpc.ClientConn, grpc.UnaryInvoker, ...grpc.CallOption) error {
			return rpc.Errorf(reason, "not now")
		}
		p := newTestClient(t.Context(), rpc.Dialer(nil, rpc.WithInterceptor(fail)))
		e := Endpoint{Address: "127.0.0.1:1", Problem: errNotProbed, timeout: time.Hour}
		p.endpoints = []Endpoint{e}
		if e.Problem = p.probe(t.Context(), e); e.describeProblem() != "fails the probe: not now" {
			t.Errorf("%s at the first probe: problem %q", reason, e.describeProblem())
		}
		e.Problem = nil
		if err := p.probe(t.Context(), e); err != nil {
			t.Errorf("%s from a healthy endpoint: %v", reason, err)
		}
		if err := p.spare[e.Address].Close(); err != nil { // it was kept for the next probe
			t.Error(err)
		}
	}
}

// The queue must not keep a call in memory after sending it.
func TestQueueKeepsNoSentCalls(t *testing.T) {
	p := &Client{problem: errNotProbed}
	p.calls.dispatching = true
	var calls []weak.Pointer[Call]
	for range 3 {
		c := &Call{Op: twophase.Commit, Done: func(error) {}}
		calls = append(calls, weak.Make(c))
		p.Start(c)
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
	down := describeDown([]Endpoint{{Address: "127.0.0.1:1", Problem: errors.New("refused")}})
	p := &Client{problem: down, probeNow: make(chan struct{}, 1)}
	p.Start(&Call{Op: twophase.Commit, Done: func(error) {}})
	if len(p.probeNow) > 0 {
		t.Error("the call requested a probe")
	}
}

// The endpoint in use may be removed between two periodic probes. The others must then be probed at once.
func TestLosingTheEndpointRequestsAProbe(t *testing.T) {
	p := reachableClient(t.Context())
	p.update(func() { p.endpoints = []Endpoint{{Address: "127.0.0.1:2", Problem: errors.New("refused")}} })
	if len(p.probeNow) == 0 {
		t.Error("no probe was requested")
	}
}
