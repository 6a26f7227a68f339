// Package transport carries Raft's RPCs between nodes. It wraps raft.NetworkTransport, adds a handshake that
// checks the identity of both nodes, and works around the library's defects that package cluster lists.
package transport

import (
	"context"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"github.com/concordat-tx/concordat/cluster/datadir"
	"github.com/concordat-tx/concordat/internal/limit"
	"github.com/concordat-tx/concordat/internal/retry"
)

// Config configures a Transport. All fields but Secure are required. The functions are called concurrently. Ids are
// member ids (datadir.MemberID).
type Config struct {
	Dir        *datadir.Dir
	Address    string       // advertised address of this node
	RPCAddress string       // told to refused nodes, which can join through it
	Peers      []string     // sorted node ids with which this node may create a cluster
	Listener   net.Listener // closed by Transport.Close
	Dial       func(ctx context.Context, address string) (net.Conn, error)
	Secure     SecureFunc    // nil without TLS
	Timeout    time.Duration // of one RPC or handshake
	Logger     hclog.Logger

	Ready     func() bool                                  // whether the next four functions reflect the stored state yet
	Members   func() (ids []string)                        // of the latest configuration
	Leader    func() (id string)                           // "" if any peer may be a new leader
	IsRevoked func(node string) bool                       // takes a node id
	IsRemoved func(id string) bool                         // a committed configuration shows that id can never be a member again
	AnyVoter  func() (id string)                           // of the latest configuration; "" if there is none
	Addresses func(id string) []string                     // where to dial, in order
	Version   func() uint32                                // the cluster version
	LogEnd    func() (committed, last uint64)              // this node's commit index and last log index
	Leads     func(term uint64) bool                       // whether this node leads in term
	Follows   func(leader raft.ServerID, term uint64) bool // whether this node follows leader in term

	// WaitDurable waits until this node's log is durable up to index, or can no longer become so.
	WaitDurable func(index uint64) error

	// Health answers a health check of the leader of term.
	Health func(term uint64, selfTest bool) (Health, error)

	OnGaveWay  func(leader string, term uint64) // this node's leader has given way; must not block
	OnRefused  func(*RefusedError)              // a current member, or a twin at this node's address, refused this node
	OnCalled   func(lost *RefusedError)         // a member dialed this waiting node; lost is set if it knows the node with other data
	OnAccepted func(id string)                  // a handshake with another member succeeded; must not block
	OnLost     func(id string)                  // the last incoming connection from the peer closed
}

// SecureFunc performs the TLS handshake of a dialed or accepted connection, and returns the node id in the peer's
// certificate. Closing the result closes raw and does not block. On error, raw is closed.
type SecureFunc func(raw net.Conn, dialed bool) (conn net.Conn, node string, err error)

// Transport is a raft.NetworkTransport with a handshake, and without pipelining and the heartbeat fast path.
type Transport struct {
	*raft.NetworkTransport
	layer        *streamLayer
	rpcs         chan raft.RPC // consumed by Raft
	campaignTerm atomic.Uint64 // term of the latest Campaign

	gaveWayIn   atomic.Uint64             // term of the latest GiveWay
	campaignsAt atomic.Pointer[time.Time] // when this node stops standing aside

	mu        sync.Mutex // guards the fields below
	followers map[raft.ServerID]Progress
	notices   map[raft.ServerID]*notice
	arrived   time.Time // see LastArrival
	resumed   time.Time // the first arrival after the latest silence
	steady    time.Time // see LastSteadyArrival
}

// Progress is what a follower has acknowledged in one term.
type Progress struct {
	// Sent is the send time of the latest request. The time of the response would prove nothing: it can be delayed
	// arbitrarily, for example by a process pause.
	Sent time.Time
	// Match is the index up to which the follower's log equals the leader's.
	Match uint64

	term uint64
}

// The backoff between tries to reach a follower.
const minRetryDelay, maxRetryDelay = 5 * time.Millisecond, 80 * time.Millisecond

// anonymous is an RPC header without a sender.
var anonymous = raft.RPCHeader{ProtocolVersion: raft.ProtocolVersionMax}

// Raft detects these interfaces at run time. Without WithPreVote it would disable pre-vote with only a warning.
var (
	_ raft.WithPreVote = (*Transport)(nil)
	_ raft.WithClose   = (*Transport)(nil)
)

// New returns a Transport that accepts connections immediately.
func New(cfg Config) *Transport {
	layer := &streamLayer{
		Config: cfg, self: cfg.Dir.Identity().MemberID(), accepted: make(chan net.Conn),
		limits: limit.NewConns(), refusals: map[refusedPeer]refusalRecord{},
	}
	layer.ctx, layer.cancel = context.WithCancel(context.Background())
	layer.tasks.Go(layer.listen)
	t := &Transport{
		layer: layer, rpcs: make(chan raft.RPC), followers: map[raft.ServerID]Progress{}, notices: map[raft.ServerID]*notice{},
		NetworkTransport: raft.NewNetworkTransportWithConfig(&raft.NetworkTransportConfig{
			Stream:                  layer,
			ServerAddressProvider:   layer,
			MaxPool:                 3, // idle connections per peer: replication, heartbeats, votes
			MaxRPCsInFlight:         1, // disables pipelining, which can stall a follower permanently
			Timeout:                 cfg.Timeout,
			Logger:                  cfg.Logger.Named("raft"),
			MsgpackUseNewTimeFormat: true,
		}),
	}
	t.NetworkTransport.SetHeartbeatHandler(t.handleHeartbeat)
	go t.deliverRPCs()
	return t
}

// SetHeartbeatHandler ignores Raft's handler. That handler changes term and state concurrently with Raft's main
// loop, which lets a deposed leader write an entry in another leader's term (raft#695). See handleHeartbeat.
func (t *Transport) SetHeartbeatHandler(func(raft.RPC)) {}

// AppendEntries sends entries and retries for as long as this node leads. Raft's own backoff grows to ten
// seconds and is not reset when heartbeats succeed again, so a restarted follower would lag long after its
// return.
//
// It returns only when the entries are durable on this node too. Raft has already counted the leader's copy, and may
// commit as soon as it sees the response (ADR 0059).
func (t *Transport) AppendEntries(id raft.ServerID, address raft.ServerAddress, req *raft.AppendEntriesRequest, resp *raft.AppendEntriesResponse) (err error) {
	// Raft retries heartbeats itself, with a short backoff.
	heartbeat := req.PrevLogEntry == 0 && req.PrevLogTerm == 0 && len(req.Entries) == 0 && req.LeaderCommitIndex == 0
	for range retry.Tries(t.layer.ctx, minRetryDelay, maxRetryDelay) {
		err = t.appendOnce(id, address, req, resp)
		if err == nil || heartbeat || !t.layer.Leads(req.Term) || !t.layer.isMember(string(id)) {
			break
		}
	}
	if n := len(req.Entries); err == nil && n > 0 {
		err = t.layer.WaitDurable(req.Entries[n-1].Index)
	}
	return err
}

// RequestVote requests a vote. In an election started by Campaign it clears the LeadershipTransfer flag, so that
// a voter that still has a leader refuses, as in an ordinary election.
func (t *Transport) RequestVote(id raft.ServerID, address raft.ServerAddress, req *raft.RequestVoteRequest, resp *raft.RequestVoteResponse) error {
	if req.LeadershipTransfer && req.Term == t.campaignTerm.Load() {
		clone := *req // Raft shares req between all voters
		clone.LeadershipTransfer = false
		req = &clone
	}
	return t.NetworkTransport.RequestVote(id, address, req, resp)
}

// appendOnce sends one request, records the follower's Progress and plans its next commit notice.
func (t *Transport) appendOnce(id raft.ServerID, address raft.ServerAddress, req *raft.AppendEntriesRequest, resp *raft.AppendEntriesResponse) error {
	if t.GaveWay(req.Term) {
		_, _ = t.sendControl(id, control{Term: req.Term, GivesWay: true}) // the next heartbeat repeats it
		return errGaveWay
	}

	sent := time.Now()
	err := t.NetworkTransport.AppendEntries(id, address, req, resp)
	t.mu.Lock()
	defer t.mu.Unlock()
	if err != nil {
		t.repeatNotice(id)
		return err
	}
	p := t.followers[id]
	if !resp.Success || resp.Term != req.Term || req.Term < p.term {
		return nil
	}
	if req.Term > p.term {
		p = Progress{term: req.Term}
	}
	if sent.After(p.Sent) {
		p.Sent = sent
	}
	if match := req.PrevLogEntry + uint64(len(req.Entries)); match > 0 && match >= p.Match {
		p.Match = match
		t.planNotice(id, address, req)
	}
	t.followers[id] = p
	return nil
}

// Progress returns what a follower has acknowledged in term, or the zero value.
func (t *Transport) Progress(id string, term uint64) Progress {
	t.mu.Lock()
	defer t.mu.Unlock()
	if p := t.followers[raft.ServerID(id)]; p.term == term {
		return p
	}
	return Progress{}
}

// ReportedAddress returns the address that a member gave in its latest handshake with this process, or "".
func (t *Transport) ReportedAddress(id string) string {
	if id == t.layer.self {
		return t.layer.Address
	}
	return t.layer.latestHello(id).Address
}

// Probe performs a handshake with a member and closes the connection. It returns a *RefusedError if either node
// refuses the other.
func (t *Transport) Probe(id string, timeout time.Duration) error {
	conn, err := t.layer.dialMember(id, timeout, true)
	if err != nil {
		return err
	}
	return conn.Close()
}

// CanConnect reports whether a member accepts a connection. Unlike Probe, it does not record the commit indexes, so it
// normally causes no write.
func (t *Transport) CanConnect(id string, timeout time.Duration) bool {
	conn, err := t.layer.dialMember(id, timeout, false)
	if err == nil {
		_ = conn.Close()
	}
	return err == nil
}

// MaxVersionOf returns the highest cluster version that a member supported in its latest handshake, or 0.
func (t *Transport) MaxVersionOf(id string) uint32 { return t.layer.latestHello(id).MaxVersion }

// ForgetLeader makes the local Raft forget the leader of term, by sending it a heartbeat without a sender. This
// is safe because the term cannot have another leader.
func (t *Transport) ForgetLeader(term uint64) error {
	return t.callLocal(&raft.AppendEntriesRequest{RPCHeader: anonymous, Term: term})
}

// Campaign makes the local Raft a candidate for term, which must be the next term, by sending it TimeoutNow.
func (t *Transport) Campaign(term uint64) error {
	t.campaignTerm.Store(term)
	return t.callLocal(&raft.TimeoutNowRequest{RPCHeader: anonymous})
}

// callLocal passes a request to the local Raft and waits for the response, or until the transport closes.
func (t *Transport) callLocal(request any) error {
	responses := make(chan raft.RPCResponse, 1)
	t.deliver(raft.RPC{Command: request, RespChan: responses})
	select {
	case r := <-responses:
		return r.Error
	case <-t.layer.ctx.Done():
		return raft.ErrTransportShutdown
	}
}
