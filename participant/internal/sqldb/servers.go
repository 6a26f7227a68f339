package sqldb

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/time/rate"
)

// An agent opens another session when its open ones are slow to answer. On a saturated server, they are slow in all
// databases at once, and each login adds to the load. So the agents of one process share limits for each server.
const (
	// Together, they open growthBurst additional sessions at once, which is a whole pool, and then one every growthEvery.
	growthBurst = 32
	growthEvery = 100 * time.Millisecond
	// For saturatedFor after a slow probe, they open one every saturatedGrowthEvery.
	saturatedFor         = 10 * time.Second
	saturatedGrowthEvery = 2 * time.Second

	// maxProbing of them use a temporary connection at a time, to start or to look for a new primary. One that takes longer
	// than slowProbe lets the next one begin, because its database may be locked.
	maxProbing = 4
	slowProbe  = time.Second
)

// Servers has the limits that the agents of one process share. The zero value is ready, and safe for concurrent use.
type Servers struct {
	byAddress sync.Map // of *Server
}

// Server has the limits for one database server.
type Server struct {
	growth  *rate.Limiter
	probing chan struct{}             // a semaphore
	slowAt  atomic.Pointer[time.Time] // when a probe last took slowProbe, including its wait
}

type serversKey struct{}

// Context returns a context with which the stores that are opened share these limits.
func (s *Servers) Context(ctx context.Context) context.Context {
	return context.WithValue(ctx, serversKey{}, s)
}

// ServersOf returns the Servers of a context. If it has none, the caller gets limits of its own.
func ServersOf(ctx context.Context) *Servers {
	if servers, ok := ctx.Value(serversKey{}).(*Servers); ok {
		return servers
	}
	return &Servers{}
}

// At returns the limits for the server at an address.
func (s *Servers) At(address string) *Server {
	server := &Server{growth: rate.NewLimiter(rate.Every(growthEvery), growthBurst), probing: make(chan struct{}, maxProbing)}
	shared, _ := s.byAddress.LoadOrStore(address, server)
	return shared.(*Server)
}

// MayGrow reports whether a pool that already has a session may open another now.
func (s *Server) MayGrow() bool {
	every := growthEvery
	if slowAt := s.slowAt.Load(); slowAt != nil && time.Since(*slowAt) < saturatedFor {
		every = saturatedGrowthEvery
	}
	s.growth.SetLimit(rate.Every(every))
	return s.growth.Allow()
}

// AwaitProbe waits until the caller may open a temporary connection. Unless there is an error, it must call done after
// using that connection.
func (s *Server) AwaitProbe(ctx context.Context) (done func(), err error) {
	start := time.Now()
	select {
	case s.probing <- struct{}{}:
	case <-ctx.Done():
		return nil, ctx.Err()
	}

	leave := sync.OnceFunc(func() { <-s.probing })
	slow := time.AfterFunc(slowProbe, leave)
	return func() {
		slow.Stop()
		leave()
		if time.Since(start) >= slowProbe {
			s.slowAt.Store(new(time.Now()))
		}
	}, nil
}
