package access

import (
	"crypto/aes"
	"crypto/cipher"
	"crypto/sha256"
	"encoding/base64"
	"strings"
	"testing"
	"time"
)

// Participants and backups have the hash of a token, and other ports of a host receive the cookie.
func TestHashDoesNotDecryptSession(t *testing.T) {
	token, secret := NewToken("operator/ann", "", time.Now().Add(time.Hour))
	_, encoded, _ := strings.Cut(SealToken(secret, "binding", time.Now()), ".")
	sealed, _ := base64.RawURLEncoding.DecodeString(encoded)
	for known, want := range map[string]bool{token.Hash: false, token.Hash + " binding": true} {
		key := sha256.Sum256([]byte("concordat session " + known))
		block, _ := aes.NewCipher(key[:])
		content := make([]byte, len(sealed))
		cipher.NewCTR(block, append(sealed[:12:12], 0, 0, 0, 2)).XORKeyStream(content, sealed[12:]) // GCM without authentication
		if got := strings.Contains(string(content), secret); got != want {
			t.Errorf("%q decrypts the session: %t", known, got)
		}
	}
}
