package participants

import (
	"cmp"
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/concordat-tx/concordat/internal/limit"
	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/node/internal/coordinator/replicated"
	"github.com/concordat-tx/concordat/node/internal/twophase"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Client is the leader's connection to one participant. All endpoints of a participant serve the same data, and the
// client uses one at a time. It sends no call until a probe has checked the participant's identity and fence (P14).
type Client struct {
	Name string

	// These fields say whether the participant can take a new transaction. A Submit reads them without taking mu.
	compared, superseded atomic.Bool
	database             databaseStatus
	active, undelivered  limit.Quota
	unacknowledged       atomic.Pointer[limit.Quota]

	owner              *Clients
	state              *replicated.State
	createdBeforeReady bool                     // the participant was already registered when this leadership started
	sent               atomic.Bool              // this leadership has sent it a Prepare, Commit or Rollback
	lostBranches       atomic.Pointer[pb.Alert] // its alert about prepared branches that the log does not know, as last probed

	mu sync.Mutex // guards the fields below, down to spare

	// endpoints are those of the registry, as of the last Refresh. A change that can affect the choice of an endpoint
	// must be followed by update, which restores the invariants of inUse, conn and problem.
	endpoints []Endpoint

	// inUse is the address that gets all calls: the result of bestEndpoint as of the last update. It is empty if no
	// endpoint is usable.
	inUse string

	// conn is the connection to inUse. It is nil until it is first needed. When inUse changes, it is closed, which
	// fails the calls in flight.
	conn *rpc.Conn

	// problem says why the participant cannot be called.
	//
	// Invariant: problem is nil if and only if inUse is not empty.
	problem error

	// spare holds the connections of earlier probes, by address. If each probe dialed again, a slow link or a busy
	// machine would never finish a TLS handshake within probeTimeout.
	//
	// Invariant: every key is the address of one of endpoints. A connection is taken out of spare while it is used.
	spare map[string]*rpc.Conn

	probeNow chan struct{} // holds at most one probe request
	probed   chan struct{} // see Probed
	failure  chan struct{} // see Failures

	// deferral is cancelled when the first round of probes should no longer be deferred. See takeOver.
	deferral    context.Context
	endDeferral context.CancelFunc
	tookOver    chan struct{} // closed when takeOver has returned

	lastResponse  atomic.Int64  // State.Now at the last successful call, or 0
	hasDatabase   atomic.Bool   // by the record that Refresh has last read, which precedes any call
	busySince     atomic.Int64  // in State.Now; when Busy last became true
	busyUntil     atomic.Int64  // in State.Now; see Busy
	settleTimeout retry.Timeout // of a database's Commits and Rollbacks; it doubles when it expires
	calls         callQueue     // Commits and Rollbacks; see maxSettling
	batches       callQueue     // decisions of application branches; see MaxBatches
	delayed       delayedCalls
	releasing     limit.Quota // see maxReleasing
}

func (cs *Clients) newClient(name string) *Client {
	cs.Metrics.AddParticipant(name)
	deferral, endDeferral := context.WithCancel(cs.State.Ctx)
	return &Client{
		Name: name, owner: cs, state: cs.State, createdBeforeReady: !cs.serving.Load(), problem: errNotProbed,
		active:      limit.Quota{Capacity: cs.MaxActive, Of: "active transactions at participant " + name + " (--max-active-at-one)"},
		undelivered: limit.Quota{Capacity: cs.MaxUndelivered},
		releasing:   limit.Quota{Capacity: maxReleasing},
		probeNow:    make(chan struct{}, 1), probed: make(chan struct{}), failure: make(chan struct{}, 1), spare: map[string]*rpc.Conn{},
		deferral: deferral, endDeferral: endDeferral, tookOver: make(chan struct{}),
	}
}

// Down returns why the participant gets no calls about branches now, or nil.
func (p *Client) Down() error { return cmp.Or(p.unreachable(), p.Pending()) }

// unreachable returns why no endpoint of the participant answers, or nil.
func (p *Client) unreachable() error {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.problem
}

// Connection returns the connection to the endpoint in use, dialing it if necessary.
func (p *Client) Connection() (*rpc.Conn, error) {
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
func (p *Client) dial(address string) (*rpc.Conn, error) {
	if conn := p.spare[address]; conn != nil {
		delete(p.spare, address)
		return conn, nil
	}
	return p.owner.Dial(address, auth.Participant.Named(p.Name))
}

// release makes the connection of a probe the spare one if keep is set and there is none, and otherwise closes it.
func (p *Client) release(address string, conn *rpc.Conn, keep bool) {
	p.mu.Lock()
	if keep && p.spare[address] == nil && p.endpoint(address) != nil && p.state.Ctx.Err() == nil {
		p.spare[address] = conn
		conn = nil
	}
	p.mu.Unlock()
	closeConn(conn)
}

func closeConn(conn *rpc.Conn) {
	if conn != nil {
		_ = conn.Close()
	}
}

// Refresh reloads the endpoints from the registry, keeping their probe results.
func (p *Client) Refresh() {
	var addresses []string
	if r := p.state.Participant(p.Name); Callable(r) {
		addresses = r.Endpoints
		p.hasDatabase.Store(IsSQL(r) || r.Database != nil)
	}
	p.update(func() {
		var list []Endpoint
		for _, address := range addresses {
			added := &Endpoint{Address: address, Problem: errNotProbed, since: time.Now(), timeout: probeTimeout}
			list = append(list, *cmp.Or(p.endpoint(address), added))
		}
		p.endpoints = list
	})
}

// update runs change with p.mu held, then switches to a healthy endpoint if the one in use is not. If the
// participant has become reachable, it wakes the waiting transactions.
func (p *Client) update(change func()) {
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
		old = p.conn
		p.conn = nil
		p.inUse = best
	}
	before := p.problem
	now := error(nil)
	if p.inUse == "" {
		now = describeDown(p.endpoints)
	}
	switch p.problem = now; cmp.Or(now, p.Pending()) {
	case nil:
		p.owner.reach.Store(p.Name, twophase.Up)
	case errNotProbed:
		p.owner.reach.Delete(p.Name)
	default:
		p.owner.reach.Store(p.Name, twophase.Down)
	}
	if now != errNotProbed && !p.HasBeenProbed() {
		close(p.probed)
	}
	p.mu.Unlock()
	closeConn(old) // without p.mu, because this fails the calls in flight
	switch {
	case p.state.Ctx.Err() != nil:
	case now == nil && before != nil:
		if before != errNotProbed {
			p.owner.LogAbout(p.Name, hclog.Info, "participant answers again")
		}
		p.owner.Hooks.Wake(p.Name)
	case now != nil && now != errNotProbed && now != twophase.ErrDown && (before == nil || before == errNotProbed):
		p.owner.LogAbout(p.Name, hclog.Warn, "participant does not answer; its branches wait", "error", now)
		p.RequestProbe() // run may be in its long wait
	}
}

// bestEndpoint returns the address to call, or "" if there is none. Among equals it keeps the one in use, because a
// switch fails the calls in flight. The caller holds p.mu.
func (p *Client) bestEndpoint() string {
	mayReachServer := func(e Endpoint) bool { return e.Usable() && !e.otherServer }
	for _, good := range []func(Endpoint) bool{Endpoint.healthy, Endpoint.reachesDatabase, mayReachServer, Endpoint.Usable} {
		if e := p.endpoint(p.inUse); e != nil && good(*e) {
			return p.inUse
		}
		if i := slices.IndexFunc(p.endpoints, good); i >= 0 {
			return p.endpoints[i].Address
		}
	}
	return ""
}

// endpoint returns the registered endpoint with the address, or nil. The caller holds p.mu.
func (p *Client) endpoint(address string) *Endpoint {
	if i := slices.IndexFunc(p.endpoints, func(e Endpoint) bool { return e.Address == address }); i >= 0 {
		return &p.endpoints[i]
	}
	return nil
}

// Endpoints returns a copy of the endpoints.
func (p *Client) Endpoints() []Endpoint {
	p.mu.Lock()
	defer p.mu.Unlock()
	return slices.Clone(p.endpoints)
}

// EndpointsInUseFirst is like Endpoints, but puts the endpoint in use at the front.
func (p *Client) EndpointsInUseFirst() []Endpoint {
	p.mu.Lock()
	defer p.mu.Unlock()
	endpoints := slices.Clone(p.endpoints)
	if i := slices.IndexFunc(endpoints, func(e Endpoint) bool { return e.Address == p.inUse }); i > 0 {
		endpoints[0], endpoints[i] = endpoints[i], endpoints[0]
	}
	return endpoints
}

// InUse returns the address of the endpoint in use, or "".
func (p *Client) InUse() string {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.inUse
}
