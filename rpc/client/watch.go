package client

import (
	"context"
	"io"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

const (
	// watchSilence is how long a watch may hear nothing before another node is
	// tried: nodes send a bookmark every second.
	watchSilence = 4 * time.Second
	// watchPatience is how long a watch goes on without one event before it
	// tells why; a failover takes far less.
	watchPatience = rpc.DefaultDeadline
)

// Watch calls f for each event until ctx ends, f returns an error, or the
// cluster refuses to go on; that error is returned. A stream that breaks goes
// on at another node, behind the last event that f has taken: no event is
// missed and none comes twice. Events of kind EXISTING, which have no token,
// are handed over once all of them are there. Bookmarks are handed over too:
// their token is where a later Watch may go on.
//
// EXPIRED says that what happened behind req.Resume has been forgotten in part.
func (c *Client) Watch(ctx context.Context, req *pb.WatchRequest, f func(*pb.WatchEvent) error) error {
	w := &watch{client: c, req: proto.CloneOf(req), f: f, heard: time.Now()}
	var r retries
	for {
		addr := c.route.pick()
		err := w.run(ctx, addr)
		if w.failed != nil {
			return w.failed
		}
		if ctx.Err() != nil {
			return rpc.FromError(ctx.Err())
		}
		e := rpc.FromError(err)
		if w.fresh {
			w.fresh, r = false, retries{}
		}
		redirected := c.route.failed(addr, e)
		// A stream that fell silent was cancelled by run: ctx has been looked at before.
		if !e.Retryable() && e.Reason != rpc.ReasonCancelled || time.Since(w.heard) > watchPatience {
			return e
		}
		// A node may rightly refuse what others serve: the next one is asked.
		c.route.skip(addr)
		if err := r.pause(ctx, e, redirected); err != nil {
			return e
		}
	}
}

// watch is one Watch over all its streams.
type watch struct {
	client *Client
	req    *pb.WatchRequest
	f      func(*pb.WatchEvent) error
	// existing are the events that wait for the first token.
	existing []*pb.WatchEvent
	heard    time.Time
	fresh    bool  // an event came since the last failure
	failed   error // what f returned
}

// run follows one stream to its end.
func (w *watch) run(ctx context.Context, addr string) error {
	conn, err := w.client.pool.Ready(ctx, addr)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	silence := time.AfterFunc(watchSilence, cancel)
	defer silence.Stop()
	w.existing = nil
	stream, err := pb.NewCoordinatorClient(conn).Watch(w.client.named(ctx), w.req)
	for err == nil {
		var event *pb.WatchEvent
		if event, err = stream.Recv(); err == nil {
			silence.Reset(watchSilence)
			err = w.take(event)
		}
	}
	if err == io.EOF {
		return rpc.Errorf(rpc.ReasonConnectionLost, "the node ended the watch")
	}
	return err
}

// take hands an event over and remembers where to go on.
func (w *watch) take(event *pb.WatchEvent) error {
	w.heard, w.fresh = time.Now(), true
	if event.GetToken() == "" {
		w.existing = append(w.existing, event)
		return nil
	}
	for _, e := range append(w.existing, event) {
		if w.failed = w.f(e); w.failed != nil {
			return w.failed
		}
	}
	w.existing = nil
	w.req.Resume, w.req.Existing = event.GetToken(), false
	return nil
}
