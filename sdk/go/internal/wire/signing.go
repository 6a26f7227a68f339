// Package wire defines the names, signed headers and tickets that callers and services exchange, and the failures and
// errors that they report. It performs no network I/O. See sdk/testdata/headers.json for test vectors.
package wire

import (
	"crypto/hmac"
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"net/http"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"
)

// A service that joins a transaction holds locks on its caller's behalf, and the caller commits the branches named in
// the service's response. Requests and responses must therefore both be authenticated. This file signs and verifies
// their headers with HMAC-SHA256, using keys that callers and services share.

// The names of the headers.
const (
	TransactionName = "Concordat-Transaction"
	RunName         = "Concordat-Run"      // lets a load balancer route all of a run's calls to one replica
	ReceiptsName    = "Concordat-Receipts" // sent in responses
)

// The values of the "end" parameter in Concordat-Transaction, which asks a service to prepare its hold or to roll it
// back.
const (
	Prepare = "prepare"
	Drop    = "drop"
)

const (
	// KeysVariable is the environment variable that supplies the signing keys if the application passes none.
	KeysVariable = "CONCORDAT_SIGNING_KEYS"
	// MaxTimeout is the maximum timeout for a run.
	MaxTimeout = time.Minute

	refused      = "refused"
	clockSkew    = 30 * time.Second // the tolerated difference between a caller's and a service's clocks
	minKeyLength = 32
	maxItems     = 64 // the maximum length of a list in a header

	// Each direction has its own prefix, so that a request signature cannot be used for a response, or vice versa.
	requestPrefix  = "concordat-request\n"
	responsePrefix = "concordat-response\n"
)

// DebugAllowance is added to every run's timeout and to each limit on it, so that a developer can stop at a breakpoint.
// It is zero except in the environment of 'concordat dev --debug'.
var DebugAllowance = func() time.Duration {
	if strings.TrimSpace(os.Getenv("CONCORDAT_DEBUG_TIMEOUTS")) == "1" {
		return 14 * time.Minute
	}
	return 0
}()

// Keys are signing keys. Requests are signed with the first key, and verified against all of them.
type Keys []Secret

// LoadKeys validates the given keys or, if there are none, the keys in the environment. The result may be empty.
func LoadKeys(given []string) (Keys, error) {
	if value := strings.TrimSpace(os.Getenv(KeysVariable)); len(given) == 0 && value != "" {
		given = strings.Split(value, ",")
	}

	var keys Keys
	for i, key := range given {
		key = TrimSecret(key)
		if len(key) < minKeyLength || strings.ContainsFunc(key, func(c rune) bool { return c < ' ' || c > '~' || c == ',' }) {
			return nil, fmt.Errorf("concordat: key %d of SigningKeys or %s must be at least %d printable ASCII characters without a comma; "+
				"create one with 'openssl rand -hex 32'", i+1, KeysVariable, minKeyLength)
		}
		keys = append(keys, NewSecret(key))
	}
	return keys, nil
}

func sign(key Secret, message string) string {
	mac := hmac.New(sha256.New, []byte(key()))
	mac.Write([]byte(message))
	return hex.EncodeToString(mac.Sum(nil))
}

func verify(key Secret, message, signature string) bool {
	return hmac.Equal([]byte(sign(key, message)), []byte(signature))
}

// A WaitPolicy says how long a run's branches wait for locks; see docs/design/deadlocks.md.
type WaitPolicy string

// The wait policies.
const (
	LongWaits    WaitPolicy = "long"    // the run will not be retried
	LimitedWaits WaitPolicy = "limited" // it may be retried
	ShortWaits   WaitPolicy = "short"   // it may be retried, and is likely to deadlock
)

// Run is a parsed Concordat-Transaction header.
type Run struct {
	ID, Run  string
	Timeout  time.Duration // the run's remaining time
	LockWait time.Duration // the parameter lock-timeout
	Expires  time.Time     // when the run ends, according to the caller's clock
	Waits    WaitPolicy
	Began    time.Time // when the transaction's first run began, by the same clock

	// NoRedirect means that the service must not respond with a redirect. The sender's HTTP client might follow it
	// automatically, and the sender would then miss the receipts in the redirect response. The Go library obeys this
	// flag, but never sets it.
	NoRedirect bool

	Serializable bool // the caller requested serializability across databases; see docs/design/serializable.md

	Hold    bool    // the service is asked to hold its branches
	Tickets Tickets // the tokens that identify the run's existing holds; see ticket.go
	End     string  // Prepare or Drop in a request that ends a hold; otherwise empty
}

// Name returns ID:RUN.
func (r Run) Name() string { return r.ID + ":" + r.Run }

// BeganMillis returns Began in milliseconds since 1970.
func (r Run) BeganMillis() int64 { return r.Began.UnixMilli() }

// Signed is a request header with a valid signature. The response's signature covers the request's signature, so a
// response cannot be replayed for a different request.
type Signed struct {
	Method, Value string
	key           Secret
	signature     string
}

// Sign returns the header for one call with the given HTTP method. keys must not be empty.
func (keys Keys) Sign(method string, run Run) Signed {
	// The "call" parameter is a nonce, which gives every request, and therefore every response, a different signature.
	text := fmt.Sprintf("%s:%s;timeout=%s;lock-timeout=%s;expires=%d;waits=%s;began=%d;call=%s",
		run.ID, run.Run, Millis(run.Timeout), Millis(run.LockWait), run.Expires.UnixMilli(), run.Waits, run.BeganMillis(), Random(16))
	if run.Serializable {
		text += ";serializable"
	}
	if run.Hold {
		text += ";hold=" + run.Tickets.String()
	}
	if run.End != "" {
		text += ";end=" + run.End
	}

	signature := sign(keys[0], requestMessage(method, text))
	return Signed{method, text + ";sig=" + signature, keys[0], signature}
}

// requestMessage returns the text to sign. The text includes the method, because a gateway may copy the headers of a
// POST into a GET that it sends to an authentication service, and the GET must not join the transaction. The URL and
// the body are not signed, because gateways rewrite them.
func requestMessage(method, text string) string { return requestPrefix + method + "\n" + text }

// Verify verifies and parses a request header. Its error messages are sent to a client that may be untrusted, so they
// must not reveal secrets.
func (keys Keys) Verify(method string, values []string, now time.Time) (Run, Signed, error) {
	if len(keys) == 0 {
		return Run{}, Signed{}, Errorf("no-signing-key", "this service has no signing key; give it the "+KeysVariable+" of its callers")
	}
	if len(values) != 1 {
		return Run{}, Signed{}, Errorf("invalid-header", "the Concordat-Transaction header must appear only once")
	}

	text, signature, _ := strings.Cut(values[0], ";sig=")
	signer := slices.IndexFunc(keys, func(key Secret) bool { return verify(key, requestMessage(method, text), signature) })
	if signer < 0 {
		return Run{}, Signed{}, Errorf("invalid-header", "the Concordat-Transaction header has no valid signature; the caller's first key must be among the "+KeysVariable+" of this service, and no "+
			"gateway or redirect may change the method. If a gateway copied the header to a subrequest, give this route Incoming: concordat.Ignore; its writes then commit independently")
	}

	run, ok := parse(text)
	if !ok {
		return Run{}, Signed{}, Errorf("invalid-header", "the Concordat-Transaction header is malformed; it must be ID:RUN;timeout=MS;lock-timeout=MS;expires=TIME;call=NONCE[;hold=TICKETS[;end=prepare|drop]];sig=SIGNATURE. If the caller has CONCORDAT_DEBUG_TIMEOUTS, the service needs it too")
	}

	// Anyone who has seen a header can replay it, so accept it only during the run's maximum lifetime, with an
	// allowance for clock skew.
	validFrom := run.Expires.Add(-MaxTimeout - DebugAllowance - clockSkew)
	validUntil := run.Expires.Add(clockSkew)
	if now.Before(validFrom) || !now.Before(validUntil) {
		return Run{}, Signed{}, Errorf("invalid-header", "the Concordat-Transaction header has expired or is not valid yet; check that the clocks of the caller and the service differ by less than %v", clockSkew)
	}
	run.Timeout = min(run.Timeout, validUntil.Sub(now))

	return run, Signed{method, values[0], keys[signer], signature}, nil
}

// parameters maps the name of each ";name=value" parameter in a header to its values.
type parameters map[string][]string

// split separates a header's leading value from its parameters.
func split(text string) (value string, _ parameters) {
	parts := strings.Split(text, ";")
	p := parameters{}
	for _, part := range parts[1:] {
		name, value, _ := strings.Cut(part, "=")
		p[name] = append(p[name], value)
	}
	return parts[0], p
}

// list returns the "+"-separated items of an optional parameter. ok is false if the parameter is repeated or has too
// many items.
func (p parameters) list(name string) (items []string, ok bool) {
	if values := p[name]; len(values) != 1 || values[0] == "" {
		return nil, len(values) <= 1
	}
	if items = strings.Split(p[name][0], "+"); len(items) > maxItems {
		return nil, false
	}
	return items, true
}

// parse parses the text that Sign produces, without the signature. It reports whether all fields are well formed.
func parse(text string) (run Run, ok bool) {
	name, parameters := split(text)
	run.ID, run.Run, _ = strings.Cut(name, ":")
	ok = ValidID(run.ID) && valid(run.Run, 8, 15, "") && len(parameters["call"]) == 1 && valid(parameters["call"][0], 16, 16, "")

	number := func(name string, most int64) int64 {
		n, err := strconv.ParseUint(strings.Join(parameters[name], ","), 10, 63) // fails unless there is exactly one value
		ok = ok && err == nil && 1 <= n && int64(n) <= most
		return int64(n)
	}
	run.Timeout = time.Duration(number("timeout", (MaxTimeout+DebugAllowance).Milliseconds())) * time.Millisecond
	run.LockWait = time.Duration(number("lock-timeout", MaxTimeout.Milliseconds())) * time.Millisecond
	run.Expires = time.UnixMilli(number("expires", 1<<53))

	// These two parameters only affect how waits end, so a missing or malformed one gets a default.
	run.Waits = WaitPolicy(strings.Join(parameters["waits"], ","))
	if run.Waits != LongWaits && run.Waits != ShortWaits {
		run.Waits = LimitedWaits
	}
	run.Began = run.Expires.Add(-run.Timeout)
	if began, err := strconv.ParseUint(strings.Join(parameters["began"], ","), 10, 53); err == nil && began > 0 {
		run.Began = time.UnixMilli(int64(began))
	}

	run.NoRedirect = parameters["no-redirect"] != nil
	run.Serializable = parameters["serializable"] != nil

	tickets, ticketsOK := parameters.tickets()
	run.Hold = parameters["hold"] != nil
	run.Tickets = tickets
	run.End = strings.Join(parameters["end"], ",")
	endsHold := run.Hold && (run.End == Prepare || run.End == Drop)
	endOK := parameters["end"] == nil || endsHold
	return run, ok && ticketsOK && endOK
}

// SignResponse appends the signature to the text of a response header.
func (s Signed) SignResponse(text string) string {
	return text + ";sig=" + sign(s.key, responsePrefix+s.signature+"\n"+text)
}

// VerifyResponse returns the text of the response header, or "" unless there is exactly one with a valid signature.
func (s Signed) VerifyResponse(values []string) string {
	if len(values) != 1 {
		return ""
	}

	text, signature, _ := strings.Cut(values[0], ";sig=")
	if !verify(s.key, responsePrefix+s.signature+"\n"+text, signature) {
		return ""
	}
	return text
}

// Millis formats a timeout in milliseconds for a header or stored routine, clamped to between 1 ms and MaxTimeout. It
// rounds up, so that a service or database never gives up before the caller does.
func Millis(d time.Duration) string {
	return strconv.FormatInt(min(max(d+time.Millisecond-1, time.Millisecond), MaxTimeout+DebugAllowance).Milliseconds(), 10)
}

// WithoutRun returns a copy of an outgoing request's headers, minus the Concordat headers. Those can be present if a
// handler acts as a proxy and forwards the headers that it received.
func WithoutRun(headers http.Header) http.Header {
	if headers == nil {
		return http.Header{}
	}

	headers = headers.Clone()
	headers.Del(TransactionName)
	headers.Del(RunName)
	return headers
}

// TrimSecret removes what a token or a key brings along from a file: white space, and a byte order mark.
func TrimSecret(text string) string { return strings.TrimSpace(strings.TrimPrefix(text, "\ufeff")) }
