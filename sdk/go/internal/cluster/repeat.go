package cluster

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"time"

	"github.com/concordat-tx/concordat/sdk/go/internal/contexts"
)

// A request to the cluster is resent, possibly to another node, until it gets a definitive answer. Each transmission is
// called a try. A try that timed out may still take effect, so the client tracks what may have been delivered. The
// caller needs that to tell a definite rollback from an unknown outcome.

// Delivery summarizes what may have happened across all tries of a request.
type Delivery struct {
	Sent       bool // at least one try may have reached a node
	Unanswered bool // at least one failed try may still take effect
}

// call is a request to the cluster, together with its delivery state.
type call struct {
	path     string
	body     any    // nil for a GET
	repeated func() // called before the request is resent; may be nil
	yields   bool   // whether an outage ends the resending

	Delivery
}

// do resends a call until it gets a definitive answer or ctx is done, and decodes the answer into out. st is the node
// Status with which the run began, and identifies the cluster that must answer.
func (c *Client) do(ctx context.Context, st *Status, call *call, out *Response) *TryError {
	var body []byte
	if call.body != nil {
		var err error
		if body, err = json.Marshal(call.body); err != nil {
			return &TryError{cause: err}
		}
	}

	var last *TryError
	for tries := 0; ; tries++ {
		now, err := c.node(ctx) // the node to use for this try
		if err == nil {
			// Each try carries the id and timeline of the intended cluster. If the address now leads to a different
			// cluster, keep the original values, so that the wrong cluster rejects the call.
			if now.ClusterID == st.ClusterID {
				st = now
			}

			// watch cancels the try early if its node stops responding or another node becomes the leader.
			*out = Response{}
			watched, stop := c.watch(ctx, now)
			err = c.try(watched, TryTimeout, now.address+call.path, st.ClusterID+"/"+st.Timeline, body, out)
			stop()
			if err == nil {
				c.detector.succeeded()
				call.Sent = true
				return nil
			}

			// A try that was sent and not rejected may still take effect, regardless of the results of later tries.
			call.Sent = call.Sent || err.sent()
			call.Unanswered = call.Unanswered || err.sent() && !err.rejected()
			if !err.resend() {
				return err
			}
			if err.reason() == "OVERLOADED" { // the node is alive, and a search or a quick resend would add to its load
				c.noteOverload()
				tries = max(tries, triesUntilLongestPause)
			} else if !errors.Is(ctx.Err(), context.Canceled) {
				c.forget(now, now.address) // search for a node again, and avoid this one if possible
			}
		}

		if last == nil || ctx.Err() == nil { // keep the real cause rather than an error due to the deadline
			last = err
		}
		if err := c.outageError(); err != nil && call.yields {
			return err
		}
		if call.repeated != nil && ctx.Err() == nil {
			call.repeated()
		}
		if !pause(ctx, tries) {
			// Time is up. Return the last error, combined with the context's error.
			ended := *last
			ended.cause = ctx.Err()
			if last.cause != nil && !errors.Is(last.cause, ctx.Err()) {
				ended.cause = fmt.Errorf("%w: %w", last.cause, ctx.Err())
			}
			return &ended
		}
	}
}

func (c *Client) noteOverload() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.overloadedAt = time.Now()
}

// WasOverloadedSince reports whether the cluster has answered any of the client's requests with OVERLOADED since t.
func (c *Client) WasOverloadedSince(t time.Time) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.overloadedAt.After(t)
}

const triesUntilLongestPause = 18

// pause backs off between tries, and returns false if ctx ends first. The backoff grows slowly, so that callers resume
// soon after a leader election ends.
func pause(ctx context.Context, tries int) bool {
	milliseconds := min(10*math.Pow(1.25, float64(tries)), 500)
	return contexts.Sleep(ctx, time.Duration(milliseconds)*time.Millisecond)
}
