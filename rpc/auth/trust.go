package auth

import (
	"crypto/x509"
	"encoding/hex"
	"maps"
	"slices"
)

// Trust describes a process's progress in a CA rotation.
type Trust struct {
	Identity
	// CAs are hashes of the CA certificates that the process has. Only Concordat's own processes name them.
	CAs []string
	// Issuer is the authority key identifier of its certificate, in hexadecimal.
	Issuer string
}

func trustOf(p Peer, cas []string) Trust {
	id := p.Certificate.AuthorityKeyId
	return Trust{p.Identity, slices.Clone(cas), hex.EncodeToString(id[:min(len(id), 32)])}
}

// Trusts returns the Trust of this process and of those that are connected to it, or nothing if c is nil. If several
// processes have the same identity and issuer, their entry has the CAs that all of them have.
func (c *Credentials) Trusts() []Trust {
	if c == nil {
		return nil
	}
	b := c.current.Load()
	found := map[[2]string]Trust{}
	for key := range c.conns.Range {
		if conn := key.(*conn); !conn.dialed {
			t := trustOf(conn.peer, conn.announced)
			group := [2]string{t.String(), t.Issuer}
			if other, ok := found[group]; ok {
				t.CAs = slices.DeleteFunc(t.CAs, func(ca string) bool { return !slices.Contains(other.CAs, ca) })
			}
			found[group] = t
		}
	}
	return append(slices.Collect(maps.Values(found)), trustOf(b.Peer, b.announced))
}

// Rotating reports whether the credentials come from a Directory between the first and the last step of a rotation.
func (c *Credentials) Rotating() bool {
	b := c.current.Load()
	return b.managed && len(b.trusted) > 1
}

// Lag describes how another process lags behind these credentials, as a phrase that completes a sentence. It returns ""
// if the process is up to date.
func (c *Credentials) Lag(t Trust) string {
	b := c.current.Load()
	if c.Rotating() && t.Issuer != trustOf(b.Peer, nil).Issuer {
		return "has a certificate of another CA than these credentials"
	}
	for _, ca := range b.trusted {
		hash := hashOf(ca)
		isBelow := len(reachable([]*x509.Certificate{ca}, b.trusted, isSignedBy)) > 0
		if len(t.CAs) > 0 && !isBelow && slices.Contains(b.announced, hash) && !slices.Contains(t.CAs, hash) {
			return "does not trust the CA " + ca.Subject.String()
		}
	}
	if b.managed && slices.ContainsFunc(t.CAs, func(hash string) bool { return !slices.Contains(b.announced, hash) }) {
		return "trusts a CA that these credentials do not"
	}
	return ""
}
