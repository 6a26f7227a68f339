package client

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/cenkalti/backoff/v7"
	"google.golang.org/grpc"

	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/auth"
)

const (
	// The delays between tries grow from retryMin to retryMax, and after OVERLOADED from there to overloadMax.
	// Frequent retries would keep the node overloaded.
	retryMin    = 8 * time.Millisecond
	retryMax    = 80 * time.Millisecond
	overloadMax = 3 * time.Second
)

// retrier paces the tries of one call and selects the error to return if all fail. It prefers the last error from
// a reachable node, which is more informative than a final timeout or a dead node.
type retrier struct {
	nodes       int // UNREACHABLE replaces best after this many such tries in a row
	best        *rpc.Error
	unreachable int        // consecutive tries that reached no node
	rejected    *rpc.Error // the latest of those that failed because of a certificate

	delays     *backoff.ExponentialBackOff
	overloaded bool // delays are those after OVERLOADED
	redirected bool
}

// next handles a try that failed with e. It returns nil after the backoff, or the call's final error.
func (r *retrier) next(ctx context.Context, e *rpc.Error, redirected bool) *rpc.Error {
	r.noteRejection(e)
	final := r.preferRejection(r.observe(ctx, e))
	if !e.Retryable() || r.pause(ctx, e, redirected) != nil {
		return final
	}
	return nil
}

// observe records the error of a try and returns the error to report if that try is the last. A node may report
// the deadline slightly before ctx does.
func (r *retrier) observe(ctx context.Context, e *rpc.Error) *rpc.Error {
	switch expired := ctx.Err() != nil || e.Reason == rpc.ReasonDeadline || e.Reason == rpc.ReasonCancelled; {
	case !e.Retryable():
		return e
	case expired && r.best != nil:
		return r.best
	case e.Reason == rpc.ReasonUnreachable:
		if r.unreachable++; r.best != nil && r.unreachable < r.nodes {
			return r.best
		}
	default:
		r.unreachable = 0
	}
	r.best = e
	return e
}

// noteRejection remembers a try that failed because of a certificate, until a try reaches a server.
func (r *retrier) noteRejection(e *rpc.Error) {
	if errors.As(e, new(*auth.CertificateError)) {
		r.rejected = e
	} else if e.Reason != rpc.ReasonUnreachable && e.Reason != rpc.ReasonDeadline && e.Reason != rpc.ReasonCancelled {
		r.rejected = nil
	}
}

// preferRejection returns the final error of a call. A server that is down must not hide that another has rejected it.
func (r *retrier) preferRejection(final *rpc.Error) *rpc.Error {
	if final.Reason == rpc.ReasonUnreachable && r.rejected != nil {
		return unauthenticated(r.rejected)
	}
	return final
}

// pause backs off, for at least as long as the server has asked. It follows a redirect immediately, but not twice in a
// row, because two nodes may redirect to each other.
func (r *retrier) pause(ctx context.Context, e *rpc.Error, redirected bool) error {
	if redirected && !r.redirected {
		r.redirected = true
		return ctx.Err()
	}
	r.redirected = false
	if overloaded := e.Reason == rpc.ReasonOverloaded; r.delays == nil || overloaded != r.overloaded {
		delays := retry.ElectionBackoff(retryMin, retryMax)
		if overloaded {
			delays = retry.Backoff(max(e.RetryAfter, retryMax), overloadMax)
		}
		r.delays = &delays
		r.overloaded = overloaded
	}
	return retry.Sleep(ctx, max(r.delays.NextBackOff(), e.RetryAfter))
}

func withDefaultDeadline(ctx context.Context) (context.Context, context.CancelFunc) {
	if _, ok := ctx.Deadline(); ok {
		return context.WithCancel(ctx)
	}
	return context.WithTimeout(ctx, rpc.DefaultDeadline)
}

// callFunc is one try of a call over one connection.
type callFunc func(ctx context.Context, conn *rpc.Conn) error

// retryCall calls try until it succeeds, fails with a non-retryable error, or ctx is done. redirected reports whether
// the error named the leader.
func retryCall(ctx context.Context, nodes int, try func(context.Context) (e *rpc.Error, redirected bool)) error {
	ctx, cancel := withDefaultDeadline(ctx)
	defer cancel()
	r := retrier{nodes: nodes}
	for {
		e, redirected := try(ctx)
		if e == nil {
			return nil
		}
		if final := r.next(ctx, e, redirected); final != nil {
			return final
		}
	}
}

// onAnyNode retries an idempotent call across the nodes.
func (c *Client) onAnyNode(ctx context.Context, call callFunc) error {
	return c.retryAcrossNodes(ctx, untilSilent, call)
}

func (c *Client) retryAcrossNodes(ctx context.Context, p patience, call callFunc) error {
	return retryCall(ctx, len(c.router.known()), func(ctx context.Context) (*rpc.Error, bool) { return c.tryNext(ctx, p, call) })
}

// onNode tries each call once at node. An address that the client has discovered must still belong to its cluster.
func (c *Client) onNode(node string) invoker {
	return func(ctx context.Context, method string, req, reply any, opts ...grpc.CallOption) error {
		ctx, cancel := withDefaultDeadline(ctx)
		defer cancel()
		if !slices.Contains(c.listed, node) && slices.Contains(c.Nodes(), node) {
			ctx = c.withCluster(ctx)
		}
		return c.onPeer(node, auth.AnyNode).Invoke(ctx, method, req, reply, opts...)
	}
}

// onPeer tries each call once at addr, where peer must answer. The peer may belong to any cluster and timeline.
func (c *Client) onPeer(addr string, peer auth.Identity) invoker {
	return via(func(ctx context.Context, call callFunc) error {
		if e := c.try(ctx, addr, peer, untilSilent, call); e != nil {
			return e
		}
		return nil
	})
}

// tryNext tries a call once at the node that the router picks, and reports a failure to the router.
func (c *Client) tryNext(ctx context.Context, p patience, call callFunc) (e *rpc.Error, redirected bool) {
	addr := c.router.pick()
	if e = c.try(c.withCluster(ctx), addr, auth.AnyNode, p, call); e == nil {
		return nil, false
	}
	return e, c.router.failed(addr, e)
}

// try sends a call to addr once. If the detector abandons the try, it returns CONNECTION_LOST: the call may have taken
// effect. UNREACHABLE means nothing was sent.
func (c *Client) try(ctx context.Context, addr string, peer auth.Identity, p patience, call callFunc) *rpc.Error {
	conn, err := c.connect(ctx, addr, peer)
	if err != nil {
		return rpc.FromError(err)
	}

	callCtx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	leader := c.router.lastLeadership()
	slow := time.AfterFunc(slowAfter, func() {
		c.detector.attend(callCtx, &slowTry{addr: addr, conn: conn, role: peer.Role, patience: p, leader: leader, giveUp: cancel})
	})
	defer slow.Stop()

	e := rpc.FromError(call(callCtx, conn))
	if reason := context.Cause(callCtx); e != nil && e.Reason == rpc.ReasonCancelled && reason != nil && ctx.Err() == nil {
		return rpc.Errorf(rpc.ReasonConnectionLost, "%s gave no response, and %w", addr, reason)
	}
	return e
}

// connect returns an established connection, UNREACHABLE, or UNAUTHENTICATED if no node is worth a retry.
func (c *Client) connect(ctx context.Context, addr string, peer auth.Identity) (*rpc.Conn, error) {
	conn, err := c.pool.Ready(ctx, addr, peer)
	if err != nil && errors.As(err, new(*auth.CertificateError)) && peer == auth.AnyNode && c.rejectsAllNodes() {
		return nil, unauthenticated(rpc.FromError(err))
	}
	return conn, err
}

// rejectsAllNodes reports whether the latest handshake with every known node failed because of a certificate. A retry
// cannot succeed then.
func (c *Client) rejectsAllNodes() bool {
	return !slices.ContainsFunc(c.router.known(), func(addr string) bool {
		conn, err := c.pool.Get(addr, auth.AnyNode)
		return err != nil || conn.Rejected() == nil
	})
}

// unauthenticated returns the final error of a call whose try failed with e because of a certificate.
func unauthenticated(e *rpc.Error) *rpc.Error {
	final := *e
	final.Reason = rpc.ReasonUnauthenticated
	final.Message = e.Message + "; check --nodes and --credentials"
	return &final
}
