package coordinator

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/go-hclog"
	"golang.org/x/sync/semaphore"
	"google.golang.org/grpc/connectivity"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/node/internal/twophase"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/limit"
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
	// checkBusyEvery and checkIdleEvery replace it for a database. Only a probe reveals that an agent has lost its database.
	checkBusyEvery = 500 * time.Millisecond
	checkIdleEvery = time.Second
	// idleStandbyRest is how long the rounds of probes skip an endpoint of an idle database that is not in use. With
	// checkIdleEvery, it must stay below the 5 s for which an agent believes DescribeRequest.standby.
	idleStandbyRest = 3500 * time.Millisecond
	// busyFor is how long a participant counts as busy after a call about a branch.
	busyFor = 2 * time.Second
	// maxDownBytes bounds why a participant is down. A list of transactions repeats that for each of its branches.
	maxDownBytes = 1 << 10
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
	superseded         atomic.Bool              // the last compareHistory found a newer generation
	lostBranches       atomic.Pointer[pb.Alert] // its alert about prepared branches that the log does not know, as last probed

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

	active       limit.Quota  // active transactions with a branch here; see Limits.ActiveAtOne
	undelivered  limit.Quota  // branches whose last call failed; see Limits.Undelivered
	lastResponse atomic.Int64 // Leadership.now at the last successful call, or 0
	database     atomic.Bool  // by the record that refresh has last read, which precedes any call
	busyUntil    atomic.Int64 // in Leadership.now; see busy
	calls        callQueue    // Commits and Rollbacks; see maxSettling
	batches      callQueue    // decisions of application branches; see maxBatches
	delayed      delayedCalls
	watch        databaseWatch
	timeouts     databaseTimeouts
	releasing    limit.Quota // see maxReleasing

	// unacknowledged has its heuristic and given-up branches, as of the last evaluation of the alerts, or is nil. A
	// submitter can cause them by forging receipts (A2), so each gets a share.
	unacknowledged atomic.Pointer[limit.Quota]
}

// endpoint is a registered address of a participant and the result of its last probe.
type endpoint struct {
	address  string
	problem  error         // nil if the endpoint may be called
	since    time.Time     // when the problem was first found
	timedOut bool          // the last probe timed out
	timeout  time.Duration // of the next probe
	// noDatabase means that the process answers, but does not reach its database. The leader still calls it if no
	// endpoint is better: the database may only be slow, and then all its agents say this.
	noDatabase bool
	// otherServer means that the process reaches only another server than the cluster uses, as of the last survey.
	otherServer bool
	// toldStandby is when the last probe began that said that another endpoint is in use.
	toldStandby time.Time
}

func (e endpoint) usable() bool  { return e.problem == nil }
func (e endpoint) healthy() bool { return e.usable() && !e.noDatabase && !e.otherServer }

var errNotProbed error = rpc.Errorf(rpc.ReasonUnreachable, "%w yet", twophase.ErrDown)

func newParticipantClient(l *Leadership, name string) *participantClient {
	l.metrics.addParticipant(name)
	return &participantClient{
		active:      limit.Quota{Capacity: l.Config.Limits.ActiveAtOne, Of: "active transactions at participant " + name + " (--max-active-at-one)"},
		undelivered: limit.Quota{Capacity: l.Config.Limits.Undelivered},
		releasing:   limit.Quota{Capacity: maxReleasing},
		watch:       databaseWatch{turn: semaphore.NewWeighted(1), failure: make(chan struct{}, 1)},
		l:           l, name: name, createdBeforeReady: l.Leadership() != l, problem: errNotProbed,
		probeNow: make(chan struct{}, 1), probed: make(chan struct{}), spare: map[string]*rpc.Conn{},
	}
}

// down returns why the participant gets no calls about branches now, or nil.
func (p *participantClient) down() error { return cmp.Or(p.unreachable(), p.pending()) }

// unreachable returns why no endpoint of the participant answers, or nil.
func (p *participantClient) unreachable() error {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.problem
}

// reachOf returns what the probes have found about a participant.
func (l *Leadership) reachOf(participant string) twophase.Reach {
	if reach, ok := l.reach.Load(participant); ok {
		return reach.(twophase.Reach)
	}
	return twophase.NotProbed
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
	var err error
	p.conn, err = p.dial(p.inUse)
	return p.conn, err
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
	if keep && p.spare[address] == nil && p.endpoint(address) != nil && p.l.ctx.Err() == nil {
		p.spare[address], conn = conn, nil
	}
	p.mu.Unlock()
	closeConn(conn)
}

// endpoint returns the registered endpoint with the address, or nil. The caller holds p.mu.
func (p *participantClient) endpoint(address string) *endpoint {
	if i := slices.IndexFunc(p.endpoints, func(e endpoint) bool { return e.address == address }); i >= 0 {
		return &p.endpoints[i]
	}
	return nil
}

// run probes the participant periodically and on request, until ctx is done.
func (p *participantClient) run(ctx context.Context) {
	for requested := true; ctx.Err() == nil; {
		p.probeAll(ctx, requested)
		p.dropFormerAgents(ctx)

		select {
		case <-ctx.Done():
		case <-p.probeNow:
			requested = true
		case <-time.After(p.probeInterval()):
			requested = false
		}
	}
	p.update(func() { p.endpoints = nil })
}

// probeInterval returns the time until the next round of probes.
func (p *participantClient) probeInterval() time.Duration {
	switch {
	case p.unreachable() != nil:
		return time.Duration(max(1, len(p.snapshot()))) * probePause
	case !p.isDatabase():
		return checkEvery
	case p.busy():
		return checkBusyEvery
	}
	return checkIdleEvery
}

// isDatabase reports whether the participant's endpoints are agents, any of which can take over from another.
func (p *participantClient) isDatabase() bool {
	return p.database.Load() || slices.ContainsFunc(p.snapshot(), endpoint.inNode)
}

func (p *participantClient) markBusy() { p.busyUntil.Store(int64(p.l.now() + busyFor)) }

// busy reports whether the leader has called the participant about a branch, or heard of a failure there, within busyFor.
func (p *participantClient) busy() bool { return p.l.now() < time.Duration(p.busyUntil.Load()) }

// probeAll probes the registered endpoints concurrently. Unless the round was requested, it skips those that may rest.
func (p *participantClient) probeAll(ctx context.Context, requested bool) {
	p.refresh()
	var probes sync.WaitGroup
	for _, e := range p.snapshot() {
		if !requested && p.mayRest(e) {
			continue
		}
		probes.Go(func() {
			if err := p.probe(ctx, e); ctx.Err() == nil {
				p.recordProbe(e.address, err)
			}
		})
	}
	probes.Wait()
}

// mayRest reports whether e is a healthy standby of an idle database, and has been told so recently.
func (p *participantClient) mayRest(e endpoint) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return !p.busy() && e.healthy() && e.address != p.inUse && time.Since(e.toldStandby) < idleStandbyRest
}

// probe returns an error unless the registered participant answers at an endpoint.
func (p *participantClient) probe(ctx context.Context, e endpoint) (err error) {
	address, start, isDatabase := e.address, time.Now(), p.isDatabase()
	p.mu.Lock()
	standby := isDatabase && p.inUse != "" && p.inUse != address
	if registered := p.endpoint(address); registered != nil && standby {
		registered.toldStandby = start
	}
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
	d, err := p.l.describe(ctx, conn, &pb.DescribeRequest{Standby: standby, Busy: isDatabase && p.busy()})
	if err == nil || e.problem != nil && conn.GetState() == connectivity.Ready {
		p.adaptTimeout(address, time.Since(start))
	}
	if !shared {
		defer p.release(address, conn, !IsUnreachable(err) || connecting && rpc.ReasonOf(err) == rpc.ReasonDeadline)
	}
	switch {
	case err == nil:
		if err := p.identify(d); err != nil {
			return err
		}
		if raised(d, "nodes") != nil {
			return errNoNodes
		}
		p.recordDatabase(address, d.GetDatabaseUnreachable())
		p.bind(ctx, conn)
	case e.problem == nil && !IsUnreachable(err): // it was identified before, and it still responds
		return nil
	}
	return err
}

// errNoNodes is the problem of an endpoint that answers probes and nothing else.
var errNoNodes error = rpc.Errorf(rpc.ReasonNotReady, "reaches none of its --nodes")

// raised returns the participant's alert of that name, or nil.
func raised(d *pb.DescribeResponse, name string) *pb.Alert {
	for _, a := range d.GetAlerts() {
		if a.GetName() == name {
			return a
		}
	}
	return nil
}

// adaptTimeout gives the next probe twice the time that the last one took. It applies after a response, and to an
// endpoint that counts as down although it completes handshakes. With a fixed timeout, a slow one would stay down.
func (p *participantClient) adaptTimeout(address string, took time.Duration) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if e := p.endpoint(address); e != nil {
		e.timeout = min(max(2*took, probeTimeout), maxProbeTimeout)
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
	switch r := p.l.participant(p.name); {
	case !callable(r): // since the probe began
		return twophase.ErrDown
	case r.Incarnation != "" && d.GetIncarnation() != r.Incarnation:
		return rpc.Errorf(rpc.ReasonWrongIncarnation, "has other data (incarnation %s) than the registered ones (%s): an operator must accept them",
			d.GetIncarnation(), r.Incarnation)
	}
	p.lostBranches.Store(raised(d, alertLost))
	return p.l.compareHistory(p.name, d)
}

// recordDatabase stores whether the process at an endpoint reaches its database. recordProbe then acts on it.
func (p *participantClient) recordDatabase(address string, unreachable bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if e := p.endpoint(address); e != nil {
		if unreachable && e.healthy() {
			e.since = time.Now()
		}
		if unreachable && address == p.inUse {
			p.noteFailure()
		}
		e.noDatabase = unreachable
	}
}

// recordProbe stores the result of a probe.
func (p *participantClient) recordProbe(address string, err error) {
	timedOut := rpc.ReasonOf(err) == rpc.ReasonDeadline
	p.update(func() {
		e := p.endpoint(address)
		if e == nil {
			return // removed during the probe
		}
		if err != nil && address == p.inUse { // a standby may stay down for days, which says nothing about the database
			p.noteFailure()
		}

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

// callable reports whether the leader calls and believes the participant with the record r, which may be nil.
func callable(r *fsm.Participant) bool {
	return r != nil && r.State != fsm.ParticipantRemoved && r.Quarantine == nil
}

// refresh reloads the endpoints from the registry, keeping their probe results.
func (p *participantClient) refresh() {
	var addresses []string
	if r := p.l.participant(p.name); callable(r) {
		addresses = r.Endpoints
		p.database.Store(isSQL(r) || r.Database != nil)
	}
	p.update(func() {
		var list []endpoint
		for _, address := range addresses {
			added := &endpoint{address: address, problem: errNotProbed, since: time.Now(), timeout: probeTimeout}
			list = append(list, *cmp.Or(p.endpoint(address), added))
		}
		p.endpoints = list
	})
}

// update runs change with p.mu held, then switches to a healthy endpoint if the one in use is not. If the
// participant has become reachable, it wakes the waiting transactions.
func (p *participantClient) update(change func()) {
	p.mu.Lock()
	change()
	for address, conn := range p.spare {
		if p.endpoint(address) == nil {
			delete(p.spare, address)
			defer closeConn(conn)
		}
	}
	var old *rpc.Conn
	if best := p.bestEndpoint(); best != p.inUse {
		old, p.conn, p.inUse = p.conn, nil, best
	}
	before, now := p.problem, error(nil)
	if p.inUse == "" {
		now = describeDown(p.endpoints)
	}
	switch p.problem = now; cmp.Or(now, p.pending()) {
	case nil:
		p.l.reach.Store(p.name, twophase.Up)
	case errNotProbed:
		p.l.reach.Delete(p.name)
	default:
		p.l.reach.Store(p.name, twophase.Down)
	}
	if now != errNotProbed {
		closeOnce(p.probed)
	}
	p.mu.Unlock()
	closeConn(old) // without p.mu, because this fails the calls in flight
	switch {
	case p.l.ctx.Err() != nil:
	case now == nil && before != nil:
		if before != errNotProbed {
			p.l.logAbout(p.name, hclog.Info, "participant answers again")
		}
		p.l.wake(p.name)
	case now != nil && now != errNotProbed && now != twophase.ErrDown && (before == nil || before == errNotProbed):
		p.l.logAbout(p.name, hclog.Warn, "participant does not answer; its branches wait", "error", now)
		p.requestProbe() // run may be in its long wait
	}
}

// bestEndpoint returns the address to call, or "" if there is none. Among equals it keeps the one in use, because a
// switch fails the calls in flight. The caller holds p.mu.
func (p *participantClient) bestEndpoint() string {
	mayReachServer := func(e endpoint) bool { return e.usable() && !e.otherServer }
	for _, good := range []func(endpoint) bool{endpoint.healthy, mayReachServer, endpoint.usable} {
		if e := p.endpoint(p.inUse); e != nil && good(*e) {
			return p.inUse
		}
		if i := slices.IndexFunc(p.endpoints, good); i >= 0 {
			return p.endpoints[i].address
		}
	}
	return ""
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
	case e.healthy():
		return ""
	case e.usable() && e.otherServer:
		return "reaches another server than the one in use"
	case e.usable():
		return rpc.ProblemNoDatabase
	case wrongEndpoint(e.problem), e.problem == errNoNodes, errors.As(e.problem, new(*auth.CertificateError)):
		return rpc.FromError(e.problem).Message
	case rpc.ReasonOf(e.problem) == rpc.ReasonUnimplemented:
		return "is not a participant"
	case e.timedOut:
		return "does not answer"
	case !IsUnreachable(e.problem):
		return "fails the probe: " + rpc.FromError(e.problem).Message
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
	return rpc.Errorf(reason, "%w: %s", twophase.ErrDown, fsm.Truncate(strings.Join(found, "; "), maxDownBytes))
}
