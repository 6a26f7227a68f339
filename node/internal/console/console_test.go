package console

import (
	"context"
	"encoding/json"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/rpc/access"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/client"
)

// browser sends the requests of the page. test/console has the tests with a real one.
type browser struct {
	*testing.T
	server              http.Handler
	origin, cookie, key string
}

// expect sends a request, with header pairs that replace the page's own, and checks the status.
func (b browser) expect(status int, method, path, body string, header ...string) *httptest.ResponseRecorder {
	b.Helper()
	r := httptest.NewRequest(method, b.origin+"/console/"+path, strings.NewReader(body))
	r.Header = http.Header{"Content-Type": {"application/json"}, "Origin": {b.origin}, "Cookie": {b.cookie}, keyHeader: {b.key}}
	for i := 0; i < len(header); i += 2 {
		r.Header.Set(header[i], header[i+1])
	}
	w := httptest.NewRecorder()
	if b.server.ServeHTTP(w, r); w.Code != status {
		b.Fatalf("%s %s %q: status %d, want %d: %s", method, path, header, w.Code, status, w.Body)
	}
	return w
}

func (b browser) signIn(status int, secret string) browser {
	b.Helper()
	w := b.expect(status, "POST", "sign-in", `{"secret":"`+secret+`"}`)
	var body struct{ Key string }
	_ = json.Unmarshal(w.Body.Bytes(), &body) // without a key, later requests fail
	b.cookie, _, _ = strings.Cut(w.Header().Get("Set-Cookie"), ";")
	b.key = body.Key
	return b
}

// admitted is the status of read after a successful authentication. The invalid query spares the tests a cluster.
const admitted = http.StatusBadRequest

func (b browser) read(status int, header ...string) {
	b.Helper()
	b.expect(status, "GET", "api/audit?invalid", "", header...)
}

// checkSession checks a new session until it expires.
func (b browser) checkSession() {
	b.read(admitted)
	b.read(401, "Cookie", "")
	b.read(401, "Cookie", b.cookie[:len(b.cookie)-4])
	b.read(401, keyHeader, "") // another port of the host receives the cookie
	for name := range reads {
		b.expect(401, "GET", "api/"+name, "", keyHeader, "wrong")
	}
	b.expect(401, "POST", "api/action", "{}", keyHeader, "wrong")
	for _, path := range []string{"api/action", "sign-in", "sign-out"} {
		b.expect(403, "POST", path, "{}", "Origin", "https://attacker.example")
		b.expect(403, "POST", path, "{}", "Origin", "")
		b.expect(403, "POST", path, "{}", "Sec-Fetch-Site", "same-site")
		b.expect(415, "POST", path, "{}", "Content-Type", "text/plain")
	}
	b.expect(404, "GET", "api/demo", "")
	b.expect(405, "POST", "api/demo", "{}")
	time.Sleep(8*time.Hour - time.Second)
	b.read(admitted)
	time.Sleep(2 * time.Second)
	b.read(401)
}

func TestLocal(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var codes []string
		stranger := browser{T: t, origin: "http://127.0.0.1:7200", server: newLocal(LocalConfig{Port: 7200, PrintLink: func(link string) {
			_, code, _ := strings.Cut(link, "#code=")
			codes = append(codes, code)
		}})}
		stranger.signIn(401, "").signIn(401, "guess").read(401)
		user := stranger.signIn(200, codes[0])
		stranger.signIn(401, codes[0]) // used
		time.Sleep(61 * time.Second)
		stranger.signIn(401, codes[1]) // expired
		if len(codes) != 3 {
			t.Errorf("%d links were printed, want 3", len(codes))
		}

		rebound := user
		rebound.origin = "http://attacker.example:7200"
		rebound.read(421)
		user.expect(400, "POST", "api/action", `{"action":"retry","id":"a","reason":" "}`)
		user.expect(200, "POST", "sign-out", "{}")
		user.read(401)
		stranger.signIn(200, codes[2]).checkSession()
	})
}

// The link of 'concordat dev' lasts as long as its process, and a browser without that link gets no session.
func TestLastingLink(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var codes []string
		start := func() browser {
			return browser{T: t, origin: "http://127.0.0.1:7402", server: newLocal(LocalConfig{Port: 7402, LastingLink: true, PrintLink: func(link string) {
				_, code, _ := strings.Cut(link, "#code=")
				codes = append(codes, code)
			}})}
		}

		stranger := start()
		first, second := stranger.signIn(200, codes[0]), stranger.signIn(200, codes[0])
		first.expect(200, "POST", "sign-out", "{}")
		first.read(401)
		second.checkSession()

		time.Sleep(30 * 24 * time.Hour)
		stranger.signIn(401, "").signIn(401, "guess").read(401)
		stranger.signIn(200, codes[0]).read(admitted)
		if about := stranger.expect(200, "GET", "about", "").Body.String(); len(codes) != 1 || strings.Contains(about, codes[0]) {
			t.Errorf("%d links were printed, and a stranger reads %s", len(codes), about)
		}

		rebound := stranger
		rebound.origin = "http://attacker.example:7402"
		rebound.signIn(421, codes[0])
		start().signIn(401, codes[0]) // after a restart
	})
}

func TestNode(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ca, err := auth.NewCA()
		if err != nil {
			t.Fatal(err)
		}
		credentials, err := ca.Issue(auth.Request{Identity: auth.Node.Named("n1")})
		if err != nil {
			t.Fatal(err)
		}
		viewer, viewerSecret := access.NewToken("viewer/bob", "", time.Now().Add(24*time.Hour))
		shop, shopSecret := access.NewToken("client/shop", "", time.Now().Add(24*time.Hour))
		guard := access.NewGuard(auth.Node.Named("n1"), credentials, hclog.NewNullLogger())
		guard.SetPolicy(&fsm.Policy{Version: 1, Tokens: map[string]*fsm.Token{viewer.ID: viewer, shop.ID: shop}})
		node := ForNode(NodeConfig{ID: "n1", Guard: guard, DialCluster: func() (*client.Client, error) { return nil, nil }})

		stranger := browser{T: t, origin: "https://n1.example", server: node}
		stranger.signIn(401, "").signIn(403, shopSecret).read(401)
		user := stranger.signIn(200, viewerSecret)
		if strings.Contains(user.cookie, viewerSecret) {
			t.Error("the cookie reveals the token")
		}
		stranger.origin += ":7202"
		if name, _, _ := strings.Cut(stranger.signIn(200, viewerSecret).cookie, "="); strings.HasPrefix(user.cookie, name+"=") {
			t.Error("a sign-in at another port replaces the cookie")
		}
		user.server = ForNode(NodeConfig{ID: "n2", Guard: guard, DialCluster: node.cfg.DialCluster}) // behind a load balancer
		user.checkSession()
	})
}

func TestRequestLimit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		node := ForNode(NodeConfig{})
		ctx, end := context.WithCancel(t.Context())
		for i := range maxRequests + 1 {
			if err := node.count(ctx); (err != nil) != (i == maxRequests) {
				t.Errorf("request %d: %v", i, err)
			}
		}
		end()
		synctest.Wait()
		if err := node.count(t.Context()); err != nil {
			t.Error(err)
		}
	})
}
