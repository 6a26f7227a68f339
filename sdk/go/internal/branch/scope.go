package branch

import (
	"context"
	"time"

	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// A Scope is a branch's view of the request that uses it: the run's name and limits, and where to record failures and
// protected reads. Its fields do not change once application code is running.
type Scope struct {
	Ctx              context.Context // cancelled when the request ends
	Run              string          // ID:RUN
	LockTimeout      time.Duration
	Remaining        func() time.Duration // returns the time left, which a route or hold may shorten
	SecondCallAdvice string               // see wire.SecondCall
	InCaller         bool                 // the request is the caller's function, not a service's handler
	Serializable     bool                 // every branch is prepared and validated, even if read-only (L17)

	Failures *wire.Failures
	Reads    *ProtectedReads
}

// ConnectionTimeout returns how long to wait for a busy connection, either in the pool or shared within a branch.
func (s *Scope) ConnectionTimeout() time.Duration { return max(s.LockTimeout, time.Second) }
