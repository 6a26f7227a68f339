package participants

import (
	"context"
	"maps"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/node/internal/coordinator/metrics"
	"github.com/concordat-tx/concordat/node/internal/coordinator/replicated"
	"github.com/concordat-tx/concordat/node/internal/twophase"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Deps is what the clients need.
type Deps struct {
	State      *replicated.State
	Dial       rpc.DialFunc
	Allowances *Allowances
	Metrics    *metrics.Leader
	Log        hclog.Logger

	// CallTimeout bounds one Commit or Rollback. For a slow database it grows.
	CallTimeout time.Duration
	// AlertAfter is how long another process may answer at an endpoint before an alert fires.
	AlertAfter time.Duration
	// MaxActive and MaxUndelivered are the capacities of Client.Active and Client.Undelivered.
	MaxActive, MaxUndelivered int
}

// Hooks is how a client tells other parts of the leader what its probes have found. A client holds no lock while it
// calls them.
type Hooks struct {
	// Compare checks the log against the fence that a participant has stored. After an error, the endpoint gets no calls.
	Compare func(participant string, d *pb.DescribeResponse) error
	// Probed is called after each round of probes.
	Probed func(context.Context, *Client)
	// Wake is called when a participant can be called again.
	Wake func(participant string) (woken uint32)
	// Watch runs in a goroutine of its own for each participant, until the context ends.
	Watch func(ctx context.Context, participant string)
}

// Clients has a client for each participant that this leader has used. It is safe for concurrent use.
type Clients struct {
	Deps
	// Hooks must be set before the first Get.
	Hooks Hooks

	serving atomic.Bool // see SetServing
	reach   sync.Map    // twophase.Reach by participant
	wg      sync.WaitGroup

	// byName is copy-on-write, so that a transaction finds its clients without a lock.
	byName atomic.Pointer[map[string]*Client]
	mu     sync.Mutex // guards closed, the additions to wg, and the writes of byName
	closed bool
}

// New returns an empty set of clients.
func New(d Deps) *Clients {
	cs := &Clients{Deps: d}
	cs.byName.Store(&map[string]*Client{})
	return cs
}

// Existing returns the client of a participant, or nil if this leader has not used it yet.
func (cs *Clients) Existing(name string) *Client { return (*cs.byName.Load())[name] }

// Get returns the client of a participant. On first use it creates the client, which starts to probe. It does not block.
func (cs *Clients) Get(name string) *Client {
	if p := cs.Existing(name); p != nil {
		return p
	}

	cs.mu.Lock()
	defer cs.mu.Unlock()
	if p := cs.Existing(name); p != nil {
		return p
	}

	p := cs.newClient(name)
	byName := maps.Clone(*cs.byName.Load())
	byName[name] = p
	cs.byName.Store(&byName)
	if !cs.closed {
		cs.wg.Go(func() {
			p.takeOver(cs.State.Ctx)
			cs.wg.Go(func() { cs.Hooks.Watch(cs.State.Ctx, name) })
			p.run(cs.State.Ctx)
		})
	}
	return p
}

// SetServing says whether the leader takes requests. Only then can a participant register; see Client.Uncalled.
func (cs *Clients) SetServing(serving bool) { cs.serving.Store(serving) }

// Close waits for the goroutines of all clients, and keeps later clients from starting any. State.Ctx must be done.
func (cs *Clients) Close() {
	cs.mu.Lock()
	cs.closed = true
	cs.mu.Unlock()
	cs.wg.Wait()
}

// AwaitProbes waits up to timeout for the first probe of each participant. Once the leader takes requests, that includes
// the probes that it has deferred, so that a request does not mistake their endpoints for unreachable ones.
func (cs *Clients) AwaitProbes(ctx context.Context, timeout time.Duration, participants []*fsm.Participant) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	var clients []*Client
	for _, p := range participants {
		clients = append(clients, cs.Get(p.Name)) // starts the probes, which run concurrently
	}

	if cs.serving.Load() {
		var takeovers sync.WaitGroup
		for _, p := range clients {
			takeovers.Go(func() { p.CompleteTakeover(ctx) })
		}
		takeovers.Wait()
	}
	for _, p := range clients {
		select {
		case <-p.probed:
		case <-ctx.Done():
		}
	}
}

// ReachOf returns what the probes have found about a participant.
func (cs *Clients) ReachOf(participant string) twophase.Reach {
	if reach, ok := cs.reach.Load(participant); ok {
		return reach.(twophase.Reach)
	}
	return twophase.NotProbed
}

// Callable reports whether the leader calls and trusts the participant with the record r, which may be nil.
func Callable(r *fsm.Participant) bool {
	return r != nil && r.State != fsm.ParticipantRemoved && r.Quarantine == nil
}

// IsSQL reports whether applications can prepare branches in the participant's database.
func IsSQL(p *fsm.Participant) bool {
	return p != nil && (p.Kind == "postgres" || p.Kind == "mysql" || p.Kind == "mariadb")
}
