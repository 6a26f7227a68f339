package sqldb

import (
	"cmp"
	"errors"
	"sync"
	"time"
)

// Logins count as a problem once they have failed for minLoginPatience. If the last successful login was slow, the
// threshold is slowLoginFactor times its duration, because another agent would be no faster on that server.
const (
	minLoginPatience = 2 * time.Second
	slowLoginFactor  = 3
)

var errLoginHangs = errors.New("a connection attempt gets no answer")

// LoginReporter is an optional interface for a FailoverDatabase that records the logins of its pools.
type LoginReporter interface {
	FailoverDatabase
	Logins() *Logins
}

// Logins knows whether a process can open new connections. A ping does not show that, because it uses an open one.
// The zero value is ready, and safe for concurrent use.
type Logins struct {
	mu           sync.Mutex    // guards the fields below
	waitingSince time.Time     // the start of the first login after the last success; zero if there is none
	err          error         // of the last login that has failed since then
	took         time.Duration // of the last success
}

// Begin records the start of a login. Call end with its result. A server that is at its limit of connections counts as
// a success, because it would refuse any other agent too.
func (l *Logins) Begin() (end func(error)) {
	l.mu.Lock()
	defer l.mu.Unlock()
	start := time.Now()
	l.waitingSince = cmp.Or(l.waitingSince, start)

	return func(err error) {
		l.mu.Lock()
		defer l.mu.Unlock()
		switch {
		case err == nil:
			l.waitingSince = time.Time{}
			l.err = nil
			l.took = time.Since(start)
		case !l.waitingSince.IsZero(): // otherwise another login has succeeded meanwhile
			l.err = err
		}
	}
}

// LastError returns why the last login has failed, or nil if it has succeeded.
func (l *Logins) LastError() error {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.err
}

// Problem returns an error if all logins have failed or hung for some seconds.
func (l *Logins) Problem() error {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.waitingSince.IsZero() || time.Since(l.waitingSince) < max(minLoginPatience, slowLoginFactor*l.took) {
		return nil
	}
	return cmp.Or(l.err, errLoginHangs)
}
