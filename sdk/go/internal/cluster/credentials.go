package cluster

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"regexp"
	"time"
)

// dialError means that no connection could be made, so nothing was sent.
type dialError struct{ error }

func (e dialError) Unwrap() error { return e.error }

// errNotNode means that the server's certificate names a role other than node.
var errNotNode = errors.New("the server is not a node")

// dial connects to a node. It reloads the credentials each time, to pick up renewed certificates.
func (c Config) dial(ctx context.Context, network, address string, secure bool) (conn net.Conn, err error) {
	dialer := &net.Dialer{Timeout: 3 * time.Second}
	var config *tls.Config
	if !secure {
		conn, err = dialer.DialContext(ctx, network, address)
	} else if config, err = c.tls(); err == nil {
		conn, err = (&tls.Dialer{NetDialer: dialer, Config: config}).DialContext(ctx, network, address)
	}
	if err != nil {
		return nil, dialError{err}
	}
	return conn, nil
}

// tls builds the TLS configuration from the files on disk. The trusted CAs come from the first available source:
// Config.CA, the credentials, or the system.
func (c Config) tls() (*tls.Config, error) {
	config := &tls.Config{MinVersion: tls.VersionTLS12, VerifyConnection: verifyRole}
	var authorities []byte
	if err := cmp.Or(checkPath("credentials", c.Credentials), checkPath("CAs", c.CA)); err != nil {
		return nil, err
	}

	if c.Credentials != "" {
		identity, cas, err := readCredentials(c.Credentials)
		if err != nil {
			return nil, fmt.Errorf("read the credentials: %w", err)
		}
		certificate, err := tls.X509KeyPair(identity, identity) // identity contains both the certificate and the key
		if err != nil {
			return nil, fmt.Errorf("read the credentials %s: %w", c.Credentials, err)
		}

		// If a token is set, it replaces the client certificate, and the credentials supply only the CAs.
		if c.Token == "" {
			config.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return &certificate, nil }
		}

		// In a single PEM file, the CAs follow the client's certificate.
		if authorities = cas; cas == nil {
			for _, der := range certificate.Certificate[1:] {
				authorities = append(authorities, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der})...)
			}
		}
	}

	if c.CA != "" {
		var err error
		if authorities, err = os.ReadFile(c.CA); err != nil {
			return nil, fmt.Errorf("read the CAs: %w", err)
		}
	}

	if authorities != nil {
		if config.RootCAs = x509.NewCertPool(); !config.RootCAs.AppendCertsFromPEM(authorities) {
			return nil, fmt.Errorf("%s contains no CA certificate in PEM format", cmp.Or(c.CA, c.Credentials))
		}
	}
	return config, nil
}

// checkPath fails if a path is set and leads nowhere. It may then be the file's content, so the error leaves it out.
func checkPath(what, path string) error {
	if _, err := os.Stat(path); path != "" && err != nil {
		return fmt.Errorf("cannot find the %s (%w); the path is not shown, because it may be a secret", what, errors.Unwrap(err))
	}
	return nil
}

// readCredentials reads either a single PEM file, or a directory with tls.crt, tls.key and ca.crt. identity contains
// the certificates and the key. authorities is nil for a single file.
func readCredentials(path string) (identity, authorities []byte, err error) {
	if info, err := os.Stat(path); err != nil || !info.IsDir() {
		identity, err = os.ReadFile(path)
		return identity, nil, err
	}

	certificate, err1 := os.ReadFile(filepath.Join(path, "tls.crt"))
	key, err2 := os.ReadFile(filepath.Join(path, "tls.key"))
	authorities, err3 := os.ReadFile(filepath.Join(path, "ca.crt"))
	return append(append(certificate, '\n'), key...), authorities, cmp.Or(err1, err2, err3)
}

// nodeIdentity matches spiffe://DOMAIN/node/NAME. DOMAIN may contain slashes.
var nodeIdentity = regexp.MustCompile(`^spiffe://.+/node/[^/]+$`)

// verifyRole rejects certificates whose SPIFFE role is not node. Checking the host name is not enough, because a
// participant or client on a node's host has a certificate from the same CA.
func verifyRole(state tls.ConnectionState) error {
	for _, uri := range state.PeerCertificates[0].URIs {
		if uri.Scheme == "spiffe" && !nodeIdentity.MatchString(uri.String()) {
			return fmt.Errorf("%w: its certificate names %s", errNotNode, uri)
		}
	}
	return nil
}
