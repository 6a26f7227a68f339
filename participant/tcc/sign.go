package tcc

import (
	"crypto/hmac"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"strconv"
	"strings"
	"time"
)

// The headers of every call.
const (
	// HeaderBranch is the key of the branch: the same in its try, confirm and cancel.
	HeaderBranch = "Concordat-Branch"
	// headerTimestamp is when the call was made, in seconds since 1970.
	headerTimestamp = "Concordat-Timestamp"
	// headerSignature is "v1=" and the HMAC-SHA256 in hex.
	headerSignature = "Concordat-Signature"
)

const (
	signatureVersion = "v1"
	minSecretBytes   = 16
	maxSecretBytes   = 4096
	// maxSkew is the largest clock difference allowed between agent and service. It only limits replays;
	// correctness depends on the branch key.
	maxSkew = 5 * time.Minute
)

// Secret is the HMAC key shared with the service. It is redacted when printed.
type Secret struct{ key []byte }

// Format implements [fmt.Formatter]. It hides the secret from logs, whatever the verb.
func (Secret) Format(f fmt.State, _ rune) { fmt.Fprint(f, "(secret)") }

// NewSecret returns text, without a trailing line break, as a Secret. It must have 16 to 4096 bytes.
func NewSecret(text []byte) (Secret, error) {
	key := []byte(strings.TrimSuffix(strings.TrimSuffix(string(text), "\n"), "\r"))
	if len(key) > maxSecretBytes {
		return Secret{}, fmt.Errorf("the secret must have %d to %d bytes, it has more", minSecretBytes, maxSecretBytes)
	}
	if len(key) < minSecretBytes {
		return Secret{}, fmt.Errorf("the secret must have %d to %d bytes, it has %d", minSecretBytes, maxSecretBytes, len(key))
	}
	return Secret{key}, nil
}

// ReadSecret reads a secret from a file. It does not decode the file as text, because the service must get the same
// bytes from it.
func ReadSecret(path string) (Secret, error) {
	var b []byte
	file, err := os.Open(path)
	if err == nil {
		defer file.Close()
		b, err = io.ReadAll(io.LimitReader(file, int64(maxSecretBytes+len("\r\n")+1)))
	}
	if err != nil {
		// The path is left out, because it may be the secret itself.
		return Secret{}, fmt.Errorf("cannot read the secret's file: %w", errors.Unwrap(err))
	}
	s, err := NewSecret(b)
	if err != nil {
		return Secret{}, fmt.Errorf("%s: %w", path, err)
	}
	return s, nil
}

// signature returns the HMAC of version, timestamp, method, path and branch, one per line, followed by the
// body. This is unambiguous because only the body can contain a line break.
func (s Secret) signature(timestamp, method, path, branch string, body []byte) string {
	mac := hmac.New(sha256.New, s.key)
	for _, line := range []string{signatureVersion, timestamp, method, path, branch} {
		mac.Write([]byte(line + "\n"))
	}
	mac.Write(body)
	return signatureVersion + "=" + hex.EncodeToString(mac.Sum(nil))
}

// sign adds the headers to a call.
func (s Secret) sign(r *http.Request, branch string, body []byte, now time.Time) {
	timestamp := strconv.FormatInt(now.Unix(), 10)
	r.Header.Set(HeaderBranch, branch)
	r.Header.Set(headerTimestamp, timestamp)
	r.Header.Set(headerSignature, s.signature(timestamp, r.Method, r.URL.EscapedPath(), branch, body))
}

// errSignature is deliberately vague, so that it does not help an attacker.
var errSignature = errors.New("the signature is missing, wrong or too old")

// Verify checks, for a service written in Go, that r and body were signed with s within five minutes of now.
func (s Secret) Verify(r *http.Request, body []byte, now time.Time) error {
	timestamp := r.Header.Get(headerTimestamp)
	seconds, err := strconv.ParseInt(timestamp, 10, 64)
	want := s.signature(timestamp, r.Method, r.URL.EscapedPath(), r.Header.Get(HeaderBranch), body)
	signed := hmac.Equal([]byte(want), []byte(r.Header.Get(headerSignature)))
	if err != nil || !signed || now.Sub(time.Unix(seconds, 0)).Abs() > maxSkew {
		return errSignature
	}
	return nil
}
