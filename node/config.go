package node

import (
	"cmp"
	"context"
	"fmt"
	"net"
	"net/http"
	"time"

	"github.com/hashicorp/go-hclog"
	"google.golang.org/grpc"

	"github.com/concordat-tx/concordat/cluster"
	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/internal/alerting"
	"github.com/concordat-tx/concordat/node/internal/coordinator"
	"github.com/concordat-tx/concordat/node/internal/coordinator/retention"
	"github.com/concordat-tx/concordat/node/internal/coordinator/transactions"
	"github.com/concordat-tx/concordat/participant/agent"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Config configures a Node. DefaultConfig sets everything except the listeners and the node's identity.
type Config struct {
	// Cluster configures the replica. Start sets its RPCAddress and HTTPAddress.
	Cluster cluster.Config
	// RPCListener and HTTPListener serve gRPC and HTTP. A Node that has started closes them.
	RPCListener, HTTPListener net.Listener
	// Advertise and HTTPAdvertise are the addresses announced to other nodes and clients. If empty, the
	// listener's address is used, which then must not be a wildcard such as 0.0.0.0.
	Advertise, HTTPAdvertise string
	// Credentials secure all ports and outgoing connections, and must name this node. The Node reloads them. If
	// nil, TLS and access control are off.
	Credentials *auth.Credentials
	// Dial changes how the node connects to participants and to other nodes.
	Dial []rpc.DialOption

	// Agents, if set, has the agents that run inside this node. The Node starts and stops it.
	Agents *agent.Host

	// Dev is set only by 'concordat dev'. No flag or setting of 'concordat server' enables it.
	Dev DevService

	// Replaces names the member whose place this node takes, if any. Only Join reads it.
	Replaces string

	// Config applies while the node leads.
	coordinator.Config
	// AlertWebhook, if set, is the URL that receives alerts in the format of Alertmanager's /api/v2/alerts. A
	// firing alert is posted again every AlertRepeat.
	AlertWebhook string
	AlertRepeat  time.Duration
	// AlertTransport, if set, replaces the HTTP transport that reaches AlertWebhook.
	AlertTransport http.RoundTripper
	// DiskReserve is the fraction of free disk space, 0 to 1, below which new transactions are rejected.
	DiskReserve float64
	// Profiling serves Go's profiles under /debug/pprof on the HTTP listener.
	Profiling bool
	// DrainTimeout bounds how long a shutdown waits for calls and for the next leader.
	DrainTimeout time.Duration
	Logger       hclog.Logger
}

// DevService is an additional service of a development node, which may reject the calls of the other services.
type DevService interface {
	pb.DevServer
	// Intercept is a grpc.UnaryServerInterceptor for the calls that the node has authorized, over gRPC or HTTP.
	Intercept(ctx context.Context, req any, info *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error)
}

// Retention sets how long the ids of finished transactions are recognized.
type Retention = retention.Config

// DefaultConfig returns the default configuration.
func DefaultConfig() Config {
	c := cluster.DefaultConfig()
	// Thirty seconds at full load write about 100 MB of log, and the log file never shrinks.
	c.SnapshotInterval = 30 * time.Second
	// At full load an entry holds hundreds of commands, so 4096 entries are about 8 s or 60 MB.
	c.TrailingLogs = 4096
	c.SnapshotThreshold = 4096
	return Config{
		Cluster: c,
		Config: coordinator.Config{
			Limits: transactions.Limits{
				InFlight: 10_000, InFlightBytes: 256 << 20, Active: 3_000, ActiveAtOne: 1_500, Undelivered: 2_000,
				Branches: fsm.MaxBranches,
			},
			Retention:   Retention{Age: fsm.DefaultRetentionAge, Count: fsm.DefaultRetentionCount, Outcomes: fsm.DefaultRetentionOutcomes},
			AlertAfter:  30 * time.Second,
			RetryMin:    20 * time.Millisecond,
			RetryMax:    2 * time.Second,
			CallTimeout: 2 * time.Second,
		},
		AlertRepeat:  alerting.DefaultRepeat,
		DiskReserve:  0.05,
		DrainTimeout: 5 * time.Second,
		Logger:       hclog.Default().Named("node"),
	}
}

// Validate returns a *fsm.FieldError for the first field that is out of bounds.
func (c Config) Validate() error {
	if err := c.Cluster.Validate(); err != nil {
		return fmt.Errorf("cluster: %w", err)
	}
	if c.AlertWebhook != "" {
		if err := alerting.CheckWebhook("--alert-webhook", c.AlertWebhook); err != nil {
			return err
		}
	}
	return cmp.Or(
		checkAdvertise("--advertise", c.Advertise, c.RPCListener),
		checkAdvertise("--http-advertise", c.HTTPAdvertise, c.HTTPListener),
		alerting.CheckRepeat("--alert-repeat", c.AlertRepeat),
		between("--max-in-flight", c.Limits.InFlight, 1, 1<<20),
		between("--max-in-flight-bytes", c.Limits.InFlightBytes, fsm.MaxTransactionBytes, 1<<40),
		between("--max-active", c.Limits.Active, 1, 1<<20),
		between("--max-active-at-one", c.Limits.ActiveAtOne, 1, rpc.DefaultMaxStreams-1024),
		between("--max-undelivered", c.Limits.Undelivered, 1, 1<<20),
		between("--max-participants", c.Limits.Branches, 1, fsm.MaxBranches),
		between("--retention-count", c.Retention.Count, 0, 1<<30),
		between("--retention-outcomes", c.Retention.Outcomes, 0, 1<<30),
		between("--retention", c.Retention.Age, 0, 365*24*time.Hour),
		between("--alert-after", c.AlertAfter, 10*time.Millisecond, 24*time.Hour),
		between("--disk-reserve", c.DiskReserve, 0, 0.9999),
	)
}

// checkAdvertise returns an error unless others can reach a listener, which may be nil, at the given address or, if
// that is empty, at its own.
func checkAdvertise(field, given string, listener net.Listener) error {
	if given != "" {
		return rpc.CheckAddress(field, given)
	}
	if listener != nil {
		if tcp, ok := listener.Addr().(*net.TCPAddr); ok && tcp.IP.IsUnspecified() {
			return &fsm.FieldError{Field: field, Limit: "an explicit address, because the node listens on every address", Got: "nothing"}
		}
	}
	return nil
}

func between[T int | time.Duration | float64](field string, value, lo, hi T) error {
	if value < lo || value > hi {
		return &fsm.FieldError{Field: field, Limit: fmt.Sprintf("a value between %v and %v", lo, hi), Got: fmt.Sprint(value)}
	}
	return nil
}
