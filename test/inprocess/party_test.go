package inprocess

import (
	"context"
	"errors"
	"path/filepath"
	"sync"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/kv"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// party is one KV participant that can be stopped and started again.
type party struct {
	w       *world
	name    string
	path    string
	address string   // where it serves
	front   *proxy   // in front of it; nil unless proxied
	ways    []*proxy // to the nodes, in their order; empty unless proxied
	change  func(*participant.Config)
	hooks   sync.Map // by method

	mu     sync.Mutex // guards what follows
	heard  []message  // from the cluster, in order
	store  *kv.Store  // nil while stopped
	server *participant.Server
	nodes  *client.Client
	grpc   *rpc.Server
	done   chan struct{}
}

// message is a Prepare, Commit or Rollback.
type message interface {
	proto.Message
	GetBranch() *pb.BranchRef
}

// The methods of a resource manager that hooks can run around.
const (
	prepare  = "prepare"
	commit   = "commit"
	rollback = "rollback"
)

// hook runs in place of a method of the resource manager; next is the method.
type hook func(ctx context.Context, next func() error) error

// errNoTrace has a hooked Commit answer that the branch is not known.
var errNoTrace = errors.New("no trace of the branch")

// on sets a hook, which may be done at any time; nil is none.
func (p *party) on(method string, h hook) {
	if h == nil {
		p.hooks.Delete(method)
	} else {
		p.hooks.Store(method, h)
	}
}

// hooked is the KV with hooks around it: a resource manager of a user's own.
type hooked struct {
	*kv.Store
	p *party
}

func (r hooked) run(ctx context.Context, method string, next func() error) error {
	if h, ok := r.p.hooks.Load(method); ok {
		return h.(hook)(ctx, next)
	}
	return next()
}

func (r hooked) Prepare(ctx context.Context, work participant.Work) (v participant.Vote, err error) {
	err = r.run(ctx, prepare, func() (err error) { v, err = r.Store.Prepare(ctx, work); return err })
	return v, err
}

func (r hooked) Commit(ctx context.Context, ref participant.Ref) (s participant.Settlement, err error) {
	err = r.run(ctx, commit, func() (err error) { s, err = r.Store.Commit(ctx, ref); return err })
	if errors.Is(err, errNoTrace) {
		return participant.Settlement{Settled: pb.Settled_HEURISTIC_HAZARD, Message: err.Error()}, nil
	}
	return s, err
}

func (r hooked) Rollback(ctx context.Context, ref participant.Ref) (s participant.Settlement, err error) {
	err = r.run(ctx, rollback, func() (err error) { s, err = r.Store.Rollback(ctx, ref); return err })
	return s, err
}

func (p *party) record(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
	if m, ok := req.(message); ok {
		p.mu.Lock()
		p.heard = append(p.heard, proto.Clone(m).(message))
		p.mu.Unlock()
	}
	return next(ctx, req)
}

// messages are what the cluster sent the participant for an id, in order.
func (p *party) messages(id string) (list []message) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, m := range p.heard {
		if m.GetBranch().GetId() == id {
			list = append(list, m)
		}
	}
	return list
}

// addParty starts and registers a participant.
func (w *world) addParty(name string, change func(*participant.Config)) *party {
	w.t.Helper()
	p := w.newParty(name, change)
	p.start()
	w.register(name, p, false)
	return p
}

// register registers a participant where p serves; join: beside its other endpoints.
func (w *world) register(name string, p *party, join bool) {
	w.t.Helper()
	w.eventually(name+" is registered", func() bool {
		_, err := w.client.AddParticipant(w.ctx(), &pb.AddParticipantRequest{Name: name, Endpoints: []string{p.endpoint()}, Join: join})
		return err == nil
	})
}

// newParty makes a participant that is neither started nor registered.
func (w *world) newParty(name string, change func(*participant.Config)) *party {
	w.t.Helper()
	p := &party{w: w, name: name, path: filepath.Join(w.dir, name+".db"), address: freeAddress(w.t), change: change}
	if w.options.proxied {
		p.front = newProxy(w.t, p.address)
		for _, m := range w.members {
			p.ways = append(p.ways, newProxy(w.t, m.address))
		}
	}
	w.parties[name] = p
	return p
}

// endpoint is the address that is registered.
func (p *party) endpoint() string {
	if p.front != nil {
		return p.front.address()
	}
	return p.address
}

// cutOff sets every way between the participant and the cluster.
func (p *party) cutOff(mode passage) {
	p.front.set(mode)
	for _, way := range p.ways {
		way.set(mode)
	}
}

func (p *party) running() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.store != nil
}

// start opens the data, asks about what is prepared, and listens.
func (p *party) start() {
	t := p.w.t
	t.Helper()
	log := p.w.logs.logger(p.name)
	store, err := kv.Open(p.path, kv.Options{Logger: log, Fatal: func(err error) { t.Errorf("participant %s: fatal: %v", p.name, err) }})
	if err != nil {
		t.Fatal(err)
	}
	addresses := p.w.addresses()
	for i, way := range p.ways {
		addresses[i] = way.address()
	}
	nodes, err := client.New(addresses)
	if err != nil {
		t.Fatal(err)
	}
	cfg := participant.DefaultConfig()
	cfg.Name, cfg.ResourceManager, cfg.Cluster, cfg.Logger = p.name, hooked{store, p}, nodes, log
	cfg.Metrics = prometheus.NewRegistry()
	for _, change := range []func(*participant.Config){p.w.options.party, p.change} {
		if change != nil {
			change(&cfg)
		}
	}
	server, err := participant.Open(p.w.ctx(), cfg)
	if err != nil {
		t.Fatal(err)
	}
	l, err := listenAgain(p.address)
	if err != nil {
		t.Fatal(err)
	}
	serving, done := rpc.NewServer(rpc.ServerOptions{Logger: log, Interceptors: []grpc.UnaryServerInterceptor{p.record}}), make(chan struct{})
	pb.RegisterParticipantServer(serving, server)
	pb.RegisterKVServer(serving, store)
	go func() {
		defer close(done)
		_ = serving.Serve(l)
	}()
	p.mu.Lock()
	defer p.mu.Unlock()
	p.store, p.nodes, p.server, p.grpc, p.done = store, nodes, server, serving, done
}

// stop ends the participant at once: calls under way are cut off. Its hooks go.
func (p *party) stop() {
	p.grpc.Stop()
	p.hooks.Clear()
	<-p.done
	p.server.Close()
	if err := p.store.Close(); err != nil {
		p.w.t.Errorf("close %s: %v", p.name, err)
	}
	_ = p.nodes.Close()
	p.mu.Lock()
	defer p.mu.Unlock()
	p.store = nil
}

// data is the running store.
func (p *party) data() *kv.Store {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.store
}

// value reads a key from the store itself, as it is committed; "" if there is none.
func (p *party) value(key string) string {
	p.w.t.Helper()
	r, err := p.data().Read(p.w.ctx(), &pb.ReadRequest{Keys: []string{key}, Stale: true})
	if err != nil {
		p.w.t.Fatalf("read %s of %s: %v", key, p.name, err)
	}
	return string(r.GetItems()[0].GetValueJson())
}

// wants checks the value of a key.
func (p *party) wants(key, want string) {
	p.w.t.Helper()
	if got := p.value(key); got != want {
		p.w.t.Errorf("%s of %s is %q, want %q", key, p.name, got, want)
	}
}

// held is how many branches are prepared.
func (p *party) held() int { return p.data().Stats().Held }

// wire is a client past every proxy, for messages by hand.
func (p *party) wire() pb.ParticipantClient { return pb.NewParticipantClient(p.w.dial(p.address)) }

func (w *world) dial(address string) *rpc.Conn {
	w.t.Helper()
	c, err := rpc.Dial(address)
	if err != nil {
		w.t.Fatal(err)
	}
	w.t.Cleanup(func() { _ = c.Close() })
	return c
}
