package gateway

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/jsonform"
	"github.com/concordat-tx/concordat/rpc/pb"
)

const (
	// lastEventHeader carries the id of the last event that a reconnecting client received.
	lastEventHeader = "Last-Event-Id"
	// eventWriteTimeout is how long a write may block before the client is disconnected. It can resume.
	eventWriteTimeout = 10 * time.Second
	// acceptWait is how long the gateway waits for an early error before it sends status 200.
	acceptWait = 500 * time.Millisecond
	// reconnectAfter is the browser's reconnection delay, in milliseconds.
	reconnectAfter = 500
)

// recvResult is the result of one Recv on the gRPC stream.
type recvResult struct {
	event *pb.WatchEvent
	err   error
}

// watch serves GET /v1/transactions:watch as server-sent events: id is the
// token of the event, event its kind, data the event as one line of JSON.
func (g *Gateway) watch(w http.ResponseWriter, r *http.Request, c *call) {
	ctx, cancel := context.WithCancel(r.Context())
	defer cancel()
	defer context.AfterFunc(g.ending, cancel)()
	req, _ := c.message.(*pb.WatchRequest)
	if last := strings.Join(r.Header.Values(lastEventHeader), ", "); last != "" {
		if _, err := fsm.ParsePosition(last); err != nil {
			g.fail(w, r, c, rpc.FieldErrorf(lastEventHeader, "the id of one event", "%s", printable(last)))
			return
		}
		req.Resume, req.Existing = last, false
	}
	s := &sse{w: w, control: http.NewResponseController(w)}
	if err := g.stream(ctx, s, req); err != nil && !errors.Is(r.Context().Err(), context.Canceled) {
		if g.ending.Err() != nil {
			err = rpc.Errorf(rpc.ReasonShuttingDown, "this node is shutting down; resume at another node with the id of the last event")
		}
		if s.started {
			s.end(err)
			return
		}
		g.fail(w, r, c, err)
	}
}

// stream copies events to the client until the gRPC stream ends or the client disconnects.
func (g *Gateway) stream(ctx context.Context, s *sse, req *pb.WatchRequest) error {
	ctx, cancel := context.WithCancel(ctx)
	upstream, err := pb.NewCoordinatorClient(g.conn).Watch(ctx, req)
	if err != nil {
		cancel()
		return err
	}
	events := make(chan recvResult)
	var pumping sync.WaitGroup
	pumping.Go(func() { pump(ctx, upstream, events) })
	defer pumping.Wait()
	defer cancel()
	heartbeat := time.NewTicker(heartbeatEvery)
	defer heartbeat.Stop()
	accept := time.NewTimer(acceptWait)
	defer accept.Stop()
	for err == nil {
		select {
		case got := <-events:
			if err = got.err; err == nil {
				err = s.event(got.event)
			}
		case <-accept.C:
			err = s.start()
		case <-heartbeat.C:
			err = s.comment("alive")
		case <-ctx.Done():
			err = ctx.Err()
		}
	}
	return err
}

// pump sends the stream's events and its final error to the channel.
func pump(ctx context.Context, stream grpc.ServerStreamingClient[pb.WatchEvent], events chan<- recvResult) {
	for {
		event, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			err = rpc.Errorf(rpc.ReasonConnectionLost, "the node ended the watch")
		}
		select {
		case events <- recvResult{event, err}:
		case <-ctx.Done():
			return
		}
		if err != nil {
			return
		}
	}
}

// sse writes server-sent events.
type sse struct {
	w       http.ResponseWriter
	control *http.ResponseController
	started bool
}

// start sends the response header, unless it was already sent.
func (s *sse) start() error {
	if s.started {
		return nil
	}
	s.started = true
	s.w.Header().Set("Content-Type", "text/event-stream")
	s.w.Header().Set("X-Accel-Buffering", "no") // disable buffering in proxies
	s.w.WriteHeader(http.StatusOK)
	return s.send(fmt.Sprintf("retry: %d\n\n", reconnectAfter))
}

func (s *sse) send(text string) error {
	if err := s.control.SetWriteDeadline(time.Now().Add(eventWriteTimeout)); err != nil && !errors.Is(err, http.ErrNotSupported) {
		return err
	}
	if _, err := io.WriteString(s.w, text); err != nil {
		return err
	}
	return s.control.Flush()
}

func (s *sse) event(e *pb.WatchEvent) error {
	line, err := jsonLine(e)
	if err != nil {
		return err
	}
	if err := s.start(); err != nil {
		return err
	}
	id := ""
	if e.GetToken() != "" { // a stream that breaks before the first token starts over
		id = "id: " + e.GetToken() + "\n"
	}
	return s.send(fmt.Sprintf("%sevent: %s\ndata: %s\n", id, strings.ToLower(e.GetKind().String()), line))
}

func (s *sse) comment(text string) error {
	if err := s.start(); err != nil {
		return err
	}
	return s.send(": " + text + "\n\n")
}

// end sends a final error event on a started stream.
func (s *sse) end(err error) {
	line, encodeErr := jsonform.Object{"error": newWireError(rpc.FromError(err))}.Line()
	if encodeErr == nil {
		_ = s.send(fmt.Sprintf("event: error\ndata: %s\n", line))
	}
}
