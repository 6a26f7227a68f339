package request

import (
	"sync"
	"time"
)

// A pool does not report that it has closed a connection, so preparedSessions remembers at most maxSessions of them, and
// forgets all every sessionsPeriod.
const maxSessions, sessionsPeriod = 256, time.Minute

// noSuchStatement is the SQLSTATE of an EXECUTE whose statement the session lacks.
const noSuchStatement = "26000"

// preparedSessions remembers which connections to PostgreSQL have called concordat.prepare_statements (ADR 0056).
type preparedSessions struct {
	mu       sync.Mutex
	known    map[any]bool
	since    time.Time
	disabled bool
}

// lookup reports whether a connection should use the prepared statements, and whether it has them.
func (p *preparedSessions) lookup(id any) (use, has bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if time.Since(p.since) > sessionsPeriod {
		p.known, p.since = map[any]bool{}, time.Now()
	}
	has = p.known[id]
	return !p.disabled && id != nil && (has || len(p.known) < maxSessions), has
}

// add records that a connection, which lookup has allowed to use the statements, has them.
func (p *preparedSessions) add(id any) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.known[id] = true
}

// lost reports whether err shows that a connection has lost the statements, as it does behind a pooler or after
// DISCARD ALL. The pool then calls the procedures from now on.
func (p *preparedSessions) lost(err error) bool {
	if state, _ := codes(err); state != noSuchStatement {
		return false
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	p.disabled = true
	return true
}
