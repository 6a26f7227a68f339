package agent

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/participant/internal/server"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
)

const (
	// reopenPause is the delay between tries to open a database.
	reopenPause = time.Second
	// awaitClusterPause is the interval at which an agent checks whether its node belongs to a cluster yet.
	awaitClusterPause = 250 * time.Millisecond
	// storeFloorEvery is how often an agent calls Server.StoreFloor.
	storeFloorEvery = 5 * time.Second
)

var (
	errStarting       = errors.New("the agent is connecting to the database")
	errNoCluster      = errors.New("the agent connects to the database once the node belongs to a cluster")
	errNotRegistered  = errors.New("the agent is not registered yet")
	errNewIncarnation = errors.New("the database has a new incarnation")
)

// hosted is one agent inside a node.
type hosted struct {
	name   string
	spec   Spec
	node   *Node
	cancel context.CancelFunc // stops run

	openTimeout OpenTimeout

	mu           sync.Mutex // guards the fields below
	open         *openStore // nil while the database is not open
	problem      error      // why the database is not open, or the error of the last ping
	unregistered error      // why the endpoint is not in the registry
	problemSince time.Time  // when problem or unregistered became non-nil
	hasServed    bool       // both were nil at some time
	outageLog    OutageLog
}

// openStore is an agent between opening and closing its database.
type openStore struct {
	ctx         context.Context // ends before the database is closed
	store       Store
	server      *Server
	incarnation string
	methods     methods
	users       sync.WaitGroup // the calls in flight and the background tasks
}

// run serves the database until ctx ends. No error is final: an administrator may still start the database, set it
// up or correct a password, and none of that should need a restart of the node.
func (a *hosted) run(ctx context.Context) {
	a.outageLog = OutageLog{
		Logger:  a.node.Logger.With("participant", a.name),
		Failure: "this node cannot serve a database; retrying", Recovered: "the problem with a database has ended",
	}

	// Without the cluster's id, the agent could not tell whether a wrong DSN has led it to another cluster's database.
	for a.node.ClusterID() == "" && ctx.Err() == nil {
		a.setProblem(errNoCluster)
		_ = retry.Sleep(ctx, awaitClusterPause)
	}
	a.setProblem(errStarting)

	for ; ctx.Err() == nil; retry.Sleep(ctx, reopenPause) {
		a.report(ctx, &a.problem, a.openAndServe(ctx))
	}
}

// openAndServe returns when ctx ends or the database must be opened again.
func (a *hosted) openAndServe(ctx context.Context) error {
	store, err := a.openTimeout.Try(ctx, func(ctx context.Context) (Store, error) { return a.spec.Open(ctx, a.node.ClusterID()) })
	if err != nil {
		return err
	}
	defer store.Close()

	// The rest takes far fewer statements than Open, which has just succeeded within this limit.
	opening, cancel := context.WithTimeout(ctx, a.openTimeout.timeout.Get(openTimeout))
	defer cancel()

	// Read this before the Server does. If it changes in between, the first ping notices that.
	identity, err := store.Identity(opening)
	if err != nil {
		return err
	}

	metrics := prometheus.NewRegistry()
	if err := registerCollectors(metrics, a.name, store); err != nil {
		return err
	}
	if err := a.node.Metrics.Register(metrics); err != nil {
		return err
	}
	defer a.node.Metrics.Unregister(metrics)

	asParticipant := rpc.WithInterceptor(a.node.Guard.AsParticipant(a.name))
	cluster, err := client.New([]string{a.node.Address}, append(slices.Clip(a.node.Dial), asParticipant)...)
	if err != nil {
		return err
	}
	defer cluster.Close()

	cfg := a.node.Config
	cfg.Name = a.name
	cfg.ResourceManager = store
	cfg.Cluster = cluster
	cfg.InNode = true
	branches, err := Open(opening, cfg)
	if err != nil {
		return err
	}
	defer branches.Close()

	return a.serve(ctx, &openStore{store: store, server: branches, incarnation: identity.Incarnation, methods: methods{}}, cluster)
}

// serve accepts calls until followPings returns, then cancels them and waits for them.
func (a *hosted) serve(ctx context.Context, o *openStore, cluster *client.Client) error {
	ctx, cancel := context.WithCancel(ctx)
	o.ctx = ctx
	registerServices(o.methods, o.server, o.store)
	a.mu.Lock()
	a.open = o
	a.problem = nil
	a.unregistered = errNotRegistered
	a.mu.Unlock()

	o.users.Go(func() { a.stayRegistered(ctx, cluster, o.incarnation) })
	o.users.Go(func() {
		for retry.Sleep(ctx, storeFloorEvery) == nil {
			_ = o.server.StoreFloor(ctx) // the next round repeats it, and the pings report a database that is down
		}
	})
	err := a.followPings(ctx, o)

	a.mu.Lock()
	a.open = nil
	a.mu.Unlock()
	cancel()
	o.users.Wait()
	return err
}

// followPings keeps a.problem current. It returns if the database was removed and set up again: the Server
// serves only the incarnation that it has loaded.
func (a *hosted) followPings(ctx context.Context, o *openStore) error {
	for {
		select {
		case <-ctx.Done():
			return ctx.Err()
		case ping := <-o.server.Pings():
			switch {
			case ping.Incarnation != "" && ping.Incarnation != o.incarnation:
				return errNewIncarnation
			case ping.Err != nil && !server.IsTransient(ping.Err):
				return ping.Err
			}
			a.report(ctx, &a.problem, ping.Err)
		}
	}
}

// stayRegistered adds the node's endpoint to the participant whenever the registry lacks it, until ctx ends. So it is
// enough for an operator to add one endpoint after a restore: the other nodes follow.
func (a *hosted) stayRegistered(ctx context.Context, cluster *client.Client, incarnation string) {
	registered := func() bool {
		p := a.node.Registry(a.name)
		return p != nil && p.State != fsm.ParticipantRemoved && p.Incarnation == incarnation && slices.Contains(p.Endpoints, a.node.Endpoint)
	}
	req := &pb.AddParticipantRequest{Name: a.name, Endpoints: []string{a.node.Endpoint}, Join: true}

	for ; ctx.Err() == nil; retry.Sleep(ctx, time.Second) {
		for range retry.Tries(ctx, registerPauseMin, registerPauseMax) {
			if registered() {
				break
			}
			limited, cancel := context.WithTimeout(ctx, registerTimeout)
			_, err := cluster.AddParticipant(limited, req)
			cancel()
			if err == nil {
				break
			}
			a.report(ctx, &a.unregistered, fmt.Errorf("the agent cannot register: %w", err))
		}
		a.report(ctx, &a.unregistered, nil)
	}
}

// setProblem records a step of a normal start, which deserves neither a warning nor an alert.
func (a *hosted) setProblem(step error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.problem = step
	a.problemSince = time.Now()
}

// report stores err in one of the agent's two problems, and logs it subject to a rate limit. It ignores the errors of a
// shutdown.
func (a *hosted) report(ctx context.Context, problem *error, err error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if ctx.Err() != nil {
		return
	}

	if a.problem == nil && a.unregistered == nil {
		a.problemSince = time.Now()
	}
	*problem = err

	serving := a.problem == nil && a.unregistered == nil
	if err != nil || serving {
		a.outageLog.Report(err)
	}
	if serving && !a.hasServed {
		a.hasServed = true
		a.node.Logger.Info("serving a database", "participant", a.name, "endpoint", a.node.Endpoint)
	}
}

func (a *hosted) status() *pb.AgentStatus {
	a.mu.Lock()
	defer a.mu.Unlock()

	st := &pb.AgentStatus{Name: a.name, Settings: a.spec.Summary()}
	for _, err := range []error{a.unregistered, a.problem} {
		if err != nil {
			st.Problem = err.Error()
			st.ProblemSeconds = time.Since(a.problemSince).Seconds()
		}
	}
	if a.open != nil {
		st.Incarnation = a.open.incarnation
	}
	return st
}

// call runs one gRPC method of the agent.
func (a *hosted) call(ctx context.Context, method string, req any) (any, error) {
	a.mu.Lock()
	o := a.open
	problem := a.problem
	if o != nil {
		o.users.Add(1)
		defer o.users.Done()
	}
	a.mu.Unlock()

	describe, _ := req.(*pb.DescribeRequest)
	switch {
	case o == nil && problem != nil && server.IsProbe(ctx, describe):
		return nil, rpc.NoDatabaseError(problem)
	case o == nil: // the cause may name hosts and users, and this error can become the reason of a transaction
		return nil, rpc.Errorf(rpc.ReasonUnreachable, "the node has not opened the database of %s; 'concordat doctor' says why", a.name)
	case o.methods[method] == nil:
		return nil, rpc.Errorf(rpc.ReasonUnimplemented, "participant %s does not serve %s", a.name, method)
	}

	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(o.ctx, cancel)()
	resp, err := o.methods[method](ctx, req)
	if o.ctx.Err() != nil { // a Prepare that was cancelled must not abort its transaction: another node repeats it
		return nil, rpc.Errorf(rpc.ReasonConnectionLost, "the agent of %s stopped during the call", a.name)
	}
	return resp, err
}

// methods has the handlers of an agent's services, by full method name. They take a request that is already decoded.
type methods map[string]grpc.UnaryHandler

// RegisterService implements grpc.ServiceRegistrar.
func (m methods) RegisterService(service *grpc.ServiceDesc, impl any) {
	for _, method := range service.Methods {
		m["/"+service.ServiceName+"/"+method.MethodName] = func(ctx context.Context, req any) (any, error) {
			// A generated handler decodes a request and passes it through an interceptor, which may replace it.
			skipDecoding := func(any) error { return nil }
			return method.Handler(impl, ctx, skipDecoding, func(ctx context.Context, _ any, _ *grpc.UnaryServerInfo, handle grpc.UnaryHandler) (any, error) {
				return handle(ctx, req)
			})
		}
	}
}
