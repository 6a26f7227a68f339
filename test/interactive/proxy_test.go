package interactive

import (
	"bytes"
	"context"
	"io"
	"maps"
	"net/http"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/concordat-tx/concordat/rpc/interactive"
	"github.com/concordat-tx/concordat/test/seed"
)

// faultRate is the share of calls that get a fault.
const faultRate = 0.12

// proxy stands between all callers and services. It sends each request to a random process of the service.
type proxy struct {
	backends   map[string][]string     // by service
	transports map[int]*http.Transport // by major version of HTTP
	injected   tally
	late       sync.WaitGroup // requests that are delivered after their caller got a response
	previous   sync.Map       // the last *response, by service and version of HTTP
}

// exchange is one request at the proxy.
type exchange struct {
	*proxy
	request *http.Request
	body    []byte
}

// response is a buffered response. nil stands for a broken connection.
type response struct {
	status          int
	header, trailer http.Header
	body            []byte
	truncated       bool
}

// pause waits for 1 ms to 2 s, usually briefly. The longest pauses exceed the idle timeout.
func pause() { <-time.After(time.Millisecond << seed.Rand.IntN(12)) }

var faults = map[string]func(exchange) *response{
	"drop the request":        func(x exchange) *response { return nil },
	"drop the response":       func(x exchange) *response { x.forward(); return nil },
	"delay the request":       func(x exchange) *response { pause(); return x.forward() },
	"delay the response":      func(x exchange) *response { defer pause(); return x.forward() },
	"retry":                   func(x exchange) *response { x.forward(); return x.forward() },
	"duplicate at once":       func(x exchange) *response { x.late.Go(func() { x.forward() }); return x.forward() },
	"duplicate later":         func(x exchange) *response { x.forwardLater(); return x.forward() },
	"fail, and deliver later": func(x exchange) *response { x.forwardLater(); return nil },
	"return an earlier response": func(x exchange) *response {
		earlier, _ := x.previous.Load(x.route())
		x.forward()
		r, _ := earlier.(*response)
		return r
	},
	"truncate the response": func(x exchange) *response { return x.forward().with(func(r *response) { r.truncated = true }) },
	"strip the transaction": func(x exchange) *response { return x.without(interactive.TransactionHeader) },
	"strip the owners":      func(x exchange) *response { return x.without(interactive.OwnersHeader) },
	"strip the options":     func(x exchange) *response { return x.without(interactive.OptionsHeader) },
	"strip the receipt": func(x exchange) *response {
		return x.forward().with(func(r *response) {
			r.header.Del(interactive.ReceiptHeader)
			r.trailer.Del(interactive.ReceiptHeader)
		})
	},
}

var faultNames = slices.Sorted(maps.Keys(faults))

func (p *proxy) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	body, err := io.ReadAll(r.Body)
	if err != nil {
		panic(http.ErrAbortHandler)
	}
	handle := exchange.forward
	if seed.Rand.Float64() < faultRate {
		name := pick(faultNames)
		p.injected.add(name)
		handle = faults[name]
	}
	resp := handle(exchange{p, r.Clone(context.Background()), body})
	if resp == nil {
		panic(http.ErrAbortHandler)
	}
	maps.Copy(w.Header(), resp.header)
	w.WriteHeader(resp.status)
	if w.(http.Flusher).Flush(); resp.truncated {
		panic(http.ErrAbortHandler)
	}
	_, _ = w.Write(resp.body)
	for name, values := range resp.trailer {
		w.Header()[http.TrailerPrefix+name] = values
	}
}

func (x exchange) route() string { return x.request.Proto + x.request.URL.Path }

// forward delivers the request, even if its caller has gone.
func (x exchange) forward() *response {
	ctx, cancel := context.WithTimeout(context.Background(), deadline)
	defer cancel()
	path := x.request.URL.Path
	req, _ := http.NewRequestWithContext(ctx, http.MethodPost, "http://"+pick(x.backends[strings.Split(path, "/")[1]])+path, bytes.NewReader(x.body))
	req.Header = x.request.Header.Clone()
	resp, err := x.transports[x.request.ProtoMajor].RoundTrip(req)
	if err != nil {
		return nil
	}
	defer resp.Body.Close()
	body, err := io.ReadAll(resp.Body)
	if err != nil {
		return nil
	}
	r := &response{status: resp.StatusCode, header: resp.Header, trailer: resp.Trailer, body: body}
	x.previous.Store(x.route(), r)
	return r
}

// forwardLater lets later calls and the commit overtake the request.
func (x exchange) forwardLater() { x.late.Go(func() { pause(); x.forward() }) }

func (x exchange) without(header string) *response {
	x.request.Header.Del(header)
	return x.forward()
}

// with returns a changed copy of r.
func (r *response) with(change func(*response)) *response {
	if r == nil {
		return nil
	}
	changed := &response{status: r.status, header: r.header.Clone(), trailer: r.trailer.Clone(), body: r.body}
	change(changed)
	return changed
}

func pick[T any](list []T) T { return list[seed.Rand.IntN(len(list))] }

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
