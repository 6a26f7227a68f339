package failpoint

import (
	"bytes"
	"sync"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"

	"github.com/concordat-tx/concordat/rpc/pb"
)

// decoder follows the HTTP/2 frames of one gRPC connection and tracks its calls in flight.
type decoder struct {
	mu        sync.Mutex
	requests  *direction
	responses *direction
	calls     map[uint32]*Call     // by stream
	muxes     map[uint32]*muxCalls // multiplexed streams
}

// direction splits the bytes of one direction into frames.
type direction struct {
	rest    bytes.Buffer
	framer  *http2.Framer
	started map[uint32]bool // streams whose message has started
}

func newDirection() *direction {
	d := &direction{started: map[uint32]bool{}}
	d.framer = http2.NewFramer(nil, &d.rest)
	d.framer.ReadMetaHeaders = hpack.NewDecoder(4096, nil)
	return d
}

// next returns the next frame, or nil if it is incomplete.
func (d *direction) next() http2.Frame {
	b := bytes.TrimPrefix(d.rest.Bytes(), []byte(http2.ClientPreface))
	d.rest.Next(d.rest.Len() - len(b))
	if len(b) < 9 || len(b) < 9+int(b[0])<<16+int(b[1])<<8+int(b[2]) {
		return nil
	}
	f, err := d.framer.ReadFrame()
	if err != nil {
		panic(err) // the framing is lost
	}
	return f
}

func newDecoder() *decoder {
	return &decoder{requests: newDirection(), responses: newDirection(), calls: map[uint32]*Call{}, muxes: map[uint32]*muxCalls{}}
}

// feed consumes the next bytes of one direction and returns the calls whose messages start and end in them.
func (w *decoder) feed(p []byte, request bool) (begun, ended []*Call) {
	w.mu.Lock()
	defer w.mu.Unlock()
	d := w.responses
	if request {
		d = w.requests
	}
	d.rest.Write(p)
	for f := d.next(); f != nil; f = d.next() {
		stream := f.Header().StreamID
		end := false
		switch f := f.(type) {
		case *http2.MetaHeadersFrame:
			end = f.StreamEnded()
			if request {
				w.open(f)
			}
		case *http2.DataFrame:
			end = f.StreamEnded()
			if c := w.muxes[stream]; c != nil {
				complete := c.feed(request, f.Data())
				begun = append(begun, complete...)
				ended = append(ended, complete...)
			}
		case *http2.RSTStreamFrame: // a cancelled call may still get a response
			end = !request
		default:
			continue
		}
		if _, reset := f.(*http2.RSTStreamFrame); w.calls[stream] != nil && !reset {
			if !d.started[stream] {
				d.started[stream] = true
				begun = append(begun, w.calls[stream])
			}
			if end {
				ended = append(ended, w.calls[stream])
			}
		}
		if !request && end {
			delete(w.calls, stream)
			delete(w.muxes, stream)
			delete(w.requests.started, stream)
			delete(w.responses.started, stream)
		}
	}
	return begun, ended
}

// open records the method of a new stream.
func (w *decoder) open(f *http2.MetaHeadersFrame) {
	method := f.PseudoValue("path")
	hop := false
	for _, h := range f.RegularFields() {
		hop = hop || h.Name == hopHeader
	}
	if method == pb.Calls_Carry_FullMethodName {
		w.muxes[f.StreamID] = &muxCalls{calls: map[uint64]*Call{}}
		return
	}
	w.calls[f.StreamID] = mustCall(method, hop)
}
