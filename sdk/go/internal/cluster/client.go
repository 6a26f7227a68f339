// Package cluster is the client of the cluster's HTTP interface. It finds a node that can reach the leader, follows a
// failover, and repeats a request until it has an answer. What an answer means for a run is up to package caller.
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

// These limit a Status, another try, and the wait for a Release. Tests raise them, so that a busy machine changes no result.
var StatusTimeout, TryTimeout, ReleaseWait = time.Second, 5 * time.Second, time.Second

// Config says how to reach the cluster. Package concordat documents its fields.
type Config struct {
	Nodes                  []string
	Credentials, Token, CA string
	Tracer                 wire.Tracer // not nil
}

// A Client sends requests to the cluster. It is safe for concurrent use.
type Client struct {
	nodes     []string
	token     string
	transport http.RoundTripper
	closed    context.Context
	close     func()
	tracer    wire.Tracer
	detector  failureDetector

	mu         sync.Mutex
	status     *Status       // nil if the nodes must be asked
	failed     string        // the node of the last failed try
	search     *search       // in progress
	unanswered int           // Submits that are being repeated
	answered   chan struct{} // closed when that falls to 0
}

// NewClient checks the configuration and reads the credentials. It does not connect.
func NewClient(config Config) (*Client, error) {
	if len(config.Nodes) == 0 {
		config.Nodes = strings.FieldsFunc(os.Getenv("CONCORDAT_HTTP_NODES"), func(c rune) bool { return c == ',' || c == ' ' })
	}
	if config.Credentials == "" {
		config.Credentials, config.Token = os.Getenv("CONCORDAT_CREDENTIALS"), cmp.Or(config.Token, os.Getenv("CONCORDAT_TOKEN"))
	}
	config.CA = cmp.Or(config.CA, os.Getenv("CONCORDAT_CA"))
	if len(config.Nodes) == 0 {
		return nil, errors.New("concordat: the client has no nodes; set Config.Nodes or CONCORDAT_HTTP_NODES, which 'concordat dev' prints")
	}

	c := &Client{token: config.Token, tracer: config.Tracer}
	for _, node := range config.Nodes {
		u, err := url.Parse(node)
		switch public, _, hasQuery := strings.Cut(node, "?"); {
		case hasQuery: // it may be secret, and errors name the node
			return nil, fmt.Errorf("concordat: remove the query string from the URL of the node %s", public)
		case err != nil || u.Host == "" || u.Scheme != "https" && u.Scheme != "http":
			return nil, fmt.Errorf("concordat: the node %q is not a URL such as https://HOST:7201", node)
		case u.Scheme == "http" && config.Token != "":
			return nil, fmt.Errorf("concordat: %s would get the token without encryption; use https://, or no token", node)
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

// CloseIdleConnections makes the next requests connect again. Behind a load balancer, that is the only way to be rid
// of the connections that lead to a dead machine.
func (c *Client) CloseIdleConnections() {
	if c.transport != nil {
		(&http.Client{Transport: c.transport}).CloseIdleConnections()
	}
}
