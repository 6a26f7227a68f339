package inprocess

import (
	"context"
	"errors"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/concordat-tx/concordat/participant/agent"
	"github.com/concordat-tx/concordat/participant/kv"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/access"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/certs"
)

// testParticipant is a KV participant that can be stopped and restarted.
type testParticipant struct {
	env      *testEnv
	name     string
	path     string
	address  string // where it serves
	change   func(*agent.Config)
	hooks    sync.Map     // by method
	latency  atomic.Int64 // added to every call, in nanoseconds
	batches  atomic.Int64 // calls of SettleApplications with decisions
	expected atomic.Int64 // their decisions with expect_prepared
	batched  atomic.Int64 // decisions in calls of SettleBatch
	noBatch  atomic.Bool  // it does not implement SettleBatch
	conn     *rpc.Conn    // of a node; it bypasses the network's faults
	stop     func()       // cancels the calls in flight, closes the store and clears the hooks
	// beforeBatch delays each SettleBatch until it is closed.
	beforeBatch atomic.Pointer[chan struct{}]
	answer      atomic.Pointer[answerFunc]

	mu       sync.Mutex // guards the fields below
	received []message  // from the cluster, in order
	store    kv.Store   // nil while stopped
}

// message is a Prepare, Commit or Rollback.
type message interface {
	proto.Message
	GetBranch() *pb.BranchRef
	GetFence() *pb.Fence
}

// The methods of a resource manager that hooks can run around.
const (
	prepare  = "prepare"
	commit   = "commit"
	rollback = "rollback"
)

// hook runs in place of a method of the resource manager; next is the method.
type hook func(ctx context.Context, next func() error) error

// committedID is the key of the transaction's id in the context of a hook of commit.
type committedID struct{}

// errNoTrace makes a hooked Commit report HEURISTIC_HAZARD.
var errNoTrace = errors.New("no trace of the branch")

// on sets the hook of a method, or removes it if h is nil. It may be called at any time.
func (p *testParticipant) on(method string, h hook) {
	p.hooks.Store(method, h)
}

// hookedStore is a resource manager that runs hooks around a KV store.
type hookedStore struct {
	kv.Store
	p       *testParticipant
	stopped *atomic.Bool
}

func (r hookedStore) run(ctx context.Context, method string, next func() error) error {
	value, _ := r.p.hooks.Load(method)
	if r.stopped.Load() { // a handler may outlive its server, and must not pass because the hooks are cleared
		return errors.New("the participant has stopped")
	}
	if h, _ := value.(hook); h != nil {
		return h(ctx, next)
	}
	return next()
}

func (r hookedStore) Prepare(ctx context.Context, work resource.Work) (v resource.Vote, err error) {
	err = r.run(ctx, prepare, func() (err error) { v, err = r.Store.Prepare(ctx, work); return err })
	return v, err
}

func (r hookedStore) Commit(ctx context.Context, ref resource.Ref) (s resource.Settlement, err error) {
	err = r.run(context.WithValue(ctx, committedID{}, ref.ID), commit, func() (err error) { s, err = r.Store.Commit(ctx, ref); return err })
	if errors.Is(err, errNoTrace) {
		return resource.Settlement{Settled: pb.Settled_HEURISTIC_HAZARD, Message: err.Error()}, nil
	}
	return s, err
}

func (r hookedStore) Rollback(ctx context.Context, ref resource.Ref) (s resource.Settlement, err error) {
	err = r.run(ctx, rollback, func() (err error) { s, err = r.Store.Rollback(ctx, ref); return err })
	return s, err
}

func (p *testParticipant) record(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
	if d := p.latency.Load(); d > 0 {
		<-time.After(time.Duration(d))
	}
	if r, ok := req.(*pb.SettleApplicationsRequest); ok && len(r.GetDecisions()) > 0 {
		p.batches.Add(1)
		for _, d := range r.GetDecisions() {
			if d.GetExpectPrepared() {
				p.expected.Add(1)
			}
		}
	}
	if r, ok := req.(*pb.SettleBatchRequest); ok {
		if p.noBatch.Load() {
			return nil, status.Error(codes.Unimplemented, "unknown method")
		}
		if c := p.beforeBatch.Load(); c != nil {
			<-*c
		}
		p.batched.Add(int64(len(r.GetDecisions())))
	}
	if m, ok := req.(message); ok {
		p.mu.Lock()
		p.received = append(p.received, proto.Clone(m).(message))
		p.mu.Unlock()
	}

	resp, err := next(ctx, req)
	if answer := p.answer.Load(); answer != nil && err == nil {
		response := proto.Clone(resp.(proto.Message))
		return response, (*answer)(ctx, response)
	}
	return resp, err
}

// falsify makes a participant change its responses of one type, or fail instead. It replaces the previous change, and
// returns the number of responses that it has changed.
func falsify[R proto.Message](p *testParticipant, change func(R) error) (count *atomic.Int32) {
	count = new(atomic.Int32)
	p.answer.Store(new(answerFunc(func(_ context.Context, response proto.Message) error {
		r, ok := response.(R)
		if !ok {
			return nil
		}
		count.Add(1)
		return change(r)
	})))
	return count
}

// answerHonestly undoes falsify.
func (p *testParticipant) answerHonestly() { p.answer.Store(nil) }

// messages returns the requests received for an id, in order.
func (p *testParticipant) messages(id string) (list []message) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, m := range p.received {
		if m.GetBranch().GetId() == id {
			list = append(list, m)
		}
	}
	return list
}

// addParticipant starts and registers a participant.
func (env *testEnv) addParticipant(name string, change func(*agent.Config)) *testParticipant {
	env.t.Helper()
	p := env.newParticipant(name, change)
	p.start()
	env.register(name, p, false)
	return p
}

// register registers p's endpoint under name. With join, existing endpoints are kept.
func (env *testEnv) register(name string, p *testParticipant, join bool) {
	env.t.Helper()
	env.waitUntil(name+" is registered", func() bool {
		_, err := env.client.AddParticipant(env.ctx(), &pb.AddParticipantRequest{Name: name, Endpoints: []string{p.address}, Join: join})
		return err == nil
	})
}

// newParticipant returns a participant that is neither started nor registered.
func (env *testEnv) newParticipant(name string, change func(*agent.Config)) *testParticipant {
	p := &testParticipant{env: env, name: name, path: filepath.Join(env.dir, name+".db"), address: env.network.newAddress(), change: change}
	env.participants[name] = p
	return p
}

// setLinks sets the mode of all links between the participant and the cluster.
func (p *testParticipant) setLinks(mode linkMode) {
	p.env.network.set(anyProcess, p.address, mode)
	for i := range p.env.members {
		p.setLinkTo(i, mode)
	}
}

// setLinkTo sets the mode of the participant's calls to node i.
func (p *testParticipant) setLinkTo(i int, mode linkMode) {
	p.env.network.set(p.name, p.env.members[i].address, mode)
}

func (p *testParticipant) running() bool { return p.data() != nil }

// start opens the store and serves.
func (p *testParticipant) start() {
	env := p.env
	log := p.env.logs.logger(p.name)
	env.t.Helper()
	store, err := kv.Open(env.ctx(), kv.Options{Name: p.name, Dir: p.path, Work: kv.Operations, Logger: agent.Slog(log), Fatal: func(err error) { env.t.Errorf("participant %s: fatal: %v", p.name, err) }})
	env.must(err)
	cfg := agent.DefaultConfig()
	var stopped atomic.Bool
	cfg.Name = p.name
	cfg.ResourceManager = hookedStore{store, p, &stopped}
	cfg.Logger = log
	cfg.Metrics = prometheus.NewRegistry()
	for _, change := range []func(*agent.Config){env.options.participant, p.change} {
		if change != nil {
			change(&cfg)
		}
	}
	creds := certs.For(auth.Participant.Named(cfg.Name))
	nodes, err := client.New(env.addresses(), rpc.WithCredentials(creds), rpc.WithDialer(env.network.dialer(p.name)))
	env.must(err)
	cfg.Credentials = creds
	cfg.Cluster = nodes
	cfg.Guard = access.NewGuard(creds.Self().Identity, creds, log)
	cfg.Guard.Leader = nodes // without its interceptor, so that tests can call a participant that restarts in a partition
	server, err := agent.Open(env.ctx(), cfg)
	env.must(err)
	serving := rpc.NewServer(rpc.ServerOptions{Credentials: creds, Logger: log, Interceptors: []grpc.UnaryServerInterceptor{p.record}})
	pb.RegisterParticipantServer(serving, server)
	pb.RegisterKVServer(serving, store)
	var served sync.WaitGroup
	listener := env.network.Listen(p.address)
	served.Go(func() { _ = serving.Serve(listener) })
	p.conn = env.dial(p.address, auth.Node.Named("n1"))
	p.setData(store)
	p.stop = func() {
		serving.Stop()
		served.Wait()
		server.Close()
		stopped.Store(true)
		p.hooks.Clear() // only now: until Close, the server retries a held Commit by itself
		p.setData(nil)
		env.must(errors.Join(store.Close(), nodes.Close(), p.conn.Close()))
	}
}

// restartAt restarts the participant at an address.
func (p *testParticipant) restartAt(address string) {
	p.stop()
	p.address = address
	p.start()
}

func (p *testParticipant) setData(store kv.Store) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.store = store
}

// data returns the store, or nil if the participant is stopped.
func (p *testParticipant) data() kv.Store {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.store
}

// value returns the committed value of a key, or "" if it has none.
func (p *testParticipant) value(key string) string {
	p.env.t.Helper()
	r, err := p.data().Read(p.env.ctx(), &pb.ReadRequest{Keys: []string{key}, Stale: true})
	p.env.must(err)
	return string(r.GetItems()[0].GetValueJson())
}

func (p *testParticipant) wantValue(key, want string) {
	p.env.t.Helper()
	if got := p.value(key); got != want {
		p.env.t.Errorf("%s of %s is %q, want %q", key, p.name, got, want)
	}
}

// held returns the number of prepared branches.
func (p *testParticipant) held() int {
	held, err := p.data().Held(p.env.ctx())
	p.env.must(err)
	return len(held)
}

// locks returns the number of locks held.
func (p *testParticipant) locks() uint32 {
	r, err := p.data().Scan(p.env.ctx(), &pb.ScanRequest{Limit: 1})
	p.env.must(err)
	return r.GetLocks()
}

// writes returns the number of durable updates of the store.
func (p *testParticipant) writes() float64 {
	registry := prometheus.NewRegistry()
	registry.MustRegister(p.data().(interface{ Collectors() []prometheus.Collector }).Collectors()...)
	families, err := registry.Gather()
	p.env.must(err)
	for _, f := range families {
		if f.GetName() == "concordat_kv_writes_total" {
			return f.GetMetric()[0].GetCounter().GetValue()
		}
	}
	panic("the store does not count its writes")
}

func (p *testParticipant) directClient() pb.ParticipantClient { return pb.NewParticipantClient(p.conn) }

// alertAbout returns the participant's alert, other than in_doubt, that names a transaction, or nil.
func (p *testParticipant) alertAbout(id string) *pb.Alert {
	d, _ := p.directClient().Describe(p.env.ctx(), &pb.DescribeRequest{})
	for _, a := range d.GetAlerts() {
		if a.GetName() != "in_doubt" && slices.Contains(a.GetTransactions(), id) {
			return a
		}
	}
	return nil
}
