package client

import (
	"context"
	"io"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/pb"
)

const (
	// watchIdleTimeout is how long a stream may be idle before another node is tried. Nodes send a bookmark every
	// second.
	watchIdleTimeout = 4 * time.Second
	// watchRetryTimeout is how long Watch retries without receiving an event. A failover takes far less.
	watchRetryTimeout = rpc.DefaultDeadline
)

// Watch calls f for each event until ctx is done, f fails, or the watch cannot be resumed, and returns that error.
// A broken stream resumes at another node without losing or repeating events. EXISTING events have no token, so
// they are delivered only after all have arrived. f also receives bookmarks, from whose tokens a later Watch can
// resume.
//
// EXPIRED means that some events after req.Resume are no longer retained.
func (c *Client) Watch(ctx context.Context, req *pb.WatchRequest, f func(*pb.WatchEvent) error) error {
	w := &watch{client: c, req: proto.CloneOf(req), f: f, lastEvent: time.Now()}
	for {
		addr := c.router.pick()
		err := w.run(ctx, addr)
		if w.err != nil {
			return w.err
		}
		if ctx.Err() != nil {
			return rpc.FromError(ctx.Err())
		}
		e := rpc.FromError(err)
		w.retrier.noteRejection(e)
		redirected := c.router.failed(addr, e)
		// CANCELLED, which is retryable, means here that run cancelled an idle stream.
		if !e.Retryable() || time.Since(w.lastEvent) > watchRetryTimeout {
			return w.retrier.preferRejection(e)
		}
		// Another node may be able to serve the stream.
		c.router.skip(addr)
		if err := w.retrier.pause(ctx, e, redirected); err != nil {
			return e
		}
	}
}

// watch is the state of one Watch across its streams.
type watch struct {
	client *Client
	req    *pb.WatchRequest
	f      func(*pb.WatchEvent) error
	// existing buffers events until the first one with a token arrives.
	existing  []*pb.WatchEvent
	lastEvent time.Time
	retrier   retrier // each event resets it
	err       error   // the error from f
}

// run reads one stream until it fails.
func (w *watch) run(ctx context.Context, addr string) error {
	conn, err := w.client.connect(ctx, addr, auth.AnyNode)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	idle := time.AfterFunc(watchIdleTimeout, cancel)
	defer idle.Stop()
	w.existing = nil
	stream, err := pb.NewCoordinatorClient(conn).Watch(w.client.withCluster(ctx), w.req)
	for err == nil {
		var event *pb.WatchEvent
		if event, err = stream.Recv(); err == nil {
			idle.Reset(watchIdleTimeout)
			err = w.deliver(event)
		}
	}
	if err == io.EOF {
		return rpc.Errorf(rpc.ReasonConnectionLost, "the node ended the watch")
	}
	return err
}

// deliver passes an event to f and records its token for resuming.
func (w *watch) deliver(event *pb.WatchEvent) error {
	w.lastEvent = time.Now()
	w.retrier = retrier{}
	if event.GetToken() == "" {
		w.existing = append(w.existing, event)
		return nil
	}
	for _, e := range append(w.existing, event) {
		if w.err = w.f(e); w.err != nil {
			return w.err
		}
	}
	w.existing = nil
	w.req.Resume = event.GetToken()
	w.req.Existing = false
	w.lastEvent = time.Now() // time spent in f does not count against watchRetryTimeout
	return nil
}
