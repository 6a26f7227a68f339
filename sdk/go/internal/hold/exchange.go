package hold

import (
	"context"
	"fmt"
	"math/rand/v2"
	"net/http"
	"strings"
	"time"

	"github.com/concordat-tx/concordat/sdk/go/internal/branch"
	"github.com/concordat-tx/concordat/sdk/go/internal/contexts"
	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// A hold is an open database transaction in one replica of a service, called the holder. Later calls in the run must
// reach that replica, but a load balancer may send them to any other. Each call therefore carries tickets, which are
// tokens that name the holders. Any replica other than the holder rejects the call, and the code in this file resends
// it. Each transmission is called a try.

// A miss is a try that reached a replica other than the holder. The sender starts pausing between tries when the number
// of misses reaches unpausedMisses, and gives up when it reaches maxMisses.
const (
	maxMisses      = 256
	unpausedMisses = 32
	// stickyTries is the number of identical consecutive rejections after which the sender opens a new connection for
	// each try, in the hope of reaching a different replica.
	stickyTries = 4
	// maxConnectFailures is how many tries in a row must fail to connect before the whole service counts as down.
	maxConnectFailures = 16
)

// A Sender contains the state that a request needs in order to make outgoing calls. Its fields do not change once
// application code is running.
type Sender struct {
	*branch.Scope
	Header      wire.Run // the request's own header, from which outgoing headers are derived
	Keys        wire.Keys
	Holding     bool                               // whether outgoing calls ask services for a hold
	InjectTrace func(context.Context, http.Header) // may be nil
}

// An Exchange resends a request until a replica accepts it. A replica answers "elsewhere" if it is not the holder, and
// "busy" if it cannot take more work. In both cases the handler has not run, so resending is safe.
type Exchange struct {
	From       *Sender
	Send       wire.SendFunc
	Method     string
	Header     http.Header  // the application's headers
	Repeatable bool         // whether the body can be sent again
	Tickets    wire.Tickets // the run's tickets, to send with the request

	end string // wire.Prepare or wire.Drop to end a hold, or empty for an application's call
}

// Run performs the exchange, and returns the last reply and its verified Concordat-Receipts header. The error is a
// *wire.Failure if Run gave up, or ctx.Err() if the context ended first.
func (e Exchange) Run(ctx context.Context) (wire.Reply, wire.Response, error) {
	var (
		misses        int    // the number of "elsewhere" answers
		missesInARow  int    // how many of the latest misses came from the same replica
		refusals      int    // the number of "busy" answers
		lastMiss      string // the latest "elsewhere" answer, which names the replica that sent it
		newConnection bool
	)
	giveUpAt := e.From.Remaining() / 2 // if the service stays busy, leave time to retry the whole run

	for {
		reply, response := e.tryUntilConnected(ctx, newConnection)

		var pause time.Duration
		switch {
		case reply.Status == http.StatusMisdirectedRequest && strings.HasPrefix(response.Value, "elsewhere ") && e.From.Holding:
			if misses++; misses == maxMisses {
				return reply, response, wire.HoldLost("holder-unreachable", fmt.Sprintf("%d attempts failed to reach the replica that holds this transaction's work. Either that replica has "+
					"stopped, the load balancer does not hash the %s header, or two services have the same name", misses, wire.RunName), nil)
			}
			if response.Value != lastMiss {
				lastMiss = response.Value
				missesInARow = 0
			}
			missesInARow++
			if misses >= unpausedMisses { // add jitter, or callers in lockstep could keep missing at a round-robin balancer
				pause = rand.N(2 * time.Millisecond)
			}

		case reply.Status == http.StatusTooManyRequests && response.Value == "busy":
			if !e.Repeatable || e.From.Remaining() < giveUpAt {
				return reply, response, wire.Exhaustion("service-busy", "the service is busy: it is stopping, or has no free thread for this transaction", nil)
			}

			// Back off exponentially, with jitter.
			pause = min(2*time.Millisecond<<min(refusals, 5), 50*time.Millisecond)
			pause = pause/2 + rand.N(pause)
			refusals++

		default:
			return reply, response, nil
		}

		// A connection-level load balancer always routes a reused connection to the same replica. If we seem to be
		// stuck on one replica, stop reusing connections.
		newConnection = newConnection || max(missesInARow, refusals) >= stickyTries
		if !contexts.Sleep(ctx, pause) {
			return reply, response, ctx.Err()
		}
	}
}

// tryUntilConnected sends the request. If the run has a hold, it also resends after a connection failure, because the
// load balancer may have picked a dead replica while the holder is still alive.
func (e Exchange) tryUntilConnected(ctx context.Context, newConnection bool) (wire.Reply, wire.Response) {
	hasHold := e.From.Holding && len(e.Tickets) > 0
	giveUpAt := e.From.Remaining() / 2

	for tries := 1; ; tries++ {
		reply, response := e.try(ctx, newConnection)
		mayRepeat := hasHold && tries < maxConnectFailures && e.From.Remaining() > giveUpAt && ctx.Err() == nil
		if !reply.ConnectFailed || !mayRepeat {
			return reply, response
		}
	}
}

// try sends the request once. It signs a fresh header, so that one try's response cannot be replayed for another.
func (e Exchange) try(ctx context.Context, newConnection bool) (wire.Reply, wire.Response) {
	from := e.From
	run := from.Header
	run.Timeout = from.Remaining()
	run.Hold = from.Holding
	run.Tickets = e.Tickets
	run.End = e.end
	signed := from.Keys.Sign(e.Method, run)

	headers := wire.WithoutRun(e.Header)
	headers.Set(wire.TransactionName, signed.Value)
	if from.Holding {
		headers.Set(wire.RunName, from.Run)
	}
	if from.InjectTrace != nil {
		from.InjectTrace(ctx, headers)
	}

	reply := e.Send(ctx, wire.Try{Header: headers, KeepBody: from.Holding, NewConnection: newConnection})
	if reply.IsRefusal() { // a service's refusal to join the run is unsigned, so use only its explanation
		why, _ := wire.ParseRefusal(reply.Receipts)
		return reply, why
	}
	return reply, wire.ParseResponse(signed.VerifyResponse(reply.Receipts))
}
