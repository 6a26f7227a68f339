package branch

import (
	"context"
	"time"

	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// A Scope is what a branch knows about the request that uses it. It lets this package work without importing package
// request. Its fields do not change once application code is running.
type Scope struct {
	Ctx              context.Context // cancelled when the request ends
	Run              string          // the transaction id and run id, as ID:RUN
	Waits            wire.WaitPolicy
	LockWait         time.Duration
	BeganMillis      int64                // when the transaction's first run began, since 1970
	Remaining        func() time.Duration // returns the time left, which a route or hold may shorten
	SecondCallAdvice string               // the remedy to suggest if the run already has a branch in this database
	InCaller         bool                 // the request is the caller's function, not a service's handler
	Serializable     bool                 // the run is serializable, so even read-only branches are prepared (L17)

	// Failures records the errors that prevent the run from committing.
	Failures *wire.Failures

	// Reads records the databases that were read by branches that have ended, so that a later write to one of them
	// cannot cause a lost update; see reads.go.
	Reads *ProtectedReads
}

// ConnectionTimeout returns how long to wait for a free connection in the pool, or for another local transaction to
// finish with the branch's connection. Such waits can deadlock like lock waits, so the lock wait applies, with a
// minimum of one second.
func (s *Scope) ConnectionTimeout() time.Duration { return max(s.LockWait, time.Second) }

// hasEnded reports whether the request has expired or was cancelled.
func (s *Scope) hasEnded() bool { return s.Ctx.Err() != nil || s.Remaining() <= 0 }
