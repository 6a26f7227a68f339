package request

import (
	"fmt"
	"log"
	"sync"
	"time"
)

// A call that has lost its transaction gets status 400 from a route that requires one, and callers rarely show that
// response's body. The service therefore logs the rejection (L4). Anyone can send such requests, so the log is bounded.

const maxRejectionsPerMinute = 10

// rejectionLog logs requests that lack a required transaction. It is safe for concurrent use.
type rejectionLog struct {
	mu     sync.Mutex
	since  time.Time       // when the current minute began
	logged map[string]bool // the routes logged in that minute
}

func (l *rejectionLog) add(method, path string) {
	route := fmt.Sprintf("%.200s", method+" "+path)
	if l.admit(route, time.Now()) {
		log.Printf("concordat: %q was rejected, because it requires a transaction and has no Concordat-Transaction header. Usually the caller "+
			"is outside a transaction function, uses a client that is not wrapped for this host, or has lost its context on another thread; "+
			"or a proxy drops the header. This is logged at most once a minute [transaction-required]", route)
	}
}

func (l *rejectionLog) admit(route string, now time.Time) bool {
	l.mu.Lock()
	defer l.mu.Unlock()

	if now.Sub(l.since) >= time.Minute {
		l.since, l.logged = now, map[string]bool{}
	}
	if l.logged[route] || len(l.logged) >= maxRejectionsPerMinute {
		return false
	}
	l.logged[route] = true
	return true
}
