package transport

import (
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/concordat-tx/concordat/cluster/datadir"
	"github.com/concordat-tx/concordat/fsm"
)

// newMember returns n1 of the cluster "c".
func newMember(t *testing.T) *endpoint {
	e := newEndpoint(t, "n1")
	check(t, e.dir.SetClusterID("c"))
	return e
}

func helloOf(node string, joined uint64) hello {
	return hello{Node: node, Joined: joined, ClusterID: "c", Incarnation: "i", Starts: datadir.Starts{Count: 1, IDs: []string{"s"}}, MaxVersion: fsm.MaxVersion}
}

// greet sends a hello to e and, if e accepts it, a verdict.
func (e *endpoint) greet(t *testing.T, h hello, verdict *refusal) (net.Conn, *refusal) {
	t.Helper()
	conn, err := dialTCP(t.Context(), e.address())
	check(t, err)
	t.Cleanup(func() { _ = conn.Close() })
	check(t, conn.SetDeadline(time.Now().Add(timeout)))
	check(t, writeHello(conn, h))
	answer, err := readHello(conn)
	check(t, err)
	if answer.Refusal == nil {
		check(t, writeHello(conn, hello{Refusal: verdict}))
	}
	return conn, answer.Refusal
}

func awaitClose(t *testing.T, conn net.Conn) {
	t.Helper()
	_, err := io.Copy(io.Discard, conn)
	check(t, err)
}

// A peer has three ways to tell a node to stop: its verdict, its answer, and its record of the node's log.
func TestOnlyAMemberCanStopANode(t *testing.T) {
	for name, change := range map[string]func(*hello){
		"member":          func(*hello) {},
		"invented member": func(h *hello) { h.Joined = 999999 },
		"other cluster":   func(h *hello) { h.ClusterID = "d" },
		"no cluster":      func(h *hello) { h.ClusterID = "" },
		"restored copy":   func(h *hello) { h.Timeline = "t" },
		"other data":      func(h *hello) { h.Incarnation = "j" },
		"older copy":      func(h *hello) { h.Starts.IDs = []string{"r"} },
	} {
		t.Run(name, func(t *testing.T) {
			e := newMember(t)
			h := helloOf("n2", 0)
			stop := &refusal{OtherIncarnation, "stop"}
			e.record(t, h)
			change(&h)

			conn, _ := e.greet(t, h, stop)
			awaitClose(t, conn)

			claim := h
			claim.Known = datadir.Peer{Incarnation: e.dir.Identity().Incarnation, Committed: 5}
			conn, _ = e.greet(t, claim, &refusal{NotReady, ""})
			awaitClose(t, conn)

			listener, err := net.Listen("tcp", "127.0.0.1:0")
			check(t, err)
			defer listener.Close()
			newest.Store(t, listener.Addr().String())
			h.Refusal = stop
			go func() {
				if conn, err := listener.Accept(); err == nil {
					_, _ = readHello(conn)
					_ = writeHello(conn, h)
					_ = conn.Close()
				}
			}()
			if e.Probe("n2", timeout) == nil {
				t.Error("the probe has succeeded")
			}
			if got, want := len(e.refused), map[string]int{"member": 3}[name]; got != want {
				t.Errorf("%d refusals took effect, want %d", got, want)
			}
		})
	}
}

func TestAdmissionOfUnknownNodes(t *testing.T) {
	for _, tc := range []struct {
		node, leader            string
		listedByMember, refused bool
	}{
		{node: "n4"},
		{node: "n4", leader: "n4#7"},
		{node: "n4", leader: "n2", refused: true},
		{node: "n4", leader: "n2", listedByMember: true},
		{node: "revoked", refused: true},
		{node: "revoked", listedByMember: true},
	} {
		e := newMember(t)
		h := helloOf(tc.node, 7)
		h.Members = []string{h.memberID()}
		e.leader.Store(tc.leader)
		if tc.listedByMember {
			member := helloOf("n2", 0)
			member.Members = h.Members
			e.record(t, member)
		}
		if _, refused := e.greet(t, h, nil); (refused != nil) != tc.refused {
			t.Errorf("%+v: %v", tc, refused)
		}
		if record := e.dir.Peer(h.memberID()); record != (datadir.Peer{}) {
			t.Errorf("%+v: recorded as %v", tc, record)
		}
	}
}

// A connection that a node has opened as a member does not outlast its removal.
func TestCloseUnauthorized(t *testing.T) {
	e := newMember(t)
	e.members.Store([]string{"n1", "revoked"})
	peer := newEndpoint(t, "revoked")
	check(t, peer.dir.SetClusterID("c"))
	newest.Store(t, e.address())
	request := func() error {
		return peer.RequestVote("n1", "", &raft.RequestVoteRequest{RPCHeader: anonymous}, &raft.RequestVoteResponse{})
	}
	e.respond(func(any) any { return &raft.RequestVoteResponse{} })
	check(t, request())
	e.members.Store([]string{"n1"})
	e.CloseUnauthorized()
	failed := make(chan error, 1)
	go func() { failed <- request() }() // on the pooled connection
	select {
	case <-e.Consumer():
		t.Error("Raft has received the request")
	case <-failed:
	}
}

func TestRefusalsAreBoundedAndPrintable(t *testing.T) {
	e := newMember(t)
	for i := range 2 * maxRefusals {
		h := helloOf(fmt.Sprint("x", i), 7)
		text := "\n\x1b[2J" + strings.Repeat("a", 3000)
		if i%2 == 0 {
			h.ClusterID = text
		}
		conn, _ := e.greet(t, h, &refusal{OlderCopy, text})
		awaitClose(t, conn)
	}
	r := e.layer
	r.mu.Lock()
	for peer, record := range r.refusals {
		record.first = record.first.Add(-refusalDelay)
		r.refusals[peer] = record
	}
	r.mu.Unlock()
	list := e.Refusals()
	if len(list) != maxRefusals {
		t.Errorf("%d refusals", len(list))
	}
	for _, text := range list {
		if len(text) > 2*maxText || strings.ContainsAny(text, "\n\x1b") {
			t.Errorf("%q", text)
		}
	}
}

// The bootstrap can overtake the hello of a waiting node. The peer then takes that hello for one of a wiped member.
func TestRefusalOfAnOutdatedHello(t *testing.T) {
	e := newWaitingEndpoint(t, "n1")
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	check(t, err)
	defer listener.Close()
	newest.Store(t, listener.Addr().String())

	probed := make(chan error, 1)
	go func() { probed <- e.Probe("n2", timeout) }()
	conn, err := listener.Accept()
	check(t, err)
	defer conn.Close()
	if sent, err := readHello(conn); !sent.Waits {
		t.Fatalf("the hello is %+v: %v", sent, err)
	}

	check(t, e.dir.SetBootstrapped())
	check(t, e.dir.SetClusterID("c"))
	answer := helloOf("n2", 0)
	answer.Refusal = lostData("n1", "n2")
	check(t, writeHello(conn, answer))

	if receive(t, probed) == nil {
		t.Error("the probe has succeeded")
	}
	if len(e.refused) > 0 {
		t.Errorf("the node stops: %v", <-e.refused)
	}
}

// Each case differs in one respect from the hello of the member n2, which is accepted.
func TestEveryReasonToRefuseAHello(t *testing.T) {
	named := func(e *endpoint, h *hello) {
		h.Waits = true
		check(t, e.dir.Update(func(i *datadir.Identity) {
			i.InitialMembers = []datadir.InitialMember{{ID: "n2", Incarnation: "i"}, {ID: "n3", Incarnation: "j"}}
		}))
	}
	for name, tc := range map[string]struct {
		want   RefusalCode
		change func(e *endpoint, h *hello)
	}{
		"a member":                    {"", func(*endpoint, *hello) {}},
		"the id of a member as name":  {NotReady, func(_ *endpoint, h *hello) { h.Node = "n2#7" }},
		"no incarnation":              {NotReady, func(_ *endpoint, h *hello) { h.Incarnation = "" }},
		"a long incarnation":          {NotReady, func(_ *endpoint, h *hello) { h.Incarnation = strings.Repeat("i", 65) }},
		"more starts than it counts":  {NotReady, func(_ *endpoint, h *hello) { h.Starts.Count = 0 }},
		"another timeline":            {OtherTimeline, func(_ *endpoint, h *hello) { h.Timeline = "t" }},
		"before the members are read": {NotReady, func(e *endpoint, _ *hello) { e.layer.Ready = func() bool { return false } }},
		"a stranger of no cluster":    {UnknownNode, func(_ *endpoint, h *hello) { h.Node, h.ClusterID = "n4", "" }},
		"a record that is not stored": {NotReady, func(e *endpoint, _ *hello) { check(t, os.Mkdir(e.dir.File(datadir.PeersFile), 0o700)) }},

		"empty, and named by the bootstrap": {Waiting, named},
		"empty, and another disk":           {OtherIncarnation, func(e *endpoint, h *hello) { named(e, h); h.Incarnation = "j" }},
		"empty, although it has run":        {OtherIncarnation, func(e *endpoint, h *hello) { e.record(t, *h); named(e, h) }},
	} {
		e, h := newMember(t), helloOf("n2", 0)
		tc.change(e, &h)
		var got RefusalCode
		if refused := e.layer.check(h, ""); refused != nil {
			got = refused.Code
		}
		if got != tc.want {
			t.Errorf("%s: %q, want %q", name, got, tc.want)
		}
	}
}

// The latest configuration may be older than the committed one that a snapshot has brought.
func TestRemovedNodeHasNoRightsOfAMember(t *testing.T) {
	e := newMember(t)
	e.members.Store([]string{"n1", "removed"})
	if e.layer.isAuthorized("removed") || e.layer.isVerifiedMember(helloOf("removed", 0)) {
		t.Error("it may send Raft's messages, or stop this node")
	}
}

// Without this check, any node could vote as any other.
func TestHelloMustMatchTheCertificate(t *testing.T) {
	for _, tc := range []struct {
		certified string
		err       error
		accepted  bool
	}{{"n2", nil, true}, {"n3", nil, false}, {"", errors.New("the certificate is revoked"), false}} {
		n1, _ := newEndpoint(t, "n1"), newEndpoint(t, "n2")
		n1.layer.Secure = func(raw net.Conn, _ bool) (net.Conn, string, error) {
			t.Cleanup(func() { _ = raw.Close() })
			return raw, tc.certified, tc.err
		}
		if err := n1.Probe("n2", timeout); (err == nil) != tc.accepted {
			t.Errorf("%+v: %v", tc, err)
		}
	}
}

// An address may have passed to another member. What that one answers was not meant for this call.
func TestRefusalAtAnOutdatedAddressStopsNobody(t *testing.T) {
	n1, n3 := newEndpoint(t, "n1"), newEndpoint(t, "n3")
	n3.version.Store(fsm.MaxVersion + 1)
	if err := n1.Probe("n2", timeout); err == nil || len(n1.refused) > 0 {
		t.Errorf("got %v; %d refusals took effect", err, len(n1.refused))
	}
}
