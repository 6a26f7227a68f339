package server

import (
	"sync"
	"time"

	"github.com/hashicorp/go-hclog"
)

// warnEvery is how often a warning is repeated while its cause lasts.
const warnEvery = time.Minute

// OutageLog logs the results of a repeated operation, such as a ping. It writes at most one warning a minute, and one
// line when the outage has ended. Suppressing repeated errors would not be enough, because a single outage produces
// alternating errors. Set the exported fields before the first use. It is safe for concurrent use.
type OutageLog struct {
	Logger             hclog.Logger
	Failure, Recovered string // the messages

	mu       sync.Mutex // guards the fields below
	warnedAt time.Time
	warned   bool // the last line was a warning
}

// Report records the result of one try, and logs it subject to the rate limit.
func (o *OutageLog) Report(err error) {
	o.mu.Lock()
	defer o.mu.Unlock()

	switch {
	case err == nil && o.warned:
		o.warned = false
		o.Logger.Info(o.Recovered)
	case err != nil && time.Since(o.warnedAt) >= warnEvery:
		o.warned = true
		o.warnedAt = time.Now()
		o.Logger.Warn(o.Failure, "error", err)
	}
}

// warnUnlessDown logs the failure of a call to the resource manager. While the database is unreachable every call
// fails, and the pings have reported the cause, so the failure is then logged at debug level.
func (s *Server) warnUnlessDown(message string, args ...any) {
	level := hclog.Warn
	if s.reach.failing.Load() {
		level = hclog.Debug
	}
	s.log.Log(level, message, args...)
}
