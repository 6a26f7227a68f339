package participant

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net"
	"sync/atomic"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/rpc/interactive"
	"github.com/concordat-tx/concordat/rpc/pb"
)

var errFailedAtPeer = errors.New("the operation failed at the endpoint that ran it")

// Join runs an operation of another endpoint in an open branch of this one (H4).
func (s *Server) Join(stream pb.Participant_JoinServer) error {
	first, err := stream.Recv()
	if err != nil {
		return err
	}
	if err := s.checkRun(first.GetParticipant(), first.GetId(), first.GetRun()); err != nil {
		return err
	}
	t := interactive.Transaction{ID: first.GetId(), Run: first.GetRun()}
	id, err := s.open.run(stream.Context(), t, false, func(ctx context.Context, session Session) error {
		shared, ok := session.(SharedSession)
		if !ok {
			return Abort(pb.Reason_UNSUPPORTED, "the participant does not share its sessions")
		}
		return serveOperation(ctx, stream, shared)
	})
	last := &pb.JoinResponse{Last: true, Operation: id}
	if err != nil {
		last.Reason = &pb.Reason{Code: pb.Reason_FAILED, Message: fsm.Truncate(err.Error(), fsm.MaxReasonBytes)}
		if errors.Is(err, ErrBroken) {
			last.Reason.Code = codeBroken
		} else if r, ok := errors.AsType[*Refusal](err); ok {
			last.Reason.Code = r.Code
		}
	}
	return stream.Send(last)
}

// codeBroken stands for ErrBroken in a JoinResponse.
const codeBroken = pb.Reason_CODE_UNSPECIFIED

// serveOperation connects the stream to the session until the other endpoint sends the operation's result.
func serveOperation(ctx context.Context, stream pb.Participant_JoinServer, session SharedSession) error {
	if err := stream.Send(&pb.JoinResponse{}); err != nil {
		return err
	}
	var last atomic.Pointer[pb.JoinRequest]
	send := func(data []byte) error { return stream.Send(&pb.JoinResponse{Data: data}) }
	receive := func() []byte {
		req, _ := stream.Recv()
		last.Store(req)
		return req.GetData()
	}
	err := tunnel(ctx, send, receive, func(conn net.Conn) error { return session.Serve(ctx, conn) })
	switch result := last.Load().GetResult(); {
	case err == nil && result == pb.JoinRequest_SUCCEEDED:
		return nil
	case err == nil && result == pb.JoinRequest_FAILED:
		return errFailedAtPeer
	}
	return ErrLost // a statement may be incomplete
}

// join runs an operation in the open branch of t at another endpoint and returns its id. joined is false if that
// endpoint is unreachable or does not own the branch.
func (p *peers) join(ctx context.Context, address string, t interactive.Transaction, op func(net.Conn) error) (id uint64, joined bool, err error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	peer, err := p.registry.Connect(ctx, p.name, address)
	if err != nil {
		return 0, false, err
	}
	stream, err := peer.Join(ctx)
	if err != nil {
		return 0, false, err
	}
	_ = stream.Send(&pb.JoinRequest{Participant: p.name, Id: t.ID, Run: t.Run}) // Recv returns the error
	if first, err := stream.Recv(); err != nil || first.GetLast() {
		return 0, err == nil && first.GetReason().GetCode() != pb.Reason_LOST, joinError(first)
	}
	last := make(chan *pb.JoinResponse, 1)
	send := func(data []byte) error { return stream.Send(&pb.JoinRequest{Data: data}) }
	receive := func() []byte {
		resp, _ := stream.Recv()
		if len(resp.GetData()) == 0 {
			last <- resp
		}
		return resp.GetData()
	}
	result := pb.JoinRequest_SUCCEEDED
	if err = tunnel(ctx, send, receive, op); EndsBranch(err) {
		return 0, true, err // without a result, the owner ends the branch
	} else if err != nil {
		result = pb.JoinRequest_FAILED
	}
	_ = stream.Send(&pb.JoinRequest{Result: result})
	resp := <-last
	if atOwner := joinError(resp); err == nil || EndsBranch(atOwner) {
		err = atOwner
	}
	return resp.GetOperation(), true, err
}

// joinError returns the error in the owner's last message, which is nil if the stream broke.
func joinError(last *pb.JoinResponse) error {
	switch reason := last.GetReason(); {
	case !last.GetLast():
		return ErrLost
	case reason == nil:
		return nil
	case reason.GetCode() == codeBroken:
		return fmt.Errorf("%w (its owner reports: %s)", ErrBroken, reason.GetMessage())
	default:
		return &Refusal{Code: reason.GetCode(), Message: reason.GetMessage()}
	}
}

// tunnel calls use with a connection that writes to send and reads from receive. The connection closes when receive
// returns no data or ctx ends. After tunnel has returned, send is no longer called, but receive may be.
func tunnel(ctx context.Context, send func([]byte) error, receive func() []byte, use func(net.Conn) error) error {
	near, far := net.Pipe()
	defer context.AfterFunc(ctx, func() { _ = far.Close() })()
	go func() {
		defer far.Close()
		for data := receive(); len(data) > 0; data = receive() {
			_, _ = far.Write(data) // fails once use has returned
		}
	}()
	sent := make(chan struct{})
	go func() {
		defer close(sent)
		defer far.Close()
		for buffer := make([]byte, 16<<10); ; {
			if n, err := far.Read(buffer); err != nil || n > 0 && send(bytes.Clone(buffer[:n])) != nil {
				return
			}
		}
	}()
	defer func() { <-sent }()
	defer near.Close()
	return use(near)
}
