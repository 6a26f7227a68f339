package auth

import (
	"crypto/x509"
	"errors"
	"fmt"
	"time"
)

// maxIntermediates limits the CA certificates that are considered from a peer.
const maxIntermediates = 8

// ErrOtherDomain means that a certificate belongs to another trust domain, or to another cluster in the same one.
var ErrOtherDomain = errors.New("belongs to another cluster")

// verify checks that chain[0] names an identity of this cluster, is valid now for the usage, and chains to a trusted
// CA. It returns the time at which that result expires. Its errors are also sent to the certificate's owner.
func (b *bundle) verify(chain []*x509.Certificate, usage x509.ExtKeyUsage) (until time.Time, err error) {
	p, err := parsePeer(chain[0])
	switch leaf := chain[0]; {
	case err != nil:
		return until, err
	case p.Domain() != b.Domain():
		return until, fmt.Errorf("%s %w: its trust domain is %.100s, not %s", p.Identity, ErrOtherDomain, p.Domain(), b.Domain())
	case leaf.IsCA:
		return until, fmt.Errorf("the certificate of %s is that of a CA; it needs CA:FALSE", p.Identity)
	case leaf.SerialNumber.Sign() <= 0 || leaf.SerialNumber.BitLen() > 160: // it could not be revoked
		return until, fmt.Errorf("the certificate of %s needs a positive serial number of at most 20 bytes", p.Identity)
	}
	// Build the chain downward from the trusted CAs, so that an attacker cannot have a signature checked with a key
	// that was chosen to be slow.
	intermediates := x509.NewCertPool()
	for _, ca := range reachable(b.trusted, chain[1:min(len(chain), 1+maxIntermediates)], signs) {
		intermediates.AddCert(ca)
	}
	paths, err := p.Certificate.Verify(x509.VerifyOptions{Roots: b.pool, Intermediates: intermediates, KeyUsages: []x509.ExtKeyUsage{usage}})
	if err != nil {
		return until, fmt.Errorf("the certificate of %s %s", p.Identity, b.explain(p.Certificate, usage, err))
	}
	until = p.Certificate.NotAfter
	for _, ca := range paths[0] {
		until = earlier(until, ca.NotAfter)
	}
	return until, nil
}

func signs(ca, cert *x509.Certificate) bool { return isSignedBy(cert, ca) }

// explain says what is wrong with a certificate for which Verify returned err.
func (b *bundle) explain(leaf *x509.Certificate, usage x509.ExtKeyUsage, err error) string {
	invalid, isInvalid := errors.AsType[x509.CertificateInvalidError](err)
	switch {
	case errors.As(err, new(x509.UnknownAuthorityError)):
		return fmt.Sprintf("is signed by %.100q, an unknown authority for %s: either the certificate is outdated or lacks its intermediates, or %[2]s lacks that CA",
			leaf.Issuer, b.Identity)
	case isInvalid && invalid.Reason == x509.Expired:
		whose := ""
		now := time.Now()
		if invalid.Cert != leaf {
			whose = fmt.Sprintf("depends on the CA %.100q, which ", invalid.Cert.Subject)
		}
		if now.Before(invalid.Cert.NotBefore) {
			return fmt.Sprintf("%sis not valid before %s, and the clock of %s shows %s", whose, timeText(invalid.Cert.NotBefore), b.Identity, timeText(now))
		}
		return whose + "expired at " + timeText(invalid.Cert.NotAfter)
	case isInvalid && invalid.Reason == x509.IncompatibleUsage:
		return fmt.Sprintf("or a CA above it lacks the extended key usage %s", usage)
	}
	return fmt.Sprintf("is invalid: %.200s", err)
}

func timeText(t time.Time) string { return t.UTC().Format(time.RFC3339) }

// check returns why peers with the same CAs would reject the bundle's own certificate.
func (b *bundle) check() error {
	if err := b.checkExpiry(); err != nil {
		return err
	}
	_, err := b.verify(b.chain, x509.ExtKeyUsageClientAuth)
	if err == nil && b.isServer() {
		_, err = b.verify(b.chain, x509.ExtKeyUsageServerAuth)
	}
	return err
}

func (b *bundle) checkExpiry() error {
	if time.Now().After(b.expires) {
		return b.expiryError("expired")
	}
	return nil
}

// expiryError says what expires, and what helps. A renewal does not help if the CA has expired too.
func (b *bundle) expiryError(verb string) error {
	what := "certificate"
	when := b.expires
	remedy := "renew it with 'concordat cert renew'"
	if !b.caExpires.IsZero() && (b.caExpires.Equal(b.expires) || time.Now().After(b.caExpires)) {
		what = "CA"
		when = b.caExpires
		remedy = "replace it with the three steps of 'concordat cert rotate-ca'"
	}
	if !b.managed {
		remedy = "get a new certificate and chain from the CA that issued it"
	}
	return fmt.Errorf("the %s of %s %s at %s; %s", what, b.Identity, verb, timeText(when), remedy)
}
