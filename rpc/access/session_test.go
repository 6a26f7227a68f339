package access

import (
	"crypto/ed25519"
	"encoding/base64"
	"encoding/hex"
	"strings"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/fsm"
)

// A thief has the cookie and the key of a session, and the policy from a backup.
func TestStolenSession(t *testing.T) {
	expires := time.Now().Add(time.Hour)
	token, secret := NewToken("viewer/bob", "", expires)
	other, _ := NewToken("operator/ann", "", expires)
	p := policyFrom(PolicyProto(&fsm.Policy{Tokens: map[string]*fsm.Token{token.ID: token, other.ID: other}}))
	session := NewSession(secret, "key", expires)
	if got := tokenOfSession(session, "key", p); got == nil || *got != *token {
		t.Fatalf("the session has the token %+v, want %+v", got, token)
	}

	// Beside public values the session holds only a signature, so there is nothing to decrypt.
	date := expires.UTC().Format(time.RFC3339)
	claim := token.ID + "." + date
	signature, _ := base64.RawURLEncoding.DecodeString(strings.TrimPrefix(session, claim+"."))
	if !ed25519.Verify(ed25519.PublicKey(token.PublicKey), []byte(claim+".key"), signature) {
		t.Errorf("the session %s is more than its claim and a signature", session)
	}

	hash, _ := hex.DecodeString(token.Hash)
	signed := func(key ed25519.PrivateKey) string {
		return claim + "." + base64.RawURLEncoding.EncodeToString(ed25519.Sign(key, []byte(claim+".key")))
	}
	for name, forged := range map[string]string{
		"extended":                  strings.Replace(session, date, expires.Add(time.Hour).UTC().Format(time.RFC3339), 1),
		"of another token":          strings.Replace(session, token.ID, other.ID, 1),
		"of a revoked token":        strings.Replace(session, token.ID, "revoked", 1),
		"with another key":          NewSession(secret, "other", expires),
		"expired":                   NewSession(secret, "key", time.Now().Add(-time.Second)),
		"signed with the hash":      signed(ed25519.NewKeyFromSeed(hash)),
		"with the hash as a secret": signed(privateKey(token.Hash)),
	} {
		if tokenOfSession(forged, "key", p) != nil {
			t.Errorf("a session that is %s is accepted", name)
		}
	}
	if _, err := callerOfBearer("Bearer "+secretPrefix+token.ID+"_"+session, p); err == nil {
		t.Error("the session is accepted as a token")
	}
}
