package e2e

import (
	"bytes"
	"io"
	"net/http"
	"net/http/httptest"
	"path"
	"sync"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/test/support/seed"
)

// phase is the point at which the proxy pauses a call.
type phase int

const (
	beforeService phase = iota
	afterService
)

func (s phase) String() string {
	if s == beforeService {
		return "before the service"
	}
	return "after the service"
}

// tccProxy forwards the agent's calls to the service, and replays each one after a random delay.
type tccProxy struct {
	target  string // base URL of the service
	server  *httptest.Server
	replays sync.WaitGroup

	mu sync.Mutex // guards all below
	// stop and at select one call to pause. stopped is closed when it is paused; closing resume releases it.
	stop            string
	at              phase
	stopped, resume chan struct{}
}

func newTCCProxy(t *testing.T, target string) *tccProxy {
	t.Helper()
	p := &tccProxy{target: target}
	p.server = httptest.NewServer(p)
	t.Cleanup(p.close)
	return p
}

// close waits for calls in flight and for replays.
func (p *tccProxy) close() {
	p.server.CloseClientConnections()
	p.server.Close()
	p.replays.Wait()
}

// pauseNext pauses the next call with the given name.
func (p *tccProxy) pauseNext(call string, at phase) (stopped <-chan struct{}, resume func()) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.stop = call
	p.at = at
	p.stopped = make(chan struct{})
	p.resume = make(chan struct{})
	return p.stopped, sync.OnceFunc(func() { close(p.resume) })
}

func (p *tccProxy) pause(call string, at phase) {
	p.mu.Lock()
	if p.stop != call || p.at != at {
		p.mu.Unlock()
		return
	}
	p.stop = ""
	stopped := p.stopped
	resume := p.resume
	p.mu.Unlock()
	close(stopped)
	<-resume
}

func (p *tccProxy) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	body, err := io.ReadAll(r.Body)
	if err != nil {
		panic(http.ErrAbortHandler)
	}
	call := path.Base(r.URL.Path)
	p.pause(call, beforeService)
	resp, answer, err := p.forward(r, body)
	p.pause(call, afterService)
	p.replays.Go(func() {
		<-time.After(time.Duration(seed.Rand.IntN(300)) * time.Millisecond)
		_, _, _ = p.forward(r, body)
	})
	if err != nil {
		panic(http.ErrAbortHandler)
	}
	w.WriteHeader(resp.StatusCode)
	_, _ = w.Write(answer) // the agent may be gone
}

// When a parallel test closes an httptest.Server, that can break a call on http.DefaultTransport.
var tccTransport = &http.Transport{}

func (p *tccProxy) forward(r *http.Request, body []byte) (*http.Response, []byte, error) {
	req, err := http.NewRequest(r.Method, p.target+r.URL.Path, bytes.NewReader(body))
	if err != nil {
		return nil, nil, err
	}
	req.Header = r.Header.Clone()
	resp, err := tccTransport.RoundTrip(req)
	if err != nil {
		return nil, nil, err
	}
	defer resp.Body.Close()
	answer, err := io.ReadAll(resp.Body)
	return resp, answer, err
}
