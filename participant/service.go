package participant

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
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/access"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/limit"
	"github.com/concordat-tx/concordat/rpc/meter"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// stopGrace is how long shutdown waits for calls in flight.
const stopGrace = 2 * time.Second

// Service configures Serve. Name, ResourceManager, Nodes and Listen are required.
type Service struct {
	// Config configures the Server. Zero durations use the defaults. If Cluster is nil, Nodes are used. If
	// Metrics is nil, the metrics are served at MetricsListen.
	Config
	// Nodes are the addresses, host:port, of some or all nodes of the cluster.
	Nodes []string
	// Listen is the gRPC listen address, host:port.
	Listen string
	// NoRegister stops Serve from adding the participant to the cluster's registry.
	NoRegister bool
	// Advertise is the address to register. If empty, the listen address is used.
	Advertise string
	// MetricsListen, if set, is the HTTP listen address for /metrics and /healthz.
	MetricsListen string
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
	c, err := client.New(s.Nodes, rpc.WithCredentials(s.Credentials)) // also reloads the credentials
	if err != nil {
		return fmt.Errorf("--nodes: %w", err)
	}
	defer func() { err = errors.Join(err, c.Close()) }()
	s.setDefaults(c)
	s.Guard = access.NewGuard(auth.Participant.Named(s.Name), s.Credentials, s.Logger)
	s.Guard.Leader = c
	registry, calls := prometheus.NewRegistry(), meter.NewCalls()
	if s.Metrics == nil {
		s.Metrics = registry
	}
	if err := s.registerMetrics(registry, calls); err != nil {
		return err
	}
	// Recover the prepared branches before serving any call.
	cfg := s.Config
	cfg.Logger = s.Logger.Named("participant")
	server, err := Open(ctx, cfg)
	if err != nil {
		return err
	}
	defer server.Close()
	g := rpc.NewServer(rpc.ServerOptions{
		Credentials: s.Credentials, Logger: s.Logger.Named("rpc"),
		Interceptors:       []grpc.UnaryServerInterceptor{calls.Unary, s.Guard.Unary},
		StreamInterceptors: []grpc.StreamServerInterceptor{s.Guard.Stream},
	})
	pb.RegisterParticipantServer(g, server)
	if kv, ok := s.ResourceManager.(pb.KVServer); ok {
		pb.RegisterKVServer(g, kv)
	}
	return s.serve(ctx, server, g, c, registry)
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
		return rpc.FieldErrorf("Credentials", "those of "+id.String(), "%s", got)
	}
	if s.Logger != nil {
		s.Credentials.SetLogger(s.Logger)
	}
	return nil
}

func (s *Service) setDefaults(cl *client.Client) {
	defaults := DefaultConfig()
	c := &s.Config
	c.InquiryDelay = cmp.Or(c.InquiryDelay, defaults.InquiryDelay)
	c.AlertAfter = cmp.Or(c.AlertAfter, defaults.AlertAfter)
	c.AlertRepeat = cmp.Or(c.AlertRepeat, defaults.AlertRepeat)
	c.ForgetEvery = cmp.Or(c.ForgetEvery, defaults.ForgetEvery)
	if c.Cluster == nil {
		c.Cluster = cl
	}
	if c.Logger == nil {
		c.Logger = hclog.NewNullLogger()
	}
}

// registerMetrics registers process and gRPC metrics with own, and the resource manager's with s.Metrics.
func (s *Service) registerMetrics(own *prometheus.Registry, calls *meter.Calls) error {
	var errs []error
	for _, c := range slices.Concat(meter.Process(cmp.Or(s.Version, "unknown")), meter.Credentials(s.Credentials), []prometheus.Collector{calls}) {
		errs = append(errs, own.Register(c))
	}
	if rm, ok := s.ResourceManager.(interface{ Collectors() []prometheus.Collector }); ok {
		named := prometheus.WrapRegistererWith(prometheus.Labels{"participant": s.Name}, s.Metrics)
		for _, c := range rm.Collectors() {
			errs = append(errs, named.Register(c))
		}
	}
	if err := errors.Join(errs...); err != nil {
		return fmt.Errorf("metrics: %w", err)
	}
	return nil
}

// serve runs until ctx ends or a listener fails, and waits for its goroutines.
func (s *Service) serve(ctx context.Context, server *Server, g *rpc.Server, c *client.Client, registry *prometheus.Registry) error {
	listener, err := rpc.Listen("--listen", s.Listen)
	if err != nil {
		return err
	}
	endpoint, err := s.endpoint(listener.Addr())
	if err != nil {
		return errors.Join(err, listener.Close())
	}
	metrics, metricsListener, err := s.listenMetrics(registry)
	if err != nil {
		return errors.Join(err, listener.Close())
	}
	ctx, cancel := context.WithCancel(ctx)
	failed := make(chan error, 2)
	var wg sync.WaitGroup
	defer wg.Wait()
	defer cancel()
	defer func() { _ = metrics.Close() }()
	server.Advertise(cmp.Or(endpoint, listener.Addr().String()))
	wg.Go(func() { failed <- g.Serve(listener) })
	if metricsListener != nil {
		wg.Go(func() {
			if err := metrics.Serve(s.Credentials.HTTPListener(limit.Listener(metricsListener))); !errors.Is(err, http.ErrServerClosed) {
				failed <- fmt.Errorf("--metrics-listen: %w", err)
			}
		})
	}
	_, shared := s.ResourceManager.(Database)
	registered := make(chan bool, 1)
	if s.NoRegister {
		registered <- false
	} else {
		wg.Go(func() { registered <- register(ctx, c, s.Name, endpoint, shared, s.Logger) })
	}
	s.Logger.Info("serving", "participant", s.Name, "listen", listener.Addr())
	select {
	case <-ctx.Done():
		s.Logger.Info("shutting down", "participant", s.Name)
		if <-registered && shared {
			unregister(c, s.Name, endpoint, s.Logger)
		}
	case err = <-failed:
	}
	rpc.Stop(g, stopGrace)
	return err
}

// endpoint returns the address to register.
func (s *Service) endpoint(listening net.Addr) (string, error) {
	if s.Advertise != "" || s.NoRegister {
		return s.Advertise, nil
	}
	if tcp, ok := listening.(*net.TCPAddr); ok && tcp.IP.IsUnspecified() {
		return "", rpc.FieldErrorf("--advertise", "an address that a node can dial", "none, and it listens on %s", listening)
	}
	return listening.String(), nil
}

// listenMetrics returns the HTTP server and its listener, which is nil if MetricsListen is empty.
func (s *Service) listenMetrics(registry *prometheus.Registry) (*http.Server, net.Listener, error) {
	mux := http.NewServeMux()
	mux.Handle("GET /metrics", promhttp.HandlerFor(registry, promhttp.HandlerOpts{}))
	mux.HandleFunc("GET /healthz", func(w http.ResponseWriter, _ *http.Request) { fmt.Fprintln(w, "ok") })
	server := limit.HTTPServer(s.Guard.Pages(mux))
	server.ErrorLog = auth.HTTPErrorLog(s.Logger)
	if s.MetricsListen == "" {
		return server, nil, nil
	}
	l, err := rpc.Listen("--metrics-listen", s.MetricsListen)
	return server, l, err
}
