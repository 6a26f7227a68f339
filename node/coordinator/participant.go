package coordinator

import (
	"context"
	"errors"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/connectivity"

	"github.com/concordat-tx/concordat/node/twophase"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/pb"
)

const (
	// probeTimeout bounds one probe, and probePause separates the probes of a participant that is down. A restart
	// is thus detected within 150 ms, and a healed partition within a second.
	probeTimeout = 500 * time.Millisecond
	probePause   = 100 * time.Millisecond
	// maxProbeTimeout bounds the probes of an endpoint that is slow; see adaptTimeout.
	maxProbeTimeout = 4 * time.Second
	// checkEvery is the probe interval for a reachable participant.
	checkEvery = 5 * time.Second
)

// participantClient is the leader's connection to one participant. All endpoints of a participant serve the same
// data, and the client uses one at a time. It sends no call until a probe has checked the participant's identity
// and fence (P14).
type participantClient struct {
	l                  *Leadership
	name               string
	createdBeforeReady bool                     // the participant was already registered when this leadership started
	sent               atomic.Bool              // this leadership has sent it a Prepare, Commit or Rollback
	compared           atomic.Bool              // compareHistory has succeeded
	lostBranches       atomic.Pointer[pb.Alert] // from the last successful probe

	mu        sync.Mutex // guards the fields below
	endpoints []endpoint // from the registry, as of the last refresh
	inUse     string     // address of a healthy endpoint; empty if there is none
	conn      *rpc.Conn  // connection to inUse; nil until first needed
	problem   error      // why inUse is empty
	// spare holds the connections of earlier probes, by address. If each probe dialed again, a slow link or a busy
	// machine would never finish a TLS handshake within probeTimeout.
	spare map[string]*rpc.Conn

	probeNow chan struct{} // holds at most one probe request
	probed   chan struct{} // closed once a probe has succeeded or every endpoint has failed one

	active       atomic.Int64 // active transactions with a branch here; see Limits.ActiveAtOne
	undelivered  atomic.Int64 // branches whose last call failed; see Limits.Undelivered
	lastResponse atomic.Int64 // Leadership.now at the last successful call, or 0
	calls        callQueue
}

// endpoint is a registered address of a participant and the result of its last probe.
type endpoint struct {
	address  string
	problem  error         // nil if the endpoint is healthy
	since    time.Time     // when the problem was first found
	timedOut bool          // the last probe timed out
	timeout  time.Duration // of the next probe
}

var errNotProbed error = rpc.Errorf(rpc.ReasonUnreachable, "%w yet", twophase.ErrDown)

func newParticipantClient(l *Leadership, name string) *participantClient {
	l.metrics.addParticipant(name)
	return &participantClient{
		l: l, name: name, createdBeforeReady: l.coordinator.Leadership() != l, problem: errNotProbed,
		probeNow: make(chan struct{}, 1), probed: make(chan struct{}), spare: map[string]*rpc.Conn{},
	}
}

// down returns why the participant is unreachable, or nil if it is reachable.
func (p *participantClient) down() error {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.problem
}

// IsUnreachable reports whether err means that the participant could not be reached.
func IsUnreachable(err error) bool {
	switch rpc.ReasonOf(err) {
	case rpc.ReasonConnectionLost, rpc.ReasonUnreachable, rpc.ReasonDeadline, rpc.ReasonShuttingDown, rpc.ReasonUnimplemented, rpc.ReasonUnauthenticated:
		return true
	}
	return wrongEndpoint(err)
}

// wrongEndpoint reports whether err means that an address serves a different participant, cluster or incarnation
// than registered. This happens when the address of a stopped process is reused.
func wrongEndpoint(err error) bool {
	switch rpc.ReasonOf(err) {
	case rpc.ReasonWrongParticipant, rpc.ReasonWrongCluster, rpc.ReasonWrongGeneration, rpc.ReasonWrongIncarnation:
		return true
	}
	return false
}

func (p *participantClient) requestProbe() {
	select {
	case p.probeNow <- struct{}{}:
	default:
	}
}

// connection returns the connection to the endpoint in use, dialing it if necessary.
func (p *participantClient) connection() (*rpc.Conn, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.conn != nil || p.problem != nil {
		return p.conn, p.problem
	}
	conn, err := p.dial(p.inUse)
	if err != nil {
		return nil, err
	}
	p.conn = conn
	return conn, nil
}

// dial takes the spare connection to address, or creates one. The caller holds p.mu.
func (p *participantClient) dial(address string) (*rpc.Conn, error) {
	if conn := p.spare[address]; conn != nil {
		delete(p.spare, address)
		return conn, nil
	}
	return p.l.Dial(address, auth.Participant.Named(p.name))
}

// release makes the connection of a probe the spare one if keep is set and there is none, and otherwise closes it.
func (p *participantClient) release(address string, conn *rpc.Conn, keep bool) {
	p.mu.Lock()
	if keep && p.spare[address] == nil && p.hasEndpoint(address) && p.l.ctx.Err() == nil {
		p.spare[address], conn = conn, nil
	}
	p.mu.Unlock()
	closeConn(conn)
}

// hasEndpoint reports whether address is registered. The caller holds p.mu.
func (p *participantClient) hasEndpoint(address string) bool {
	return slices.ContainsFunc(p.endpoints, func(e endpoint) bool { return e.address == address })
}

// run probes the participant periodically and on request, until ctx is done.
func (p *participantClient) run(ctx context.Context) {
	for ctx.Err() == nil {
		p.probeAll(ctx)
		wait := checkEvery
		if p.down() != nil {
			wait = time.Duration(max(1, len(p.snapshot()))) * probePause
		}
		select {
		case <-ctx.Done():
		case <-p.probeNow:
		case <-time.After(wait):
		}
	}
	p.update(func() { p.endpoints = nil })
}

// probeAll probes all registered endpoints concurrently.
func (p *participantClient) probeAll(ctx context.Context) {
	p.refresh()
	var probes sync.WaitGroup
	for _, e := range p.snapshot() {
		probes.Go(func() {
			if err := p.probe(ctx, e); ctx.Err() == nil {
				p.recordProbe(e.address, err)
			}
		})
	}
	probes.Wait()
}

// probe returns an error unless the registered participant answers at an endpoint.
func (p *participantClient) probe(ctx context.Context, e endpoint) (err error) {
	address, start := e.address, time.Now()
	p.mu.Lock()
	conn, shared := p.conn, p.conn != nil && address == p.inUse
	if !shared {
		conn, err = p.dial(address)
	}
	p.mu.Unlock()
	if err != nil {
		return err
	}
	connecting := conn.GetState() != connectivity.Ready
	ctx, cancel := context.WithTimeout(ctx, e.timeout)
	defer cancel()
	d, err := describe(ctx, conn)
	if err == nil || e.problem != nil && conn.GetState() == connectivity.Ready {
		p.adaptTimeout(address, time.Since(start))
	}
	if !shared {
		p.release(address, conn, err == nil || connecting && rpc.ReasonOf(err) == rpc.ReasonDeadline)
	}
	switch {
	case IsUnreachable(err):
		return err
	case err != nil: // reachable, although it does not identify itself
		return nil
	}
	return p.identify(d)
}

// adaptTimeout gives the next probe twice the time that the last one took. It applies after a response, and to an
// endpoint that counts as down although it completes handshakes. With a fixed timeout, a slow one would stay down.
func (p *participantClient) adaptTimeout(address string, took time.Duration) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for i, e := range p.endpoints {
		if e.address == address {
			p.endpoints[i].timeout = min(max(2*took, probeTimeout), maxProbeTimeout)
		}
	}
}

// identify checks the name, cluster, incarnation and fence in a probe's response.
func (p *participantClient) identify(d *pb.DescribeResponse) error {
	switch {
	case d.GetName() != p.name:
		return rpc.Errorf(rpc.ReasonWrongParticipant, "is participant %q", d.GetName())
	case d.GetClusterId() != "" && d.GetClusterId() != p.l.ClusterID:
		return rpc.Errorf(rpc.ReasonWrongCluster, "belongs to cluster %s", d.GetClusterId())
	}
	if r := p.l.participant(p.name); r != nil && r.Incarnation != "" && d.GetIncarnation() != r.Incarnation {
		return rpc.Errorf(rpc.ReasonWrongIncarnation, "has other data (incarnation %s) than the registered ones (%s): an operator must accept them",
			d.GetIncarnation(), r.Incarnation)
	}
	p.lostBranches.Store(lostBranches(d))
	return p.l.compareHistory(p.name, d)
}

// recordProbe stores the result of a probe.
func (p *participantClient) recordProbe(address string, err error) {
	timedOut := rpc.ReasonOf(err) == rpc.ReasonDeadline
	p.update(func() {
		i := slices.IndexFunc(p.endpoints, func(e endpoint) bool { return e.address == address })
		if i < 0 {
			return // removed during the probe
		}
		e := &p.endpoints[i]
		// Tolerate a first timeout, and any timeout while calls still succeed. Timeouts are common on a busy
		// machine, and reconnecting fails every call in flight.
		last := time.Duration(p.lastResponse.Load())
		if timedOut && (!e.timedOut || last > 0 && p.l.now()-last < slowCall) {
			e.timedOut = true
			p.requestProbe()
			return
		}
		if err != nil && e.problem == nil {
			e.since = time.Now()
		}
		e.problem, e.timedOut = err, timedOut
	})
}

// refresh reloads the endpoints from the registry, keeping their probe results.
func (p *participantClient) refresh() {
	registered := p.l.participant(p.name)
	p.update(func() {
		old := p.endpoints
		p.endpoints = nil
		if registered == nil {
			return
		}
		for _, address := range registered.Endpoints {
			e := endpoint{address: address, problem: errNotProbed, since: time.Now(), timeout: probeTimeout}
			if i := slices.IndexFunc(old, func(o endpoint) bool { return o.address == address }); i >= 0 {
				e = old[i]
			}
			p.endpoints = append(p.endpoints, e)
		}
	})
}

// update runs change with p.mu held, then switches to a healthy endpoint if the one in use is not. If the
// participant has become reachable, it wakes the waiting transactions.
func (p *participantClient) update(change func()) {
	p.mu.Lock()
	change()
	for address, conn := range p.spare {
		if !p.hasEndpoint(address) {
			delete(p.spare, address)
			defer closeConn(conn)
		}
	}
	healthy := func(e endpoint) bool { return e.problem == nil }
	var old *rpc.Conn
	if !slices.ContainsFunc(p.endpoints, func(e endpoint) bool { return e.address == p.inUse && healthy(e) }) {
		old, p.conn, p.inUse = p.conn, nil, ""
		if i := slices.IndexFunc(p.endpoints, healthy); i >= 0 {
			p.inUse = p.endpoints[i].address
		}
	}
	before, now := p.problem, error(nil)
	if p.inUse == "" {
		now = describeDown(p.endpoints)
	}
	if p.problem = now; now != errNotProbed {
		closeOnce(p.probed)
	}
	p.mu.Unlock()
	closeConn(old) // without p.mu, because this fails the calls in flight
	switch {
	case p.l.ctx.Err() != nil:
	case now == nil && before != nil:
		if before != errNotProbed {
			p.l.Log.Info("participant answers again", "participant", p.name)
		}
		p.l.wake(p.name)
	case now != nil && now != errNotProbed && (before == nil || before == errNotProbed):
		p.l.Log.Warn("participant does not answer; its branches wait", "participant", p.name, "error", now)
		p.requestProbe() // run may be in its long wait
	}
}

// snapshot returns a copy of the endpoints.
func (p *participantClient) snapshot() []endpoint {
	p.mu.Lock()
	defer p.mu.Unlock()
	return slices.Clone(p.endpoints)
}

func closeConn(conn *rpc.Conn) {
	if conn != nil {
		_ = conn.Close()
	}
}

// describeProblem returns a short description of the endpoint's problem, or "".
func (e *endpoint) describeProblem() string {
	switch {
	case e.problem == nil:
		return ""
	case wrongEndpoint(e.problem), errors.As(e.problem, new(*auth.CertificateError)):
		return rpc.FromError(e.problem).Message
	case rpc.ReasonOf(e.problem) == rpc.ReasonUnimplemented:
		return "is not a participant"
	case e.timedOut:
		return "does not answer"
	}
	return "cannot be reached"
}

// describeDown wraps ErrDown with the problem of each endpoint. If all endpoints serve a different incarnation,
// the reason is WRONG_INCARNATION, which is permanent until an operator accepts the new data.
func describeDown(endpoints []endpoint) error {
	reason := rpc.ReasonWrongIncarnation
	var found []string
	for _, e := range endpoints {
		if e.problem == errNotProbed {
			return errNotProbed
		}
		if rpc.ReasonOf(e.problem) != rpc.ReasonWrongIncarnation {
			reason = rpc.ReasonUnreachable
		}
		found = append(found, e.address+" "+e.describeProblem())
	}
	if len(found) == 0 {
		return twophase.ErrDown
	}
	return rpc.Errorf(reason, "%w: %s", twophase.ErrDown, strings.Join(found, "; "))
}
