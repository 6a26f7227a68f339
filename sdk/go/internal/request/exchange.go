package request

import (
	"context"
	"fmt"
	"math/rand/v2"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/concordat-tx/concordat/sdk/go/internal/header"
)

// A miss is a try that has reached a replica other than the holder.
const (
	maxMisses      = 256
	unpausedMisses = 32
	// stickyTries is how many tries in a row must fail in the same way before the connection gets the blame.
	stickyTries = 4
)

// Try is one request of a call. Package concordat documents its fields.
type Try struct {
	Header        http.Header
	KeepBody      bool
	NewConnection bool
}

// Reply is the response to a Try. Package concordat documents its fields.
type Reply struct {
	Status   int
	Receipts []string
	Describe func() string
}

func (reply Reply) isRefusal() bool {
	_, refused := header.ParseRefusal(reply.Receipts)
	return refused && reply.Status == http.StatusForbidden
}

// isOutage reports whether the service could not take part. Status 500 does not say that: many services decline with it.
func (reply Reply) isOutage() bool {
	return reply.isRefusal() || slices.Contains([]int{http.StatusBadGateway, http.StatusServiceUnavailable, http.StatusGatewayTimeout}, reply.Status)
}

// A SendFunc is an adapter's way to send one try.
type SendFunc func(context.Context, Try) Reply

// An exchange sends a request until it reaches a process that serves it.
type exchange struct {
	from       *Request
	send       SendFunc
	method     string
	header     http.Header // the application's
	repeatable bool
	tickets    header.Tickets
	end        string // header.Prepare, header.Drop, or empty for an ordinary call
}

// run returns the last reply, with its verified header. The error is a *Failure if it gave up, and otherwise that of ctx.
func (e exchange) run(ctx context.Context) (Reply, header.Response, error) {
	var (
		misses, missesInARow, refusals int
		lastMiss                       string
		newConnection                  bool
	)
	giveUpAt := e.from.Remaining() / 2 // the rest of the time is for a retry

	for {
		reply, response := e.try(ctx, newConnection)

		var pause time.Duration
		switch {
		case reply.Status == http.StatusMisdirectedRequest && strings.HasPrefix(response.Value, "elsewhere ") && e.from.holding:
			if misses++; misses == maxMisses {
				return reply, response, lostHold(fmt.Sprintf("%d tries have not reached the replica that holds this transaction's work. Its process has ended, "+
					"or the load balancer must hash the header %s, or two services have the same name", misses, header.RunName), nil)
			}
			if response.Value != lastMiss {
				lastMiss, missesInARow = response.Value, 0
			}
			missesInARow++
			if misses >= unpausedMisses { // callers that move in step could keep missing behind a round-robin balancer
				pause = rand.N(2 * time.Millisecond)
			}

		case reply.Status == http.StatusTooManyRequests && response.Value == "busy":
			if !e.repeatable || e.from.Remaining() < giveUpAt {
				return reply, response, &Failure{Kind: ErrConflict, Message: "the service is busy: it is stopping, or has no free thread for this transaction"}
			}
			pause = min(2*time.Millisecond<<min(refusals, 5), 50*time.Millisecond)
			pause = pause/2 + rand.N(pause)
			refusals++

		default:
			return reply, response, nil
		}

		// A balancer that works on connections sends everything on this one to the same replica.
		newConnection = newConnection || max(missesInARow, refusals) >= stickyTries
		if !Sleep(ctx, pause) {
			return reply, response, ctx.Err()
		}
	}
}

// try signs a new header each time, so that the response to one try cannot pass for that of another.
func (e exchange) try(ctx context.Context, newConnection bool) (Reply, header.Response) {
	r := e.from
	run := r.config.Run
	run.Timeout, run.Hold, run.Tickets, run.End = r.Remaining(), r.holding, e.tickets, e.end
	signed := r.config.Keys.Sign(e.method, run)

	headers := WithoutRun(e.header)
	headers.Set(header.TransactionName, signed.Value)
	if r.holding {
		headers.Set(header.RunName, r.name())
	}
	if r.config.InjectTrace != nil {
		r.config.InjectTrace(ctx, headers)
	}

	reply := e.send(ctx, Try{Header: headers, KeepBody: r.holding, NewConnection: newConnection})
	if reply.isRefusal() {
		reason, _ := header.ParseRefusal(reply.Receipts)
		return reply, header.Response{Reason: reason}
	}
	return reply, header.ParseResponse(signed.VerifyResponse(reply.Receipts))
}

// WithoutRun returns a copy of a call's headers without those of a run, which a proxy may have copied from its own request.
func WithoutRun(headers http.Header) http.Header {
	if headers == nil {
		return http.Header{}
	}

	headers = headers.Clone()
	headers.Del(header.TransactionName)
	headers.Del(header.RunName)
	return headers
}

// describe returns the target, the status, and the service's reason. Without a reason, the start of the body may explain.
func (reply Reply) describe(reason string) string {
	if reason != "" {
		return reply.source() + ": " + reason
	}
	if reply.Describe == nil {
		return reply.source()
	}
	return header.Printable(reply.Describe())
}

// source returns the target and the status.
func (reply Reply) source() string {
	target := "the service"
	if reply.Describe != nil {
		target, _, _ = strings.Cut(reply.Describe(), ": ")
	}
	return fmt.Sprint(target, ": ", reply.Status)
}
