package client

import (
	"context"
	"math/rand/v2"
	"time"

	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

const (
	retryBase = 10 * time.Millisecond
	retryMax  = 100 * time.Millisecond
	// overloadMax is the longest pause after OVERLOADED: callers that keep
	// knocking at the same pace keep a node from working its backlog off.
	overloadMax = 4 * time.Second

	// patience is how long a try may go without an answer before the node is
	// probed; a Submit may rightly take as long as its timeout.
	patience = 1500 * time.Millisecond
	// probeTimeout is how long a healthy node may take to answer a probe.
	probeTimeout = 300 * time.Millisecond
)

// retries spaces the tries of one call and picks the error to return if all of them fail. That
// is the last error of a node that was reached: the final time-out, or a node that is down, says
// less.
type retries struct {
	nodes  int // how many may be asked; 0: those that are silent count at once
	best   *rpc.Error
	silent int // tries since best that reached no node

	backoff    time.Duration
	overloaded time.Duration // the backoff where the node is overloaded
	redirected bool
}

// next waits before the next try, after e. If there must be no other try, it returns the
// error of the call.
func (r *retries) next(ctx context.Context, e *rpc.Error, redirected bool) *rpc.Error {
	told := r.observe(ctx, e)
	if !e.Retryable() || r.pause(ctx, e, redirected) != nil {
		return told
	}
	return nil
}

// observe takes the error of a try and returns the error to report if no other try follows.
// A node may end a try by the call's deadline a moment before the client does.
func (r *retries) observe(ctx context.Context, e *rpc.Error) *rpc.Error {
	switch cut := ctx.Err() != nil || e.Reason == rpc.ReasonDeadline || e.Reason == rpc.ReasonCancelled; {
	case !e.Retryable():
		return e
	case cut && r.best != nil:
		return r.best
	case e.Reason == rpc.ReasonUnreachable:
		if r.silent++; r.best != nil && r.silent < r.nodes {
			return r.best
		}
	default:
		r.silent = 0
	}
	r.best = e
	return e
}

// pause waits 10 ms, doubling to 100 ms; where the node is overloaded, from its hint doubling
// to 4 s. A node that named another leader is followed at once, but not twice in a row: two
// nodes may name each other.
func (r *retries) pause(ctx context.Context, e *rpc.Error, redirected bool) error {
	if redirected && !r.redirected {
		r.redirected = true
		return ctx.Err()
	}
	r.redirected = false
	if e.Reason == rpc.ReasonOverloaded {
		r.overloaded = min(max(2*r.overloaded, e.RetryAfter, retryMax), overloadMax)
		// Never sooner than the hint, and spread: the callers were refused together.
		return sleep(ctx, max(e.RetryAfter, jitter(r.overloaded)))
	}
	r.overloaded = 0
	r.backoff = min(max(2*r.backoff, retryBase), retryMax)
	return sleep(ctx, max(jitter(r.backoff), e.RetryAfter))
}

// jitter is between half of d and d.
func jitter(d time.Duration) time.Duration { return d/2 + rand.N(d/2+1) }

// sleep waits for d, or for the end of ctx, whose error it returns.
func sleep(ctx context.Context, d time.Duration) error {
	t := time.NewTimer(d)
	defer t.Stop()
	select {
	case <-t.C:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// bounded gives ctx the default deadline if it has none.
func bounded(ctx context.Context) (context.Context, context.CancelFunc) {
	if _, ok := ctx.Deadline(); ok {
		return context.WithCancel(ctx)
	}
	return context.WithTimeout(ctx, rpc.DefaultDeadline)
}

// callFunc is one try of a call over one connection.
type callFunc func(ctx context.Context, conn *rpc.Conn) error

// repeat repeats a try until it succeeds, is refused for good, or ctx ends. redirected tells
// that the error named the leader.
func repeat(ctx context.Context, nodes int, try func(context.Context) (e *rpc.Error, redirected bool)) error {
	ctx, cancel := bounded(ctx)
	defer cancel()
	r := retries{nodes: nodes}
	for {
		e, redirected := try(ctx)
		if e == nil {
			return nil
		}
		if told := r.next(ctx, e, redirected); told != nil {
			return told
		}
	}
}

// onAnyNode repeats an idempotent call over the nodes.
func (c *Client) onAnyNode(ctx context.Context, call callFunc) error {
	return repeat(ctx, len(c.route.known()), func(ctx context.Context) (*rpc.Error, bool) { return c.tryNext(ctx, call) })
}

// onNode makes one try at one node.
func (c *Client) onNode(node string) func(context.Context, callFunc) error {
	return func(ctx context.Context, call callFunc) error {
		ctx, cancel := bounded(ctx)
		defer cancel()
		if err := c.try(ctx, node, probeNode, call); err != nil {
			return rpc.FromError(err)
		}
		return nil
	}
}

// tryNext makes one try at the node whose turn it is and learns from an error.
func (c *Client) tryNext(ctx context.Context, call callFunc) (e *rpc.Error, redirected bool) {
	addr := c.route.pick()
	if e = rpc.FromError(c.try(c.named(ctx), addr, probeNode, call)); e == nil {
		return nil, false
	}
	return e, c.route.failed(addr, e)
}

// try makes one try at addr. If there is no answer for some time, the process
// is probed, and if it does not answer that either (it is stopped, or cut
// off), the try is abandoned as CONNECTION_LOST. UNREACHABLE: nothing was sent.
func (c *Client) try(ctx context.Context, addr string, probe, call callFunc) error {
	conn, err := c.pool.Ready(ctx, addr)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	done := make(chan error, 1)
	go func() { done <- call(ctx, conn) }()
	timer := time.NewTimer(c.patience)
	defer timer.Stop()
	for {
		select {
		case err := <-done:
			return err
		case <-timer.C:
		}
		probeCtx, stop := context.WithTimeout(ctx, probeTimeout)
		err := probe(probeCtx, conn)
		stop()
		if err != nil && ctx.Err() == nil {
			cancel()
			// The answer may have come in this moment; it counts.
			if err := <-done; err == nil || rpc.ReasonOf(err) != rpc.ReasonCancelled {
				return err
			}
			return rpc.Errorf(rpc.ReasonConnectionLost, "%s gave no answer for %s and does not answer a probe: %w", addr, c.patience, err)
		}
		timer.Reset(c.patience)
	}
}

func probeNode(ctx context.Context, conn *rpc.Conn) error {
	_, err := pb.NewClusterClient(conn).Status(ctx, &pb.StatusRequest{})
	return err
}

func probeParticipant(ctx context.Context, conn *rpc.Conn) error {
	_, err := pb.NewParticipantClient(conn).Describe(ctx, &pb.DescribeRequest{})
	return err
}
