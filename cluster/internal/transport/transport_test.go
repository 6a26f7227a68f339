package transport

import (
	"bytes"
	"context"
	"errors"
	"net"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"
	"go.uber.org/goleak"

	"github.com/concordat-tx/concordat/cluster/datadir"
	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/test/support/ramdisk"
	"github.com/concordat-tx/concordat/test/support/testgroup"
)

func TestMain(m *testing.M) {
	ramdisk.Use()
	goleak.VerifyTestMain(m)
}

// timeout is long enough for a loaded machine.
const timeout = time.Minute

// endpoint is a Transport without Raft. It behaves as a follower of n1 in term 5.
type endpoint struct {
	*Transport
	dir             *datadir.Dir
	refused         chan *RefusedError
	version         atomic.Uint32
	members, leader atomic.Value
}

// newest holds the address of the newest endpoint of each test.
var newest sync.Map

// newEndpoint returns a node that finds every member at the address of the newest endpoint.
func newEndpoint(t *testing.T, id string) *endpoint {
	t.Helper()
	e := newWaitingEndpoint(t, id)
	check(t, e.dir.SetBootstrapped())
	return e
}

func newWaitingEndpoint(t *testing.T, id string) *endpoint {
	t.Helper()
	dir, err := datadir.Open(t.TempDir(), id)
	check(t, err)
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	check(t, err)
	newest.Store(t, ln.Addr().String())
	e := &endpoint{dir: dir, refused: make(chan *RefusedError, 16)}
	e.members.Store([]string{"n1", "n2", "n3"})
	e.leader.Store("")
	e.Transport = New(Config{
		Dir: dir, Address: ln.Addr().String(), Listener: ln, Dial: dialTCP, Timeout: timeout, Logger: hclog.NewNullLogger(),
		Ready:      func() bool { return true },
		Members:    func() []string { return e.members.Load().([]string) },
		Leader:     func() string { return e.leader.Load().(string) },
		IsRevoked:  func(node string) bool { return node == "revoked" },
		IsRemoved:  func(id string) bool { return id == "removed" },
		AnyVoter:   func() string { return "n2" },
		Addresses:  func(string) []string { address, _ := newest.Load(t); return []string{address.(string)} },
		Version:    e.version.Load,
		LogEnd:     func() (committed, last uint64) { return 0, 0 },
		Leads:      func(uint64) bool { return false },
		Follows:    func(leader raft.ServerID, term uint64) bool { return leader == "n1" && term == 5 },
		OnRefused:  func(r *RefusedError) { e.refused <- r },
		OnAccepted: func(string) {},
		OnLost:     func(string) {},

		WaitDurable: func(uint64) error { return nil },
	})
	t.Cleanup(func() { check(t, errors.Join(e.Close(), dir.Close())) })
	return e
}

func (e *endpoint) address() string { return e.layer.Address }

// record makes e record a peer as if it had sent h.
func (e *endpoint) record(t *testing.T, h hello) {
	t.Helper()
	if refused := e.layer.recordPeer(h); refused != nil {
		t.Fatal(refused)
	}
}

// respond answers the next RPC in the background with the result of f.
func (e *endpoint) respond(f func(request any) any) {
	go func() {
		rpc := <-e.Consumer()
		rpc.Respond(f(rpc.Command), nil)
	}()
}

func dialTCP(ctx context.Context, address string) (net.Conn, error) {
	return new(net.Dialer).DialContext(ctx, "tcp", address)
}

func check(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func receive[T any](t *testing.T, c <-chan T) (v T) {
	t.Helper()
	select {
	case v = <-c:
	case <-time.After(timeout):
		t.Fatalf("received nothing within %v", timeout)
	}
	return v
}

// An acknowledgement counts from the time its request was sent, and only for its term and follower.
func TestProgress(t *testing.T) {
	n1, n2 := newEndpoint(t, "n1"), newEndpoint(t, "n2")
	send := func(resp raft.AppendEntriesResponse) (responded time.Time) {
		at := make(chan time.Time, 1)
		n2.respond(func(any) any { at <- time.Now(); return &resp })
		check(t, n1.AppendEntries("n2", n2.LocalAddr(), &raft.AppendEntriesRequest{RPCHeader: anonymous, Term: 5}, &raft.AppendEntriesResponse{}))
		return receive(t, at)
	}
	since := send(raft.AppendEntriesResponse{Term: 5, Success: true})
	if n1.Progress("n2", 5).Sent.After(since) {
		t.Error("the response to an earlier request counts")
	}
	if send(raft.AppendEntriesResponse{Term: 6}); n1.Progress("n2", 5).Sent.After(since) {
		t.Error("a response from a newer term counts")
	}
	if send(raft.AppendEntriesResponse{Term: 5, Success: true}); !n1.Progress("n2", 5).Sent.After(since) {
		t.Error("the response to a later request does not count")
	}
	if !n1.Progress("n2", 4).Sent.IsZero() || !n1.Progress("n3", 5).Sent.IsZero() {
		t.Error("the response counts for another term or node")
	}
}

// A commit notice covers only the entries that the follower has acknowledged. Its later ones may be another leader's.
func TestNoticeEndsAtTheAcknowledgedEntry(t *testing.T) {
	n1, n2 := newEndpoint(t, "n1"), newEndpoint(t, "n2")
	n1.layer.LogEnd = func() (committed, last uint64) { return 9, 9 }
	n1.layer.Leads = func(term uint64) bool { return term == 5 }
	accept := &raft.AppendEntriesResponse{Term: 5, Success: true}
	n2.respond(func(any) any { return accept })
	req := &raft.AppendEntriesRequest{RPCHeader: anonymous, Term: 5, PrevLogEntry: 3, PrevLogTerm: 1, Entries: []*raft.Log{{Index: 4, Term: 2}}}
	check(t, n1.AppendEntries("n2", n2.LocalAddr(), req, &raft.AppendEntriesResponse{}))
	rpc := receive(t, n2.Consumer())
	rpc.Respond(accept, nil)
	if got := rpc.Command.(*raft.AppendEntriesRequest); got.LeaderCommitIndex != 4 || got.PrevLogEntry != 4 || got.PrevLogTerm != 2 || len(got.Entries) > 0 {
		t.Errorf("the notice is %+v", got)
	}
}

// A leader is not silent while Raft writes its request, or after Raft has rejected it. A candidate does not count.
func TestLastArrival(t *testing.T) {
	n1, n2 := newEndpoint(t, "n1"), newEndpoint(t, "n2")
	n2.respond(func(any) any { return &raft.RequestVoteResponse{} })
	check(t, n1.RequestVote("n2", n2.LocalAddr(), &raft.RequestVoteRequest{RPCHeader: anonymous, Term: 5}, &raft.RequestVoteResponse{}))
	if !n2.LastArrival().IsZero() {
		t.Error("a vote request counts")
	}
	sent := time.Now()
	during := make(chan time.Time, 1)
	n2.respond(func(any) any { during <- n2.LastArrival(); return &raft.AppendEntriesResponse{Term: 5} })
	check(t, n1.AppendEntries("n2", n2.LocalAddr(), &raft.AppendEntriesRequest{RPCHeader: anonymous, Term: 5, PrevLogEntry: 9}, &raft.AppendEntriesResponse{}))
	if receive(t, during).Before(sent) || n2.LastArrival().Before(sent) {
		t.Error("a request that Raft has not accepted does not count")
	}
}

// The transport retries entries for as long as the node leads. It does not retry heartbeats.
func TestAppendEntriesRetries(t *testing.T) {
	n1, n2 := newEndpoint(t, "n1"), newEndpoint(t, "n2")
	dials := 0
	n1.layer.Config.Dial = func(ctx context.Context, address string) (net.Conn, error) {
		if dials++; dials < 10 {
			return nil, errors.New("the follower is down")
		}
		return dialTCP(ctx, address)
	}
	n1.layer.Leads = func(uint64) bool { return dials != 7 }
	send := func(prev uint64) error {
		req := &raft.AppendEntriesRequest{RPCHeader: anonymous, Term: 5, PrevLogEntry: prev}
		return n1.AppendEntries("n2", n2.LocalAddr(), req, &raft.AppendEntriesResponse{})
	}
	n2.respond(func(any) any { return &raft.AppendEntriesResponse{Term: 5, Success: true} })
	if err := send(0); err == nil || dials != 1 {
		t.Fatalf("heartbeat: %v after %d dials, want an error after 1", err, dials)
	}
	if err := send(1); err == nil || dials != 7 {
		t.Fatalf("lost leadership: %v after %d dials, want an error after 7", err, dials)
	}
	check(t, send(1)) // retried until the follower is back
}

func TestNoPipelining(t *testing.T) {
	n1, n2 := newEndpoint(t, "n1"), newEndpoint(t, "n2")
	_, err := n1.AppendEntriesPipeline("n2", n2.LocalAddr())
	if !errors.Is(err, raft.ErrPipelineReplicationNotSupported) {
		t.Errorf("pipelining: %v", err)
	}
}

func TestHandshakeRecordsBothSides(t *testing.T) {
	n1, n2 := newEndpoint(t, "n1"), newEndpoint(t, "n2")
	check(t, n1.Probe("n2", timeout))
	if got := n1.dir.Peer("n2").Incarnation; got != n2.dir.Identity().Incarnation {
		t.Errorf("n1 knows n2 by %q", got)
	}
	if got := n2.dir.Peer("n1").Incarnation; got != n1.dir.Identity().Incarnation {
		t.Errorf("n2 knows n1 by %q", got)
	}
	if b, err := os.ReadFile(n2.dir.File(datadir.PeersFile)); err != nil || !strings.Contains(string(b), n1.dir.Identity().Incarnation) {
		t.Errorf("peers.json: %s, %v", b, err)
	}
}

// Both sides learn the reason for a refusal, whichever side refuses.
func TestRefusals(t *testing.T) {
	wiped := func(t *testing.T, refuser, peer *endpoint) {
		h := peer.layer.hello("", false)
		h.Incarnation = "an earlier incarnation"
		refuser.record(t, h)
	}
	restored := func(t *testing.T, refuser, peer *endpoint) {
		h := peer.layer.hello("", false)
		h.Starts = h.Starts.Next()
		refuser.record(t, h)
	}
	raised := func(_ *testing.T, refuser, _ *endpoint) { refuser.version.Store(fsm.MaxVersion + 1) }
	otherCluster := func(t *testing.T, refuser, peer *endpoint) {
		check(t, errors.Join(refuser.dir.SetClusterID("one"), peer.dir.SetClusterID("two")))
	}
	for _, tc := range []struct {
		name, dialer, listener string
		code                   RefusalCode
		byDialer               bool
		setup                  func(t *testing.T, refuser, peer *endpoint)
	}{
		{"dialer was wiped", "n1", "n2", OtherIncarnation, false, wiped},
		{"listener was wiped", "n1", "n2", OtherIncarnation, true, wiped},
		{"dialer has an older copy", "n1", "n2", OlderCopy, false, restored},
		{"listener has an older copy", "n1", "n2", OlderCopy, true, restored},
		{"dialer runs an older release", "n1", "n2", OlderRelease, false, raised},
		{"listener runs an older release", "n1", "n2", OlderRelease, true, raised},
		{"other cluster", "n1", "n2", OtherCluster, false, otherCluster},
		{"unknown node", "unknown", "n2", UnknownNode, false, nil},
		{"removed node", "removed", "n2", Removed, false, nil},
		{"wrong address", "n1", "n3", WrongNode, true, nil},
		{"same id", "n2", "n2", AlreadyRunning, false, nil},
	} {
		t.Run(tc.name, func(t *testing.T) {
			dialer, listener := newEndpoint(t, tc.dialer), newEndpoint(t, tc.listener)
			refuser := listener
			peer := dialer
			if tc.byDialer {
				refuser = dialer
				peer = listener
			}
			if tc.setup != nil {
				tc.setup(t, refuser, peer)
			}
			err := dialer.Probe("n2", timeout)
			var refused *RefusedError
			if !errors.As(err, &refused) || refused.Code != tc.code || refused.local != tc.byDialer {
				t.Fatalf("Probe = %v, want code %s", err, tc.code)
			}
			if tc.code == OtherCluster {
				if len(peer.refused) > 0 {
					t.Error("a node of another cluster has stopped this one")
				}
			} else if r := receive(t, peer.refused); r.Code != tc.code || r.Message == "" {
				t.Errorf("OnRefused got %+v, want code %s", r, tc.code)
			}
		})
	}
}

func TestUnsupportedHandshakeVersion(t *testing.T) {
	n1 := newEndpoint(t, "n1")
	conn, err := dialTCP(t.Context(), n1.address())
	check(t, err)
	defer conn.Close()
	var frame bytes.Buffer
	check(t, writeHello(&frame, hello{Node: "n2", Incarnation: "x"}))
	frame.Bytes()[len(helloMagic)] = 99
	_, err = conn.Write(frame.Bytes())
	check(t, err)
	h, err := readHello(conn)
	if err != nil || h.Refusal == nil || h.Refusal.Code != OtherVersion {
		t.Errorf("%+v, %v", h, err)
	}
}

// Connections that send nothing block neither other handshakes nor Close.
func TestSilentConnections(t *testing.T) {
	testgroup.Slow(t)
	n1, n2 := newEndpoint(t, "n1"), newEndpoint(t, "n2")
	for range 200 {
		conn, err := dialTCP(t.Context(), n2.address())
		check(t, err)
		defer conn.Close()
	}
	check(t, n1.Probe("n2", timeout))
	check(t, n2.Close())
	if err := n1.Probe("n2", timeout); err == nil {
		t.Error("a closed layer still answers")
	}
}

// Requests to the local Raft return its error, and do not outlast Close.
func TestLocalRequests(t *testing.T) {
	n1 := newEndpoint(t, "n1")
	refused := errors.New("refused")
	go func() {
		rpc := <-n1.Consumer()
		rpc.Respond(nil, refused)
		<-n1.Consumer()
		_ = n1.Close()
	}()
	if err := n1.ForgetLeader(5); !errors.Is(err, refused) {
		t.Errorf("ForgetLeader: %v", err)
	}
	if err := n1.Campaign(6); !errors.Is(err, raft.ErrTransportShutdown) {
		t.Errorf("Campaign without a response: %v", err)
	}
}

func FuzzReadHello(f *testing.F) {
	var frame bytes.Buffer
	check(f, writeHello(&frame, hello{Node: "n1", Incarnation: "i", ClusterID: "c", Refusal: &refusal{NotReady, "m"}}))
	f.Add(frame.Bytes())
	f.Add([]byte("CCDR\x01\xff\xff"))
	f.Fuzz(func(t *testing.T, b []byte) {
		h, err := readHello(bytes.NewReader(b))
		if err != nil {
			return
		}
		var buf bytes.Buffer
		if err := writeHello(&buf, h); err != nil {
			return // escaping can make it too long
		}
		buf.WriteString("raft") // data after the frame belongs to Raft
		if decoded, err := readHello(&buf); err != nil || decoded.Node != h.Node || decoded.Incarnation != h.Incarnation || buf.String() != "raft" {
			t.Errorf("%+v was decoded as %+v, %v; remainder %q", h, decoded, err, buf.String())
		}
	})
}

// The transport answers only the current leader's heartbeats itself, and never calls Raft's handler (raft#695).
func TestHeartbeatOfAnotherTermWaitsForRaft(t *testing.T) {
	n1, n2 := newEndpoint(t, "n1"), newEndpoint(t, "n2")
	n2.SetHeartbeatHandler(func(raft.RPC) { t.Error("Raft's heartbeat handler was called") })
	send := func(term uint64) (resp raft.AppendEntriesResponse) {
		heartbeat := &raft.AppendEntriesRequest{
			RPCHeader: raft.RPCHeader{ProtocolVersion: raft.ProtocolVersionMax, ID: []byte("n1"), Addr: []byte(n1.address())}, Term: term,
		}
		if err := n1.AppendEntries("n2", n2.LocalAddr(), heartbeat, &resp); err != nil {
			t.Error(err)
		}
		return resp
	}
	if resp := send(5); !resp.Success || resp.Term != 5 { // the test consumes no RPCs: Raft is busy
		t.Errorf("the heartbeat of the leader: %+v", resp)
	}
	n2.respond(func(any) any { return &raft.AppendEntriesResponse{Term: 7} })
	if resp := send(6); resp.Success || resp.Term != 7 {
		t.Errorf("the heartbeat of another term: %+v", resp)
	}
}

// A fast election does not ask voters to abandon their leader.
func TestCampaignClearsTransferFlag(t *testing.T) {
	n1, n2 := newEndpoint(t, "n1"), newEndpoint(t, "n2")
	n1.campaignTerm.Store(7)
	for _, tc := range []struct {
		term uint64
		want bool
	}{{7, false}, {8, true}} {
		n2.respond(func(req any) any {
			return &raft.RequestVoteResponse{Granted: req.(*raft.RequestVoteRequest).LeadershipTransfer}
		})
		var resp raft.RequestVoteResponse
		req := &raft.RequestVoteRequest{Term: tc.term, LeadershipTransfer: true}
		check(t, n1.RequestVote("n2", n2.LocalAddr(), req, &resp))
		if got := resp.Granted; got != tc.want || !req.LeadershipTransfer {
			t.Errorf("term %d: LeadershipTransfer was sent as %v, want %v; in Raft's request it is %v", tc.term, got, tc.want, req.LeadershipTransfer)
		}
	}
}

// A running node detects that its log is shorter than a peer has recorded.
func TestRolledBackLog(t *testing.T) {
	n1, n2 := newEndpoint(t, "n1"), newEndpoint(t, "n2")
	self := n1.dir.Identity()
	n2.record(t, hello{Node: self.ID, Incarnation: self.Incarnation, Starts: self.Starts, Committed: 5, Last: 5, Probe: true})
	if err := n1.Probe("n2", timeout); err == nil {
		t.Error("the handshake succeeded")
	}
	if r := receive(t, n1.refused); r.Code != OlderCopy {
		t.Errorf("refused: %v", r)
	}
}

// A node may start and crash any number of times while a peer is down, and all peers still accept it.
func TestStartsThatAPeerMissed(t *testing.T) {
	n1, n2, n3 := newEndpoint(t, "n1"), newEndpoint(t, "n2"), newEndpoint(t, "n3")
	handshake := func(with *endpoint) { with.record(t, n1.layer.hello("", false)) }
	handshake(n2)
	handshake(n3)
	for i := range 2 * datadir.MaxStarts {
		check(t, n1.dir.AddStart())
		if i%3 > 0 {
			handshake(n2)
		}
	}
	older := n1.dir.Identity()
	handshake(n3)
	handshake(n2)
	check(t, n1.dir.PruneStarts())
	for range 2 {
		check(t, n1.dir.AddStart())
		handshake(n2)
	}
	refused := n2.layer.recordPeer(hello{Node: "n1", Incarnation: older.Incarnation, Starts: older.Starts.Next()})
	if refused == nil || refused.Code != OlderCopy {
		t.Errorf("an older copy: %v", refused)
	}
	handshake(n3)
}

func TestConnectionsAreClosedWhenCloseReturns(t *testing.T) {
	n1, _ := newEndpoint(t, "n1"), newEndpoint(t, "n2")
	conn, err := n1.layer.Dial("n2", timeout)
	check(t, err)
	check(t, n1.Close())
	if _, err := conn.Write([]byte{0}); !errors.Is(err, net.ErrClosed) {
		t.Errorf("a write after Close returned %v", err)
	}
}

// A leader's reads and its promotions of learners rely on Progress.
func TestOnlyAnAcknowledgementOfItsTermIsProgress(t *testing.T) {
	n1, n2 := newEndpoint(t, "n1"), newEndpoint(t, "n2")
	send := func(term, index uint64, resp raft.AppendEntriesResponse) {
		n2.respond(func(any) any { return &resp })
		req := &raft.AppendEntriesRequest{RPCHeader: anonymous, Term: term, PrevLogEntry: index}
		check(t, n1.AppendEntries("n2", n2.LocalAddr(), req, &raft.AppendEntriesResponse{}))
	}
	send(4, 8, raft.AppendEntriesResponse{Term: 4, Success: true})
	send(5, 3, raft.AppendEntriesResponse{Term: 5, Success: true})
	acknowledged := n1.Progress("n2", 5)

	send(5, 9, raft.AppendEntriesResponse{Term: 5})
	send(5, 9, raft.AppendEntriesResponse{Term: 6, Success: true})
	send(4, 9, raft.AppendEntriesResponse{Term: 4, Success: true})
	if got := n1.Progress("n2", 5); got != acknowledged || got.Match != 3 {
		t.Errorf("the progress is %+v, and was %+v", got, acknowledged)
	}
}

// The commit index of a node that no longer leads describes the log of another leader.
func TestFormerLeaderSendsNoNotice(t *testing.T) {
	n1, _ := newEndpoint(t, "n1"), newEndpoint(t, "n2")
	n1.layer.Config.Dial = func(context.Context, string) (net.Conn, error) {
		t.Error("the notice was sent")
		return nil, net.ErrClosed
	}
	n1.sendNotice("n2", "n2", raft.AppendEntriesRequest{RPCHeader: anonymous, Term: 5, PrevLogEntry: 3})
}
