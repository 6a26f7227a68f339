package auth

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"log"
	"net"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/hashicorp/go-hclog"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
)

// raftProtocol is the ALPN name of connections between Raft peers.
const raftProtocol = "concordat-raft"

// CertificateError is the error of a handshake in which this process rejected a certificate, or got none.
type CertificateError struct {
	Err error
	// Other is the identity of a certificate that is valid but not the expected one.
	Other Identity
}

func (e *CertificateError) Error() string { return e.Err.Error() }
func (e *CertificateError) Unwrap() error { return e.Err }

// ErrOtherDomain means that a certificate is of another trust domain.
var ErrOtherDomain = errors.New("belongs to another cluster than these credentials")

// verify checks that p's certificate is valid now and that a trusted CA of this trust domain has signed it.
func (b *bundle) verify(p Peer, usage x509.ExtKeyUsage) error {
	if p.Domain() != b.Domain() {
		return fmt.Errorf("%s %w: its trust domain is %s, not %s", p.Identity, ErrOtherDomain, p.Domain(), b.Domain())
	}
	if _, err := p.Certificate.Verify(x509.VerifyOptions{Roots: b.roots, KeyUsages: []x509.ExtKeyUsage{usage}}); err != nil {
		return fmt.Errorf("the certificate of %s: %w", p.Identity, err)
	}
	return nil
}

// conn is the connection below TLS. It is in Credentials.conns from the peer's certificate until Close.
type conn struct {
	net.Conn
	owner    *Credentials
	dialed   bool
	own      *bundle // at the handshake
	peer     Peer
	verified atomic.Pointer[bundle] // the latest with which peer was verified
	closed   atomic.Bool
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
	if b := c.owner.current.Load(); b != c.verified.Load() || time.Now().After(c.peer.Certificate.NotAfter) {
		usage := x509.ExtKeyUsageClientAuth
		if c.dialed {
			usage = x509.ExtKeyUsageServerAuth
		}
		if err := b.verify(c.peer, usage); err != nil {
			return err
		}
		c.verified.Store(b)
	}
	if revoked := c.owner.revoked.Load(); revoked != nil {
		return (*revoked)(c.peer)
	}
	return nil
}

// CloseInvalid closes the connections whose peer's certificate has expired, is revoked or is no longer trusted. It
// also closes those that this process dialed with a previous certificate, so that servers see the current one.
func (c *Credentials) CloseInvalid() {
	for key := range c.conns.Range {
		conn := key.(*conn)
		if conn.checkPeer() != nil || conn.dialed && !conn.own.Certificate.Equal(c.Self().Certificate) {
			_ = conn.Close()
		}
	}
}

// configure returns the connection and the configuration for one TLS handshake. The peer must have the role and the
// name of want, unless they are empty.
func (c *Credentials) configure(raw net.Conn, dialed bool, want Identity, protocol string) (net.Conn, *tls.Config) {
	conn := &conn{Conn: raw, owner: c, dialed: dialed, own: c.current.Load()}
	protocols, completed := []string{protocol}, func() {}
	if dialed {
		protocols = append(protocols, conn.own.caHashes...)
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
			if !dialed && len(state.PeerCertificates) == 0 {
				return nil // ClientAuth has allowed it
			}
			return conn.authenticate(state.PeerCertificates[0], want)
		},
	}
}

// admit applies the limit on handshakes, if the underlying connection is a limit.Conn. A client that offers the hash
// of a trusted CA certificate is exempt, so that a flood from its address does not delay an election. Servers never
// send that certificate. The hash grants nothing else (ADR 0038).
func (c *conn) admit(hello *tls.ClientHelloInfo) (completed func(), err error) {
	limited, ok := c.Conn.(interface{ AdmitHandshake() (func(), error) })
	if !ok || slices.ContainsFunc(c.own.caHashes, func(hash string) bool { return slices.Contains(hello.SupportedProtos, hash) }) {
		return func() {}, nil
	}
	return limited.AdmitHandshake()
}

func (c *conn) authenticate(cert *x509.Certificate, want Identity) (err error) {
	if c.peer, err = parsePeer(cert); err == nil {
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

// SecureRaft performs the TLS handshake of a connection between nodes and returns the id of the other node. The
// caller sets the deadline of raw. On error, raw is closed.
func (c *Credentials) SecureRaft(raw net.Conn, dialed bool) (_ net.Conn, node string, err error) {
	side := tls.Server
	if dialed {
		side = tls.Client
	}
	secured := raftConn{side(c.configure(raw, dialed, AnyNode, raftProtocol))}
	if err := secured.Handshake(); err != nil {
		_ = secured.Close()
		return nil, "", err
	}
	return secured, secured.NetConn().(*conn).peer.Name, nil
}

// raftConn closes without TLS's close_notify, which can block for seconds in a partition. Raft's encoding detects a
// truncated message by itself.
type raftConn struct{ *tls.Conn }

func (c raftConn) Close() error { return c.NetConn().Close() }

// HTTPListener returns a TLS listener for an HTTP/1.1 server, or l if c is nil. A client certificate is optional,
// but must be valid if it is sent.
func (c *Credentials) HTTPListener(l net.Listener) net.Listener {
	if c == nil {
		return l
	}
	return httpListener{l, c}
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
	config.ClientAuth, config.ClientCAs = tls.RequestClientCert, l.owner.current.Load().roots
	return tls.Server(conn, config), nil
}

// HTTPErrorLog returns the ErrorLog of an http.Server. It logs failed handshakes at debug level, because any
// process that reaches the port can cause them.
func HTTPErrorLog(to hclog.Logger) *log.Logger { return log.New(httpErrorLog{to}, "", 0) }

type httpErrorLog struct{ hclog.Logger }

func (l httpErrorLog) Write(line []byte) (int, error) {
	level, text := hclog.Warn, strings.TrimSpace(string(line))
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
	return &tls.Config{MinVersion: tls.VersionTLS13, RootCAs: b.roots, Certificates: []tls.Certificate{b.pair}}
}

// GRPC returns transport credentials for a gRPC client or server, without TLS if c is nil. The other end must have
// a certificate with the role and the name of peer; an empty role or name matches any.
func (c *Credentials) GRPC(peer Identity) credentials.TransportCredentials {
	if c == nil {
		return insecure.NewCredentials()
	}
	return grpcCredentials{credentials.NewTLS(nil), c, peer}
}

type grpcCredentials struct {
	credentials.TransportCredentials // for Info
	owner                            *Credentials
	peer                             Identity
}

func (g grpcCredentials) Clone() credentials.TransportCredentials { return g }

func (g grpcCredentials) ClientHandshake(ctx context.Context, authority string, raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
	if err := g.owner.current.Load().checkExpiry(); err != nil {
		return nil, nil, &CertificateError{Err: err} // the server would only say "bad certificate"
	}
	conn, config := g.owner.configure(raw, true, g.peer, "h2")
	secured, info, err := credentials.NewTLS(config).ClientHandshake(ctx, authority, conn)
	if _, ok := errors.AsType[tls.RecordHeaderError](err); ok {
		err = &CertificateError{Err: errors.New("the server does not use TLS; if it runs with --insecure, its clients need --insecure too")}
	}
	return secured, info, err
}

func (g grpcCredentials) ServerHandshake(raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
	if raw.LocalAddr().Network() == inMemoryNetwork {
		return insecure.NewCredentials().ServerHandshake(raw)
	}
	conn, config := g.owner.configure(raw, false, g.peer, "h2")
	return credentials.NewTLS(config).ServerHandshake(conn)
}
