package gateway

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"
	"time"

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
	// heartbeatEvery is the interval between keep-alive comments.
	heartbeatEvery = 15 * time.Second
	// reconnectAfter is the browser's reconnection delay, in milliseconds.
	reconnectAfter = 500
)

// watch serves GET /v1/transactions:watch as server-sent events. An error after the response has started becomes
// the last event.
func (g *Gateway) watch(w http.ResponseWriter, r *http.Request, c *call) error {
	req := c.message.(*pb.WatchRequest)
	if last := strings.Join(r.Header.Values(lastEventHeader), ", "); last != "" {
		if _, err := fsm.ParsePosition(last); err != nil {
			return rpc.FieldErrorf(lastEventHeader, "the id of one event", "%s", printable(last))
		}
		req.Resume = last
		req.Existing = false
	}
	s := &eventWriter{w: w}
	err := g.stream(r.Context(), s, req)
	switch {
	case errors.Is(r.Context().Err(), context.Canceled): // the client has gone
		return nil
	case g.ending.Err() != nil:
		err = rpc.Errorf(rpc.ReasonShuttingDown, "this node is shutting down; resume at another node with the id of the last event")
	case errors.Is(err, io.EOF):
		err = rpc.Errorf(rpc.ReasonConnectionLost, "the node ended the watch")
	}
	if !s.started {
		return err
	}
	if line, err := (jsonform.Object{"error": newWireError(err)}).Line(); err == nil {
		_ = s.write(fmt.Sprintf("event: error\ndata: %s\n", line)) // fails only if the client has gone
	}
	return nil
}

// stream copies events to the client, and returns why it stopped.
func (g *Gateway) stream(ctx context.Context, s *eventWriter, req *pb.WatchRequest) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	upstream, err := pb.NewCoordinatorClient(g.conn).Watch(ctx, req)
	if err != nil {
		return err
	}
	events := make(chan *pb.WatchEvent)
	go func() {
		for ctx.Err() == nil {
			event, err := upstream.Recv()
			if err != nil {
				cancel(err)
				return
			}
			select {
			case events <- event:
			case <-ctx.Done():
			}
		}
	}()
	accept := time.After(acceptWait)
	heartbeat := time.Tick(heartbeatEvery)
	for err == nil {
		select {
		case event := <-events:
			err = s.event(event)
		case <-accept:
			err = s.write("")
		case <-heartbeat:
			err = s.write(": alive\n\n")
		case <-g.ending.Done():
			err = g.ending.Err()
		case <-ctx.Done():
			err = context.Cause(ctx)
		}
	}
	return err
}

// eventWriter writes server-sent events.
type eventWriter struct {
	w       http.ResponseWriter
	started bool // the response header was sent
}

// write sends text. The first call starts the response.
func (s *eventWriter) write(text string) error {
	if !s.started {
		s.started = true
		s.w.Header().Set("Content-Type", "text/event-stream")
		s.w.Header().Set("X-Accel-Buffering", "no") // disable buffering in proxies
		text = fmt.Sprintf("retry: %d\n\n%s", reconnectAfter, text)
	}
	control := http.NewResponseController(s.w)
	if err := control.SetWriteDeadline(time.Now().Add(eventWriteTimeout)); err != nil {
		return err
	}
	if _, err := io.WriteString(s.w, text); err != nil {
		return err
	}
	return control.Flush()
}

// event sends e: id is its token, event its kind, and data all of it as one line of JSON.
func (s *eventWriter) event(e *pb.WatchEvent) error {
	line, err := jsonform.Line(e)
	if err != nil {
		return err
	}
	id := ""
	if e.GetToken() != "" { // a stream that breaks before the first token starts over
		id = "id: " + e.GetToken() + "\n"
	}
	return s.write(fmt.Sprintf("%sevent: %s\ndata: %s\n", id, strings.ToLower(e.GetKind().String()), line))
}
