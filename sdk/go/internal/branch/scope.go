package branch

import (
	"context"
	"time"

	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// A Scope is a branch's view of the request that uses it: the run's name and limits, and where to record failures and
// the reads that a later write could turn into a lost update (see reads.go). Its fields do not change once application
// code is running.
type Scope struct {
	Ctx              context.Context // cancelled when the request ends
	Run              string          // the transaction id and run id, as ID:RUN
	LockTimeout      time.Duration
	Remaining        func() time.Duration // returns the time left, which a route or hold may shorten
	SecondCallAdvice string               // the remedy to suggest if the run already has a branch in this database
	InCaller         bool                 // the request is the caller's function, not a service's handler
	Serializable     bool                 // the run is serializable, so even read-only branches are prepared (L17)

	Failures *wire.Failures
	Reads    *ProtectedReads
}

// ConnectionTimeout returns how long to wait for a busy connection, either in the pool or shared within a branch.
func (s *Scope) ConnectionTimeout() time.Duration { return max(s.LockTimeout, time.Second) }
