package access

import (
	"crypto/ed25519"
	"crypto/rand"
	"crypto/sha256"
	"crypto/subtle"
	"fmt"
	"regexp"
	"strings"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/auth"
)

// DefaultTokenLifetime applies to a CreateToken without a lifetime.
const DefaultTokenLifetime = 90 * 24 * time.Hour

// A secret has the form cct_ID_RANDOM. The fixed prefix lets secret scanners find it.
const (
	secretPrefix = "cct_"
	tokenIDBytes = 12
)

var errUnknownToken error = rpc.Errorf(rpc.ReasonUnauthenticated, "the token is unknown or revoked; an operator can create one with 'concordat token create'")

// NewToken returns a token and its secret, which has 128 random bits.
func NewToken(identity, creator string, expires time.Time) (_ *fsm.Token, secret string) {
	id := strings.ToLower(rand.Text()[:tokenIDBytes])
	secret = secretPrefix + id + "_" + rand.Text()
	public := privateKey(secret).Public().(ed25519.PublicKey)
	return &fsm.Token{ID: id, Identity: identity, Creator: creator, Hash: hashOf(secret), PublicKey: string(public), ExpiresMS: expires.UnixMilli()}, secret
}

// TokenID returns the id of a token, given the id or the secret.
func TokenID(idOrSecret string) string {
	id, _, _ := strings.Cut(strings.TrimPrefix(idOrSecret, secretPrefix), "_")
	return id
}

var secretPattern = regexp.MustCompile(`(` + secretPrefix + `[a-z2-7]+_)[A-Z2-7]{26}`)

// redact removes the random part of the secrets in text.
func redact(text string) string { return secretPattern.ReplaceAllString(text, "${1}REDACTED") }

func hashOf(secret string) string { return fmt.Sprintf("%x", sha256.Sum256([]byte(secret))) }

// callerOfBearer returns the caller that an Authorization header names.
func callerOfBearer(header string, p *fsm.Policy) (*Caller, error) {
	scheme, secret, _ := strings.Cut(header, " ")
	if !strings.HasPrefix(secret, secretPrefix) || !strings.EqualFold(scheme, "Bearer") {
		return nil, rpc.Errorf(rpc.ReasonUnauthenticated, "the Authorization header must have the form 'Bearer %s...'", secretPrefix)
	}
	t := p.Tokens[TokenID(secret)]
	if t == nil || subtle.ConstantTimeCompare([]byte(hashOf(secret)), []byte(t.Hash)) != 1 {
		return nil, errUnknownToken
	}
	return callerOfToken(t)
}

func callerOfToken(t *fsm.Token) (*Caller, error) {
	identity, err := auth.ParseIdentity(t.Identity)
	return &Caller{Identity: identity, credential: tokenPrefix + t.ID, expires: time.UnixMilli(t.ExpiresMS)}, err
}
