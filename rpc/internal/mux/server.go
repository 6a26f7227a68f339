package mux

import (
	"context"
	"fmt"
	"io"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"github.com/concordat-tx/concordat/internal/limit"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Server implements pb.CallsServer. All exported fields must be set, and the gRPC server must use Codec.
type Server struct {
	pb.UnimplementedCallsServer
	Interceptor      grpc.UnaryServerInterceptor // wraps every call
	MaxCalls         int                         // in flight on one stream
	MaxResponseBytes int
	Stopping         <-chan struct{} // once it is closed, streams reject new calls and drain
	// Errorf creates the Server's own errors. Unavailable means shutdown, ResourceExhausted too many calls.
	Errorf func(code codes.Code, format string, args ...any) error

	methods map[string]*method
	total   atomic.Int64 // calls in flight on all streams
}

type method struct {
	impl    any
	handler grpc.MethodHandler
}

// RegisterService registers the unary methods of a service. Call it before serving.
func (c *Server) RegisterService(desc *grpc.ServiceDesc, impl any) {
	if c.methods == nil {
		c.methods = map[string]*method{}
	}
	for _, m := range desc.Methods {
		c.methods["/"+desc.ServiceName+"/"+m.MethodName] = &method{impl, m.Handler}
	}
}

// Call runs a registered method in this goroutine. The interceptor gets req itself, instead of a decoded request.
func (c *Server) Call(ctx context.Context, name string, req proto.Message) (any, error) {
	m := c.methods[name]
	return m.handler(m.impl, ctx, func(any) error { return nil }, func(ctx context.Context, _ any, info *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
		return c.Interceptor(ctx, req, info, next)
	})
}

const (
	// maxFullStreams times MaxCalls limits the calls in flight on all streams. A connection normally has one stream.
	maxFullStreams = 64
	// idleInterval is how often a stream stops its idle workers. Otherwise the workers of a burst would live as long
	// as the stream.
	idleInterval = 5 * time.Second
)

// Carry serves one stream until it closes or the server stops, then waits for the calls in flight. If the stream
// fails, their contexts are cancelled.
func (c *Server) Carry(stream pb.Calls_CarryServer) error {
	if !limit.AdmitLongStream(stream.Context()) {
		return c.Errorf(codes.Unimplemented, "this server multiplexes no further connection of this identity; make unary calls")
	}
	if err := stream.SendHeader(nil); err != nil { // the client waits for it
		return err
	}
	s := &serverStream{Server: c, stream: stream, out: newSendQueue(), calls: map[uint64]*serverCall{}, work: make(chan *serverCall)}
	s.out.charge = limit.Charger(stream.Context())
	var sending sync.WaitGroup
	sending.Go(func() { s.out.send(stream) })
	err := s.serve()
	s.mu.Lock()
	s.closed = true
	s.mu.Unlock()
	s.inFlight.Wait()
	close(s.work)
	s.out.close()
	sending.Wait()
	s.out.drop()
	return err
}

type serverStream struct {
	*Server
	stream   grpc.ServerStream
	out      *sendQueue
	inFlight sync.WaitGroup
	work     chan *serverCall // to an idle worker; nil stops it

	mu     sync.Mutex // guards the fields below
	calls  map[uint64]*serverCall
	closed bool // new calls are rejected
}

// serve receives calls until the stream closes or the server stops.
func (s *serverStream) serve() error {
	recvErr := make(chan error, 1)
	go func() { recvErr <- s.receive() }()
	for tick := time.Tick(idleInterval); ; {
		select {
		case err := <-recvErr:
			return err
		case <-s.Stopping:
			return s.Errorf(codes.Unavailable, "the server is shutting down")
		case <-tick:
			for s.sendToIdleWorker(nil) { // stop all idle workers
			}
		}
	}
}

func (s *serverStream) receive() error {
	for {
		var frame mem.Buffer
		err := s.stream.RecvMsg(&frame)
		if err == io.EOF {
			return nil
		}
		if err != nil {
			return err
		}
		err = readItems(frame.ReadOnlyData(), readCall, func(call carriedCall) {
			s.out.waitNotFull() // backpressure on a client that does not read responses
			s.dispatch(&call, frame)
		})
		if err != nil {
			return s.Errorf(codes.InvalidArgument, "cannot decode a frame of calls: %w", err)
		}
		frame.Free()
	}
}

// dispatch starts a call, or cancels one if the method is empty.
func (s *serverStream) dispatch(call *carriedCall, frame mem.Buffer) {
	if len(call.method) == 0 {
		s.cancel(call.number)
		return
	}
	m, ok := s.methods[string(call.method)]
	if !ok {
		s.respond(call.number, nil, s.Errorf(codes.Unimplemented, "%.200s is not served here", call.method))
		return
	}
	ctx := s.stream.Context()
	if len(call.metadata) > 0 && len(call.metadata)%2 == 0 {
		ctx = metadata.NewIncomingContext(ctx, metadata.Pairs(call.metadata...))
	}
	in := &serverCall{method: m, owner: s, number: call.number, request: call.request, frame: frame}
	in.ctx, in.cancel = context.WithTimeout(ctx, call.timeout())
	if err := s.register(in); err != nil {
		in.cancel()
		s.respond(call.number, nil, err)
		return
	}
	frame.Ref()
	if !s.sendToIdleWorker(in) {
		go s.worker(in)
	}
}

// sendToIdleWorker returns false if no worker is idle.
func (s *serverStream) sendToIdleWorker(c *serverCall) bool {
	select {
	case s.work <- c:
		return true
	default:
		return false
	}
}

// worker runs c and further calls. Goroutines are reused because growing a new stack is much of the cost of a small call.
func (s *serverStream) worker(c *serverCall) {
	s.out.charge(limit.StreamBytes)
	defer s.out.charge(-limit.StreamBytes)
	for ; c != nil; c = <-s.work {
		c.run()
	}
}

// register records a call as in flight, or returns the reason to reject it.
func (s *serverStream) register(c *serverCall) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	switch _, known := s.calls[c.number]; {
	case s.closed:
		return s.Errorf(codes.Unavailable, "the server is shutting down")
	case known:
		return s.Errorf(codes.InvalidArgument, "call %d is already in flight", c.number)
	case len(s.calls) >= s.MaxCalls:
		return s.Errorf(codes.ResourceExhausted, "%d calls are in flight on this connection", len(s.calls))
	case s.total.Load() >= maxFullStreams*int64(s.MaxCalls):
		return s.Errorf(codes.ResourceExhausted, "%d calls are in flight on this server", s.total.Load())
	}
	s.total.Add(1)
	s.calls[c.number] = c
	s.inFlight.Add(1)
	return nil
}

func (s *serverStream) remove(number uint64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.calls, number)
	s.total.Add(-1)
}

func (s *serverStream) cancel(number uint64) {
	s.mu.Lock()
	c := s.calls[number]
	s.mu.Unlock()
	if c != nil {
		c.cancel()
	}
}

// respond sends resp, or err if it is not nil.
func (s *serverStream) respond(number uint64, resp any, err error) {
	if err == nil {
		if err = s.send(number, answerResponse, resp.(proto.Message)); err == nil {
			return
		}
		err = s.Errorf(codes.Internal, "%w", err)
	}
	_ = s.send(number, answerStatus, status.Convert(err).Proto())
}

func (s *serverStream) send(number uint64, field protowire.Number, message proto.Message) error {
	size := proto.Size(message)
	if size > s.MaxResponseBytes-frameOverhead {
		return fmt.Errorf("the response has %d bytes, at most %d are allowed", size, s.MaxResponseBytes)
	}
	return s.out.add(size, func(frame []byte) ([]byte, error) {
		if err := s.stream.Context().Err(); err != nil { // nothing empties the queue any more
			return nil, err
		}
		return appendAnswer(frame, number, field, message, size)
	})
}

type serverCall struct {
	*method
	owner   *serverStream
	number  uint64
	request []byte
	frame   mem.Buffer // holds request; nil once released
	ctx     context.Context
	cancel  context.CancelFunc
}

func (c *serverCall) run() {
	defer c.owner.inFlight.Done()
	resp, err := c.handler(c.impl, c.ctx, c.decode, c.owner.Interceptor)
	c.owner.remove(c.number)
	c.cancel()
	c.releaseFrame()
	c.owner.respond(c.number, resp, err)
}

// decode releases the frame, which a slow handler would otherwise keep. A second call therefore fails.
func (c *serverCall) decode(into any) error {
	if c.frame == nil {
		return c.owner.Errorf(codes.Internal, "the request was already decoded")
	}
	defer c.releaseFrame()
	if err := limit.Unmarshal(c.request, into.(proto.Message)); err != nil {
		return c.owner.Errorf(codes.InvalidArgument, "cannot decode the request: %w", err)
	}
	return nil
}

func (c *serverCall) releaseFrame() {
	if c.frame != nil {
		c.frame.Free()
		c.frame = nil
		c.request = nil
	}
}
