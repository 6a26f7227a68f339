package sim

import (
	"context"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
)

// messages drops, delays, duplicates and reorders calls. TCP rules this out within a connection, but retries,
// proxies and reconnects cause it.
type messages struct {
	ended context.Context
	late  sync.WaitGroup // the duplicates
	seen  atomic.Bool    // a call was affected

	guard  // of the fields below
	random *rand.Rand
	share  float64 // fraction of calls to affect
}

func (m *messages) set(share float64) { m.withLock(func() { m.share = share }) }

// callFault is the fault injected into one call.
type callFault struct {
	delay, duplicateAfter     time.Duration
	dropRequest, dropResponse bool
}

func (m *messages) draw() callFault {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.random.Float64() >= m.share {
		return callFault{}
	}
	m.seen.Store(true)
	return []callFault{
		{dropRequest: true}, {dropResponse: true},
		{delay: upTo(m.random, 300*time.Millisecond)}, {duplicateAfter: 1 + upTo(m.random, 3*time.Second)},
	}[m.random.IntN(4)]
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
	err := call(ctx, method, req, reply, conn, opts...)
	// Do not duplicate a rejected call; a proxy would not either. A Submit rejected during a participant's
	// removal may legitimately begin if it arrives again later (P10).
	if x.duplicateAfter > 0 && err == nil && m.ended.Err() == nil {
		// Clone the request: the client reuses the message with another id.
		sent := proto.Clone(req.(proto.Message))
		fresh := reply.(proto.Message).ProtoReflect().New().Interface()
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
