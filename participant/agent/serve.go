package agent

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"slices"
	"sync"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"
	"google.golang.org/grpc"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/internal/limit"
	"github.com/concordat-tx/concordat/internal/meter"
	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/participant/internal/sqldb"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/access"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// stopGrace is how long shutdown waits for calls in flight.
const stopGrace = 2 * time.Second

// Service configures Serve. Name, ResourceManager, Nodes and Listen are required.
type Service struct {
	// Config configures the Server. Zero durations use the defaults. Serve sets Cluster, Guard and Metrics.
	Config
	// Nodes are the addresses, host:port, of some or all nodes of the cluster.
	Nodes []string
	// Dial changes how the participant connects to the nodes.
	Dial []rpc.DialOption
	// Listen is the gRPC listen address, host:port.
	Listen string
	// Listener, if set, replaces Listen. The caller closes it.
	Listener net.Listener
	// NoRegister stops Serve from adding the participant to the cluster's registry.
	NoRegister bool
	// Advertise is the address to register. If empty, the listen address is used.
	Advertise string
	// MetricsListen, if set, is the HTTP listen address for /metrics and /healthz.
	MetricsListen string
	// MetricsListener, if set, replaces MetricsListen. The caller closes it.
	MetricsListener net.Listener
	// Insecure turns TLS and access control off. The nodes must run with --insecure too.
	Insecure bool
	// Version is the program's version, exported as a metric.
	Version string
}

// Serve runs a participant until ctx ends, then waits briefly for calls in flight and returns nil. The caller
// closes the resource manager afterwards. Errors refer to addresses by flag name, such as --listen.
//
// If the resource manager implements pb.KVServer, Serve also serves reads. If it has a Collectors method, Serve
// exports those metrics. If it implements Database, several processes may serve it, and each registers an
// additional endpoint.
func Serve(ctx context.Context, s Service) (err error) {
	if err := s.findCredentials(); err != nil {
		return err
	}
	c, err := client.New(s.Nodes, append(slices.Clip(s.Dial), rpc.WithCredentials(s.Credentials))...) // also reloads the credentials
	if err != nil {
		return fmt.Errorf("--nodes: %w", err)
	}
	defer func() { err = errors.Join(err, c.Close()) }()
	s.Config = s.WithDefaults()
	s.Cluster = c
	s.Logger = cmp.Or(s.Logger, hclog.NewNullLogger())
	s.Guard = access.NewGuard(auth.Participant.Named(s.Name), s.Credentials, s.Logger)
	s.Guard.Leader = c
	registry := prometheus.NewRegistry()
	calls := meter.NewCalls()
	registry.MustRegister(slices.Concat(meter.Process(cmp.Or(s.Version, "unknown")), meter.Credentials(s.Credentials), []prometheus.Collector{calls})...)
	if err := registerCollectors(registry, s.Name, s.ResourceManager); err != nil {
		return err
	}
	// Recover the prepared branches before serving any call.
	cfg := s.Config
	cfg.Logger = s.Logger.Named("participant")
	cfg.Metrics = registry
	branches, err := Open(ctx, cfg)
	if err != nil {
		return err
	}
	defer branches.Close()
	g := rpc.NewServer(rpc.ServerOptions{
		Credentials: s.Credentials, Logger: s.Logger.Named("rpc"),
		Interceptors:       []grpc.UnaryServerInterceptor{calls.Unary, s.Guard.Unary, access.Quotas()},
		StreamInterceptors: []grpc.StreamServerInterceptor{s.Guard.Stream},
	})
	registerServices(g, branches, s.ResourceManager)
	return s.serve(ctx, g, c, registry)
}

// registerServices registers the gRPC services of a participant.
func registerServices(r grpc.ServiceRegistrar, branches *Server, rm resource.Manager) {
	pb.RegisterParticipantServer(r, branches)
	if kv, ok := rm.(pb.KVServer); ok {
		pb.RegisterKVServer(r, kv)
	}
}

// registerCollectors registers the metrics of a resource manager, if it has any, with the participant's name as a label.
func registerCollectors(registry prometheus.Registerer, name string, rm resource.Manager) error {
	if rm, ok := rm.(interface{ Collectors() []prometheus.Collector }); ok {
		named := prometheus.WrapRegistererWith(prometheus.Labels{"participant": name}, registry)
		for _, collector := range rm.Collectors() {
			if err := named.Register(collector); err != nil {
				return fmt.Errorf("metrics: %w", err)
			}
		}
	}
	return nil
}

// findCredentials sets Credentials, unless the caller has.
func (s *Service) findCredentials() (err error) {
	if s.Insecure {
		s.Credentials = nil
		cmp.Or(s.Logger, hclog.Default()).Warn(auth.InsecureWarning)
		return nil
	}
	if err := fsm.CheckParticipant("Name", s.Name); err != nil {
		return err
	}
	id := auth.Participant.Named(s.Name)
	if s.Credentials == nil {
		if s.Credentials, err = auth.FindServer("", id, []string{s.MetricsListen}, s.Nodes); err != nil {
			return err
		}
	}
	if got := s.Credentials.Self().Identity; got != id {
		return rpc.FieldErrorf("Credentials", "the credentials of "+id.String(), "%s", got)
	}
	if s.Logger != nil {
		s.Credentials.SetLogger(s.Logger)
	}
	return nil
}

// serve runs until ctx ends or a listener fails, and waits for its goroutines.
func (s *Service) serve(ctx context.Context, g *rpc.Server, c *client.Client, registry *prometheus.Registry) (err error) {
	listener := s.Listener
	if listener == nil {
		if listener, err = rpc.Listen("--listen", s.Listen); err != nil {
			return err
		}
		defer listener.Close() // g has closed it if it has served
	}
	if tcp, ok := listener.Addr().(*net.TCPAddr); ok && tcp.IP.IsUnspecified() && s.Advertise == "" && !s.NoRegister {
		return rpc.FieldErrorf("--advertise", "an address that a node can dial", "none, and it listens on %s", tcp)
	}
	endpoint := cmp.Or(s.Advertise, listener.Addr().String())
	ctx, cancel := context.WithCancel(ctx)
	failed := make(chan error, 2)
	var wg sync.WaitGroup
	defer wg.Wait()
	defer cancel()
	if s.MetricsListener == nil && s.MetricsListen != "" {
		if s.MetricsListener, err = rpc.Listen("--metrics-listen", s.MetricsListen); err != nil {
			return err
		}
	}
	if l := s.MetricsListener; l != nil {
		pages := s.metricsServer(registry)
		defer pages.Close()
		wg.Go(func() {
			failed <- fmt.Errorf("--metrics-listen: %w", s.Credentials.Serve(pages, limit.Listener(l)))
		})
	}
	wg.Go(func() { failed <- g.Serve(listener) })
	_, shared := s.ResourceManager.(sqldb.Database)
	log := s.Logger.With("participant", s.Name, "endpoint", endpoint)
	registered := make(chan bool, 1)
	wg.Go(func() { registered <- !s.NoRegister && register(ctx, c, s.Name, endpoint, shared, log) })
	s.Logger.Info("serving", "participant", s.Name, "listen", listener.Addr())
	select {
	case <-ctx.Done():
		s.Logger.Info("shutting down", "participant", s.Name)
		if <-registered && shared {
			unregister(c, s.Name, endpoint, log)
		}
	case err = <-failed:
	}
	rpc.Stop(g, stopGrace)
	return err
}

// metricsServer returns the HTTP server of /metrics and /healthz.
func (s *Service) metricsServer(registry *prometheus.Registry) *http.Server {
	mux := http.NewServeMux()
	mux.Handle("GET /metrics", promhttp.HandlerFor(registry, promhttp.HandlerOpts{}))
	mux.HandleFunc("GET /healthz", func(w http.ResponseWriter, _ *http.Request) { fmt.Fprintln(w, "ok") })
	pages := limit.HTTPServer(s.Guard.Pages(mux))
	pages.ErrorLog = auth.HTTPErrorLog(s.Logger)
	return pages
}

const (
	registerTimeout   = 5 * time.Second // per call, so that a failure is logged promptly
	registerPauseMin  = 200 * time.Millisecond
	registerPauseMax  = 5 * time.Second
	unregisterTimeout = time.Second
)

// register adds endpoint to the registry, replacing the participant's other endpoints unless join is set. It
// retries until it succeeds or ctx ends, and reports whether the endpoint may be registered. It also retries
// after a rejection: the process must keep serving Describe while an operator fixes the cause.
func register(ctx context.Context, c *client.Client, name, endpoint string, join bool, log hclog.Logger) bool {
	req := &pb.AddParticipantRequest{Name: name, Endpoints: []string{endpoint}, Join: join}
	var logged rpc.ErrorReason
	sent := false // a call may have succeeded although its response was lost
	for range retry.Tries(ctx, registerPauseMin, registerPauseMax) {
		callCtx, cancel := context.WithTimeout(ctx, registerTimeout)
		info, err := c.AddParticipant(callCtx, req)
		cancel()
		if err == nil {
			log.Info("registered", "state", info.GetState())
			return true
		}
		sent = sent || !rpc.FromError(err).Definite()
		if reason := rpc.ReasonOf(err); reason != logged {
			logged = reason
			log.Warn("not registered yet, retrying", "error", err)
		}
	}
	return sent
}

// unregister removes the endpoint of a stopping process, so that the leader uses the others. The cluster keeps
// a participant's last endpoint and delivers pending decisions there after a restart.
func unregister(c *client.Client, name, endpoint string, log hclog.Logger) {
	ctx, cancel := context.WithTimeout(context.Background(), unregisterTimeout)
	defer cancel()
	if _, err := c.RemoveParticipant(ctx, &pb.RemoveParticipantRequest{Name: name, Endpoints: []string{endpoint}}); err != nil {
		log.Warn("the endpoint stays registered: the cluster did not answer in time", "error", err)
	}
}
