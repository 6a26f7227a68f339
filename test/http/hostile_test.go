package http

import (
	"fmt"
	"net/http"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/test/cluster"
)

const get = `{"id": "x", "branches": [{"participant": "seats", "payload": {"ops": [{"op": "get", "key": "k"}]}}]}`

const asJSON = "Content-Type: application/json\n"

// What is refused, with which status and which field, at every node; a
// refused request leaves nothing in the log and nothing in the processes' logs.
func TestHostileRequests(t *testing.T) {
	w := shared(t)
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
		"no UTF-8":                     {"POST", "/v1/transactions", asJSON, "{\"id\": \"\xff\"}", 400, "id"},
		"UTF-16":                       {"POST", "/v1/transactions", asJSON, "\xfe\xff\x00{\x00}", 400, "request"},
		"nested deeper":                {"POST", "/v1/transactions", asJSON, nested(100_000), 400, "branches[0].payload" + strings.Repeat("[0]", 61) + "…"},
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
		"a query beside a body":        {"POST", "/v1/transactions?id=y", asJSON, get, 400, "query"},
		"a body of a GET":              {"GET", "/v1/cluster", asJSON, "{}", 400, "request"},
		"an unknown parameter":         {"GET", "/v1/cluster?x=1", "", "", 400, "x"},
		"an id in the body of a path":  {"POST", "/v1/transactions/x:abort", asJSON, `{"id": "y"}`, 400, "id"},
		"no id":                        {"GET", "/v1/transactions/", "", "", 404, ""},
		"an unknown verb":              {"GET", "/v1/transactions/x:commit", "", "", 404, ""},
		"a verb of POST":               {"GET", "/v1/transactions/x:abort", "", "", 405, ""},
		"two verbs":                    {"POST", "/v1/transactions/x:abort:abort", asJSON, "{}", 404, ""},
		"only a verb":                  {"POST", "/v1/transactions/:abort", asJSON, "{}", 404, ""},
		"an escaped verb":              {"POST", "/v1/transactions/x%2Fy%3Aabort", asJSON, "{}", 404, ""},
		"an escaped slash":             {"GET", "/v1/transactions/a%2Fb", "", "", 404, ""},
		"dots":                         {"GET", "/v1/transactions/../cluster", "", "", 404, ""},
		"escaped dots":                 {"GET", "/v1/transactions/%2e%2e", "", "", 400, "id"},
		"a zero byte":                  {"GET", "/v1/transactions/%00", "", "", 400, "id"},
		"bytes that are no UTF-8":      {"GET", "/v1/transactions/%ff", "", "", 400, "id"},
		"two slashes":                  {"GET", "//v1/cluster", "", "", 404, ""},
		"a slash behind":               {"GET", "/v1/cluster/", "", "", 404, ""},
		"another version":              {"GET", "/v2/cluster", "", "", 404, ""},
		"a path of gRPC":               {"POST", "/concordat.v1.Coordinator/Submit", "Content-Type: application/grpc\n", "", 404, ""},
		"PUT":                          {"PUT", "/v1/transactions/x", asJSON, "{}", 405, ""},
		"PUT of nothing":               {"PUT", "/v1/transactions/", asJSON, "{}", 404, ""},
		"OPTIONS":                      {"OPTIONS", "/v1/transactions", "", "", 405, ""},
		"a method of somebody":         {"BREW", "/v1/cluster", "", "", 405, ""},
		"a method over another":        {"POST", "/v1/cluster", asJSON + "X-HTTP-Method-Override: GET\n", "", 405, ""},
		"two time-outs":                {"GET", "/v1/cluster", "Request-Timeout: 5s\nRequest-Timeout: 5s\n", "", 400, "Request-Timeout"},
		"a time-out that is none":      {"GET", "/v1/cluster", "Grpc-Timeout: 5\n", "", 400, "Grpc-Timeout"},
		"a token that is none":         {"GET", "/v1/transactions:watch?resume=x", "", "", 400, "resume"},
		"an event that is none":        {"GET", "/v1/transactions:watch", "Last-Event-ID: \xe9\n", "", 400, "Last-Event-Id"},
		"two events":                   {"GET", "/v1/transactions:watch", "Last-Event-ID: 1\nLast-Event-ID: 2\n", "", 400, "Last-Event-Id"},
		"another host":                 {"GET", "http://attacker.example/v1/cluster", "", "", 421, "Host"},
		"another host of the metrics":  {"GET", "http://attacker.example/metrics", "", "", 421, "Host"},
		"a proxy's request":            {"CONNECT", "127.0.0.1:1", "", "", 400, "path"},
		"a limit over the limit":       {"GET", "/v1/transactions?limit=4294967296", "", "", 400, "limit"},
		"an operator's word and more":  {"POST", "/v1/transactions/x:resolve", asJSON, `{"acknowledge": true, "give_up": ["a"]}`, 400, "give_up"},
		"a resolve of nothing":         {"POST", "/v1/transactions/x9:resolve", asJSON, `{"acknowledge": true}`, 404, ""},
		"a removal of an unknown one":  {"DELETE", "/v1/participants/unknown", "", "", 409, ""},
		"a type without a name":        {"POST", "/v1/nothing", "Content-Type: ;\n", "{}", 404, ""},
		"an address that is none":      {"POST", "/v1/participants", asJSON, `{"name": "a", "endpoints": ["nowhere"]}`, 400, "endpoints[0]"},
		"a participant without a name": {"POST", "/v1/participants", asJSON, `{"name": "", "endpoints": ["127.0.0.1:1"]}`, 400, "name"},
	}
	var refused []refusal
	for name, test := range tests {
		t.Run(name, func(t *testing.T) {
			for i := range w.Nodes {
				send := func() cluster.Response {
					return w.exchange(i, test.method, request(test.method, test.target, test.header, test.body), false, cluster.Patience)
				}
				r := send()
				if r.Err != nil || r.Status != test.status {
					t.Fatalf("node %d: %d, want %d: %s, %v", i, r.Status, test.status, r.Body, r.Err)
				}
				if err := w.doc.checkError(r); err != nil {
					t.Error(err)
				}
				expectRefused(t, r, test.status, test.field)
				if r.Status == http.StatusMethodNotAllowed && r.Header.Get("Allow") == "" {
					t.Errorf("allowed are %q: %s", r.Header.Get("Allow"), r.Body)
				}
				refused = append(refused, refusal{name, send})
			}
		})
	}
	w.leaveNoTrace(refused)
}

// Bytes that are no HTTP, or HTTP that two readers may read as two things. The
// server's own refusals are no JSON.
func TestHostileBytes(t *testing.T) {
	w := shared(t)
	const post = "POST /v1/transactions HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"
	for name, test := range map[string]struct {
		text     string
		statuses string // those that are right; 0 is none at all, 499 that the end was taken for the client's
	}{
		"two lengths":              {post + "Content-Length: 2\r\nContent-Length: 3\r\n\r\n{}", "400"},
		"a length and chunks":      {post + "Content-Length: 2\r\nTransfer-Encoding: chunked\r\n\r\n2\r\n{}\r\n0\r\n\r\n", "400 499"},
		"chunks by another name":   {post + "Transfer-Encoding: xchunked\r\n\r\n2\r\n{}\r\n0\r\n\r\n", "501"},
		"a negative length":        {post + "Content-Length: -1\r\n\r\n", "400"},
		"a header with a space":    {post + "Content-Length : 2\r\n\r\n{}", "400"},
		"a folded header":          {post + "X: a\r\n b\r\nContent-Length: 2\r\n\r\n{}", "400 499"},
		"no host":                  {"GET /v1/cluster HTTP/1.1\r\n\r\n", "400"},
		"two hosts":                {"GET /v1/cluster HTTP/1.1\r\nHost: localhost\r\nHost: other\r\n\r\n", "400"},
		"a bad escape":             {"GET /v1/transactions/%zz HTTP/1.1\r\nHost: localhost\r\n\r\n", "400"},
		"HTTP/2 without an offer":  {"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", "0 400 505"},
		"TLS":                      {"\x16\x03\x01\x00\xa5\x01\x00\x00\xa1\x03\x03", "0 400"},
		"headers without an end":   {"GET / HTTP/1.1\r\nHost: localhost\r\nX: " + strings.Repeat("x", 80<<10) + "\r\n\r\n", "431"},
		"a body that ends early":   {post + "Content-Length: 100\r\n\r\n{", "400"},
		"chunks that end early":    {post + "Transfer-Encoding: chunked\r\n\r\n100\r\n{", "400"},
		"chunks that are too many": {post + "Transfer-Encoding: chunked\r\n\r\n" + strings.Repeat("8000\r\n"+strings.Repeat(" ", 0x8000)+"\r\n", 10) + "0\r\n\r\n", "413"},
		"a chunk of a bad length":  {post + "Transfer-Encoding: chunked\r\n\r\nzz\r\n{}\r\n", "400"},
		"chunks of a GET":          {"GET /v1/cluster HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n", "400"},
	} {
		t.Run(name, func(t *testing.T) {
			r := w.exchange(0, http.MethodPost, test.text, true, cluster.Patience)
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
			for i := range w.Nodes { // metadata that came through would keep a follower from forwarding
				w.exchange(i, http.MethodPost, text, false, cluster.Patience).Expect(t, http.StatusOK, "{")
			}
		})
	}
}

// A body that comes slowly holds no place of others, and what holds places is
// bounded and refused with a hint.
func TestSlowBodies(t *testing.T) {
	w := shared(t)
	done := make(chan cluster.Response, 200)
	for range cap(done) {
		go func() {
			done <- w.exchange(0, http.MethodPost, "POST /v1/transactions HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\nContent-Length: 100\r\n\r\n{", false, 2*time.Second)
		}()
	}
	w.post(0, "/v1/transactions", get).Expect(t, http.StatusOK, `"outcome":"COMMIT"`)
	for range cap(done) {
		if r := <-done; r.Err == nil {
			t.Errorf("half a body was answered: %d %s", r.Status, r.Body)
		}
	}
}

// marks are what a refused request must not move: the length of Raft's log, and of what
// the processes have logged.
type marks struct{ entries, logged uint64 }

// quiet waits until the cluster has nothing to do, and returns its marks.
func (w *world) quiet() (m marks) {
	w.t.Helper()
	w.eventually("the cluster is quiet", func() bool {
		before, idle := w.marks()
		time.Sleep(30 * time.Millisecond) // paces two looks: quiet is that nothing came between them
		m, _ = w.marks()
		return idle && m == before
	})
	return m
}

func (w *world) marks() (m marks, idle bool) {
	w.t.Helper()
	idle = true
	for _, n := range w.Nodes {
		s, err := w.Client.Status(cluster.Within(w.t, cluster.Patience), n.RPC)
		if err != nil {
			w.t.Fatal(err)
		}
		m.entries += s.GetLastIndex()
		idle = idle && s.GetPreparing()+s.GetDeciding() == 0
	}
	for _, p := range w.Processes() {
		info, err := os.Stat(p.Log)
		if err != nil {
			w.t.Fatal(err)
		}
		m.logged += uint64(info.Size())
	}
	return m, idle
}

// refusal is a request that was refused.
type refusal struct {
	name string
	send func() cluster.Response
}

// leaveNoTrace repeats refused requests while nothing else happens. If that moved the
// marks, each half of them is tried, down to one, which is an error if it moves them thrice.
func (w *world) leaveNoTrace(refused []refusal) {
	w.t.Helper()
	for try := 1; len(refused) > 0; try++ {
		before := w.quiet()
		refused = slices.DeleteFunc(slices.Clone(refused), func(x refusal) bool {
			r := x.send()
			return r.Err != nil || r.Status < 400 || r.Status >= 500 // not refused this time: it may leave something
		})
		if half := len(refused) / 2; w.quiet() == before {
			return
		} else if half > 0 {
			w.leaveNoTrace(refused[:half])
			w.leaveNoTrace(refused[half:])
			return
		}
		if try == 3 {
			w.t.Errorf("a refused request left entries in Raft's log or lines in the processes' logs: %s", refused[0].name)
			return
		}
	}
}

// record is the head of a log line: its level, who logs it, and the rest.
var record = regexp.MustCompile(`^\S+Z \[([A-Z]+)\] +(\S+): (.*)`)

// isDefect tells whether a line of the processes' logs is one that no request may cause.
// The level counts where it stands: an operator may write "[ERROR]" as a name.
func isDefect(line string) bool {
	if strings.HasPrefix(line, "  | ") { // what a client wrote, of an operator's word that was accepted
		return false
	}
	parts := record.FindStringSubmatch(line)
	if parts == nil || strings.Contains(line, "panic") || strings.Contains(line, "defect") {
		return true // also what gRPC, its gateway or net/http log themselves
	}
	connection := strings.HasSuffix(parts[2], ".raft") || strings.HasSuffix(parts[2], ".transport") // they end with a leadership
	givenUp := strings.HasPrefix(parts[3], "ALERT ") && strings.Contains(parts[3], "alert=needs_operator")
	return parts[1] == "ERROR" && !connection && !givenUp // a request that gives a branch up is answered, and asks for an alert
}

// TestIsDefect has the lines that TestFuzz took for defects by mistake, and those that it must find.
func TestIsDefect(t *testing.T) {
	const at = "2026-11-26T03:51:57.966Z "
	for line, want := range map[string]bool{
		at + "[ERROR] n1: a command was not applied":       true,
		at + "[WARN]  n1: a defect: no such row":           true,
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

// defects are the lines of the processes' logs that no request may cause.
func (w *world) defects() (found []string) {
	w.t.Helper()
	for _, p := range w.Processes() {
		text, err := os.ReadFile(p.Log)
		if err != nil {
			w.t.Fatal(err)
		}
		for line := range strings.Lines(string(text)) {
			if isDefect(line) {
				found = append(found, fmt.Sprintf("%s: %s", p.Name, line))
			}
		}
	}
	return found
}
