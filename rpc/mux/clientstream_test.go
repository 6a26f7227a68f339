package mux

import (
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// TestUnimplementedAfterAnAnswer: a stream that has brought an answer is one that
// the server knows, so what ends it is a lost connection to the calls on it.
func TestUnimplementedAfterAnAnswer(t *testing.T) {
	closed := status.Error(codes.Unimplemented, "a proxy says so")
	for _, responded := range []bool{false, true} {
		c := &Client{}
		s := &clientStream{client: c, out: newSendQueue(), pending: map[uint64]pendingCall{}}
		s.responded.Store(responded)
		s.close(closed)
		if (s.err == errUnsupported) == responded || c.unsupported.Load() == responded {
			t.Errorf("heard %v: calls come to %v, plain %v", responded, s.err, c.unsupported.Load())
		}
	}
}
