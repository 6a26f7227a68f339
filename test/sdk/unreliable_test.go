package sdk

import (
	"context"
	"maps"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
	"github.com/concordat-tx/concordat/test/support/seed"
)

func pick[E any](list []E) E { return list[seed.Rand.IntN(len(list))] }

func oneIn(n int) bool { return seed.Rand.IntN(n) == 0 }

func upTo(d time.Duration) time.Duration { return time.Duration(seed.Rand.Int64N(int64(d))) }

// tally counts events by name. It is safe for concurrent use.
type tally struct {
	mu     sync.Mutex
	counts map[string]int
}

func (t *tally) add(name string) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.counts == nil {
		t.counts = map[string]int{}
	}
	t.counts[name]++
}

func (t *tally) snapshot() map[string]int {
	t.mu.Lock()
	defer t.mu.Unlock()
	return maps.Clone(t.counts)
}

// unreliable runs proxies that mistreat one call in ten.
type unreliable struct {
	seen     *tally
	underWay atomic.Int64 // the calls that it has yet to deliver, or that have no response yet
}

// delivery is one call at a proxy.
type delivery struct {
	request *Message
	send    func() *Message
	later   func(after time.Duration) // sends it in the background
}

// lateness is mostly short, and sometimes longer than the timeout of a run.
func lateness() time.Duration {
	if oneIn(20) {
		return upTo(longestTimeout + time.Second)
	}
	return upTo(200 * time.Millisecond)
}

func delay() {
	time.Sleep(lateness()) // paces: the delay is the fault
}

func strip(h http.Header) {
	for _, name := range []string{TransactionHeader, ReceiptsHeader, "Concordat-Cluster", "Request-Timeout"} {
		h.Del(name)
	}
}

type mishap struct {
	name string
	do   func(delivery) *Message
}

var mishaps = []mishap{
	{"request dropped", func(delivery) *Message { return nil }},
	{"response dropped", func(d delivery) *Message { d.send(); return nil }},
	{"response replaced", func(d delivery) *Message { d.send(); return &Message{Status: http.StatusBadGateway} }},
	{"request delayed", func(d delivery) *Message { delay(); return d.send() }},
	{"response delayed", func(d delivery) *Message { defer delay(); return d.send() }},
	{"repeated after the response", func(d delivery) *Message { d.send(); return d.send() }},
	{"repeated at once", func(d delivery) *Message { d.later(0); return d.send() }},
	{"repeated late", func(d delivery) *Message { d.later(lateness()); return d.send() }},
	{"overtaken by later calls", func(d delivery) *Message { d.later(lateness()); return nil }},
	{"request stripped", func(d delivery) *Message { strip(d.request.Header); return d.send() }},
	{"response stripped", func(d delivery) *Message {
		response := d.send()
		if response != nil {
			strip(response.Header)
		}
		return response
	}},
}

// front returns the URL of a proxy that sends each copy of a call to the URL that backend returns.
func (u *unreliable) front(t *testing.T, kind string, client *http.Client, backend func() string) string {
	return u.listen(t, client, backend, func(d delivery) *Message {
		if !oneIn(10) {
			return d.send()
		}
		m := pick(mishaps)
		u.seen.add(kind + ": " + m.name)
		return m.do(d)
	})
}

// mute returns the URL of a proxy that answers no Submit or Release, and delivers only some, late.
func (u *unreliable) mute(t *testing.T, client *http.Client, backend func() string) string {
	return u.listen(t, client, backend, func(d delivery) *Message {
		if d.request.Method != http.MethodPost || strings.HasSuffix(d.request.Path, ":check") {
			return d.send()
		}
		if oneIn(5) {
			d.later(lateness())
		}
		return nil
	})
}

// listen runs a proxy. It delivers a call even if the sender has gone.
func (u *unreliable) listen(t *testing.T, client *http.Client, backend func() string, handle func(delivery) *Message) string {
	server := httptest.NewServer(Handler(func(request *Message) *Message {
		u.underWay.Add(1)
		defer u.underWay.Add(-1)
		send := func() *Message {
			ctx, cancel := context.WithTimeout(t.Context(), Timeout)
			defer cancel()
			if response, err := Send(ctx, client, backend(), request); err == nil {
				return response
			}
			return nil
		}
		return handle(delivery{request, send, func(after time.Duration) {
			u.underWay.Add(1)
			time.AfterFunc(after, func() { send(); u.underWay.Add(-1) })
		}})
	}))
	t.Cleanup(server.Close)
	return server.URL
}
