package http

import (
	"bufio"
	"encoding/json"
	"flag"
	"fmt"
	"math/rand/v2"
	"net/http"
	"regexp"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/seed"
)

var (
	fuzzTime = flag.Duration("fuzz-time", 0, "how long TestFuzz runs; it runs at least one round")
)

const (
	// fuzzRound is the number of requests between checks for side effects.
	fuzzRound   = 1000
	fuzzClients = 16
)

// example is a valid request. generate replaces NUMBER and ADDRESS.
type example struct{ method, target, body string }

const someReceipt = "seats=r-NUMBER:k3v9x2qa:concordat.0123456789.0123456789.1.1:10000:8c1f03aa90d1"

var examples = []example{
	{"POST", "/v1/transactions", `{"id": "f-NUMBER", "branches": [{"participant": "seats", "payload": {"ops": [{"op": "get", "key": "k"}, {"op": "put", "key": "l", "value": [1, "v"]}]}}]}`},
	{"POST", "/v1/transactions", `{"id": "f-NUMBER", "wait": "COMPLETED", "timeout": "1s", "branches": [{"participant": "seats", "payload": {"ops": [{"op": "add", "key": "m", "delta": 3, "min": 0}]}}, ` +
		`{"participant": "payments", "payload": {"ops": [{"op": "append", "key": "list", "values": [1]}, {"op": "delete", "key": "l"}]}}]}`},
	{"POST", "/v1/transactions", `{"since": 1, "branches": [{"participant": "payments", "payload": {"ops": [{"op": "check", "key": "k", "exists": false}]}}, ` +
		`{"participant": "spare", "payload": {"ops": [{"op": "check", "key": "k", "equals": 7}, {"op": "add", "key": "k", "delta": -9, "max": 4}]}}]}`},
	{"GET", "/v1/transactions?state=aborted,preparing&participant=seats&limit=3&order=newest&min_age=0s", ""},
	{"GET", "/v1/transactions?unfinished=true&needs_operator=false&limit=1000&after=f-1", ""},
	{"GET", "/v1/transactions/f-NUMBER?stale=true", ""},
	{"POST", "/v1/transactions", `{"id": "r-NUMBER", "run": "k3v9x2qa", "since": 1, "chosen_id": true, "own_receipts": ["` + someReceipt + `"], "receipts": ["none"]}`},
	{"POST", "/v1/transactions/r-NUMBER:release", `{"run": "k3v9x2qa", "receipts": ["` + someReceipt + `"]}`},
	{"POST", "/v1/transactions/r-NUMBER:release", `{"run": "k3v9x2qa", "since": 1}`},
	{"POST", "/v1/transactions/f-NUMBER:check", `{}`},
	{"POST", "/v1/transactions/f-NUMBER:abort", `{"message": "left", "since": 3}`},
	{"POST", "/v1/transactions/f-NUMBER:resolve", `{"acknowledge": true}`},
	{"POST", "/v1/transactions/f-NUMBER:resolve", `{"give_up": ["seats"]}`},
	{"POST", "/v1/transactions/f-NUMBER:retry", ""},
	{"GET", "/v1/transactions:watch?id=f-NUMBER&resume=1", ""},
	{"GET", "/v1/transactions:watch?state=committed&participant=seats&existing=true", ""},
	{"GET", "/v1/participants", ""},
	{"POST", "/v1/participants", `{"name": "spare", "endpoints": ["ADDRESS"], "accept_incarnation": true}`},
	{"DELETE", "/v1/participants/spare?give_up=true", ""},
	{"POST", "/v1/participants/spare:retry", "{}"},
	{"GET", "/v1/cluster", ""},
	{"GET", "/v1/alerts?local=true", ""},
	{"POST", "/v1/cluster:transfer", `{"node": "n9", "from": "n8"}`},
	{"GET", "/", ""}, {"GET", "/metrics", ""}, {"GET", "/healthz", ""}, {"GET", "/readyz?leader=1", ""}, {"GET", "/openapi.json", ""},
}

// Patterns that split a request into parts, and replacements for those parts.
var (
	targetPart  = regexp.MustCompile(`[^/?&=:,]+|[/?&=:,]`)
	targetParts = []string{
		"", "/", "//", ":", ":abort", "..", ".", "%2F", "%3A", "%00", "%25", "%ff", "%C0%80", "%C3%A9", "%zz", "%", ";", "*", "{id}", "+", "&", "=", "nobody", "A", "a%20b", "null",
		"v2", "V1", "true", "TRUE", "0", "-1", "1e3", "0x1", "4294967296", "18446744073709551616", "-1s", "1ns", "9999999h", "5-1-f-1", strings.Repeat("x", 49), strings.Repeat("9", 5000),
	}
	bodyPart  = regexp.MustCompile(`"[^"]*"|-?[0-9]+|true|false|[][{}:,]`)
	bodyParts = []string{
		"", "{", "}", "[", "]", ",", ":", `"`, `\`, "null", "true", "{}", "[]", "[[]]", `""`, `"x"`, `"id"`, `"op"`, `"A"`, `"drop"`, `"nobody"`, `"completed"`, `"\ud800"`, `"\u0000"`, "\xff", "\ufeff",
		"0", "-0", "01", "1.5", "1e3", "1e400", "-", "7", `"7"`, "9223372036854775807", "9223372036854775808", "-9223372036854775808", "18446744073709551616",
		`"50ms"`, `"61s"`, `"-1s"`, `"1e3s"`, `"n1"`, `"unix:/x"`, `"127.0.0.1:1"`, `"[::1]:99999"`, `"\n[ERROR] forged"`, `"\u001b[31m"`,
		`"` + strings.Repeat("m", 513) + `"`, `"` + strings.Repeat("x", 70_000) + `"`, `"` + strings.Repeat("x", 300_000) + `"`,
		strings.Repeat("[", 9999) + strings.Repeat("]", 9999), strings.Repeat("[", 30_000) + strings.Repeat("]", 30_000),
	}
	methods = []string{"GET", "POST", "PUT", "PATCH", "DELETE", "HEAD", "OPTIONS", "TRACE", "get", "BREW", "PRI"}
	headers = []string{
		"Content-Type: text/plain", "Content-Type: application/json; charset=latin1", "Content-Type: ;", "Content-Type:", "Content-Encoding: gzip", "Content-Encoding: identity",
		"Request-Timeout: 1ms", "Request-Timeout: 20ms", "Request-Timeout: -1s", "Request-Timeout: 99999h", "Request-Timeout:", "Grpc-Timeout: 1S", "Grpc-Timeout: 5", "Grpc-Timeout: 1n",
		"Last-Event-ID: 1", "Last-Event-ID: 5-1-f-1", "Last-Event-ID: \xff", "Last-Event-ID:", "Accept: text/html", "Accept: */*;q=0", "Accept-Encoding: gzip", "Idempotency-Key: f-1",
		"Grpc-Metadata-Concordat-Hop: 1", "Grpc-Metadata-X-Bin: \x80", "Concordat-Hop: 1", "X-HTTP-Method-Override: DELETE", "X-Forwarded-Host: attacker.example", "Cookie: a=b",
		"Authorization: Basic Og==", "Origin: http://attacker.example", "Access-Control-Request-Method: POST", "If-None-Match: *", "Range: bytes=0-0", "X: " + strings.Repeat("y", 3000),
		"Te: trailers", "Connection: close", "Connection: keep-alive, X", "Sec-Fetch-Site: cross-site",
	}
	brokenHeaders = []string{
		"Transfer-Encoding: chunked", "Transfer-Encoding: gzip, chunked", "Transfer-Encoding: identity", "Content-Length: 5", "Content-Length: -1", "Content-Length: 99999999999", "Host: attacker.example", "Host:",
		"Expect: 100-continue", "Expect: nothing", "Upgrade: h2c", "Connection: Upgrade", "X : y", " folded", "no colon", "X: \x00", "X: a\rb", "Trailer: Content-Length",
	}
	brokenParts = []string{"\r\n", "\n", " ", "\x00", "\r\n\r\n", "HTTP/2.0", "\xff", ""}
)

// fuzzRequest is a raw HTTP request.
type fuzzRequest struct {
	number       uint64
	node         int
	method, text string
	broken       bool // may be malformed HTTP, which net/http drops or answers itself
}

func (g fuzzRequest) String() string {
	return fmt.Sprintf("request %d to node %d: %.1500q", g.number, g.node, g.text)
}

// generate mutates a few parts of a valid request. With more mutations most requests would fail the first check.
func (env *testEnv) generate(seed, number uint64) fuzzRequest {
	random := rand.New(rand.NewPCG(seed, number))
	rarely := func(n int) bool { return random.IntN(n) == 0 }
	pick := func(list []string) string { return list[random.IntN(len(list))] }
	replaceOne := func(text string, part *regexp.Regexp, parts []string) string {
		found := part.FindAllStringIndex(text, -1)
		if len(found) == 0 {
			return pick(parts)
		}
		at := found[random.IntN(len(found))]
		return text[:at[0]] + pick(parts) + text[at[random.IntN(2)]:] // instead of the part, or before it
	}
	x := examples[random.IntN(len(examples))]
	addresses := []string{env.Nodes[0].RPC, env.Nodes[1].HTTP, env.Participants["spare"].Endpoint, env.Participants["seats"].Endpoint}
	fill := strings.NewReplacer("NUMBER", fmt.Sprint(random.IntN(200)), "ADDRESS", pick(addresses))
	method := x.method
	target := fill.Replace(x.target)
	body := fill.Replace(x.body)
	for rarely(3) {
		if target = replaceOne(target, targetPart, targetParts); target == "" || target[0] != '/' {
			target = "/" + target
		}
	}
	for (body != "" || rarely(40)) && rarely(3) {
		body = replaceOne(body, bodyPart, bodyParts)
	}
	if rarely(15) {
		method = pick(methods)
	}
	header := ""
	if body != "" || method == http.MethodPost {
		header = asJSON
	}
	if !strings.Contains(target, "watch") || !rarely(4) {
		header += "Request-Timeout: 1s\n"
	}
	for rarely(4) {
		header += pick(headers) + "\n"
	}
	g := fuzzRequest{number: number, node: random.IntN(len(env.Nodes)), method: method, broken: rarely(12)}
	for g.broken && rarely(2) {
		header += pick(brokenHeaders) + "\n"
	}
	g.text = request(method, target, header, body)
	if !g.broken && body != "" && rarely(25) {
		g.text = strings.Replace(request(method, target, header+"Transfer-Encoding: chunked\n", ""), "Content-Length: 0\r\n", "", 1) +
			fmt.Sprintf("%x\r\n%s\r\n0\r\n\r\n", len(body), body)
	}
	for g.broken && rarely(2) {
		from := random.IntN(len(g.text) + 1)
		g.text = g.text[:from] + pick(brokenParts) + g.text[min(len(g.text), from+random.IntN(3)):]
	}
	return g
}

func (env *testEnv) sendGenerated(g fuzzRequest) cluster.Response {
	limit := cluster.Patience
	if g.broken {
		limit = 300 * time.Millisecond // it may have no answer
	}
	return env.exchange(g.node, g.method, g.text, g.broken, limit)
}

// TestFuzz sends randomly mutated requests to a real cluster. Nothing may panic, every response must match the
// OpenAPI document, and the gateway's only 5xx statuses are 503 and 504. Rejected requests must add nothing to
// the Raft log or the process logs.
func TestFuzz(t *testing.T) {
	t.Logf("repeat with: TEST_SEED=%d go test ./test/http -run '^TestFuzz$' -fuzz-time %s", seed.Value, *fuzzTime)
	env := fresh(t, participants...)
	answers := map[int]int{}
	end := time.Now().Add(*fuzzTime)
	for first := uint64(0); first == 0 || time.Now().Before(end) && !t.Failed(); first += fuzzRound {
		var rejected []rejection
		var mu sync.Mutex // guards rejected and answers
		var all sync.WaitGroup
		for c := range uint64(fuzzClients) {
			all.Go(func() {
				for number := first + c; number < first+fuzzRound; number += fuzzClients {
					g := env.generate(seed.Value, number)
					r := env.sendGenerated(g)
					if err := env.checkFuzzResponse(g, r); err != nil {
						t.Errorf("%v: %s", err, g)
					}
					mu.Lock()
					answers[r.Status]++
					if r.Status >= 400 && r.Status < 500 && !g.broken && !strings.Contains(r.Body, "OUTCOME_UNKNOWN") { // may have run
						rejected = append(rejected, rejection{g.String(), func() cluster.Response { return env.sendGenerated(g) }})
					}
					mu.Unlock()
				}
			})
		}
		all.Wait()
		env.checkNotLogged(rejected)
		for _, line := range env.defects() {
			t.Errorf("unexpected log line: %s", line)
		}
	}
	t.Logf("statuses: %v", answers)
	if answers[http.StatusOK] == 0 || answers[http.StatusBadRequest] == 0 {
		t.Errorf("want both accepted and rejected requests, got %v", answers)
	}
}

// checkFuzzResponse returns an error if r is not an acceptable response to g.
func (env *testEnv) checkFuzzResponse(g fuzzRequest, r cluster.Response) error {
	if g.broken && r.Status == 0 {
		return nil
	}
	req, err := http.ReadRequest(bufio.NewReader(strings.NewReader(g.text)))
	switch {
	case r.Err != nil && err != nil:
		return nil // the server ends the connection, and its answer may be lost with it
	case r.Err != nil && !g.broken:
		return fmt.Errorf("no answer: %w", r.Err)
	}
	kind := r.Header.Get("Content-Type")
	own := strings.HasPrefix(kind, "text/plain") || r.Status == http.StatusExpectationFailed // from net/http or a plain-text page
	allowed := r.Status >= 100 && r.Status < 500 || r.Status == http.StatusServiceUnavailable || r.Status == http.StatusGatewayTimeout
	if !allowed && !(g.broken && own && (r.Status == http.StatusNotImplemented || r.Status == http.StatusHTTPVersionNotSupported)) {
		return fmt.Errorf("status %d: %.500q", r.Status, r.Body)
	}
	switch {
	case g.method == http.MethodHead, g.broken && (own || r.Err != nil):
		return nil
	case err != nil:
		if r.Status != http.StatusBadRequest {
			return fmt.Errorf("status %d for malformed HTTP: %w", r.Status, err)
		}
		return nil
	case r.Status >= 400 && !(own && r.Status == http.StatusServiceUnavailable && req.URL.Path == "/readyz"):
		return env.doc.checkError(r)
	case kind == "application/json" && !json.Valid([]byte(r.Body)):
		return fmt.Errorf("status %d is not JSON: %.500q", r.Status, r.Body)
	case strings.HasPrefix(req.URL.Path, "/v1/") && kind == "application/json":
		in, err := env.doc.input(req, "")
		if err != nil {
			return err
		}
		return checkResponse(in, r)
	}
	return nil
}
