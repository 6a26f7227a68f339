package failpoint

import (
	"bytes"
	"fmt"
	"io"
	"net"
	"runtime"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"
)

// raftCalls maps the type byte of a Raft request to its Call.
var raftCalls = []*Call{Append, Vote, Install, Succeed, PreVote}

// raftCall identifies a request by its first bytes. Msgpack encodes absent entries as nil (0xc0). A control message,
// which has the term 0, writes no entry either, and counts as a heartbeat.
func raftCall(p []byte) *Call {
	if int(p[0]) >= len(raftCalls) {
		panic(fmt.Sprintf("Raft's request %d has no points", p[0]))
	}
	c := raftCalls[p[0]]
	if c == Append && (bytes.Contains(p, []byte("Entries\xc0")) || bytes.Contains(p, []byte("\xa4Term\x00"))) {
		return Heartbeat
	}
	return c
}

// raftTap hits the crash points of the messages on a Raft connection, which has one call in flight at a time.
type raftTap struct {
	net.Conn
	dialed bool
	call   atomic.Pointer[Call] // in flight, or nil
}

// raftTapLayer wraps every connection in a raftTap.
type raftTapLayer struct{ raft.StreamLayer }

func (l raftTapLayer) Accept() (net.Conn, error) {
	conn, err := l.StreamLayer.Accept()
	if err != nil {
		return nil, err
	}
	return &raftTap{Conn: conn}, nil
}

func (l raftTapLayer) Dial(address raft.ServerAddress, timeout time.Duration) (net.Conn, error) {
	conn, err := l.StreamLayer.Dial(address, timeout)
	if err != nil {
		return nil, err
	}
	return &raftTap{Conn: conn, dialed: true}, nil
}

// inFlight returns the current call. If there is none, p starts a new request.
func (w *raftTap) inFlight(p []byte) (c *Call, begins bool) {
	if c = w.call.Load(); c == nil {
		c = raftCall(p)
		begins = true
		w.call.Store(c)
	}
	return c, begins
}

func (w *raftTap) Write(p []byte) (int, error) {
	before := SendBefore
	after := SendAfter
	var c *Call
	if w.dialed { // a long request takes several writes
		c, _ = w.inFlight(p)
	} else if c, before, after = w.call.Swap(nil), AnswerBefore, AnswerAfter; c == nil {
		return w.Conn.Write(p)
	}
	Hit(c.At(before))
	n, err := w.Conn.Write(p)
	Hit(c.At(after))
	return n, err
}

func (w *raftTap) Read(p []byte) (int, error) {
	runtime.LockOSThread() // keep the read and its hit on one thread for strace
	defer runtime.UnlockOSThread()
	n, err := w.Conn.Read(p)
	switch {
	case n == 0:
	case w.dialed:
		if c := w.call.Swap(nil); c != nil {
			Hit(c.At(ReturnBefore))
		}
	default:
		if c, begins := w.inFlight(p[:n]); begins {
			Hit(c.At(ReceiveBefore))
		}
	}
	return n, err
}

// NetworkTransport adds crash points to raft.NetworkTransport.
type NetworkTransport struct{ *raft.NetworkTransport }

// NewNetworkTransport stands in for raft.NewNetworkTransportWithConfig.
func NewNetworkTransport(c *raft.NetworkTransportConfig) *NetworkTransport {
	c.Stream = raftTapLayer{c.Stream}
	return &NetworkTransport{raft.NewNetworkTransportWithConfig(c)}
}

// returned hits the ReturnAfter point if err is nil, and returns err.
func returned(request any, err error) error {
	if err == nil {
		Hit(requestOf(request).At(ReturnAfter))
	}
	return err
}

// AppendEntries implements raft.Transport.
func (t *NetworkTransport) AppendEntries(id raft.ServerID, at raft.ServerAddress, req *raft.AppendEntriesRequest, resp *raft.AppendEntriesResponse) error {
	return returned(req, t.NetworkTransport.AppendEntries(id, at, req, resp))
}

// RequestVote implements raft.Transport.
func (t *NetworkTransport) RequestVote(id raft.ServerID, at raft.ServerAddress, req *raft.RequestVoteRequest, resp *raft.RequestVoteResponse) error {
	return returned(req, t.NetworkTransport.RequestVote(id, at, req, resp))
}

// RequestPreVote implements raft.WithPreVote.
func (t *NetworkTransport) RequestPreVote(id raft.ServerID, at raft.ServerAddress, req *raft.RequestPreVoteRequest, resp *raft.RequestPreVoteResponse) error {
	return returned(req, t.NetworkTransport.RequestPreVote(id, at, req, resp))
}

// InstallSnapshot implements raft.Transport.
func (t *NetworkTransport) InstallSnapshot(id raft.ServerID, at raft.ServerAddress, req *raft.InstallSnapshotRequest, resp *raft.InstallSnapshotResponse, data io.Reader) error {
	return returned(req, t.NetworkTransport.InstallSnapshot(id, at, req, resp, data))
}

// TimeoutNow implements raft.Transport.
func (t *NetworkTransport) TimeoutNow(id raft.ServerID, at raft.ServerAddress, req *raft.TimeoutNowRequest, resp *raft.TimeoutNowResponse) error {
	return returned(req, t.NetworkTransport.TimeoutNow(id, at, req, resp))
}

// Received hits the ReceiveAfter point of a Raft request.
func Received(rpc raft.RPC) { Hit(requestOf(rpc.Command).At(ReceiveAfter)) }

func requestOf(command any) *Call {
	switch r := command.(type) {
	case *raft.AppendEntriesRequest:
		if len(r.Entries) > 0 && r.Term > 0 {
			return Append
		}
		return Heartbeat
	case *raft.RequestVoteRequest:
		return Vote
	case *raft.RequestPreVoteRequest:
		return PreVote
	case *raft.InstallSnapshotRequest:
		return Install
	case *raft.TimeoutNowRequest:
		return Succeed
	}
	panic(fmt.Sprintf("Raft's request %T has no points", command))
}
