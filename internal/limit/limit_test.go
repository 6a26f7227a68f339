package limit

import (
	"context"
	"net"
	"net/http"
	"net/http/httptest"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

func TestBudgetEvictsFromTheLargestOwner(t *testing.T) {
	b := &Budget{Capacity: 10}
	var evicted []string
	take := func(name string, size int) *Share {
		return b.Take(name[:1], size, func() { evicted = append(evicted, name) })
	}
	a1, b1, b2, b3 := take("a1", 3), take("b1", 2), take("b2", 2), take("b3", 3)
	b1.Add(0)
	a1.Add(1)
	b2.Add(100) // already evicted
	b3.Add(100)
	if want := []string{"b2", "b1", "b3"}; !slices.Equal(evicted, want) {
		t.Errorf("evicted %v, want %v", evicted, want)
	}
	if b1.Release() || !a1.Release() || a1.Release() || b.used != 0 || len(b.accounts) != 0 {
		t.Errorf("%d are used by %v", b.used, b.accounts)
	}
}

// pipe returns a tracked connection and its other end.
func pipe(p *Conns) (*Conn, net.Conn) {
	server, client := net.Pipe()
	return p.Track(server), client
}

func isOpen(c net.Conn) bool { return c.SetDeadline(time.Time{}) == nil }

func TestConnsEvictOnlyTheirOwnKind(t *testing.T) {
	p := NewConns()
	shop, _ := pipe(p)
	shop.Authenticate("shop")
	for identity, limit := range map[string]int{"": maxAnonymousBytes / silentBytes, "attacker": maxConns - 1} {
		var conns []*Conn
		for range limit + 1 {
			c, _ := pipe(p)
			if conns = append(conns, c); identity != "" {
				c.Authenticate(identity)
			}
		}
		if isOpen(conns[0]) || !isOpen(conns[1]) || !isOpen(shop) {
			t.Errorf("identity %q: want only its oldest connection closed", identity)
		}
		for _, c := range conns {
			_ = c.Close()
		}
	}
	if p.anonymous.used != 0 || p.authenticated.used != 1 {
		t.Errorf("closed connections still count: %d bytes, %d connections", p.anonymous.used, p.authenticated.used)
	}
}

func TestOnlyAnonymousConnsPayForBytes(t *testing.T) {
	for _, authenticated := range []bool{false, true} {
		c, client := pipe(NewConns())
		if authenticated {
			c.Authenticate("shop")
		}
		go client.Write(make([]byte, maxAnonymousBytes/2))
		if _, err := c.Read(make([]byte, maxAnonymousBytes/2)); err != nil || isOpen(c) != authenticated {
			t.Errorf("authenticated %v: open %v, %v", authenticated, isOpen(c), err)
		}
	}
}

func TestAnonymousRate(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		server := HTTPServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
			if r.URL.Path == "/token" {
				Authenticate(r, "shop")
			}
		}))
		send := func(path string, count int) time.Duration {
			c, _ := pipe(NewConns())
			start := time.Now()
			for range count {
				server.Handler.ServeHTTP(nil, httptest.NewRequestWithContext(server.ConnContext(t.Context(), c), "GET", path, nil))
			}
			return time.Since(start).Round(time.Millisecond)
		}
		if flood, probe, client := send("/", 1+3*anonymousRate), send("/", 1), send("/token", 10); flood != 2*time.Second || probe+client != 0 {
			t.Errorf("the flood took %s, the probe %s, the client %s", flood, probe, client)
		}
	})
}

func TestThrottle(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const cost = 200 * time.Millisecond
		var runs atomic.Uint64
		throttle := NewThrottle(runs.Load)
		work := func() (time.Duration, error) {
			runs.Add(1)
			<-time.After(cost)
			return cost, nil
		}
		ctx, cancel := context.WithTimeout(t.Context(), 100*cost)
		defer cancel()
		var attack sync.WaitGroup
		for range 500 {
			attack.Go(func() { _ = throttle.Do(ctx, "attacker", work) })
		}
		synctest.Wait()
		if err := throttle.Do(ctx, "operator", work); err != nil || runs.Load() != 2 {
			t.Errorf("the second owner's request was number %d: %v", runs.Load(), err)
		}
		if attack.Wait(); runs.Load() != 11 {
			t.Errorf("%d requests ran in the time of 100, want 11", runs.Load())
		}
		idle := NewThrottle(func() uint64 { return 0 })
		start := time.Now()
		for range 10 {
			_ = idle.Do(t.Context(), "operator", work)
		}
		if d := time.Since(start); d != 10*cost {
			t.Errorf("10 requests to an idle server took %s", d)
		}
	})
}
