package access

import (
	"context"
	"crypto/ed25519"
	"crypto/sha256"
	"encoding/base64"
	"net/http"
	"strings"
	"time"

	"github.com/concordat-tx/concordat/fsm"
)

// NewSession returns a session of the console for the secret of a token: ID.EXPIRY.SIGNATURE. The signature also covers
// binding, a random secret of the session. Every node can verify it with the token's public key. Neither the session nor the
// replicated state reveals the private key, so they cannot be used to recover the token, or to create or extend a session.
func NewSession(secret, binding string, expires time.Time) string {
	claim := TokenID(secret) + "." + expires.UTC().Format(time.RFC3339)
	return claim + "." + base64.RawURLEncoding.EncodeToString(ed25519.Sign(privateKey(secret), []byte(claim+"."+binding)))
}

// AdmitSession is like AdmitHTTP for ConsoleAPI, but first tries a session from NewSession.
func (g *Guard) AdmitSession(req *http.Request, session, binding string) (context.Context, error) {
	return g.admitHTTP(req, ConsoleAPI, func(p *fsm.Policy) (*Caller, error) {
		if t := tokenOfSession(session, binding, p); t != nil {
			return callerOfToken(t)
		}
		return callerOfRequest(req, p)
	})
}

// tokenOfSession returns nil if the session is invalid or has expired, or if its token is unknown.
func tokenOfSession(session, binding string, p *fsm.Policy) *fsm.Token {
	id, rest, _ := strings.Cut(session, ".")
	date, encoded, _ := strings.Cut(rest, ".")
	t := p.Tokens[id]
	expires, badDate := time.Parse(time.RFC3339, date)
	signature, badSignature := base64.RawURLEncoding.DecodeString(encoded)
	if t == nil || len(t.PublicKey) != ed25519.PublicKeySize || badDate != nil || badSignature != nil || time.Now().After(expires) ||
		!ed25519.Verify(ed25519.PublicKey(t.PublicKey), []byte(id+"."+date+"."+binding), signature) {
		return nil
	}
	return t
}

// privateKey derives a token's signing key from its secret. The label makes it independent of the stored hash.
func privateKey(secret string) ed25519.PrivateKey {
	seed := sha256.Sum256([]byte("concordat session key " + secret))
	return ed25519.NewKeyFromSeed(seed[:])
}
