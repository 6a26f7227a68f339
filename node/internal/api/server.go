package api

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
	"google.golang.org/grpc"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"

	"github.com/concordat-tx/concordat/cluster"
	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/internal/limit"
	"github.com/concordat-tx/concordat/node/internal/coordinator"
	"github.com/concordat-tx/concordat/node/internal/coordinator/participants"
	"github.com/concordat-tx/concordat/node/internal/coordinator/replicated"
	"github.com/concordat-tx/concordat/node/internal/coordinator/transactions"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Deps holds the dependencies of a Server.
type Deps struct {
	Replica     *cluster.Replica
	Coordinator *coordinator.Coordinator
	Cluster     cluster.Config // of Replica
	Limits      transactions.Limits
	// Dial connects to participants and to other nodes.
	Dial    rpc.DialFunc
	Metrics prometheus.Registerer
	Log     hclog.Logger
	Version string
	// DiskLow reports whether free disk space is below the reserve.
	DiskLow func() bool
	// Alerts returns this node's own alerts.
	Alerts func() []*pb.Alert
	// Agents describes the agents inside this node.
	Agents func() []*pb.AgentStatus
	// Credentials are nil with --insecure.
	Credentials *auth.Credentials
}

// Server serves all services of a node, and proxies reads of pb.KV and pb.Participant.
type Server struct {
	pb.UnimplementedCoordinatorServer
	pb.UnimplementedParticipantServer
	pb.UnimplementedClusterServer
	pb.UnimplementedMembershipServer
	pb.UnimplementedKVServer
	pb.UnimplementedAccessServer
	pb.UnimplementedInspectionServer
	pb.UnimplementedBackupsServer
	Deps
	started    time.Time
	forwarded  prometheus.Counter
	inquiries  *prometheus.CounterVec // answer
	leader     leaderSession
	scans      *limit.Throttle
	sorted     sortedRecords
	largeReads sync.Map // see proxyLarge
	watchers   limit.Quota
	backingUp  sync.Mutex  // held by Create
	stopping   atomic.Bool // Stop was called
	caughtUp   atomic.Bool // see HasCaughtUp
	peers      *rpc.Pool   // connections to the other nodes
}

// New returns a Server. The caller must call Register and Run.
func New(d Deps) *Server {
	auto := promauto.With(d.Metrics)
	s := &Server{
		Deps: d, started: time.Now(), peers: rpc.NewPool(d.Dial),
		watchers: limit.Quota{Capacity: maxWatchers, Of: "watches of this node"},
		forwarded: auto.NewCounter(prometheus.CounterOpts{
			Name: "concordat_forwarded_total",
			Help: "Number of API requests that this node forwarded to the leader.",
		}),
		inquiries: auto.NewCounterVec(prometheus.CounterOpts{
			Name: "concordat_inquiries_total",
			Help: "Number of inquiries from participants about the outcome of a prepared branch, by this node's " +
				"answer.",
		}, []string{"answer"}),
	}
	s.scans = limit.NewThrottle(s.Since)
	s.leader.forwarding, s.leader.end = context.WithCancel(context.Background())
	for _, answer := range pb.BranchOutcome_Answer_name {
		s.inquiries.WithLabelValues(answer)
	}
	return s
}

// Register registers the services.
func (s *Server) Register(r grpc.ServiceRegistrar) {
	pb.RegisterCoordinatorServer(r, s)
	pb.RegisterClusterServer(r, s)
	pb.RegisterMembershipServer(r, s)
	pb.RegisterInspectionServer(r, s)
	pb.RegisterKVServer(r, s)
	pb.RegisterAccessServer(r, s)
	pb.RegisterParticipantServer(r, s)
	pb.RegisterBackupsServer(r, s)
}

// Run announces this node's addresses and watches for changes of the leader, until ctx ends.
func (s *Server) Run(ctx context.Context) {
	var announcing sync.WaitGroup
	announcing.Go(func() { s.announce(ctx) })
	for ctx.Err() == nil {
		s.leader.follow(s.Replica)
		select {
		case <-s.Replica.LeaderChanged():
		case <-ctx.Done():
		}
	}
	announcing.Wait()
}

// Stop ends the watches. Forwarded calls continue, with retries, until EndForwarded.
func (s *Server) Stop() { s.stopping.Store(true) }

// EndForwarded fails the forwarded calls in flight and stops further retries.
func (s *Server) EndForwarded() { s.leader.end() }

// Close closes the connections to other nodes.
func (s *Server) Close() { _ = s.peers.Close() }

// peer returns the connection to another node. Calls on it need the context of toPeer.
func (s *Server) peer(id string) (*rpc.Conn, error) {
	address := replicated.AddressOf(s.Replica, id)
	if address == "" {
		return nil, rpc.Errorf(rpc.ReasonNotReady, "node %s has not announced its address yet; try again", id)
	}
	return s.peers.Get(address, auth.Node.Named(id))
}

// Reach returns an error if the API of another node does not answer. A rejection counts as an answer. If the node has
// not announced its address yet, there is no evidence against it, and Reach returns nil.
func (s *Server) Reach(ctx context.Context, node string) error {
	if replicated.AddressOf(s.Replica, node) == "" {
		return nil
	}
	conn, err := s.peer(node)
	if err != nil {
		return err
	}

	_, err = healthpb.NewHealthClient(conn).Check(ctx, &healthpb.HealthCheckRequest{})
	if participants.IsUnreachable(err) {
		return err
	}
	return nil
}

// askTimeout is how long a node waits for an answer that it can do without: the status or the alerts of another
// process, or the leader's list.
const askTimeout = time.Second

// ask calls another node with this node's own identity.
func ask[Req, Resp any](ctx context.Context, s *Server, node string, method clusterMethod[Req, Resp], req *Req) (*Resp, error) {
	conn, err := s.peer(node)
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(s.toPeer(ctx), askTimeout)
	defer cancel()
	return method(pb.NewClusterClient(conn), ctx, req)
}

type clusterMethod[Req, Resp any] func(pb.ClusterClient, context.Context, *Req, ...grpc.CallOption) (*Resp, error)

// CheckCluster is an interceptor that rejects calls whose metadata names a different cluster.
func (s *Server) CheckCluster(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
	if err := s.checkCluster(ctx); err != nil {
		return nil, err
	}
	return next(ctx, req)
}

func (s *Server) checkCluster(ctx context.Context) error {
	want := metadata.ValueFromIncomingContext(ctx, rpc.ClusterKey)
	if len(want) == 0 {
		return nil
	}
	id := s.ClusterID()
	switch cluster, timeline, hasTimeline := strings.Cut(want[0], "/"); {
	case id != "" && cluster != id:
		return rpc.Errorf(rpc.ReasonNotLeader, "node %s belongs to cluster %s, not to %.64s as the client's other nodes: remove its address from the client's list", s.Cluster.NodeID, id, cluster)
	case id != "" && hasTimeline && timeline != s.Replica.Timeline():
		return rpc.Errorf(rpc.ReasonNotLeader, "node %s at %s has another timeline than the caller's other nodes, because one side was restored or recovered: "+
			"correct --nodes, or --advertise of the restored nodes", s.Cluster.NodeID, s.Cluster.RPCAddress)
	}
	return nil
}

// toPeer returns the context for a call to another node. That address may belong to a copy of this cluster, or to
// its original, which then rejects the call.
func (s *Server) toPeer(ctx context.Context) context.Context {
	return metadata.AppendToOutgoingContext(ctx, hopKey, "1", rpc.ClusterKey, rpc.ClusterValue(s.ClusterID(), s.Replica.Timeline()))
}

// ClusterID returns the cluster's id, or "" if this node does not know it yet.
func (s *Server) ClusterID() string { return view(s, (*fsm.Machine).ClusterID) }

// Since returns this node's position in the cluster's history: the index of its responses.
func (s *Server) Since() uint64 {
	return view(s, func(m *fsm.Machine) uint64 { return fsm.Since(m.Generation(), m.Index()) })
}

// view returns a part of this node's replicated state.
func view[T any](s *Server, part func(*fsm.Machine) T) (v T) {
	s.Replica.View(func(m *fsm.Machine) { v = part(m) })
	return v
}

// require returns an rpc.FieldErrorf unless ok. cmp.Or selects the first of several such errors.
func require(ok bool, field, limit, format string, args ...any) error {
	if ok {
		return nil
	}
	return rpc.FieldErrorf(field, limit, format, args...)
}

// checkBytes returns an error if a field has more than limit bytes.
func checkBytes(field string, size, limit int) error {
	return require(size <= limit, field, fmt.Sprintf("at most %d bytes", limit), "%d bytes", size)
}

// checkOptional checks a field unless it is empty.
func checkOptional(check func(field, value string) error, field, value string) error {
	if value == "" {
		return nil
	}
	return check(field, value)
}
