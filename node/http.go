package node

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/pprof"
	"strings"
	"time"

	"github.com/prometheus/client_golang/prometheus/promhttp"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"

	"github.com/concordat-tx/concordat/node/internal/console"
	"github.com/concordat-tx/concordat/node/internal/coordinator/replicated"
	"github.com/concordat-tx/concordat/node/internal/gateway"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/client"
)

// leaderService is the gRPC health service that reports SERVING only on the leader.
const leaderService = "concordat.leader"

// setLeading updates leaderService, which load balancers check.
func (n *Node) setLeading(leading bool) {
	status := healthpb.HealthCheckResponse_NOT_SERVING
	if leading {
		status = healthpb.HealthCheckResponse_SERVING
	}
	n.health.SetServingStatus(leaderService, status)
}

// stopTimeout is how long shutdown waits for pending HTTP responses.
const stopTimeout = 500 * time.Millisecond

// acceptedHosts returns the value of gateway.Config.Hosts for a node that listens on an address and advertises others.
// With TLS, a browser rejects the node's certificate after DNS rebinding, so clients on other machines may use any name.
func acceptedHosts(listener net.Addr, withTLS bool, advertised ...string) *gateway.Hosts {
	tcp, ok := listener.(*net.TCPAddr)
	if !ok || withTLS && !tcp.IP.IsLoopback() {
		return nil
	}

	hosts := &gateway.Hosts{Private: !tcp.IP.IsLoopback()}
	for _, address := range advertised {
		if host, _, err := net.SplitHostPort(address); err == nil {
			hosts.Names = append(hosts.Names, strings.ToLower(host))
		}
	}
	return hosts
}

// openGateway creates the HTTP handler.
func (n *Node) openGateway() (err error) {
	hosts := acceptedHosts(n.cfg.HTTPListener.Addr(), n.cfg.Credentials != nil, n.cfg.Cluster.HTTPAddress, n.cfg.Cluster.RPCAddress)
	self := []string{n.cfg.RPCListener.Addr().String()}
	n.console = console.ForNode(console.NodeConfig{
		ID: n.cfg.Cluster.NodeID, Guard: n.guard,
		DialCluster: func() (*client.Client, error) { return n.cfg.client(self) },
		DialSelf: func() (*client.Client, error) {
			return client.New(self, n.gateway.InMemory(), rpc.WithCredentials(nil))
		},
	})
	n.gateway, err = gateway.New(gateway.Config{
		Logger: n.log, Guard: n.guard, Pages: n.pages(), Console: n.console, Hosts: hosts, Index: n.api.Since, Call: n.rpcServer.Call,
	})
	return err
}

// maxScrapes limits concurrent requests for metrics. Each needs about 1 MiB for compression.
const maxScrapes = 8

// pages returns the handlers for metrics, health and, if enabled, profiles.
func (n *Node) pages() map[string]http.Handler {
	pages := map[string]http.Handler{
		"/metrics": promhttp.HandlerFor(n.metrics, promhttp.HandlerOpts{MaxRequestsInFlight: maxScrapes}),
		"/healthz": http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { fmt.Fprintln(w, "ok") }),
		"/readyz":  http.HandlerFunc(n.readyz),
	}
	if n.cfg.Profiling {
		pages["/debug/pprof/"] = http.HandlerFunc(pprof.Index)
		pages["/debug/pprof/profile"] = http.HandlerFunc(pprof.Profile)
		pages["/debug/pprof/trace"] = http.HandlerFunc(pprof.Trace)
	}
	return pages
}

// readyz reports ready if this node leads, or has caught up since its start and can forward to a leader. With ?leader=1
// only the leader is ready.
func (n *Node) readyz(w http.ResponseWriter, r *http.Request) {
	leads := n.Leads()
	leader := n.replica.LeaderID()
	switch {
	case n.draining.Load():
		http.Error(w, "shutting down", http.StatusServiceUnavailable)
	case n.replica.Waiting() != "":
		http.Error(w, n.replica.Waiting(), http.StatusServiceUnavailable)
	case leads:
		fmt.Fprintln(w, "ok: leader")
	case r.URL.Query().Get("leader") == "1":
		http.Error(w, "not the leader", http.StatusServiceUnavailable)
	case leader == "" || leader == n.cfg.Cluster.NodeID || replicated.AddressOf(n.replica, leader) == "":
		http.Error(w, "no leader is ready", http.StatusServiceUnavailable)
	case !n.api.HasCaughtUp(r.Context()):
		http.Error(w, "catching up with the leader "+leader+", or cannot reach its API", http.StatusServiceUnavailable)
	default:
		fmt.Fprintln(w, "ok: follower of "+leader)
	}
}

// stopHTTP waits up to stopTimeout for pending responses, then closes all connections.
func stopHTTP(s *http.Server) error {
	ctx, cancel := context.WithTimeout(context.Background(), stopTimeout)
	defer cancel()
	if s.Shutdown(ctx) == nil {
		return nil
	}
	return s.Close()
}

// ConsoleConfig configures ServeConsole.
type ConsoleConfig = console.LocalConfig

// ServeConsole serves the web console on 127.0.0.1, from a client process rather than a node, until the caller closes
// the result. It fails if the port is in use.
func ServeConsole(cfg ConsoleConfig) (io.Closer, error) { return console.ServeLocal(cfg) }
