package auth

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/go-hclog"
	"golang.org/x/time/rate"

	"github.com/concordat-tx/concordat/internal/retry"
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

	log        atomic.Pointer[hclog.Logger]
	rejections rate.Sometimes // paces the log of failed dials
	refusals   rate.Sometimes // paces the log of rejected peers, because anybody can forge a certificate

	mu        sync.Mutex // serializes Reload and guards reloadErr
	reloadErr error
}

func newCredentials(s source, path string) (*Credentials, error) {
	b, err := parseBundle(s)
	if err != nil {
		return nil, fmt.Errorf("credentials %s: %w", path, err)
	}
	c := &Credentials{path: path, rejections: rate.Sometimes{Interval: ReloadInterval}, refusals: rate.Sometimes{Interval: ReloadInterval}}
	c.current.Store(b)
	c.SetLogger(hclog.NewNullLogger())
	return c, nil
}

// Load reads credentials in PEM format. path is a file with a certificate, CA certificates and the key, or a
// directory with tls.crt, tls.key and ca.crt. Unlike Find, it accepts a certificate that peers will reject, such as
// an expired one.
func Load(path string) (*Credentials, error) {
	s, err := readSource(path)
	if err != nil {
		return nil, fmt.Errorf("credentials: %w", err)
	}
	return newCredentials(s, path)
}

// check returns why peers will reject the credentials, as far as this process can tell.
func (c *Credentials) check() error {
	if err := c.current.Load().check(); err != nil {
		return fmt.Errorf("credentials %s: %w", c.path, err)
	}
	return nil
}

// Self returns the identity and its current certificate.
func (c *Credentials) Self() Peer { return c.current.Load().Peer }

// Path returns the file or directory of the credentials, or "" if there is none.
func (c *Credentials) Path() string { return c.path }

// PEM returns the certificate, the CA certificates and the private key.
func (c *Credentials) PEM() []byte {
	s := c.current.Load().source
	return []byte(s.pair + s.roots)
}

// Expires returns when the certificate or its CA expires, whichever is earlier.
func (c *Credentials) Expires() time.Time { return c.current.Load().expires }

// expiresSoon reports whether less than 30 days and less than a quarter of the certificate's validity are left.
// cert-manager renews when a third is left.
func (c *Credentials) expiresSoon() bool {
	b := c.current.Load()
	validity := b.Certificate.NotAfter.Sub(b.Certificate.NotBefore)
	if b.managed {
		validity -= backdate
	}
	return time.Until(b.expires) < max(0, min(expiryWarning, validity/4))
}

// SetRevoked installs a check that returns an error for a revoked peer. It applies to every handshake, in both
// directions, and to CloseInvalid.
func (c *Credentials) SetRevoked(check func(Peer) error) { c.revoked.Store(&check) }

// SetLogger sets where reloads and rejected certificates are logged.
func (c *Credentials) SetLogger(log hclog.Logger) { c.log.Store(&log) }

func (c *Credentials) logger() hclog.Logger { return *c.log.Load() }

// Watch calls Reload now and every ReloadInterval until ctx is done. It returns immediately if c is nil.
func (c *Credentials) Watch(ctx context.Context) {
	for c != nil {
		c.Reload()
		if retry.Sleep(ctx, ReloadInterval) != nil {
			return
		}
	}
}

// Reload reads the file again and calls CloseInvalid. If the file is unreadable, is not valid now or names another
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
		c.logger().Error("cannot reload the credentials; the previous ones stay in use", "file", c.path, "error", err)
	}
	c.reloadErr = err
}

func (c *Credentials) reload() error {
	old := c.current.Load()
	s, err := readSource(c.path)
	if err != nil || s == old.source {
		return err
	}
	b, err := parseBundle(s)
	if err != nil {
		return err
	}
	if b.Identity != old.Identity || b.Domain() != old.Domain() {
		return fmt.Errorf("the file names %s, but this process is %s", b.Certificate.URIs[0], old.Certificate.URIs[0])
	}
	if err := b.check(); err != nil {
		return err
	}
	c.current.Store(b)
	c.logger().Info("credentials reloaded", "file", c.path, "serial", b.Serial(), "expires", b.expires)
	return nil
}

// ReloadError returns why the latest Reload kept the previous credentials, or nil.
func (c *Credentials) ReloadError() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.reloadErr
}

// Remedy says how to end a Problem, whose text says where to get new credentials.
const Remedy = "get valid credentials as the message says, and copy them over the old ones"

// Problem returns why the credentials need an operator: the file cannot be reloaded, or the certificate expires
// soon. It returns nil if c is nil.
func (c *Credentials) Problem() error {
	if c == nil {
		return nil
	}
	if err := c.ReloadError(); err != nil {
		return fmt.Errorf("%s cannot be reloaded: %w", c.path, err)
	}
	if c.expiresSoon() {
		return c.current.Load().expiryError("expires")
	}
	return nil
}
