package transport

import (
	"encoding/json"
	"errors"
	"time"

	"github.com/hashicorp/raft"
)

// A leader sends two control messages that are not part of Raft: the health check, and the notice that it gives way
// (ADR 0086). They use the connections that the leader has already opened, because an impaired leader may be unable to
// accept or open others.
//
// raft.NetworkTransport has a fixed set of RPCs. So a control message is the only entry of an AppendEntries request of
// term 0, which Raft never sends and would reject. The reply is in the Addr field of the response.

// control is a control message. Unless GivesWay is set, it is a health check.
type control struct {
	Leader   raft.ServerID `json:"leader"`
	Term     uint64        `json:"term"`
	GivesWay bool          `json:"gives_way,omitempty"`
	SelfTest bool          `json:"self_test,omitempty"`
}

// Health is a follower's reply to a health check.
type Health struct {
	LastIndex uint64 `json:"last_index"`
	// SlowWrite is the duration of the follower's last slow log write, or 0 if there was none recently.
	SlowWrite time.Duration `json:"slow_write,omitempty"`
	// LeaderUnreachable is for how long the follower has failed to reach the leader's API, or 0.
	LeaderUnreachable time.Duration `json:"leader_unreachable,omitempty"`
	// BacksOff means that the follower has itself given way recently.
	BacksOff bool `json:"backs_off,omitempty"`
}

var (
	errGaveWay      = errors.New("this node is impaired, and has given way to another leader")
	errNotFollowing = errors.New("the node does not follow this leader")
)

// CheckHealth asks a follower of this node in term for its health. With selfTest, the follower first runs a self-test.
func (t *Transport) CheckHealth(id string, term uint64, selfTest bool) (Health, error) {
	return t.sendControl(raft.ServerID(id), control{Term: term, SelfTest: selfTest})
}

// GiveWay ends this node's leadership of term without the help of Raft's main loop or the disk. From now on, the transport
// sends a notice in place of each AppendEntries request of that term. It also sends no pre-vote request for the duration
// of standAside, so that another node wins the election. To Raft, both look like lost messages.
func (t *Transport) GiveWay(term uint64, standAside time.Duration) {
	t.campaignsAt.Store(new(time.Now().Add(standAside)))
	t.gaveWayIn.Store(term)
}

// GaveWay reports whether this node has given way in term.
func (t *Transport) GaveWay(term uint64) bool { return term != 0 && t.gaveWayIn.Load() == term }

// RequestPreVote requests a pre-vote, unless this node has just given way.
func (t *Transport) RequestPreVote(id raft.ServerID, address raft.ServerAddress, req *raft.RequestPreVoteRequest, resp *raft.RequestPreVoteResponse) error {
	if at := t.campaignsAt.Load(); at != nil && time.Now().Before(*at) {
		return errGaveWay
	}
	return t.NetworkTransport.RequestPreVote(id, address, req, resp)
}

// PingRaft waits until the main loop of the local Raft has rejected a request of term 0, or the transport closes.
func (t *Transport) PingRaft() error {
	return t.callLocal(&raft.AppendEntriesRequest{RPCHeader: anonymous})
}

func (t *Transport) sendControl(id raft.ServerID, message control) (reply Health, _ error) {
	message.Leader = raft.ServerID(t.layer.self)
	body, err := json.Marshal(message)
	if err != nil {
		return reply, err
	}

	req := raft.AppendEntriesRequest{RPCHeader: anonymous, Entries: []*raft.Log{{Data: body}}}
	var resp raft.AppendEntriesResponse
	if err := t.NetworkTransport.AppendEntries(id, raft.ServerAddress(id), &req, &resp); err != nil {
		return reply, err
	}
	err = json.Unmarshal(resp.Addr, &reply)
	return reply, err
}

// asControl returns the control message in rpc, if there is one.
func asControl(rpc raft.RPC) (message control, ok bool) {
	req, ok := rpc.Command.(*raft.AppendEntriesRequest)
	if !ok || req.Term != 0 || len(req.Entries) != 1 || req.Entries[0] == nil {
		return message, false
	}
	err := json.Unmarshal(req.Entries[0].Data, &message)
	return message, err == nil
}

// handleControl answers a control message. One that does not name this node's current leader and term has no effect.
func (t *Transport) handleControl(rpc raft.RPC, message control) {
	var reply Health
	var err error
	switch {
	case message.Leader == "" || !t.layer.Follows(message.Leader, message.Term):
		err = errNotFollowing
	case message.GivesWay:
		// A request still in flight can make Raft follow the old leader again during the election, so forget the leader
		// after every notice.
		err = t.ForgetLeader(message.Term)
		t.layer.OnGaveWay(string(message.Leader), message.Term)
	default:
		reply, err = t.layer.Health(message.Term, message.SelfTest)
	}

	resp := &raft.AppendEntriesResponse{RPCHeader: anonymous}
	if err == nil {
		resp.Addr, err = json.Marshal(reply)
	}
	rpc.Respond(resp, err)
}
