package harness

import (
	"crypto/hmac"
	"crypto/sha256"
	"encoding/hex"
	"net/http"
	"strings"
)

// KeysVariable is the environment variable with a library's signing keys.
const KeysVariable = "CONCORDAT_SIGNING_KEYS"

// Key is a signing key. The suite signs with code of its own, so that it shares no mistake with a library.
type Key string

// The applications run in the middle of a rotation: they sign with FirstKey, and also accept SecondKey.
const (
	FirstKey  Key = "first-key-0123456789abcdefghijklmn"
	SecondKey Key = "second-key-0123456789abcdefghijklm"

	KeysSetting = KeysVariable + "=" + string(FirstKey) + ", " + string(SecondKey)
)

// SignRequest appends the signature to the transaction header of a POST.
func (k Key) SignRequest(value string) string { return k.SignRequestFor(http.MethodPost, value) }

// SignRequestFor is SignRequest for any method.
func (k Key) SignRequestFor(method, value string) string {
	return k.sign("concordat-request\n"+method+"\n", value)
}

// SignResponse appends the signature to the receipts that answer a request with these headers.
func (k Key) SignResponse(request http.Header, receipts string) string {
	_, requestSignature, _ := strings.Cut(request.Get(TransactionHeader), ";sig=")
	return k.sign("concordat-response\n"+requestSignature+"\n", receipts)
}

func (k Key) sign(prefix, value string) string {
	mac := hmac.New(sha256.New, []byte(k))
	mac.Write([]byte(prefix + value))
	return value + ";sig=" + hex.EncodeToString(mac.Sum(nil))
}

// Unsigned returns the value of a header without its signature.
func Unsigned(value string) string {
	value, _, _ = strings.Cut(value, ";sig=")
	return value
}
