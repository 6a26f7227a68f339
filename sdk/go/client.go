package concordat

import (
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/concordat-tx/concordat/sdk/go/internal/header"
	"github.com/concordat-tx/concordat/sdk/go/internal/request"
)

const (
	statusAge   = 10 * time.Second // after which the client asks again
	maxResponse = 32 << 20
)

// These limit a Status, another try, and the wait for a Release. Tests raise them, so that a busy machine changes no result.
var statusTimeout, tryTimeout, releaseWait = time.Second, 5 * time.Second, time.Second

// Config says how to reach the cluster. Each empty field is read from the variable that its comment names.
type Config struct {
	// Nodes are the URLs of the nodes' HTTP interfaces (CONCORDAT_HTTP_NODES, separated by commas). http:// works only
	// with nodes that run with --insecure.
	Nodes []string
	// Credentials is the path of a PEM file with the client's certificate, its CAs and its key, or of a directory with
	// tls.crt, tls.key and ca.crt (CONCORDAT_CREDENTIALS). It is read again for each new connection.
	Credentials string
	// Token replaces the certificate (CONCORDAT_TOKEN, unless Credentials is set here).
	Token string
	// CA is the path of a PEM file with the CAs to trust (CONCORDAT_CA). The default is the CAs of the credentials, or
	// without those the system's.
	CA string
	// SigningKeys are the secrets that callers and services share (CONCORDAT_SIGNING_KEYS, separated by commas). Each has
	// at least 32 printable ASCII characters, and the first signs the calls. Without one, a run can use only its own pools.
	SigningKeys []string
	// Tracer records a span for each transaction, and passes it on to services and nodes. It may be nil.
	Tracer Tracer
}

// A Client begins and commits transactions. It is safe for concurrent use; a process needs one.
type Client struct {
	nodes     []string
	token     string
	transport http.RoundTripper
	closed    context.Context
	close     func()
	keys      header.Keys
	tracer    Tracer
	suspects  suspects
	detector  failureDetector
	test      *testCluster // nil except in test mode

	mu         sync.Mutex
	status     *status       // nil if the nodes must be asked
	failed     string        // the node of the last failed try
	search     *search       // in progress
	unanswered int           // Submits that are being repeated
	answered   chan struct{} // closed when that falls to 0
}

// status is the Status of the node in use.
type status struct {
	Index     string `json:"index"`
	IDPrefix  string `json:"id_prefix"`
	Leader    string `json:"leader"`
	Term      uint64 `json:"term,string"`
	Ready     bool   `json:"ready"`
	ClusterID string `json:"cluster_id"`
	Timeline  string `json:"timeline"`

	address string // the URL that has answered, which may be a load balancer's
	at      time.Time
}

// search is one round of asking the nodes, which concurrent callers share.
type search struct {
	done   chan struct{}
	status *status
	err    *tryError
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
		return nil, errors.New("concordat: no nodes; set Config.Nodes or CONCORDAT_HTTP_NODES, which 'concordat dev' prints")
	}

	keys, err := header.LoadKeys(config.SigningKeys)
	if err != nil {
		return nil, err
	}

	c := &Client{token: config.Token, keys: keys, tracer: orNoTracer(config.Tracer)}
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
	c.closeIdleConnections()
}

// closeIdleConnections makes the next requests connect again. Behind a load balancer, that is the only way to be rid
// of the connections that lead to a dead machine.
func (c *Client) closeIdleConnections() {
	if c.transport != nil {
		(&http.Client{Transport: c.transport}).CloseIdleConnections()
	}
}

// tryError is why a try has failed.
type tryError struct {
	Message string `json:"message"`
	Details struct {
		Reason      string `json:"reason"`
		Action      string `json:"action"` // RESEND, RETRY or FAIL; empty if the network or a proxy has failed
		Rejected    string `json:"rejected"`
		Participant string `json:"participant"`
	} `json:"details"`

	status int   // 0 without a response
	cause  error // without a response
}

func (e *tryError) reason() string {
	if e == nil {
		return ""
	}
	return e.Details.Reason
}

func (e *tryError) sent() bool { return !errors.As(e.cause, &dialError{}) }

// rejected reports whether the node says that the try has had no effect. A status alone may be a proxy's.
func (e *tryError) rejected() bool { return e.Details.Rejected == "true" }

// resend reports whether the same request should be sent again.
func (e *tryError) resend() bool {
	if e.Details.Action != "" {
		return e.Details.Action == "RESEND"
	}
	return slices.Contains([]int{0, 429, 502, 503, 504}, e.status)
}

// permanent reports whether a failed Status needs another configuration, not more time.
func (e *tryError) permanent() bool {
	var verification *tls.CertificateVerificationError
	var alert *net.OpError
	clientError := 400 <= e.status && e.status < 499
	return clientError && !e.resend() || errors.Is(e.cause, errNotNode) || errors.As(e.cause, &verification) ||
		errors.As(e.cause, &alert) && alert.Op == "remote error"
}

func (e *tryError) asError(id string, kind error) *Error {
	return (&Error{ID: id, Reason: e.reason(), Participant: e.Details.Participant, Message: e.Message, kind: kind}).because(e.cause)
}

// try sends one request, and decodes the response into out. Without a body it is a GET.
func (c *Client) try(ctx context.Context, timeout time.Duration, url, cluster string, body []byte, out any) *tryError {
	if ctx.Err() != nil {
		return &tryError{cause: dialError{ctx.Err()}}
	}

	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()

	method, content := http.MethodGet, io.Reader(nil)
	if body != nil {
		method, content = http.MethodPost, bytes.NewReader(body)
	}
	req, err := http.NewRequestWithContext(ctx, method, url, content)
	if err != nil {
		return &tryError{cause: dialError{err}}
	}

	deadline, _ := ctx.Deadline()
	req.Header["Request-Timeout"] = []string{strconv.FormatInt(max(time.Until(deadline).Milliseconds()*9/10, 1), 10) + "ms"}
	if body != nil {
		req.Header["Content-Type"] = []string{"application/json"}
	}
	if cluster != "" {
		req.Header["Concordat-Cluster"] = []string{cluster}
	}
	if c.token != "" {
		req.Header["Authorization"] = []string{"Bearer " + c.token}
	}
	c.tracer.Inject(ctx, req.Header)

	resp, err := c.transport.RoundTrip(req)
	if err != nil {
		return &tryError{Message: url, cause: err}
	}
	defer resp.Body.Close()

	var text bytes.Buffer
	text.Grow(int(min(max(resp.ContentLength, 0), maxResponse)) + bytes.MinRead)
	if _, err = text.ReadFrom(io.LimitReader(resp.Body, maxResponse)); err == nil && resp.StatusCode == http.StatusOK {
		err = json.Unmarshal(text.Bytes(), out)
	}
	if err != nil {
		return &tryError{Message: url, cause: err}
	}
	if resp.StatusCode == http.StatusOK {
		return nil
	}

	e := &tryError{status: resp.StatusCode}
	if json.Unmarshal(text.Bytes(), e) != nil || e.Message == "" {
		e.Message = fmt.Sprintf("%s: %s: %.200s", url, resp.Status, bytes.TrimSpace(text.Bytes()))
	}
	return e
}

// node returns a recent Status that names a leader. It asks the nodes at most once.
func (c *Client) node(ctx context.Context) (*status, *tryError) {
	c.mu.Lock()
	if st := c.status; st != nil && time.Since(st.at) <= statusAge {
		c.mu.Unlock()
		return st, nil
	}
	if c.search == nil {
		c.search = &search{done: make(chan struct{})}
		go c.ask(c.search, c.failed)
	}
	s := c.search
	c.mu.Unlock()

	select {
	case <-s.done:
		return s.status, s.err
	case <-ctx.Done():
		return nil, &tryError{Message: "no node has answered", cause: dialError{ctx.Err()}}
	}
}

// ask asks all nodes at once. It prefers the leader, and any other node to the one that has just failed.
func (c *Client) ask(s *search, failed string) {
	type answer struct {
		*status
		err *tryError
	}
	answers := make(chan answer, len(c.nodes))
	for _, node := range c.nodes {
		go func() {
			st, err := c.statusAt(node)
			answers <- answer{st, err}
		}()
	}

	var enough <-chan time.Time // a node that hangs must not delay every run
	for waiting := len(c.nodes); waiting > 0; waiting-- {
		select {
		case <-enough:
			waiting = 0
		case a := <-answers:
			switch {
			case a.err != nil:
				if s.err == nil || s.err.permanent() || a.err.status != 0 && !a.err.permanent() {
					s.err = a.err
				}
			case a.Ready && a.address != failed:
				s.status, waiting = a.status, 0
			case s.status == nil || s.status.address == failed:
				s.status, enough = a.status, time.After(100*time.Millisecond)
			}
		}
	}

	if s.status != nil {
		s.err = nil
	}
	c.mu.Lock()
	c.status, c.search, c.failed = s.status, nil, ""
	c.mu.Unlock()
	close(s.done)
}

// statusAt asks one address for its Status. It fails unless that node can take a call to a leader.
func (c *Client) statusAt(address string) (*status, *tryError) {
	st := &status{address: address, at: time.Now()}
	if err := c.try(context.Background(), statusTimeout, address+"/v1/cluster", "", nil, st); err != nil {
		return st, err
	}

	err := &tryError{status: http.StatusServiceUnavailable}
	switch {
	case st.Leader == "" && !st.Ready:
		err.Message, err.Details.Reason = address+" knows no leader", "NO_LEADER"
	case st.ClusterID == "": // it has not applied its log yet, and every node would reject a call without the id
		err.Message, err.Details.Reason = address+" is still starting", "NOT_READY"
	default:
		return st, nil
	}
	return st, err
}

// forget makes the client ask the nodes again, unless it has done so since st; it then returns false. failed is a node
// to avoid, or empty.
func (c *Client) forget(st *status, failed string) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.status != st {
		return false
	}
	c.status, c.failed = nil, failed
	return true
}

// pause waits between tries, and returns false if ctx ends first.
func pause(ctx context.Context, tries int) bool {
	return request.Sleep(ctx, min(10*time.Millisecond<<min(tries, 6), 500*time.Millisecond))
}

// ready waits until the cluster has a leader that answers, and returns the Status for a run. A run that started earlier
// would prepare branches that nothing can decide, and they would keep their locks.
func (c *Client) ready(ctx context.Context) (*status, *Error) {
	var last *tryError
	for tries := 0; ; tries++ {
		if c.closed.Err() != nil {
			return nil, &Error{Message: "the client is closed"}
		}

		c.mu.Lock()
		blocked, answered := c.unanswered > 0, c.answered
		c.mu.Unlock()
		if blocked {
			select {
			case <-answered:
				continue
			case <-ctx.Done():
				return nil, (&Error{Reason: "NO_LEADER", Message: "no run was started, because the cluster has not answered an earlier Submit"}).because(ctx.Err())
			}
		}

		st, err := c.node(ctx)
		if err == nil {
			return st, nil
		}
		if last == nil || ctx.Err() == nil {
			last = err
		}
		if err.permanent() || !pause(ctx, tries) {
			return nil, last.asError("", nil).because(ctx.Err())
		}
	}
}

// block counts a Submit that is being repeated, until the returned function is called.
func (c *Client) block() (unblock func()) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.unanswered++; c.unanswered == 1 {
		c.answered = make(chan struct{})
	}
	return func() {
		c.mu.Lock()
		defer c.mu.Unlock()
		if c.unanswered--; c.unanswered == 0 {
			close(c.answered)
		}
	}
}

// call is a request to the cluster, with what became of its tries.
type call struct {
	path     string
	body     any    // nil for a GET
	repeated func() // is called after each failed try that will be repeated; may be nil

	sent, unanswered bool
}

// do repeats a call until it has an answer that another try would not change, or ctx ends. st is the Status to begin with.
func (c *Client) do(ctx context.Context, st *status, call *call, out *response) *tryError {
	var body []byte
	if call.body != nil {
		var err error
		if body, err = json.Marshal(call.body); err != nil {
			return &tryError{cause: err}
		}
	}

	var last *tryError
	for tries := 0; ; tries++ {
		now, err := c.node(ctx)
		if err == nil {
			if now.ClusterID == st.ClusterID { // another cluster must reject the call
				st = now
			}
			*out = response{}
			watched, stop := c.watch(ctx, now)
			err = c.try(watched, tryTimeout, now.address+call.path, st.ClusterID+"/"+st.Timeline, body, out)
			stop()
			if err == nil {
				call.sent = true
				return nil
			}

			// A try that was sent and not rejected may still take effect, whatever later tries say.
			call.sent = call.sent || err.sent()
			call.unanswered = call.unanswered || err.sent() && !err.rejected()
			if !err.resend() {
				return err
			}
			if !errors.Is(ctx.Err(), context.Canceled) {
				c.forget(now, now.address)
			}
		}

		if last == nil || ctx.Err() == nil {
			last = err
		}
		if call.repeated != nil && ctx.Err() == nil {
			call.repeated()
		}
		if !pause(ctx, tries) {
			ended := *last
			ended.cause = ctx.Err()
			if last.cause != nil && !errors.Is(last.cause, ctx.Err()) {
				ended.cause = fmt.Errorf("%w: %w", last.cause, ctx.Err())
			}
			return &ended
		}
	}
}
