package access

import (
	"crypto/aes"
	"crypto/cipher"
	"crypto/sha256"
	"encoding/base64"
	"strings"
	"time"
)

// SealToken encrypts the secret of a token for a session cookie. The key derives from the token's hash in the
// replicated state, so every node can open the result, and from binding, a random secret of the session. The hash
// suffices neither to open a session nor to forge one.
func SealToken(secret, binding string, expires time.Time) string {
	sealed := sessionCipher(hashOf(secret), binding).Seal(nil, nil, []byte(expires.Format(time.RFC3339)+" "+secret), nil)
	return TokenID(secret) + "." + base64.RawURLEncoding.EncodeToString(sealed)
}

// OpenToken is the inverse of SealToken. It returns "" if the session is invalid or has expired, or if the token is
// unknown. The caller must still authenticate the secret.
func (g *Guard) OpenToken(session, binding string) (secret string) {
	id, encoded, _ := strings.Cut(session, ".")
	token := g.policy.Load().Tokens[id]
	sealed, err := base64.RawURLEncoding.DecodeString(encoded)
	if token == nil || err != nil {
		return ""
	}
	content, err := sessionCipher(token.Hash, binding).Open(nil, nil, sealed, nil)
	if err != nil {
		return ""
	}
	date, secret, _ := strings.Cut(string(content), " ")
	if expires, err := time.Parse(time.RFC3339, date); err != nil || time.Now().After(expires) {
		return ""
	}
	return secret
}

func sessionCipher(tokenHash, binding string) cipher.AEAD {
	key := sha256.Sum256([]byte("concordat session " + tokenHash + " " + binding))
	block, _ := aes.NewCipher(key[:])              // the key has a valid size
	aead, _ := cipher.NewGCMWithRandomNonce(block) // the block is AES
	return aead
}
