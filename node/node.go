// Package node assembles and runs one coordinator process.
// It is not public: its API may change in any release.
//
// Run and Start take a Config. Package cluster replicates the node's state. Below internal, coordinator does the
// leader's work, api serves gRPC, gateway serves HTTP, and console the web console.
package node

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
	"google.golang.org/grpc"
	"google.golang.org/grpc/health"

	"github.com/concordat-tx/concordat/cluster"
	"github.com/concordat-tx/concordat/internal/alerting"
	"github.com/concordat-tx/concordat/internal/limit"
	"github.com/concordat-tx/concordat/internal/meter"
	"github.com/concordat-tx/concordat/node/internal/api"
	"github.com/concordat-tx/concordat/node/internal/console"
	"github.com/concordat-tx/concordat/node/internal/coordinator"
	"github.com/concordat-tx/concordat/node/internal/coordinator/alert"
	"github.com/concordat-tx/concordat/node/internal/gateway"
	"github.com/concordat-tx/concordat/participant/agent"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/access"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Node is one coordinator process. Create it with Start and stop it with Close.
type Node struct {
	cfg     Config
	log     hclog.Logger
	metrics *prometheus.Registry
	health  *health.Server
	posts   *prometheus.CounterVec // to the alert webhook, by result

	replica     *cluster.Replica
	coordinator *coordinator.Coordinator
	api         *api.Server
	guard       *access.Guard

	draining atomic.Bool
	diskLow  atomic.Bool
	alerts   alert.Set // node alerts; the coordinator holds the cluster alerts
	learners problems  // used only by leaderAlerts

	rpcServer  *rpc.Server
	httpServer *http.Server
	gateway    *gateway.Gateway
	console    *console.Node

	cancel    context.CancelFunc
	wg        sync.WaitGroup
	closeOnce func() error
	// exit asks Run to close the node. It receives the error of a component that has failed, or nil after the
	// node's removal.
	exit chan error
}

// Run runs a node until ctx is done, the cluster removes it or a component fails, then closes it. It returns
// cluster.ErrMustJoin if the data directory is empty and the peers form a cluster without this node.
func Run(ctx context.Context, cfg Config) error {
	n, err := Start(cfg)
	if err != nil {
		return err
	}
	select {
	case <-ctx.Done():
	case err = <-n.exit:
	}
	err = errors.Join(err, n.Close())
	if n.replica.IsRemoved() {
		n.log.Warn("this node has stopped because it was removed from the cluster", "node", cfg.Cluster.NodeID)
	}
	return err
}

// Start starts a node. If it fails, the caller must close the listeners.
func Start(cfg Config) (*Node, error) {
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	cfg.Cluster.RPCAddress = cmp.Or(cfg.Advertise, cfg.RPCListener.Addr().String())
	cfg.Cluster.HTTPAddress = cmp.Or(cfg.HTTPAdvertise, cfg.HTTPListener.Addr().String())
	cfg.Agents = cmp.Or(cfg.Agents, &agent.Host{})
	n := &Node{
		cfg: cfg, log: cfg.Logger, metrics: prometheus.NewRegistry(), health: health.NewServer(),
		exit: make(chan error, 1), alerts: alert.Set{Log: cfg.Logger},
	}
	n.closeOnce = sync.OnceValue(n.close)
	n.setLeading(false)
	if err := n.open(); err != nil {
		return nil, err
	}
	n.serve()
	return n, nil
}

func (n *Node) open() (err error) {
	c := &n.cfg.Cluster
	n.guard = access.NewGuard(auth.Node.Named(c.NodeID), n.cfg.Credentials, n.log)
	c.Metrics = n.metrics
	c.OnPolicy = n.guard.SetPolicy
	if creds := n.cfg.Credentials; creds != nil {
		creds.SetLogger(n.log)
		c.Secure = creds.SecureRaft
		c.TrustDomain = creds.Self().Domain()
	} else {
		n.log.Warn(auth.InsecureWarning)
	}
	dial := rpc.Dialer(n.cfg.Credentials, n.cfg.Dial...)
	if n.replica, err = cluster.Open(*c); err != nil {
		return err
	}
	n.posts = promauto.With(n.metrics).NewCounterVec(
		prometheus.CounterOpts{
			Name: "concordat_alert_notifications_total",
			Help: "Number of POST requests to the alert webhook, by result: taken (accepted) or failed.",
		}, []string{"result"})
	for _, result := range alerting.Results {
		n.posts.WithLabelValues(result)
	}
	n.coordinator = coordinator.New(coordinator.Deps{
		Config: n.cfg.Config, Replica: n.replica, Dial: dial, Metrics: n.metrics, Log: n.log,
		DiskLow: n.diskLow.Load, Leading: n.setLeading, NodeAlerts: n.leaderAlerts, Notify: n.notify,
	})
	n.api = api.New(api.Deps{
		Replica: n.replica, Coordinator: n.coordinator, Cluster: *c, Limits: n.cfg.Limits, Dial: dial, Metrics: n.metrics, Log: n.log,
		Version: Version(), DiskLow: n.diskLow.Load, Alerts: n.alerts.List, Agents: n.cfg.Agents.Status, Credentials: n.cfg.Credentials,
	})
	n.guard.Leader = n.api
	n.guard.IsMember = n.api.IsMember
	calls := meter.NewCalls()
	n.metrics.MustRegister(calls)

	interceptors := []grpc.UnaryServerInterceptor{calls.Unary, n.api.CheckCluster, n.guard.Unary, n.cfg.Agents.Interceptor()}
	if n.cfg.Dev != nil {
		interceptors = append(interceptors, n.cfg.Dev.Intercept) // before the quotas, because it calls this node itself
	}
	n.rpcServer = rpc.NewServer(rpc.ServerOptions{
		Credentials: n.cfg.Credentials, IsRevokedNode: n.guard.IsRevokedNode, Logger: n.log, Health: n.health,
		Interceptors:       append(interceptors, access.Quotas()),
		StreamInterceptors: []grpc.StreamServerInterceptor{n.guard.Stream},
	})
	n.api.Register(n.rpcServer)
	if n.cfg.Dev != nil {
		pb.RegisterDevServer(n.rpcServer, n.cfg.Dev)
	}

	if err := n.openGateway(); err != nil {
		return errors.Join(err, n.replica.Close(context.Background()))
	}
	return nil
}

func (n *Node) serve() {
	ctx, cancel := context.WithCancel(context.Background())
	n.cancel = cancel
	n.metrics.MustRegister(prometheus.CollectorFunc(n.collect))
	n.metrics.MustRegister(meter.Process(Version())...)
	n.metrics.MustRegister(meter.Credentials(n.cfg.Credentials)...)
	n.httpServer = limit.HTTPServer(n.gateway)
	n.httpServer.ErrorLog = auth.HTTPErrorLog(n.log)

	n.wg.Go(func() { n.fail("gRPC", n.rpcServer.Serve(n.cfg.RPCListener)) })
	n.wg.Go(func() { n.fail("gRPC in memory", n.rpcServer.Serve(n.gateway.Listener())) })
	n.wg.Go(func() {
		n.fail("HTTP", n.cfg.Credentials.Serve(n.httpServer, limit.Listener(n.cfg.HTTPListener)))
	})
	n.wg.Go(func() { n.fail("leadership", n.replica.RunLeadership(ctx, n.coordinator.Lead)) })
	n.wg.Go(func() { n.api.Run(ctx) })
	n.wg.Go(func() { n.followMembership(ctx) })
	n.wg.Go(func() { n.cfg.Credentials.Watch(ctx) })
	n.wg.Go(func() { n.monitor(ctx) })
	n.wg.Go(func() { n.notify(ctx, n.alerts.List) })
	n.replica.WatchHealth(n.api.Reach)
	n.startAgents()
	n.log.Info("serving", "node", n.cfg.Cluster.NodeID, "listen", n.cfg.RPCListener.Addr().String(), "http", n.cfg.HTTPListener.Addr().String(), "version", Version())
}

// fail reports a component's error to Run, unless the error results from shutdown.
func (n *Node) fail(part string, err error) {
	if n.draining.Load() || err == nil || errors.Is(err, context.Canceled) || errors.Is(err, http.ErrServerClosed) || errors.Is(err, grpc.ErrServerStopped) {
		return
	}
	n.requestExit(fmt.Errorf("%s ended: %w", part, err))
}

func (n *Node) requestExit(err error) {
	select {
	case n.exit <- err:
	default:
	}
}

// Replica returns the node's replica, for tests and tools.
func (n *Node) Replica() *cluster.Replica { return n.replica }

// Leads reports whether this node leads and is ready.
func (n *Node) Leads() bool { return n.coordinator.Leadership() != nil }

// Close transfers the leadership, drains requests and waits for all goroutines. Correctness does not depend on
// it: killing the process is equally safe.
func (n *Node) Close() error { return n.closeOnce() }

func (n *Node) close() error {
	n.log.Info("shutting down", "node", n.cfg.Cluster.NodeID)
	n.draining.Store(true)
	n.health.Shutdown()
	n.api.Stop()
	ctx, cancel := context.WithTimeout(context.Background(), n.cfg.DrainTimeout)
	defer cancel()
	if n.Leads() && len(n.replica.MemberNodes()) > 1 {
		n.stepDown(ctx)
	}
	n.cancel()
	n.gateway.EndStreams()
	// Requests in flight are forwarded to the next leader. They fail if it does not respond in time.
	timer := time.AfterFunc(n.cfg.DrainTimeout/4, n.api.EndForwarded)
	rpc.Stop(n.rpcServer, n.cfg.DrainTimeout/2)
	timer.Stop()
	n.api.EndForwarded()
	err := errors.Join(stopHTTP(n.httpServer), n.console.Close(), n.gateway.Close(), n.replica.Close(ctx))
	n.api.Close()
	n.cfg.Agents.Stop()
	n.wg.Wait()
	return err
}

// stepDown transfers the leadership to a healthy node, if there is one. It returns when ctx ends at the latest: after a
// failed transfer, the replica waits for its log, which may be stuck.
func (n *Node) stepDown(ctx context.Context) {
	ctx, done := context.WithCancel(ctx)
	n.wg.Go(func() {
		defer done()
		if _, err := n.api.StepDown(ctx, ""); err != nil {
			n.log.Warn("leadership transfer failed; the other nodes will hold an election", "error", err)
		}
	})
	<-ctx.Done()
}
