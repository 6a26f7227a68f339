package tcc

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus/testutil"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/participant/internal/branchref"
	"github.com/concordat-tx/concordat/participant/internal/server"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

// An unexpected status is a transient error that gives the likely cause. Redirects are not followed.
func TestOtherAnswersAreRetried(t *testing.T) {
	elsewhere := httptest.NewServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) { t.Error("the redirect was followed") }))
	defer elsewhere.Close()
	for status, hint := range map[int]string{
		202: "answer 200 when it is", 301: "redirects are not followed", 308: "redirects are not followed",
		401: "its clock is 1h0m", 400: "", 404: "", 429: "", 500: "", 503: "",
	} {
		t.Run(fmt.Sprint(status), func(t *testing.T) {
			s, a := newAgent(t)
			w := work("t", 1)
			odd := func(_, _ string, w http.ResponseWriter) bool {
				w.Header().Set("Location", elsewhere.URL)
				w.Header().Set("Date", time.Now().Add(-time.Hour).UTC().Format(http.TimeFormat))
				w.WriteHeader(status)
				_, _ = io.WriteString(w, "odd\nwords")
				return true
			}
			s.setHooks(odd, nil)
			a.wantTransient(w, fmt.Sprint("try: the service answered ", status), `"odd words"`, hint)
			s.setHooks(nil, nil)
			a.mustPrepare(w)
			s.setHooks(odd, nil)
			a.wantUnsettled(w, true, fmt.Sprint("confirm: the service answered ", status))
			s.setHooks(nil, nil)
			a.wantSettled(w, true, done)
		})
	}
}

// respond returns a hook that responds with status.
func respond(status int) hook {
	return func(_, _ string, w http.ResponseWriter) bool { w.WriteHeader(status); return true }
}

// Web frameworks often respond with 201 or 204.
func TestSuccessStatuses(t *testing.T) {
	for _, status := range []int{201, 204} {
		s, a := newAgent(t)
		s.setHooks(nil, respond(status))
		confirmed, cancelled := work("t", 1), work("u", 2)
		a.mustPrepare(confirmed)
		a.wantSettled(confirmed, true, done)
		a.mustPrepare(cancelled)
		a.wantSettled(cancelled, false, done)
		s.wantEvents(confirmed, "try 200", "confirm 200")
		s.wantEvents(cancelled, "try 200", "cancel 200")
	}
}

// 404 completes a cancel only if every try failed. Otherwise the reservation may exist, or still be created.
func TestCancelOfAnUnknownKey(t *testing.T) {
	lose := func(string, string, http.ResponseWriter) bool { panic(http.ErrAbortHandler) }
	for name, test := range map[string]struct {
		tries []hook
		ends  bool
	}{
		"the payload is not valid":         {tries: []hook{respond(422)}, ends: true},
		"the service fails":                {tries: []hook{respond(500), respond(500)}, ends: true},
		"a proxy loses the service":        {tries: []hook{respond(502)}},
		"a proxy gives up":                 {tries: []hook{respond(408)}},
		"a try is not answered":            {tries: []hook{lose, respond(500)}},
		"a try is not answered at the end": {tries: []hook{respond(500), lose}},
		"the try succeeds":                 {tries: []hook{respond(500), nil}},
	} {
		t.Run(name, func(t *testing.T) {
			s, a := newAgent(t)
			w := work("t", 1)
			for _, try := range test.tries {
				s.setHooks(try, nil)
				if try == nil {
					a.mustPrepare(w)
				} else {
					a.wantTransient(w)
				}
			}
			a.crash()
			s.setHooks(respond(404), nil)
			if test.ends {
				a.wantSettled(w, false, done)
			} else {
				a.wantUnsettled(w, false, "404 Not Found", "its try had succeeded, or was not answered")
			}
			if open := a.openCount() != 0; open == test.ends {
				t.Errorf("open: %t", open)
			}
		})
	}
}

// Prepare retries while the service refuses connections, and succeeds once it is back.
func TestServiceRestartsWithinTheBudget(t *testing.T) {
	port, reservation, err := localcluster.ReservePort()
	must(t, err)
	defer reservation.Close()
	address := fmt.Sprint("127.0.0.1:", port)
	s, a := newAgent(t, func(o *Options) { o.URL = "http://" + address })
	s.server.Close()
	cfg := server.DefaultConfig()
	cfg.Name = "seats"
	cfg.ResourceManager = a.manager
	cfg.Cluster = noCluster{}
	branches, err := server.Open(t.Context(), cfg)
	must(t, err)
	defer branches.Close()
	w := work("t", 1)
	vote := make(chan pb.Vote, 1)
	go func() {
		r, err := branches.Prepare(context.Background(), &pb.PrepareRequest{
			Fence:  &pb.Fence{ClusterId: "c1", Generation: 1, Term: 1, Participant: "seats"},
			Branch: branchref.ToProto(w.Ref, "seats"), Payload: w.Payload, BudgetMs: 60000,
		})
		if err != nil {
			t.Error(err)
		}
		vote <- r.GetVote()
	}()
	refused := a.calls.WithLabelValues(callTry, string(unsent))
	eventually.True(t, "the service was tried more often than other errors allow", func() bool { return testutil.ToFloat64(refused) > 3 })
	listener, err := net.Listen("tcp", address)
	must(t, err)
	s.server = &httptest.Server{Listener: listener, Config: &http.Server{Handler: s}}
	s.server.Start()
	if v := <-vote; v != pb.Vote_VOTE_PREPARED {
		t.Errorf("vote %v", v)
	}
}

type noCluster struct{ server.Cluster }

func (noCluster) Nodes() []string { return nil }

func (noCluster) Outcomes(context.Context, string, *pb.OutcomesRequest) (*pb.OutcomesResponse, error) {
	return nil, errors.New("there is no cluster")
}

// A valid response to try becomes the branch's result. After an invalid one, the reservation is cancelled.
func TestResults(t *testing.T) {
	large := `"` + strings.Repeat("x", fsm.MaxResultBytes-2) + `"`
	for name, test := range map[string]struct {
		body string
		code pb.Reason_Code
	}{
		"none":          {"", 0},
		"an object":     {`{"a": 12345678901234567890}`, 0},
		"the largest":   {large, 0},
		"too large":     {large + " ", pb.Reason_INVALID},
		"far too large": {strings.Repeat(large, 3), pb.Reason_INVALID},
		"not JSON":      {"<html>", pb.Reason_INVALID},
		"binary":        {"\xff\x00", pb.Reason_INVALID},
	} {
		t.Run(name, func(t *testing.T) {
			s, a := newAgent(t)
			w := work("t", 1)
			s.setHooks(nil, func(call, _ string, w http.ResponseWriter) bool {
				if call == callTry {
					_, _ = io.WriteString(w, test.body)
				}
				return call == callTry
			})
			if test.code == 0 {
				if v := a.mustPrepare(w); string(v.Result) != test.body {
					t.Errorf("result %q", v.Result)
				}
				a.wantSettled(w, true, done)
				return
			}
			a.wantVote(w, pb.Vote_VOTE_ABORTED, test.code)
			a.wantSettled(w, false, done)
			s.wantEvents(w, "try 200", "cancel 200")
		})
	}
}

func TestRefusalMessageIsSanitized(t *testing.T) {
	for message, want := range map[string]string{
		"":                        "the service answered 409 with an empty body",
		"  no\nseats\tleft \x00":  "no seats left",
		"a\xffb":                  "a\uFFFDb",
		strings.Repeat("é", 1000): strings.Repeat("é", fsm.MaxReasonBytes/2),
	} {
		if got := (reply{body: []byte(message)}).message(); got != want {
			t.Errorf("%q is shown as %q, want %q", message, got, want)
		}
	}
}

// The payload is sent unchanged and signed, with the branch's key.
func TestPayloadIsPassedThrough(t *testing.T) {
	var got []byte
	var kind, path, key string
	s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		body, err := io.ReadAll(r.Body)
		if err == nil {
			err = testSecret.Verify(r, body, time.Now())
		}
		if err != nil || r.Method != http.MethodPost {
			t.Errorf("%s, %v", r.Method, err)
		}
		got = body
		kind = r.Header.Get("Content-Type")
		path = r.URL.Path
		key = r.Header.Get(HeaderBranch)
	}))
	defer s.Close()
	_, a := newAgent(t, func(o *Options) { o.URL = s.URL + "/a%20b/v1/" })
	for i, test := range []struct{ body, kind string }{
		{"{\"n\": 1.000000000000000000001,\n \"n\": 2}", "application/json"},
		{"\x00\xff not JSON", "application/octet-stream"},
		{"", ""},
	} {
		w := payload(fmt.Sprintf("t%d", i), uint64(i+1), test.body)
		a.mustPrepare(w)
		if string(got) != test.body || kind != test.kind || path != "/a b/v1/try" {
			t.Errorf("%q (%s) at %s, want %q (%s)", got, kind, path, test.body, test.kind)
		}
		if want := fmt.Sprintf("c1/seats/t%d/1.1.%d/%x", i, i+1, w.Digest); key != want {
			t.Errorf("key %s, want %s", key, want)
		}
		a.wantSettled(w, true, done)
		if len(got) != 0 || path != "/a b/v1/confirm" {
			t.Errorf("confirm has body %q at %s", got, path)
		}
	}
}

func TestProxyVariablesAreIgnored(t *testing.T) {
	if newClient().Transport.(*http.Transport).Proxy != nil {
		t.Error("the client uses a proxy")
	}
}

func TestBadURLs(t *testing.T) {
	for text, want := range map[string]string{
		"":                        "must be http",
		"127.0.0.1:80":            "not a URL",
		"ftp://host":              "must be http",
		"http://":                 "must be http",
		"http://ann:hidden@host":  "no user or password",
		"http://host?key=hidden":  "no query",
		"http://host/#x":          "no fragment",
		"http://ho st:hidden/%zz": "not a URL",
	} {
		_, err := checkURL(text)
		if err == nil || !strings.Contains(err.Error(), want) || strings.Contains(err.Error(), "hidden") {
			t.Errorf("%q: %v, want %q", text, err, want)
		}
	}
}

func TestSecretsAreNotShown(t *testing.T) {
	const hidden = "hidden-hidden-hidden"
	secret := mustSecret(hidden)
	var log bytes.Buffer
	_, a := newAgent(t, func(o *Options) {
		o.Secret = secret
		o.Logger = slog.New(slog.NewTextHandler(&log, &slog.HandlerOptions{Level: slog.LevelDebug}))
	})
	err := a.wantTransient(work("t", 1), "401") // the service has another secret
	a.manager.options.Logger.Error("everything", "options", a.options, "manager", secret)
	text := fmt.Sprintf("%v %+v %#v %s %q %x\n%v\n%s", secret, a.options, a.options, secret, secret, secret, err, log.String())
	for _, form := range []string{hidden, fmt.Sprintf("%x", hidden), fmt.Sprint([]byte(hidden))} {
		if strings.Contains(text, form) {
			t.Errorf("the secret is shown: %s", text)
		}
	}
}

func TestSecrets(t *testing.T) {
	path := filepath.Join(t.TempDir(), "secret")
	for text, ok := range map[string]bool{
		strings.Repeat("x", 15): false, strings.Repeat("x", 16): true, strings.Repeat("x", 15) + "\n": false,
		strings.Repeat("x", 16) + "\r\n": true, strings.Repeat("x", 5000): false,
	} {
		must(t, os.WriteFile(path, []byte(text), 0o600))
		if _, err := ReadSecret(path); (err == nil) != ok || err != nil && strings.Contains(err.Error(), "xxx") {
			t.Errorf("%q: %v", text, err)
		}
	}
	if _, err := ReadSecret(path + "-none"); err == nil {
		t.Error("ReadSecret succeeded for a missing file")
	}
}

// The service reads the same file, and does not decode it.
func TestASecretKeepsItsBytes(t *testing.T) {
	path := filepath.Join(t.TempDir(), "secret")
	const body = "0123456789abcdef"
	for _, key := range []string{" " + body + " ", "\ufeff" + body, "\xff\xfe" + body + "\n\x00", body + "\n", strings.Repeat("x", maxSecretBytes)} {
		must(t, os.WriteFile(path, []byte(key+"\r\n"), 0o600))
		if secret, err := ReadSecret(path); err != nil || string(secret.key) != key {
			t.Errorf("%.40q became %.40q (error: %v)", key, secret.key, err)
		}
	}
	if _, err := ReadSecret("/dev/zero"); err == nil {
		t.Error("ReadSecret succeeded for an endless file")
	}
}
