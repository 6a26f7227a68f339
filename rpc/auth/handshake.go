package auth

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"log"
	"net"
	"net/http"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/go-hclog"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
)

// raftProtocol is the ALPN name of connections between Raft peers.
const raftProtocol = "concordat-raft"

// conn is the connection below TLS. It is in Credentials.conns from the peer's certificate until Close.
type conn struct {
	net.Conn
	owner     *Credentials
	dialed    bool
	own       *bundle  // at the handshake
	announced []string // the hashes of the CAs that a dialing peer has named
	peer      Peer
	chain     []*x509.Certificate // as the peer sent it
	verified  atomic.Pointer[verification]
	closed    atomic.Bool
}

// verification is the latest success in verifying a peer's chain.
type verification struct {
	with  *bundle
	until time.Time
}

func (c *conn) Close() error {
	if c.closed.Swap(true) {
		return nil // CloseInvalid and the connection's user may both close it
	}
	c.owner.conns.Delete(c)
	return c.Conn.Close()
}

// NetConn returns the underlying connection, like tls.Conn.NetConn.
func (c *conn) NetConn() net.Conn { return c.Conn }

// checkPeer returns an error unless the peer's certificate is trusted, unexpired and not revoked.
func (c *conn) checkPeer() error {
	if b, v := c.owner.current.Load(), c.verified.Load(); v == nil || v.with != b || time.Now().After(v.until) {
		usage := x509.ExtKeyUsageClientAuth
		if c.dialed {
			usage = x509.ExtKeyUsageServerAuth
		}
		until, err := b.verify(c.chain, usage)
		if err != nil {
			return err
		}
		c.verified.Store(&verification{b, until})
	}
	if revoked := c.owner.revoked.Load(); revoked != nil {
		return (*revoked)(c.peer)
	}
	return nil
}

// CloseInvalid closes the connections whose peer's certificate has expired, is revoked or is no longer trusted. It
// also closes those that this process dialed with previous credentials, so that servers see the current ones.
func (c *Credentials) CloseInvalid() {
	for key := range c.conns.Range {
		conn := key.(*conn)
		if conn.checkPeer() != nil || conn.dialed && conn.own != c.current.Load() {
			_ = conn.Close()
		}
	}
}

// configure returns the connection and the configuration for one TLS handshake. A dialed peer must have the role
// and the name of want, unless they are empty. A server's handshake accepts any certificate: the server must then call
// conn.authenticate, so that it can explain a rejection.
func (c *Credentials) configure(raw net.Conn, dialed bool, want Identity, protocol string) (*conn, *tls.Config) {
	conn := &conn{Conn: raw, owner: c, dialed: dialed, own: c.current.Load()}
	protocols := []string{protocol}
	completed := func() {}
	if dialed {
		protocols = append(protocols, conn.own.announced...)
	}
	return conn, &tls.Config{
		MinVersion: tls.VersionTLS13, NextProtos: protocols, Certificates: []tls.Certificate{conn.own.pair},
		SessionTicketsDisabled: true, DynamicRecordSizingDisabled: true,
		GetConfigForClient: func(hello *tls.ClientHelloInfo) (_ *tls.Config, err error) {
			completed, err = conn.admit(hello)
			return nil, err
		},
		// VerifyConnection replaces the standard verification, which checks host names instead of URIs.
		InsecureSkipVerify: true, ClientAuth: tls.RequireAnyClientCert,
		VerifyConnection: func(state tls.ConnectionState) error {
			completed()
			// The chain is unproven until the handshake ends: TLS checks only later that the peer has its private key.
			conn.chain = state.PeerCertificates
			if !dialed {
				return nil
			}
			return conn.authenticate(want)
		},
	}
}

// admit applies the limit on handshakes, if the underlying connection is a limit.Conn. A client that offers the hash
// of a root certificate is exempt, so that a flood from its address does not delay an election. Servers never
// send that certificate. The hash grants nothing else.
func (c *conn) admit(hello *tls.ClientHelloInfo) (completed func(), err error) {
	for _, name := range hello.SupportedProtos {
		if strings.HasPrefix(name, hashPrefix) && len(name) == len(c.own.announced[0]) && len(c.announced) < maxAnnounced {
			c.announced = append(c.announced, name)
		}
	}
	limited, ok := c.Conn.(interface{ AdmitHandshake() (func(), error) })
	if !ok || slices.ContainsFunc(c.own.unsent, func(hash string) bool { return slices.Contains(c.announced, hash) }) {
		return func() {}, nil
	}
	return limited.AdmitHandshake()
}

func (c *conn) authenticate(want Identity) (err error) {
	if c.peer, err = parsePeer(c.chain[0]); err == nil {
		err = c.checkPeer()
	}
	switch {
	case err != nil:
		return &CertificateError{Err: err}
	case want.Name != "" && c.peer.Identity != want:
		return &CertificateError{fmt.Errorf("the certificate names %s, not %s", c.peer.Identity, want), c.peer.Identity}
	case want.Role != "" && c.peer.Role != want.Role:
		return &CertificateError{fmt.Errorf("the certificate names %s, not a %s", c.peer.Identity, want.Role), c.peer.Identity}
	}
	c.owner.conns.Store(c, nil)
	if c.closed.Load() { // during the handshake
		c.owner.conns.Delete(c)
	}
	return nil
}

// handshakeFunc performs a TLS handshake over conn. It returns the secured connection.
type handshakeFunc func(conn net.Conn, config *tls.Config) (net.Conn, error)

// dial secures a connection that this process has opened. It calls result with the rejection of either certificate,
// or with nil once it is clear that there is none. That may be as late as the first Read.
func (c *Credentials) dial(raw net.Conn, want Identity, protocol string, handshake handshakeFunc, result func(*CertificateError)) (net.Conn, Peer, error) {
	report := func(rejected *CertificateError) {
		result(rejected)
		if rejected != nil && rejected.Other == (Identity{}) { // an unexpected identity is the caller's to report
			c.rejections.Do(func() { c.logger().Error("a certificate was rejected", "address", raw.RemoteAddr(), "error", rejected) })
		}
	}
	conn, config := c.configure(raw, true, want, protocol)
	if err := conn.own.checkExpiry(); err != nil { // first, because the certificates of a cluster tend to expire together
		rejected := &CertificateError{Err: err}
		report(rejected)
		return nil, Peer{}, rejected
	}
	secured, err := handshake(conn, config)
	if _, ok := errors.AsType[tls.RecordHeaderError](err); ok {
		err = &CertificateError{Err: errors.New("the server does not use TLS; if it runs with --insecure, its clients need --insecure too")}
	}
	if err != nil {
		rejected, _ := errors.AsType[*CertificateError](err)
		report(rejected)
		return nil, Peer{}, err
	}
	return &dialedConn{Conn: secured, server: conn.peer.Identity, answered: report}, conn.peer, nil
}

// accept secures a connection that a peer has opened. It tells the peer why its certificate is rejected.
func (c *Credentials) accept(raw net.Conn, want Identity, protocol string, handshake handshakeFunc) (net.Conn, Peer, error) {
	conn, config := c.configure(raw, false, want, protocol)
	secured, err := handshake(conn, config)
	if err != nil {
		return nil, Peer{}, err
	}
	if err := conn.authenticate(want); err != nil {
		if conn.peer.Certificate != nil && conn.peer.Domain() == conn.own.Domain() {
			c.refusals.Do(func() {
				c.logger().Warn("a peer's certificate was rejected", "address", raw.RemoteAddr(), "error", err)
			})
		}
		reject(secured, err)
		return nil, Peer{}, err
	}
	return secured, conn.peer, nil
}

// SecureRaft performs the TLS handshake of a connection between nodes and returns the id of the other node. The
// caller sets the deadline of raw. On error, raw is closed. If the other node rejects a dialer's certificate, the
// first Read returns a *CertificateError.
func (c *Credentials) SecureRaft(raw net.Conn, dialed bool) (secured net.Conn, node string, err error) {
	var peer Peer
	if dialed {
		secured, peer, err = c.dial(raw, AnyNode, raftProtocol, raftHandshake(tls.Client), func(*CertificateError) {})
	} else {
		secured, peer, err = c.accept(raw, AnyNode, raftProtocol, raftHandshake(tls.Server))
	}
	if err != nil {
		_ = raw.Close()
	}
	return secured, peer.Name, err
}

func raftHandshake(side func(net.Conn, *tls.Config) *tls.Conn) handshakeFunc {
	return func(conn net.Conn, config *tls.Config) (net.Conn, error) {
		secured := raftConn{side(conn, config)}
		if err := secured.Handshake(); err != nil {
			_ = secured.Close()
			return nil, err
		}
		return secured, nil
	}
}

// raftConn closes without TLS's close_notify, which can block for seconds in a partition. Raft's encoding detects a
// truncated message by itself.
type raftConn struct{ *tls.Conn }

func (c raftConn) Close() error { return c.NetConn().Close() }

// Serve runs an HTTP/1.1 server on l, with TLS unless c is nil. A client certificate is optional. The handler does not
// see one that is rejected; see PeerOfRequest. Serve changes the server's Handler and ConnContext.
func (c *Credentials) Serve(server *http.Server, l net.Listener) error {
	if c == nil {
		return server.Serve(l)
	}
	next := server.Handler
	connContext := server.ConnContext
	server.ConnContext = func(ctx context.Context, secured net.Conn) context.Context {
		if connContext != nil {
			ctx = connContext(ctx, secured)
		}
		return context.WithValue(ctx, httpPeerKey{}, sync.OnceValues(secured.(*tls.Conn).NetConn().(*conn).optionalPeer))
	}
	server.Handler = http.HandlerFunc(func(w http.ResponseWriter, req *http.Request) {
		if _, err := PeerOfRequest(req); err != nil {
			req.TLS.PeerCertificates = nil
			w.Header().Set("Connection", "close") // the next connection is judged again
		}
		next.ServeHTTP(w, req)
	})
	return server.Serve(httpListener{l, c})
}

// optionalPeer authenticates an HTTP connection, at its first request.
func (c *conn) optionalPeer() (*Peer, error) {
	if len(c.chain) == 0 {
		return nil, nil
	}
	if err := c.authenticate(Identity{}); err != nil {
		return nil, err
	}
	return &c.peer, nil
}

type httpPeerKey struct{}

// PeerOfRequest returns the client of a request that Serve has received, or why its certificate is rejected. Both are
// nil without a client certificate.
func PeerOfRequest(req *http.Request) (*Peer, error) {
	if peer, ok := req.Context().Value(httpPeerKey{}).(func() (*Peer, error)); ok {
		return peer()
	}
	return nil, nil
}

type httpListener struct {
	net.Listener
	owner *Credentials
}

func (l httpListener) Accept() (net.Conn, error) {
	raw, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	conn, config := l.owner.configure(raw, false, Identity{}, "http/1.1")
	// ClientCAs keeps browsers from offering unrelated certificates.
	config.ClientAuth = tls.RequestClientCert
	config.ClientCAs = conn.own.pool
	return tls.Server(conn, config), nil
}

// HTTPErrorLog returns the ErrorLog of an http.Server. It logs failed handshakes at debug level, because any
// process that reaches the port can cause them.
func HTTPErrorLog(to hclog.Logger) *log.Logger { return log.New(httpErrorLog{to}, "", 0) }

type httpErrorLog struct{ hclog.Logger }

func (l httpErrorLog) Write(line []byte) (int, error) {
	level := hclog.Warn
	text := strings.TrimSpace(string(line))
	if strings.HasPrefix(text, "http: TLS handshake error") {
		level = hclog.Debug
	}
	l.Log(level, text)
	return len(line), nil
}

// TLSConfig returns a configuration for other client libraries, such as net/http. It verifies host names, and does
// not change when the credentials are reloaded.
func (c *Credentials) TLSConfig() *tls.Config {
	b := c.current.Load()
	return &tls.Config{
		MinVersion: tls.VersionTLS13, RootCAs: b.pool, Certificates: []tls.Certificate{b.pair},
		// By default, Go withholds a certificate whose CA the server does not list, and the resulting error does not
		// explain why.
		GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return &b.pair, nil },
	}
}

// GRPC returns transport credentials for a gRPC client or server, without TLS if c is nil. The other end must have
// a certificate with the role and the name of peer; an empty role or name matches any.
func (c *Credentials) GRPC(peer Identity) credentials.TransportCredentials {
	if c == nil {
		return insecure.NewCredentials()
	}
	return &grpcCredentials{TransportCredentials: credentials.NewTLS(nil), owner: c, peer: peer}
}

type grpcCredentials struct {
	credentials.TransportCredentials // for Info
	owner                            *Credentials
	peer                             Identity
	rejected                         atomic.Pointer[CertificateError]
}

// Rejected returns the error of the latest connection that was dialed with the result of GRPC, if either side rejected
// a certificate, and otherwise nil. gRPC reports only the text.
func Rejected(transport credentials.TransportCredentials) *CertificateError {
	if g, ok := transport.(*grpcCredentials); ok {
		return g.rejected.Load()
	}
	return nil
}

func (g *grpcCredentials) Clone() credentials.TransportCredentials { return g }

func (g *grpcCredentials) ClientHandshake(ctx context.Context, authority string, raw net.Conn) (secured net.Conn, info credentials.AuthInfo, err error) {
	secured, _, err = g.owner.dial(raw, g.peer, "h2", func(conn net.Conn, config *tls.Config) (_ net.Conn, err error) {
		conn, info, err = credentials.NewTLS(config).ClientHandshake(ctx, authority, conn)
		return conn, err
	}, g.rejected.Store)
	return secured, info, err
}

func (g *grpcCredentials) ServerHandshake(raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
	if raw.LocalAddr().Network() == inMemoryNetwork {
		return insecure.NewCredentials().ServerHandshake(raw)
	}
	var info credentials.TLSInfo
	secured, peer, err := g.owner.accept(raw, g.peer, "h2", func(conn net.Conn, config *tls.Config) (net.Conn, error) {
		conn, result, err := credentials.NewTLS(config).ServerHandshake(conn)
		info, _ = result.(credentials.TLSInfo)
		return conn, err
	})
	return secured, Info{info, peer}, err
}
