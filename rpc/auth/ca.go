package auth

import (
	"cmp"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"fmt"
	"net"
	"net/url"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/internal/textfile"
)

const (
	// DefaultValidity is how long a certificate is valid unless its Request says otherwise.
	DefaultValidity = 365 * 24 * time.Hour
	// CAValidity is how long a CA is valid.
	CAValidity = 10 * DefaultValidity
	// backdate makes a new certificate valid on machines whose clocks are behind.
	backdate = time.Hour
)

// CA is the certificate authority of one trust domain.
type CA struct {
	signer  tls.Certificate
	trusted []*x509.Certificate // includes the signer's; two during a rotation, the older one first
	parents []*x509.Certificate // the CAs above a subordinate
}

// NewCA returns a CA for a new trust domain. It exists only in memory; a Directory stores one.
func NewCA() (*CA, error) { return newCA(randomName()) }

func newCA(domain string) (*CA, error) {
	signer, err := sign(&x509.Certificate{
		// OpenSSL finds an issuer by its subject, so the CAs of a rotation need different ones.
		Subject: pkix.Name{CommonName: "Concordat CA " + randomName()},
		URIs:    []*url.URL{uriOf(domain)},
		IsCA:    true, MaxPathLenZero: true, KeyUsage: x509.KeyUsageCertSign,
	}, CAValidity, nil)
	return &CA{signer: signer, trusted: []*x509.Certificate{signer.Leaf}}, err
}

func randomName() string { return strings.ToLower(rand.Text()[:12]) }

func (ca *CA) domain() string { return spiffeID(ca.signer.Leaf) }

// certificates returns the trusted CAs and those above them.
func (ca *CA) certificates() []*x509.Certificate {
	return slices.Concat(ca.trusted, reachable(ca.trusted, ca.parents, isSignedBy))
}

// LoadCA reads a subordinate CA from a PEM file: its certificate, those above it and its key. The certificate needs
// the URI spiffe://DOMAIN. LoadCA fails unless the CA can issue a valid certificate for a node.
func LoadCA(path string) (*CA, error) {
	ca, err := readCA(path)
	if err != nil {
		return nil, err
	}
	if len(ca.trusted) > 1 {
		return nil, fmt.Errorf("%s: only the first certificate may have the URI %s", path, uriOf(ca.domain()))
	}
	trial, err := ca.Issue(Request{Identity: Node.Named("n1")})
	if err == nil {
		err = trial.current.Load().check()
	}
	if err != nil {
		return nil, fmt.Errorf("%s cannot issue valid certificates: %w", path, err)
	}
	return ca, nil
}

func readCA(path string) (*CA, error) {
	data, err := textfile.ReadFile(path, textfile.MaxBytes)
	if err != nil {
		return nil, err
	}
	signer, cas, err := decode(data)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", path, err)
	}
	if !signer.Leaf.IsCA || spiffeID(signer.Leaf) == "" {
		return nil, fmt.Errorf("%s: the first certificate needs CA:TRUE and exactly one URI, spiffe://DOMAIN", path)
	}
	if !slices.ContainsFunc(cas, signer.Leaf.Equal) {
		cas = append(cas, signer.Leaf)
	}
	return &CA{signer: signer, trusted: casOf(spiffeID(signer.Leaf), cas), parents: cas}, nil
}

// Request describes a certificate to issue.
type Request struct {
	Identity
	// Hosts are the DNS names and IP addresses of a node or participant, for clients that verify host names, such
	// as the libraries. The certificate also gets the name ROLE.concordat.internal.
	Hosts []string
	// Validity is the time until the certificate expires. 0 means DefaultValidity.
	Validity time.Duration
}

// requestOf returns the request that renews a certificate.
func requestOf(p Peer) Request {
	return Request{Identity: p.Identity, Hosts: p.Hosts(), Validity: p.Certificate.NotAfter.Sub(p.Certificate.NotBefore) - backdate}
}

var hostName = regexp.MustCompile(`^(\*\.)?[\w-]+(\.[\w-]+)*$`)

// Validate returns a *fsm.FieldError if the identity or a host is invalid.
func (r Request) Validate() error {
	for _, host := range r.Hosts {
		switch {
		case !r.isServer():
			return &fsm.FieldError{Field: "hosts", Limit: "none, except for a node or a participant", Got: r.String()}
		case net.ParseIP(host) == nil && !hostName.MatchString(host):
			return &fsm.FieldError{Field: "hosts", Limit: "DNS names or IP addresses without a port", Got: fmt.Sprintf("%q", host)}
		}
	}
	return r.Identity.Validate()
}

// Issue returns credentials with a new key. An invalid request causes a *fsm.FieldError.
func (ca *CA) Issue(r Request) (*Credentials, error) {
	if err := r.Validate(); err != nil {
		return nil, err
	}
	if end := earlier(ca.signer.Leaf.NotAfter, issuersExpire(ca.signer.Leaf, ca.parents)); time.Now().After(end) {
		return nil, fmt.Errorf("the CA expired at %s; replace it with the three steps of 'concordat cert rotate-ca'", timeText(end))
	}
	template := &x509.Certificate{
		Subject:  pkix.Name{OrganizationalUnit: []string{string(r.Role)}, Organization: []string{r.Name}},
		URIs:     []*url.URL{uriOf(ca.domain() + "/" + r.String())},
		KeyUsage: x509.KeyUsageDigitalSignature, ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth},
	}
	hosts := slices.Clone(r.Hosts)
	if r.isServer() {
		template.ExtKeyUsage = append(template.ExtKeyUsage, x509.ExtKeyUsageServerAuth)
		hosts = append(hosts, string(r.Role)+".concordat.internal")
	}
	slices.Sort(hosts)
	for _, host := range slices.Compact(hosts) {
		if ip := net.ParseIP(host); ip != nil {
			template.IPAddresses = append(template.IPAddresses, ip)
		} else {
			template.DNSNames = append(template.DNSNames, host)
		}
	}
	pair, err := sign(template, cmp.Or(r.Validity, DefaultValidity), &ca.signer)
	if err != nil {
		return nil, err
	}
	return newCredentials(source{pair: string(encode(pair, ca.certificates()))}, "")
}

// sign creates a key and its certificate. If issuer is nil, the certificate is self-signed. The key is ECDSA P-256
// because browsers and some gRPC libraries do not accept Ed25519.
func sign(template *x509.Certificate, validity time.Duration, issuer *tls.Certificate) (tls.Certificate, error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return tls.Certificate{}, fmt.Errorf("generate a key: %w", err)
	}
	now := time.Now()
	template.NotBefore = now.Add(-backdate)
	template.NotAfter = now.Add(validity)
	template.BasicConstraintsValid = true
	if issuer == nil {
		issuer = &tls.Certificate{Leaf: template, PrivateKey: key}
	}
	der, err := x509.CreateCertificate(rand.Reader, template, issuer.Leaf, key.Public(), issuer.PrivateKey)
	if err != nil {
		return tls.Certificate{}, fmt.Errorf("sign a certificate: %w", err)
	}
	leaf, err := x509.ParseCertificate(der)
	return tls.Certificate{Certificate: [][]byte{der}, PrivateKey: key, Leaf: leaf}, err
}

// encode returns the PEM blocks of a certificate, CA certificates and the certificate's key. The key is last, so
// that a partly written file is invalid.
func encode(pair tls.Certificate, cas []*x509.Certificate) []byte {
	key, _ := x509.MarshalPKCS8PrivateKey(pair.PrivateKey) // supports every key that sign and decode return
	return slices.Concat(encodeCertificates(pair.Leaf), encodeCertificates(cas...), pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: key}))
}

func encodeCertificates(certs ...*x509.Certificate) (data []byte) {
	for _, cert := range certs {
		data = append(data, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: cert.Raw})...)
	}
	return data
}

// decode is the inverse of encode.
func decode(data []byte) (pair tls.Certificate, cas []*x509.Certificate, err error) {
	if pair, err = tls.X509KeyPair(data, data); err != nil {
		return pair, nil, fmt.Errorf("expected a certificate, its CA and its key in PEM format: %w", err)
	}
	cas, err = x509.ParseCertificates(slices.Concat(pair.Certificate[1:]...))
	pair.Certificate = pair.Certificate[:1]
	return pair, cas, err
}
