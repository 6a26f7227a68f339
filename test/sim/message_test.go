package sim

import (
	"context"
	"math/rand/v2"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
)

// messages drops, delays, duplicates and reorders calls. TCP rules this out within a connection, but retries,
// proxies and reconnects cause it.
type messages struct {
	mu     sync.Mutex // guards random, share and seen
	random *rand.Rand
	share  float64 // fraction of calls to affect
	seen   int     // calls affected so far
	late   sync.WaitGroup
	ended  context.Context
}

func (m *messages) set(share float64) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.share = share
}

// callFault is the fault injected into one call.
type callFault struct {
	delay, duplicateAfter     time.Duration
	dropRequest, dropResponse bool
}

func (m *messages) draw() (x callFault) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.random.Float64() >= m.share {
		return x
	}
	m.seen++
	switch m.random.IntN(4) {
	case 0:
		x.dropRequest = true
	case 1:
		x.dropResponse = true
	case 2:
		x.delay = time.Duration(m.random.Int64N(int64(300 * time.Millisecond)))
	case 3:
		x.duplicateAfter = 1 + time.Duration(m.random.Int64N(int64(3*time.Second)))
	}
	return x
}

// intercept is a grpc.UnaryClientInterceptor.
func (m *messages) intercept(ctx context.Context, method string, req, reply any, conn *grpc.ClientConn, call grpc.UnaryInvoker, opts ...grpc.CallOption) error {
	x := m.draw()
	if err := sleep(ctx, x.delay); err != nil {
		return status.FromContextError(err).Err()
	}
	if x.dropRequest {
		return status.Error(codes.Unavailable, "the request was lost")
	}
	// Clone the request for the duplicate: the client reuses the message with another id.
	sent, fresh := proto.Clone(req.(proto.Message)), reply.(proto.Message).ProtoReflect().New().Interface()
	err := call(ctx, method, req, reply, conn, opts...)
	// Do not duplicate a rejected call; a proxy would not either. A Submit rejected during a participant's
	// removal may legitimately begin if it arrives again later (P10).
	if x.duplicateAfter > 0 && err == nil && m.ended.Err() == nil {
		m.late.Go(func() {
			if sleep(m.ended, x.duplicateAfter) == nil {
				ctx, cancel := context.WithTimeout(m.ended, 5*time.Second)
				defer cancel()
				_ = call(ctx, method, sent, fresh, conn)
			}
		})
	}
	if x.dropResponse && err == nil {
		return status.Error(codes.Unavailable, "the response was lost")
	}
	return err
}
