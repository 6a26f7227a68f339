// Package cluster is the client for the cluster's HTTP API. It finds a node that can reach the leader, follows
// failovers, and resends a request until it is answered. Each transmission of a request is called a try. The caller
// package decides what the answer means for a run.
package cluster

import (
	"context"
	"net"
	"net/http"
	"sync"
	"time"

	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// These timeouts are variables so that tests can raise them, to stay reliable on a busy machine.
var (
	StatusTimeout = time.Second     // how long a search or a probe waits for a Status
	TryTimeout    = 5 * time.Second // the limit for one try of a request
	ReleaseWait   = time.Second     // how long a caller waits for the cluster to confirm a rollback
)

// A Client sends requests to the cluster. It is safe for concurrent use.
type Client struct {
	nodes     []string
	token     wire.Secret
	transport http.RoundTripper
	closed    context.Context // cancelled by Close
	close     func()
	tracer    wire.Tracer
	detector  failureDetector // abandons tries that are stuck on a dead node

	mu     sync.Mutex
	status *Status // the cached Status, or nil if the nodes must be queried
	failed string  // the node at which a try last failed
	search *search // the leader search in progress, or nil
	outage *outage // nil if the last search found a leader

	overloadedAt time.Time // when a node last answered OVERLOADED

	// unanswered counts the commit requests (Submits) that are being resent for lack of an answer. While there are any,
	// the cluster may be down, so no new runs start.
	unanswered int
	answered   chan struct{} // closed when unanswered drops to 0
}

// NewClient checks the configuration and reads the credentials. It does not connect.
func NewClient(config Config) (*Client, error) {
	config, err := config.resolve()
	if err != nil {
		return nil, err
	}
	if _, err := config.tls(); err != nil {
		return nil, wire.Errorf("credentials", "concordat: %w", err)
	}

	c := &Client{nodes: config.Nodes, token: wire.NewSecret(config.Token), tracer: config.Tracer}
	c.transport = &http.Transport{
		DialContext: func(ctx context.Context, network, address string) (net.Conn, error) {
			return config.dial(ctx, network, address, false)
		},
		DialTLSContext: func(ctx context.Context, network, address string) (net.Conn, error) {
			return config.dial(ctx, network, address, true)
		},
		MaxIdleConnsPerHost: 256,
		IdleConnTimeout:     time.Minute,
		DisableCompression:  true,
	}
	c.closed, c.close = context.WithCancel(context.Background())
	return c, nil
}

// Close closes the client's connections. Runs in progress finish, and new ones fail.
func (c *Client) Close() {
	c.close()
	c.CloseIdleConnections()
}

// CloseIdleConnections forces subsequent requests to reconnect. Behind a load balancer, this is the only way to discard
// connections to a dead machine.
func (c *Client) CloseIdleConnections() {
	if c.transport != nil {
		(&http.Client{Transport: c.transport}).CloseIdleConnections()
	}
}
