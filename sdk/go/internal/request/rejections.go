package request

import (
	"fmt"
	"log"
	"strings"
	"sync"
	"time"

	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// A call that has lost its transaction gets status 400 from a route that requires one, and callers rarely show that
// response's body. The service therefore logs the rejection (L4). Anyone can send such requests, so the log is bounded.

const maxRejectionsPerMinute = 10

// rejectionLog logs requests that are rejected before their handler runs. It is safe for concurrent use.
type rejectionLog struct {
	mu     sync.Mutex
	since  time.Time       // when the current minute began
	logged map[string]bool // the subjects logged in that minute
}

func (l *rejectionLog) add(method, path string) {
	route := fmt.Sprintf("%.200s", method+" "+path)
	if l.admit(route, time.Now()) {
		log.Printf("concordat: %q was rejected, because it requires a transaction and has no Concordat-Transaction header. Usually the caller "+
			"is outside a transaction function, uses a client that is not wrapped for this host, or has lost its context on another thread; "+
			"or a proxy drops the header. This is logged at most once a minute [transaction-required]", route)
	}
}

// addRefusal logs why the service does not join the transaction that a header names. The header may be forged.
func (l *rejectionLog) addRefusal(header string, why error) {
	id, _, _ := strings.Cut(header, ":")
	if !wire.ValidID(id) {
		id = "?"
	}
	if l.admit(id, time.Now()) {
		log.Printf("concordat: transaction %s is refused: %s [%s]", id, wire.Printable(wire.Unnamed(why)), wire.NameOf(why))
	}
}

func (l *rejectionLog) admit(subject string, now time.Time) bool {
	l.mu.Lock()
	defer l.mu.Unlock()

	if now.Sub(l.since) >= time.Minute {
		l.since, l.logged = now, map[string]bool{}
	}
	if l.logged[subject] || len(l.logged) >= maxRejectionsPerMinute {
		return false
	}
	l.logged[subject] = true
	return true
}
