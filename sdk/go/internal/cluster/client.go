// Package cluster is the client for the cluster's HTTP API. It finds a node that can reach the leader, follows
// failovers, and resends a request until it is answered. Each transmission of a request is called a try. The caller
// package decides what the answer means for a run.
package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/url"
	"os"
	"strings"
	"sync"
	"time"

	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// These timeouts are variables so that tests can raise them, to stay reliable on a busy machine.
var (
	StatusTimeout = time.Second     // the limit for asking one node for its Status
	TryTimeout    = 5 * time.Second // the limit for one try of a request
	ReleaseWait   = time.Second     // how long a caller waits for the cluster to confirm a rollback
)

// Config specifies how to reach the cluster. See concordat.Config for the fields.
type Config struct {
	Nodes                  []string
	Credentials, Token, CA string
	Tracer                 wire.Tracer // must not be nil
}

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

	overloadedAt time.Time // when a node last answered OVERLOADED

	// unanswered counts the commit requests (Submits) that are being resent for lack of an answer. While there are any,
	// the cluster may be down, so no new runs start.
	unanswered int
	answered   chan struct{} // closed when unanswered drops to 0
}

// NewClient checks the configuration and reads the credentials. It does not connect.
func NewClient(config Config) (*Client, error) {
	if len(config.Nodes) == 0 {
		config.Nodes = strings.FieldsFunc(os.Getenv("CONCORDAT_HTTP_NODES"), func(c rune) bool { return c == ',' || c == ' ' })
	}
	if config.Credentials == "" {
		config.Credentials = os.Getenv("CONCORDAT_CREDENTIALS")
		config.Token = cmp.Or(config.Token, os.Getenv("CONCORDAT_TOKEN"))
	}
	config.CA = cmp.Or(config.CA, os.Getenv("CONCORDAT_CA"))
	if len(config.Nodes) == 0 {
		return nil, errors.New("concordat: the client has no nodes; set Config.Nodes or CONCORDAT_HTTP_NODES, which 'concordat dev' prints")
	}

	c := &Client{token: wire.NewSecret(config.Token), tracer: config.Tracer}
	for _, node := range config.Nodes {
		u, err := url.Parse(node)
		switch public, _, hasQuery := strings.Cut(node, "?"); {
		case hasQuery: // the query may contain a secret, and error messages quote the URL
			return nil, fmt.Errorf("concordat: remove the query string from the URL of the node %s", public)
		case err != nil || u.Host == "" || u.Scheme != "https" && u.Scheme != "http":
			return nil, fmt.Errorf("concordat: the node %q is not a URL such as https://HOST:7201", node)
		case u.Scheme == "http" && config.Token != "":
			return nil, fmt.Errorf("concordat: %s would receive the token without encryption; use https://, or remove the token", node)
		}
		c.nodes = append(c.nodes, strings.TrimRight(node, "/"))
	}

	if _, err := config.tls(); err != nil {
		return nil, fmt.Errorf("concordat: %w", err)
	}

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
