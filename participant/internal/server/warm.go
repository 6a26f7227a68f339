package server

import (
	"context"
	"sync"
	"time"

	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/participant/internal/sqldb"
)

// A pool closes unused sessions within seconds, because many databases may share a server's max_connections. But a
// login costs far more than a branch. So an agent that expects a branch keeps a few sessions warm.

const (
	// warmFor is how long the agent in use expects another branch after the last one.
	warmFor = 5 * time.Minute
	// warmPause is the least time between two calls of KeepWarm. The leader probes at least once a second, so the calls
	// are about 2 s apart.
	warmPause = 1500 * time.Millisecond
)

// warming is the state of keepWarm.
type warming struct {
	running sync.Mutex // held during a call of KeepWarm, and the pause after it
	timeout retry.Timeout
}

// keepWarm calls sqldb.Warmer in the background, unless it has just done so or the database does not answer in time.
func (s *Server) keepWarm() {
	db, ok := s.rm.(sqldb.Warmer)
	if !ok || s.reach.failing.Load() || !s.warming.running.TryLock() {
		return
	}

	s.spawn(func(ctx context.Context) {
		defer s.warming.running.Unlock()
		limited, done := s.warming.timeout.Start(ctx, 2*pingTimeout)
		db.KeepWarm(limited)
		done()
		_ = retry.Sleep(ctx, warmPause)
	})
}
