package tcc

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptrace"
	"net/url"
	"strings"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/concordat-tx/concordat/fsm"
)

// The calls of a service; each is a path below its base URL.
const (
	callTry     = "try"
	callConfirm = "confirm"
	callCancel  = "cancel"
)

const (
	// callTimeout limits one confirm or cancel. A try is limited by the prepare budget.
	callTimeout = 10 * time.Second
	dialTimeout = 5 * time.Second
	// idleTimeout is below the 5 s of common servers (Apache, Node.js, uvicorn), so that they do not close a
	// connection just as it is reused.
	idleTimeout  = 4 * time.Second
	maxIdleConns = 64
	// maxQuotedBytes limits how much of a response body an error quotes.
	maxQuotedBytes = 200
)

// answer classifies the result of a call. It is a label of the metrics.
type answer string

const (
	unknown answer = "unknown" // no response, or an unexpected status: the call may have had an effect
	ok      answer = "ok"      // a status from 200 to 299 other than 202
	refused answer = "refused" // 409
	unsent  answer = "unsent"  // no connection was established
)

// reply is the result of a call. err is set if answer is unknown or unsent.
type reply struct {
	answer answer
	status int // 0 if there was no response
	body   []byte
	err    error
}

// checkURL parses and validates a service's base URL.
func checkURL(text string) (*url.URL, error) {
	u, err := url.Parse(text)
	switch {
	case err != nil:
		return nil, errors.New("not a URL") // err would reveal credentials in the URL
	case u.User != nil:
		return nil, errors.New("no user or password within the URL: calls are signed with the secret")
	case u.Scheme != "http" && u.Scheme != "https", u.Hostname() == "":
		return nil, errors.New("must be http://HOST[:PORT][/PATH] or https://…")
	case u.RawQuery != "" || u.ForceQuery || u.Fragment != "":
		return nil, errors.New("no query and no fragment: try, confirm and cancel are paths below it")
	}
	return u, nil
}

func newClient() *http.Client {
	dialer := &net.Dialer{Timeout: dialTimeout}
	return &http.Client{
		// Call only the configured address: ignore proxy variables and do not follow redirects.
		Transport: &http.Transport{
			DialContext: dialer.DialContext, TLSHandshakeTimeout: dialTimeout,
			MaxIdleConnsPerHost: maxIdleConns, IdleConnTimeout: idleTimeout, DisableCompression: true,
		},
		CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
	}
}

// call sends one request for the reservation key and records its metrics.
func (m *manager) call(ctx context.Context, name, key string, body []byte) reply {
	if name != callTry {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, callTimeout)
		defer cancel()
	}
	defer prometheus.NewTimer(m.callSeconds.WithLabelValues(name)).ObserveDuration()
	r := m.roundTrip(ctx, name, key, body)
	if r.err != nil {
		r.err = fmt.Errorf("%s: %w", name, r.err)
	}
	m.calls.WithLabelValues(name, string(r.answer)).Inc()
	return r
}

func (m *manager) roundTrip(ctx context.Context, name, key string, body []byte) reply {
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, m.url.JoinPath(name).String(), bytes.NewReader(body))
	if err != nil {
		return reply{answer: unsent, err: err}
	}
	req.Header.Set("User-Agent", "concordat")
	if json.Valid(body) {
		req.Header.Set("Content-Type", "application/json")
	} else if len(body) > 0 {
		req.Header.Set("Content-Type", "application/octet-stream")
	}
	m.options.Secret.sign(req, key, body, time.Now())
	r := reply{answer: unsent}
	trace := &httptrace.ClientTrace{GotConn: func(httptrace.GotConnInfo) { r.answer = unknown }}
	resp, err := m.client.Do(req.WithContext(httptrace.WithClientTrace(ctx, trace)))
	if err != nil {
		r.err = err
		return r
	}
	defer func() { _ = resp.Body.Close() }()
	r.status = resp.StatusCode
	if r.body, err = io.ReadAll(io.LimitReader(resp.Body, fsm.MaxResultBytes+1)); err != nil {
		r.err = fmt.Errorf("read the body of response %s: %w", resp.Status, err)
		return r
	}
	switch {
	case r.status == http.StatusConflict:
		r.answer = refused
	case r.status >= 200 && r.status < 300 && r.status != http.StatusAccepted:
		r.answer = ok
	default:
		r.err = fmt.Errorf("the service answered %s: %q%s", resp.Status, sanitize(r.body, maxQuotedBytes), hint(resp))
	}
	return r
}

// hint returns the likely cause of an unexpected status as an error suffix, or "".
func hint(resp *http.Response) string {
	switch {
	case resp.StatusCode == http.StatusAccepted:
		return "; 202 does not mean that the call is complete: answer 200 when it is"
	case resp.StatusCode >= 300 && resp.StatusCode < 400:
		return fmt.Sprintf("; redirects are not followed: set the agent's --url to the target (%q)", sanitize([]byte(resp.Header.Get("Location")), maxQuotedBytes))
	case resp.StatusCode == http.StatusUnauthorized:
		if at, err := http.ParseTime(resp.Header.Get("Date")); err == nil && time.Since(at).Abs() > maxSkew {
			return fmt.Sprintf("; its clock is %s off this machine's, at most %s are allowed", time.Since(at).Abs().Round(time.Second), maxSkew)
		}
	}
	return ""
}

// unavailable reports whether the service is unreachable, directly or according to a proxy.
func (r reply) unavailable() bool {
	switch r.status {
	case http.StatusBadGateway, http.StatusServiceUnavailable, http.StatusGatewayTimeout:
		return true
	}
	return r.answer == unsent
}

// reservedNothing reports whether the status shows that the try has ended in failure. It excludes statuses that
// a proxy may send while the service is still working.
func (r reply) reservedNothing() bool {
	return r.status >= 400 && r.status < 500 && r.status != http.StatusRequestTimeout || r.status == http.StatusInternalServerError
}

// message returns the body of a 409 response as a reason message.
func (r reply) message() string {
	return cmp.Or(sanitize(r.body, fsm.MaxReasonBytes), "the service answered 409 with an empty body")
}

// sanitize converts the first limit bytes of b to one line of valid UTF-8.
func sanitize(b []byte, limit int) string {
	text := strings.ToValidUTF8(string(b[:min(len(b), limit)]), "\uFFFD")
	text = strings.Map(func(r rune) rune {
		if r < ' ' || r == 0x7F {
			return ' '
		}
		return r
	}, text)
	return strings.TrimSpace(text)
}
