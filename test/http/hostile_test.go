package http

import (
	"crypto/tls"
	"fmt"
	"io"
	"net"
	"net/http"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

const get = `{"id": "x", "branches": [{"participant": "seats", "payload": {"ops": [{"op": "get", "key": "k"}]}}]}`

const asJSON = "Content-Type: application/json\n"

// Every node rejects these requests with the right status and field, and logs nothing.
func TestHostileRequests(t *testing.T) {
	env := shared(t)
	nested := func(n int) string {
		return `{"branches": [{"participant": "seats", "payload": ` + strings.Repeat("[", n) + strings.Repeat("]", n) + `}]}`
	}
	payload := func(p string) string { return `{"branches": [{"participant": "seats", "payload": ` + p + `}]}` }
	tests := map[string]struct {
		method, target string
		header, body   string
		status         int
		field          string
	}{
		"an unknown field":             {"POST", "/v1/transactions", asJSON, `{"ID": "x"}`, 400, "ID"},
		"a field twice":                {"POST", "/v1/transactions", asJSON, `{"id": "x", "id": "y", "branches": []}`, 400, "id"},
		"a field twice, escaped":       {"POST", "/v1/transactions", asJSON, `{"id": "x", "\u0069d": "y"}`, 400, "id"},
		"two objects":                  {"POST", "/v1/transactions", asJSON, get + get, 400, "request"},
		"a list":                       {"POST", "/v1/transactions", asJSON, "[" + get + "]", 400, "request"},
		"null":                         {"POST", "/v1/transactions", asJSON, "null", 400, "request"},
		"no body":                      {"POST", "/v1/transactions", asJSON, "", 400, "request"},
		"invalid UTF-8":                {"POST", "/v1/transactions", asJSON, "{\"id\": \"\xff\"}", 400, "id"},
		"UTF-16":                       {"POST", "/v1/transactions", asJSON, "\xfe\xff\x00{\x00}", 400, "request"},
		"nested too deeply":            {"POST", "/v1/transactions", asJSON, nested(100_000), 400, "branches[0].payload" + strings.Repeat("[0]", 61) + "…"},
		"a payload too large":          {"POST", "/v1/transactions", asJSON, payload(`"` + strings.Repeat("x", 64<<10) + `"`), 400, "branches[0].payload"},
		"a body too large":             {"POST", "/v1/transactions", asJSON, strings.Repeat(" ", 289<<10), 413, "request"},
		"no branches":                  {"POST", "/v1/transactions", asJSON, `{"id": "x"}`, 400, "branches"},
		"an empty id":                  {"POST", "/v1/transactions", asJSON, strings.Replace(get, `"x"`, `""`, 1), 400, "id"},
		"a bad id":                     {"POST", "/v1/transactions", asJSON, strings.Replace(get, `"x"`, `"x/y"`, 1), 400, "id"},
		"a long budget":                {"POST", "/v1/transactions", asJSON, `{"timeout": "61s", ` + get[1:], 400, "timeout"},
		"a budget without a unit":      {"POST", "/v1/transactions", asJSON, `{"timeout": "5", ` + get[1:], 400, "timeout"},
		"an overflowing budget":        {"POST", "/v1/transactions", asJSON, `{"timeout": "9223372036854775807h", ` + get[1:], 400, "timeout"},
		"a form":                       {"POST", "/v1/transactions", "Content-Type: application/x-www-form-urlencoded\n", "id=x", 415, "Content-Type"},
		"plain text":                   {"POST", "/v1/transactions", "Content-Type: text/plain\n", get, 415, "Content-Type"},
		"no type":                      {"POST", "/v1/transactions", "", get, 415, "Content-Type"},
		"two types":                    {"POST", "/v1/transactions", asJSON + "Content-Type: text/plain\n", get, 415, "Content-Type"},
		"another charset":              {"POST", "/v1/transactions", "Content-Type: application/json; charset=utf-16\n", get, 415, "Content-Type"},
		"compressed":                   {"POST", "/v1/transactions", asJSON + "Content-Encoding: gzip\n", get, 415, "Content-Encoding"},
		"compressed twice":             {"POST", "/v1/transactions", asJSON + "Content-Encoding: identity\nContent-Encoding: gzip\n", get, 415, "Content-Encoding"},
		"a query in a POST":            {"POST", "/v1/transactions?id=y", asJSON, get, 400, "query"},
		"a body of a GET":              {"GET", "/v1/cluster", asJSON, "{}", 400, "request"},
		"an unknown parameter":         {"GET", "/v1/cluster?x=1", "", "", 400, "x"},
		"an id in both path and body":  {"POST", "/v1/transactions/x:abort", asJSON, `{"id": "y"}`, 400, "id"},
		"no id":                        {"GET", "/v1/transactions/", "", "", 404, ""},
		"an unknown verb":              {"GET", "/v1/transactions/x:commit", "", "", 404, ""},
		"GET of a POST route":          {"GET", "/v1/transactions/x:abort", "", "", 405, ""},
		"two verbs":                    {"POST", "/v1/transactions/x:abort:abort", asJSON, "{}", 404, ""},
		"only a verb":                  {"POST", "/v1/transactions/:abort", asJSON, "{}", 404, ""},
		"an escaped verb":              {"POST", "/v1/transactions/x%2Fy%3Aabort", asJSON, "{}", 404, ""},
		"an escaped slash":             {"GET", "/v1/transactions/a%2Fb", "", "", 404, ""},
		"dots":                         {"GET", "/v1/transactions/../cluster", "", "", 404, ""},
		"escaped dots":                 {"GET", "/v1/transactions/%2e%2e", "", "", 400, "id"},
		"a zero byte":                  {"GET", "/v1/transactions/%00", "", "", 400, "id"},
		"invalid UTF-8 in the path":    {"GET", "/v1/transactions/%ff", "", "", 400, "id"},
		"two slashes":                  {"GET", "//v1/cluster", "", "", 404, ""},
		"a trailing slash":             {"GET", "/v1/cluster/", "", "", 404, ""},
		"another version":              {"GET", "/v2/cluster", "", "", 404, ""},
		"a path of gRPC":               {"POST", "/concordat.v1.Coordinator/Submit", "Content-Type: application/grpc\n", "", 404, ""},
		"PUT":                          {"PUT", "/v1/transactions/x", asJSON, "{}", 405, ""},
		"PUT without an id":            {"PUT", "/v1/transactions/", asJSON, "{}", 404, ""},
		"OPTIONS":                      {"OPTIONS", "/v1/transactions", "", "", 405, ""},
		"an unknown method":            {"BREW", "/v1/cluster", "", "", 405, ""},
		"a method override":            {"POST", "/v1/cluster", asJSON + "X-HTTP-Method-Override: GET\n", "", 405, ""},
		"two time-outs":                {"GET", "/v1/cluster", "Request-Timeout: 5s\nRequest-Timeout: 5s\n", "", 400, "Request-Timeout"},
		"an invalid timeout":           {"GET", "/v1/cluster", "Grpc-Timeout: 5\n", "", 400, "Grpc-Timeout"},
		"an invalid token":             {"GET", "/v1/transactions:watch?resume=x", "", "", 400, "resume"},
		"an invalid event id":          {"GET", "/v1/transactions:watch", "Last-Event-ID: \xe9\n", "", 400, "Last-Event-Id"},
		"two events":                   {"GET", "/v1/transactions:watch", "Last-Event-ID: 1\nLast-Event-ID: 2\n", "", 400, "Last-Event-Id"},
		"another host":                 {"GET", "http://attacker.example/v1/cluster", "", "", 421, "Host"},
		"another host of the metrics":  {"GET", "http://attacker.example/metrics", "", "", 421, "Host"},
		"a proxy's request":            {"CONNECT", "127.0.0.1:1", "", "", 400, "path"},
		"a limit over the limit":       {"GET", "/v1/transactions?limit=4294967296", "", "", 400, "limit"},
		"acknowledge with give_up":     {"POST", "/v1/transactions/x:resolve", asJSON, `{"acknowledge": true, "give_up": ["a"]}`, 400, "give_up"},
		"resolve an unknown id":        {"POST", "/v1/transactions/x9:resolve", asJSON, `{"acknowledge": true}`, 404, ""},
		"remove an unknown name":       {"DELETE", "/v1/participants/unknown", "", "", 409, ""},
		"a type without a name":        {"POST", "/v1/nothing", "Content-Type: ;\n", "{}", 404, ""},
		"an invalid address":           {"POST", "/v1/participants", asJSON, `{"name": "a", "endpoints": ["nowhere"]}`, 400, "endpoints[0]"},
		"a participant without a name": {"POST", "/v1/participants", asJSON, `{"name": "", "endpoints": ["127.0.0.1:1"]}`, 400, "name"},
	}
	var rejected []rejection
	for name, test := range tests {
		t.Run(name, func(t *testing.T) {
			for i := range env.Nodes {
				send := func() cluster.Response {
					return env.exchange(i, test.method, request(test.method, test.target, test.header, test.body), false, cluster.Patience)
				}
				r := send()
				if r.Err != nil || r.Status != test.status {
					t.Fatalf("node %d: %d, want %d: %s, %v", i, r.Status, test.status, r.Body, r.Err)
				}
				if err := env.doc.checkError(r); err != nil {
					t.Error(err)
				}
				expectRejected(t, r, test.status, test.field)
				if r.Status == http.StatusMethodNotAllowed && r.Header.Get("Allow") == "" {
					t.Errorf("Allow is %q: %s", r.Header.Get("Allow"), r.Body)
				}
				rejected = append(rejected, rejection{name, send})
			}
		})
	}
	env.checkNotLogged(rejected)
}

// Malformed and ambiguous HTTP is rejected, and unusual but valid HTTP is accepted.
func TestHostileBytes(t *testing.T) {
	env := shared(t)
	const post = "POST /v1/transactions HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"
	for name, test := range map[string]struct {
		text     string
		statuses string // acceptable statuses; 0 is no response, 499 means the half-close counted as a disconnect
	}{
		"two lengths":             {post + "Content-Length: 2\r\nContent-Length: 3\r\n\r\n{}", "400"},
		"a length and chunks":     {post + "Content-Length: 2\r\nTransfer-Encoding: chunked\r\n\r\n2\r\n{}\r\n0\r\n\r\n", "400 499"},
		"an unknown encoding":     {post + "Transfer-Encoding: xchunked\r\n\r\n2\r\n{}\r\n0\r\n\r\n", "501"},
		"a negative length":       {post + "Content-Length: -1\r\n\r\n", "400"},
		"a header with a space":   {post + "Content-Length : 2\r\n\r\n{}", "400"},
		"a folded header":         {post + "X: a\r\n b\r\nContent-Length: 2\r\n\r\n{}", "400 499"},
		"no host":                 {"GET /v1/cluster HTTP/1.1\r\n\r\n", "400"},
		"two hosts":               {"GET /v1/cluster HTTP/1.1\r\nHost: localhost\r\nHost: other\r\n\r\n", "400"},
		"a bad escape":            {"GET /v1/transactions/%zz HTTP/1.1\r\nHost: localhost\r\n\r\n", "400"},
		"an HTTP/2 preface":       {"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", "0 400 505"},
		"TLS":                     {"\x16\x03\x01\x00\xa5\x01\x00\x00\xa1\x03\x03", "0 400"},
		"headers too large":       {"GET / HTTP/1.1\r\nHost: localhost\r\nX: " + strings.Repeat("x", 80<<10) + "\r\n\r\n", "431"},
		"a body that ends early":  {post + "Content-Length: 100\r\n\r\n{", "400"},
		"chunks that end early":   {post + "Transfer-Encoding: chunked\r\n\r\n100\r\n{", "400"},
		"too many chunks":         {post + "Transfer-Encoding: chunked\r\n\r\n" + strings.Repeat("8000\r\n"+strings.Repeat(" ", 0x8000)+"\r\n", 10) + "0\r\n\r\n", "413"},
		"a chunk of a bad length": {post + "Transfer-Encoding: chunked\r\n\r\nzz\r\n{}\r\n", "400"},
		"chunks of a GET":         {"GET /v1/cluster HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n", "400"},
	} {
		t.Run(name, func(t *testing.T) {
			r := env.exchange(0, http.MethodPost, test.text, true, cluster.Patience)
			if !strings.Contains(test.statuses, fmt.Sprint(r.Status)) {
				t.Errorf("got %d %s %v, want %s", r.Status, r.Body, r.Err, test.statuses)
			}
		})
	}
	for name, text := range map[string]string{
		"HTTP/1.0":                "GET /v1/cluster HTTP/1.0\r\n\r\n",
		"HTTP/1.0 that posts":     fmt.Sprintf("POST /v1/transactions HTTP/1.0\r\nContent-Type: application/json\r\nContent-Length: %d\r\n\r\n%s", len(get), get),
		"chunks":                  fmt.Sprintf("%sTransfer-Encoding: chunked\r\n\r\n%x\r\n%s\r\n0\r\n\r\n", post, len(get), get),
		"a charset":               request("POST", "/v1/transactions", "Content-Type: application/json; charset=UTF-8\n", get),
		"identity":                request("POST", "/v1/transactions", asJSON+"Content-Encoding: identity\n", get),
		"an abort without body":   request("POST", "/v1/transactions/never:abort", asJSON, ""),
		"metadata for gRPC":       request("POST", "/v1/transactions", asJSON+"Grpc-Metadata-Concordat-Hop: 1\nConcordat-Hop: 1\n", get),
		"a binary header of gRPC": request("GET", "/v1/cluster", "Grpc-Metadata-X-Bin: !!\n", ""),
	} {
		t.Run(name, func(t *testing.T) {
			for i := range env.Nodes { // if the hop header became metadata, followers would not forward
				env.exchange(i, http.MethodPost, text, false, cluster.Patience).Expect(t, http.StatusOK, "{")
			}
		})
	}
}

// Many clients, such as Python's urllib, read the response only after they have sent the whole request.
func TestLargeBodyIsExplainedToAClientThatIsStillSending(t *testing.T) {
	env := shared(t)
	const post = "POST /v1/transactions HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\nConnection: close\r\n"
	send := func(t *testing.T, text string) (*tls.Conn, error) {
		conn, err := tls.Dial("tcp", env.Nodes[0].HTTP, tlsConfig())
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { conn.Close() })

		// With a large buffer, the kernel would take the whole request whether the node reads it or not.
		_ = conn.NetConn().(*net.TCPConn).SetWriteBuffer(64 << 10)
		_ = conn.SetDeadline(time.Now().Add(cluster.Patience))
		_, err = io.WriteString(conn, text)
		return conn, err
	}

	for _, size := range []int{1 << 20, 2 << 20} {
		body := strings.Repeat(" ", size)
		for form, text := range map[string]string{
			"length": fmt.Sprintf("%sContent-Length: %d\r\n\r\n%s", post, size, body),
			"chunks": fmt.Sprintf("%sTransfer-Encoding: chunked\r\n\r\n%x\r\n%s\r\n0\r\n\r\n", post, size, body),
		} {
			t.Run(fmt.Sprint(form, "/", size), func(t *testing.T) {
				conn, err := send(t, text)
				if err != nil {
					t.Fatal(err)
				}
				r, _ := readResponse(conn, http.MethodPost)
				r.Expect(t, http.StatusRequestEntityTooLarge, "at most 294912 bytes")
			})
		}
	}

	t.Run("the node does not read a much larger body", func(t *testing.T) {
		const size = 64 << 20
		if _, err := send(t, fmt.Sprintf("%sContent-Length: %d\r\n\r\n%s", post, size, strings.Repeat(" ", size))); err == nil {
			t.Error("the node has read all of it")
		}
	})
	t.Run("the answer does not wait for the body, and the node does not wait for it for ever", func(t *testing.T) {
		conn, _ := send(t, post+"Content-Length: 2000000\r\n\r\n")
		r, _ := readResponse(conn, http.MethodPost)
		r.Expect(t, http.StatusRequestEntityTooLarge)
		if _, err := conn.Read(make([]byte, 1)); err != io.EOF {
			t.Errorf("the node has not closed the connection: %v", err)
		}
	})
}

// Clients that send their bodies slowly do not block other requests.
func TestSlowBodies(t *testing.T) {
	env := shared(t)
	done := make(chan cluster.Response, 200)
	for range cap(done) {
		go func() {
			done <- env.exchange(0, http.MethodPost, "POST /v1/transactions HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\nContent-Length: 100\r\n\r\n{", false, 2*time.Second)
		}()
	}
	env.post(0, "/v1/transactions", get).Expect(t, http.StatusOK, `"outcome":"COMMIT"`)
	for range cap(done) {
		if r := <-done; r.Err == nil {
			t.Errorf("half a body was answered: %d %s", r.Status, r.Body)
		}
	}
}

// logSizes holds the total length of the Raft logs, in entries, and of the process logs, in bytes.
type logSizes struct{ entries, logged uint64 }

// awaitIdle waits until the cluster is idle and returns its log sizes.
func (env *testEnv) awaitIdle() (m logSizes) {
	env.t.Helper()
	eventually.True(env.t, "the cluster is quiet", func() bool {
		before, idle := env.logSizes()
		time.Sleep(30 * time.Millisecond) // paces two samples; idle means that they are equal
		m, _ = env.logSizes()
		return idle && m == before
	})
	return m
}

// auditLine matches the log line of an audit record.
var auditLine = regexp.MustCompile(`(?m)^\S+ \[INFO\] +\S+: audit: .*\n`)

// logSizes does not count audit records, which an operator's rejected action also leaves: two entries and one line.
func (env *testEnv) logSizes() (m logSizes, idle bool) {
	env.t.Helper()
	idle = true
	for _, n := range env.Nodes {
		s, err := env.Client.Status(cluster.Within(env.t, cluster.Patience), n.RPC)
		m.entries += s.GetLastIndex()
		idle = idle && err == nil && s.GetPreparing()+s.GetDeciding() == 0 // a busy node may not connect in time
	}
	for _, p := range env.Processes() {
		text := env.logOf(p)
		m.logged += uint64(len(text))
		for _, line := range auditLine.FindAllString(text, -1) {
			m.logged -= uint64(len(line))
			m.entries -= 2 * uint64(len(env.Nodes))
		}
	}
	return m, idle
}

// rejection is a rejected request that can be resent.
type rejection struct {
	name string
	send func() cluster.Response
}

// checkNotLogged resends rejected requests to an idle cluster. If the logs grow, it bisects the list, and reports
// a request that makes them grow three times in a row.
func (env *testEnv) checkNotLogged(rejected []rejection) {
	env.t.Helper()
	for try := 1; len(rejected) > 0; try++ {
		before := env.awaitIdle()
		rejected = slices.DeleteFunc(slices.Clone(rejected), func(x rejection) bool {
			r := x.send()
			return r.Err != nil || r.Status < 400 || r.Status >= 500 // not rejected this time, so it may be logged
		})
		if half := len(rejected) / 2; env.awaitIdle() == before {
			return
		} else if half > 0 {
			env.checkNotLogged(rejected[:half])
			env.checkNotLogged(rejected[half:])
			return
		}
		if try == 3 {
			env.t.Errorf("a refused request left entries in Raft's log or lines in the processes' logs: %s", rejected[0].name)
			return
		}
	}
}

// record matches a log line and captures its level, logger and message.
var record = regexp.MustCompile(`^\S+Z \[([A-Z]+)\] +(\S+): (.*)`)

// isDefect reports whether a log line indicates a bug. It parses the level, because client input in the message
// may contain "[ERROR]".
func isDefect(line string) bool {
	if strings.HasPrefix(line, "  | ") { // continuation of a multi-line value from a client
		return false
	}
	parts := record.FindStringSubmatch(line)
	if parts == nil || strings.Contains(line, "panic") {
		return true // includes lines that gRPC or net/http print directly
	}
	connection := strings.HasSuffix(parts[2], ".raft") // normal during a leader change
	givenUp := strings.HasPrefix(parts[3], "ALERT ") && strings.Contains(parts[3], "alert=needs_operator")
	return parts[1] == "ERROR" && !connection && !givenUp // giving up a branch is supposed to raise an alert
}

// TestIsDefect covers real defects and earlier false positives of TestFuzz.
func TestIsDefect(t *testing.T) {
	const at = "2026-11-26T03:51:57.966Z "
	for line, want := range map[string]bool{
		at + "[ERROR] n1: a command was not applied":       true,
		at + "[ERROR] n1.transport: refused":               true,
		"panic: runtime error":                             true,
		"http: panic serving 127.0.0.1:1":                  true,
		"2026/11/26 03:51:57 ERROR: [core] something":      true,
		at + "[INFO]  n1: leading: term=4":                 false,
		at + "[ERROR] n1.raft: failed to heartbeat to":     false,
		at + `[WARN]  n2: resolved: operator="n[ERROR] x"`: false,
		"  | [ERROR] forged":                               false,
		at + "[ERROR] n3: ALERT participant a has branches given up (f-69): alert=needs_operator subject=a": false,
		at + "[ERROR] n3: ALERT participant a is unreachable: alert=participant subject=a":                  true,
		at + `[ERROR] n3: failed: operator="alert=needs_operator"`:                                          true,
	} {
		if got := isDefect(line); got != want {
			t.Errorf("%q: %v", line, got)
		}
	}
}

// defects returns the process log lines that indicate a bug.
func (env *testEnv) defects() (found []string) {
	env.t.Helper()
	for _, p := range env.Processes() {
		for line := range strings.Lines(env.logOf(p)) {
			if isDefect(line) {
				found = append(found, fmt.Sprintf("%s: %s", p.Name, line))
			}
		}
	}
	return found
}
