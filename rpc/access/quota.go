package access

import (
	"context"
	"fmt"
	"sync"

	"golang.org/x/time/rate"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/concordat-tx/concordat/internal/limit"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// callBytes is what a call is charged in addition to its request.
const callBytes = 64 << 10

// statusRate is how many Status requests over HTTP a node answers for one identity in a second. They need their own
// limit because they bypass limit.Turns, and a follower cannot see that other clients are busy.
const statusRate = 300

// Quotas returns an interceptor that gives each identity its share of the calls in progress, and schedules them fairly with
// limit.Turns. It must follow Guard.Unary. The calls of nodes are exempt, and those of participants need no turn: transactions
// need them to finish. Without access control, these cannot be distinguished from the calls of clients, so all are exempt.
func Quotas() grpc.UnaryServerInterceptor {
	// All calls together fit into the one connection over which a node forwards them.
	memory := &limit.Quota{Capacity: rpc.DefaultMaxStreams * callBytes, Of: "bytes for calls in progress (each takes 64 KiB plus its request)"}
	turns := &limit.Turns{}
	var statusLimiters sync.Map // by identity
	return func(ctx context.Context, req any, info *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
		c := CallerOf(ctx)
		if c.Anonymous() || c.Role == auth.Node {
			return next(ctx, req)
		}
		owner := c.String()
		size := callBytes + proto.Size(req.(proto.Message))
		if err := memory.Take(owner, size); err != nil {
			if size < callBytes+limit.StreamBytes { // a larger request must not wait outside the quota
				_, _ = turns.Wait(ctx, owner)
			}
			return nil, rpc.QuotaError(err)
		}
		defer memory.Add(owner, -size)
		if info.FullMethod == pb.Cluster_Status_FullMethodName && auth.InMemory(ctx) {
			limiter, _ := statusLimiters.LoadOrStore(owner, rate.NewLimiter(statusRate, statusRate))
			if err := limiter.(*rate.Limiter).Wait(ctx); err != nil {
				return nil, rpc.QuotaError(fmt.Errorf("%s may ask for the status %d times a second", owner, statusRate))
			}
		}
		if c.Role == auth.Participant || info.FullMethod == pb.Cluster_Status_FullMethodName { // a slow Status makes the node look dead
			return next(ctx, req)
		}
		endTurn, err := turns.Wait(ctx, owner)
		if err != nil {
			return nil, err
		}
		resp, err := next(ctx, req)
		// If the handler asks the caller to retry later, the call uses up its whole turn, like the refusal above. This
		// slows down a caller that does not back off. The same applies to a call whose work may still be running.
		if e := rpc.FromError(err); e == nil || e.Definite() && e.RetryAfter == 0 {
			endTurn()
		}
		return resp, err
	}
}
