package auth

import (
	"bytes"
	"context"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/go-hclog"
)

const (
	// ReloadInterval is how often Watch reads the credentials file.
	ReloadInterval = 10 * time.Second
	// expiryWarning is how long before its expiry a certificate is due for renewal.
	expiryWarning = 30 * 24 * time.Hour
)

// Credentials are the certificate and key of one identity and the CAs that it trusts. They are safe for concurrent
// use. Where a function accepts nil Credentials, nil means no TLS.
type Credentials struct {
	path    string // "" if they exist only in memory
	current atomic.Pointer[bundle]
	revoked atomic.Pointer[func(Peer) error]
	conns   sync.Map // of *conn: the open connections whose peer has sent a certificate

	mu        sync.Mutex // serializes Reload and guards the fields below
	log       hclog.Logger
	reloadErr error
}

// bundle is the immutable content of a credentials file.
type bundle struct {
	Peer
	pem      []byte
	pair     tls.Certificate
	roots    *x509.CertPool
	caHashes []string  // of roots, as ALPN names; see conn.admit
	expires  time.Time // of the certificate or its CA, whichever is earlier
}

func parseBundle(data []byte) (*bundle, error) {
	pair, trusted, err := decode(data)
	if err != nil {
		return nil, err
	}
	self, err := parsePeer(pair.Leaf)
	if err != nil {
		return nil, err
	}
	issuer := slices.IndexFunc(trusted, func(ca *x509.Certificate) bool { return pair.Leaf.CheckSignatureFrom(ca) == nil })
	if issuer < 0 {
		return nil, errors.New("the certificate must be followed by the CA that signed it")
	}
	b := &bundle{Peer: self, pem: data, pair: pair, roots: x509.NewCertPool(), expires: pair.Leaf.NotAfter}
	if end := trusted[issuer].NotAfter; end.Before(b.expires) {
		b.expires = end
	}
	for _, ca := range trusted {
		b.roots.AddCert(ca)
		b.caHashes = append(b.caHashes, fmt.Sprintf("concordat-ca-%.16x", sha256.Sum256(ca.Raw)))
	}
	return b, nil
}

func (b *bundle) checkExpiry() error {
	if time.Now().After(b.expires) {
		return fmt.Errorf("the certificate of %s expired at %s; renew it with 'concordat cert renew'", b.Identity, b.expires.Format(time.RFC3339))
	}
	return nil
}

func newCredentials(data []byte, path string) (*Credentials, error) {
	b, err := parseBundle(data)
	if err != nil {
		return nil, fmt.Errorf("credentials %s: %w", path, err)
	}
	c := &Credentials{path: path, log: hclog.NewNullLogger()}
	c.current.Store(b)
	return c, nil
}

// Load reads a credentials file: a certificate, one or more CA certificates and the key, in PEM format. Unlike
// Find, it accepts an expired certificate.
func Load(path string) (*Credentials, error) {
	data, err := os.ReadFile(path)
	if err != nil {
		return nil, fmt.Errorf("credentials: %w", err)
	}
	return newCredentials(data, path)
}

// Self returns the identity and its current certificate.
func (c *Credentials) Self() Peer { return c.current.Load().Peer }

// Path returns the credentials file, or "" if there is none.
func (c *Credentials) Path() string { return c.path }

// PEM returns the content of the credentials file, which includes the private key.
func (c *Credentials) PEM() []byte { return slices.Clone(c.current.Load().pem) }

// Expires returns when the certificate or its CA expires, whichever is earlier.
func (c *Credentials) Expires() time.Time { return c.current.Load().expires }

// ExpiresSoon reports whether less than 30 days and less than a third of the certificate's validity are left.
func (c *Credentials) ExpiresSoon() bool {
	return time.Until(c.Expires()) < max(0, min(expiryWarning, requestOf(c.Self()).Validity/3))
}

// SetRevoked installs a check that returns an error for a revoked peer. It applies to every handshake, in both
// directions, and to CloseInvalid.
func (c *Credentials) SetRevoked(check func(Peer) error) { c.revoked.Store(&check) }

// SetLogger makes Reload log changes and errors.
func (c *Credentials) SetLogger(log hclog.Logger) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.log = log
}

// Watch calls Reload now and every ReloadInterval until ctx is done. It returns immediately if c is nil.
func (c *Credentials) Watch(ctx context.Context) {
	for c != nil {
		c.Reload()
		select {
		case <-time.After(ReloadInterval):
		case <-ctx.Done():
			return
		}
	}
}

// Reload reads the file again and calls CloseInvalid. If the file is unreadable, has expired or names another
// identity, the previous credentials stay in use and ReloadError returns the cause.
func (c *Credentials) Reload() {
	defer c.CloseInvalid()
	if c.path == "" {
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	err := c.reload()
	if err != nil && c.reloadErr == nil {
		c.log.Error("cannot reload the credentials; the previous ones stay in use", "file", c.path, "error", err)
	}
	c.reloadErr = err
}

func (c *Credentials) reload() error {
	old := c.current.Load()
	data, err := os.ReadFile(c.path)
	if err != nil || bytes.Equal(data, old.pem) {
		return err
	}
	b, err := parseBundle(data)
	if err != nil {
		return err
	}
	if b.Identity != old.Identity || b.Domain() != old.Domain() {
		return fmt.Errorf("the file names %s, but this process is %s", b.uri(b.Domain()), old.uri(old.Domain()))
	}
	if err := b.verify(b.Peer, x509.ExtKeyUsageClientAuth); err != nil {
		return err
	}
	c.current.Store(b)
	c.log.Info("credentials reloaded", "file", c.path, "serial", b.Serial(), "expires", b.expires)
	return nil
}

// ReloadError returns why the latest Reload kept the previous credentials, or nil.
func (c *Credentials) ReloadError() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.reloadErr
}

// Remedy says how to end a Problem.
const Remedy = "run 'concordat cert renew' where the CA is, and copy the new file over the old one"

// Problem returns why the credentials need an operator: the file cannot be reloaded, or the certificate expires
// soon. It returns nil if c is nil.
func (c *Credentials) Problem() error {
	if c == nil {
		return nil
	}
	if err := c.ReloadError(); err != nil {
		return fmt.Errorf("%s cannot be reloaded: %w", c.path, err)
	}
	switch b := c.current.Load(); {
	case !c.ExpiresSoon():
		return nil
	case b.expires.Before(b.Certificate.NotAfter):
		return fmt.Errorf("the CA expires at %s; replace it with 'concordat cert rotate-ca'", b.expires.Format(time.RFC3339))
	default:
		return fmt.Errorf("the certificate of %s expires at %s", b.Identity, b.expires.Format(time.RFC3339))
	}
}
