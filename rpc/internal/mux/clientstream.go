package mux

import (
	"context"
	"io"
	"sync"

	spb "google.golang.org/genproto/googleapis/rpc/status"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/concordat-tx/concordat/rpc/pb"
)

// pendingCall is a call that awaits its response.
type pendingCall struct {
	reply proto.Message
	done  func(error) // called once, with reply filled or an error; it must not block
}

// maxStatusBytes limits the size of an encoded error, because a list of empty details grows fiftyfold when decoded.
const maxStatusBytes = 256 << 10

// decode fills reply, or returns the error of the call.
func (a *carriedAnswer) decode(reply proto.Message) error {
	if len(a.status) > maxStatusBytes {
		return status.Errorf(codes.Internal, "the server's error has %d bytes, at most %d are allowed", len(a.status), maxStatusBytes)
	}
	err := proto.Unmarshal(a.response, reply)
	if len(a.status) > 0 {
		st := &spb.Status{}
		if err = proto.Unmarshal(a.status, st); err == nil {
			return status.ErrorProto(st)
		}
	}
	if err != nil {
		return status.Error(codes.Internal, "cannot decode the response: "+err.Error())
	}
	return nil
}

// clientStream is one stream and its pending calls.
type clientStream struct {
	client    *Client
	out       *sendQueue
	responded bool // a response has arrived, so the server implements Carry; only run uses it

	mu      sync.Mutex // guards the fields below
	last    uint64
	pending map[uint64]pendingCall // the goroutine that removes a call must call its done
	err     error                  // why the stream closed
}

// run sends and receives until the stream fails or the connection closes.
func (s *clientStream) run(cc *grpc.ClientConn) {
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	stream, err := pb.NewCallsClient(cc).Carry(ctx, grpc.ForceCodecV2(Codec))
	if err == nil {
		// Until the header arrives, gRPC may retry the stream on another connection. A SendMsg would block during
		// that retry and could not be cancelled.
		_, err = stream.Header()
	}
	if err != nil {
		s.close(err)
		return
	}
	var sending sync.WaitGroup
	sending.Go(func() { s.out.send(stream) })
	s.close(s.receive(stream))
	cancel()
	sending.Wait()
}

func (s *clientStream) receive(stream grpc.ClientStream) error {
	for {
		var frame mem.Buffer
		err := stream.RecvMsg(&frame)
		if err == io.EOF {
			return status.Error(codes.Unavailable, "the server closed the multiplexed stream")
		}
		if err != nil {
			return err
		}
		err = readItems(frame.ReadOnlyData(), readAnswer, func(a carriedAnswer) {
			s.responded = true
			if call, ok := s.remove(a.number); ok {
				call.done(a.decode(call.reply))
			}
		})
		if err != nil {
			return err
		}
		frame.Free()
	}
}

// start sends a call and returns its number. On failure it passes the error to call.done.
func (s *clientStream) start(head callHeader, req proto.Message, call pendingCall) (number uint64) {
	size := proto.Size(req)
	if limit := s.client.MaxRequestBytes - frameOverhead; size > limit {
		call.done(status.Errorf(codes.ResourceExhausted, "the request has %d bytes, at most %d are allowed", size, limit))
		return 0
	}
	s.mu.Lock()
	if err := s.err; err != nil {
		s.mu.Unlock()
		call.done(err)
		return 0
	}
	s.last++
	head.number = s.last
	s.pending[s.last] = call
	s.mu.Unlock()
	if err := s.send(&head, req, size); err != nil {
		if _, ok := s.remove(head.number); ok {
			call.done(status.Error(codes.Internal, err.Error()))
		}
	}
	return head.number
}

// send adds a call to the frame that is sent next.
func (s *clientStream) send(head *callHeader, req proto.Message, size int) error {
	return s.out.add(size, func(frame []byte) ([]byte, error) { return appendCall(frame, head, req, size) })
}

// remove removes and returns a pending call. ok is false if the call has completed or was cancelled.
func (s *clientStream) remove(number uint64) (call pendingCall, ok bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	call, ok = s.pending[number]
	delete(s.pending, number)
	return call, ok
}

// cancel cancels a call at the server and reports whether it was still pending.
func (s *clientStream) cancel(number uint64) bool {
	_, ok := s.remove(number)
	if ok {
		_ = s.send(&callHeader{number: number}, nil, 0)
	}
	return ok
}

// close fails the pending calls with UNAVAILABLE, like a lost connection. If the server lacks Carry, it has
// executed none of them, and they fail with errUnsupported.
func (s *clientStream) close(err error) {
	s.mu.Lock()
	if status.Code(err) == codes.Unimplemented && !s.responded {
		err = errUnsupported
		s.client.unsupported.Store(true)
	} else {
		err = status.Error(codes.Unavailable, status.Convert(err).Message())
	}
	s.err = err
	pending := s.pending
	s.pending = nil
	s.mu.Unlock()
	s.out.close()
	for _, call := range pending {
		call.done(err)
	}
}

func (s *clientStream) closed() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.err != nil
}
