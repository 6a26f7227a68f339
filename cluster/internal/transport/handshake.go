package transport

import (
	"cmp"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"strings"
	"time"
	"unicode"

	"github.com/concordat-tx/concordat/cluster/datadir"
	"github.com/concordat-tx/concordat/fsm"
)

// Every connection between nodes starts with TLS and a handshake of three frames: the dialer's hello, the listener's
// hello, and the dialer's verdict. A wiped node, a node of another cluster or a wrong address is thus refused
// before Raft sends a vote or an entry.
//
// A frame consists of a 4-byte magic, a 1-byte version, a 2-byte length and a JSON body.

const (
	helloMagic   = "CCDR"
	helloVersion = 1
	maxHello     = 8 << 10
	// maxText limits each text in a hello, in bytes.
	maxText = 512
)

// hello describes the sending node. In a verdict, only Refusal is set.
type hello struct {
	Node        string         `json:"node"`
	Joined      uint64         `json:"joined,omitempty"`
	Incarnation string         `json:"incarnation"`
	Starts      datadir.Starts `json:"starts"`
	// Address and RPCAddress are the sender's current Raft and gRPC addresses.
	Address    string `json:"address,omitempty"`
	RPCAddress string `json:"rpc_address,omitempty"`
	// ClusterID is empty if the sender belongs to no cluster.
	ClusterID string `json:"cluster_id,omitempty"`
	Timeline  string `json:"timeline,omitempty"`
	// Members are the member ids in the sender's configuration.
	Members []string `json:"members,omitempty"`
	// Committed and Last are the sender's commit index and last log index.
	Committed uint64 `json:"committed,omitempty"`
	Last      uint64 `json:"last,omitempty"`
	// MaxVersion is the highest cluster version that the sender supports.
	MaxVersion uint32 `json:"max_version,omitempty"`
	// Known is the sender's record of the receiver.
	Known datadir.Peer `json:"known"`
	// Waits means that the sender has an empty data directory. Peers is then its Config.Peers.
	Waits bool     `json:"waits,omitempty"`
	Peers []string `json:"peers,omitempty"`
	// InitialMembers lists the nodes with which the sender's cluster was bootstrapped.
	InitialMembers []datadir.InitialMember `json:"initial_members,omitempty"`
	// Probe means that the connection closes after the verdict.
	Probe   bool     `json:"probe,omitempty"`
	Refusal *refusal `json:"refusal,omitempty"`
}

func (h hello) memberID() string { return datadir.MemberID(h.Node, h.Joined) }

func (h hello) valid() bool {
	return fsm.CheckNodeID("node", h.Node) == nil && h.Incarnation != "" && len(h.Incarnation) <= 64 && h.Starts.Valid()
}

// sanitize makes the texts of a received hello safe to log.
func (h *hello) sanitize() {
	texts := []*string{&h.Node, &h.Incarnation, &h.Address, &h.RPCAddress, &h.ClusterID}
	if h.Refusal != nil {
		texts = append(texts, (*string)(&h.Refusal.Code), &h.Refusal.Message)
	}
	for _, text := range texts {
		*text = fsm.Truncate(strings.Map(func(r rune) rune {
			if unicode.IsPrint(r) {
				return r
			}
			return '?'
		}, *text), maxText)
	}
}

// RefusalCode is the reason why a node refuses a peer.
type RefusalCode string

// Refusal codes.
const (
	OtherIncarnation RefusalCode = "OTHER_INCARNATION"
	OlderCopy        RefusalCode = "OLDER_COPY"
	AlreadyRunning   RefusalCode = "RUNS_ALREADY"
	OtherCluster     RefusalCode = "OTHER_CLUSTER"
	OtherTimeline    RefusalCode = "OTHER_TIMELINE"
	UnknownNode      RefusalCode = "UNKNOWN_NODE"
	Removed          RefusalCode = "REMOVED"
	WrongNode        RefusalCode = "WRONG_NODE"
	OtherVersion     RefusalCode = "OTHER_VERSION"
	OlderRelease     RefusalCode = "OLDER_RELEASE"
	NotReady         RefusalCode = "NOT_READY"
	Waiting          RefusalCode = "WAITING"
)

type refusal struct {
	Code    RefusalCode `json:"code"`
	Message string      `json:"message"`
}

// RefusedError is the error of a handshake in which either node refused the other.
type RefusedError struct {
	refusal
	// RPCAddress is that of the peer that refused this node.
	RPCAddress string

	peer  string // id, or address if the peer sent no id
	local bool   // this node refused the peer
	by    hello  // of the peer that refused this node
}

func (e *RefusedError) Error() string {
	if e.local {
		return fmt.Sprintf("refused node %s: %s", e.peer, e.Message)
	}
	return fmt.Sprintf("refused by node %s: %s", e.peer, e.Message)
}

func writeHello(w io.Writer, h hello) error {
	body, err := json.Marshal(h)
	if err != nil {
		return fmt.Errorf("encode hello: %w", err)
	}
	if len(body) > maxHello {
		return fmt.Errorf("encode hello: %d bytes, at most %d", len(body), maxHello)
	}
	frame := binary.BigEndian.AppendUint16(append([]byte(helloMagic), helloVersion), uint16(len(body)))
	if _, err := w.Write(append(frame, body...)); err != nil {
		return fmt.Errorf("send hello: %w", err)
	}
	return nil
}

var errHelloVersion = errors.New("unsupported version of the node protocol")

func readHello(r io.Reader) (hello, error) {
	var head [len(helloMagic) + 3]byte
	if _, err := io.ReadFull(r, head[:]); err != nil {
		return hello{}, fmt.Errorf("receive hello: %w", err)
	}
	if string(head[:len(helloMagic)]) != helloMagic {
		return hello{}, errors.New("receive hello: the peer is not a Concordat node")
	}
	size := binary.BigEndian.Uint16(head[len(helloMagic)+1:])
	if size > maxHello {
		return hello{}, fmt.Errorf("receive hello: %d bytes, at most %d", size, maxHello)
	}
	body := make([]byte, size)
	if _, err := io.ReadFull(r, body); err != nil {
		return hello{}, fmt.Errorf("receive hello: %w", err)
	}
	if v := head[len(helloMagic)]; v != helloVersion {
		return hello{}, fmt.Errorf("%w: %d, this program speaks %d", errHelloVersion, v, helloVersion)
	}
	var h hello
	if err := json.Unmarshal(body, &h); err != nil {
		return hello{}, fmt.Errorf("receive hello: %w", err)
	}
	h.sanitize()
	return h, nil
}

// latestHello returns the latest accepted hello of a member, or the zero value.
func (l *streamLayer) latestHello(id string) hello {
	stored, _ := l.hellos.Load(id)
	h, _ := stored.(hello)
	return h
}

func (l *streamLayer) hello(to string, probe bool) hello {
	self := l.Dir.Identity()
	committed, last := l.LogEnd()
	h := hello{
		Node: self.ID, Incarnation: self.Incarnation, Starts: self.Starts, ClusterID: self.ClusterID,
		Timeline: self.Timeline, Members: l.Members(), Joined: self.Joined, Address: l.Address, RPCAddress: l.RPCAddress,
		Committed: committed, Last: last, Known: l.Dir.Peer(to), Probe: probe, MaxVersion: fsm.MaxVersion,
	}
	if h.Waits = self.Waits(); h.Waits {
		h.Peers = l.Peers
	}
	if h.Known.Incarnation == "" { // a peer that this node has recorded has completed the bootstrap
		h.InitialMembers = self.InitialMembers
	}
	return h
}

// check returns the reason to refuse a peer, or nil. It durably records a member that it accepts. expected is the
// id of the dialed member, or "" on the listening side.
func (l *streamLayer) check(h hello, expected string) *refusal {
	self := l.Dir.Identity()
	id := h.memberID()
	expectedNode, _ := datadir.ParseMemberID(expected)
	switch {
	case !h.valid():
		return &refusal{NotReady, "its hello has no valid identity"}
	case expected != "" && h.Node != expectedNode:
		return &refusal{WrongNode, fmt.Sprintf("node %q answers at the address of %q: correct the addresses in --peers", h.Node, expectedNode)}
	case self.ClusterID != "" && h.ClusterID != "" && h.ClusterID != self.ClusterID:
		return &refusal{OtherCluster, fmt.Sprintf("node %q belongs to cluster %s, node %q to cluster %s: correct --peers or --data-dir",
			h.Node, h.ClusterID, self.ID, self.ClusterID)}
	case self.ClusterID != "" && h.ClusterID != "" && h.Timeline != self.Timeline:
		return &refusal{OtherTimeline, fmt.Sprintf("node %q at %s and node %q at %s have different timelines: "+
			"one of them was restored from a backup, or recovered without the other", h.Node, h.Address, self.ID, l.Address)}
	case expected != "" && id != expected:
		return &refusal{NotReady, fmt.Sprintf("member %s answers at the address of member %s", id, expected)}
	case id == l.self && h.Starts.Last() == self.Starts.Last():
		return nil // this process probes its own address at startup
	case id == l.self:
		return &refusal{AlreadyRunning, fmt.Sprintf("another process runs as node %q; it answers at %s: "+
			"run only one of the two, and give every node its own --id", h.Node, l.Address)}
	case self.Waits():
		return l.refuseWhileWaiting(h, self)
	case !l.Ready():
		return &refusal{NotReady, fmt.Sprintf("node %q is starting", self.ID)}
	case l.IsRemoved(id):
		return &refusal{Removed, fmt.Sprintf("the data directory of %q is not that of a member: the node was removed, replaced or wiped, "+
			"or the cluster was recovered without it", h.Node)}
	case !l.isMember(id) && h.ClusterID == "":
		return &refusal{UnknownNode, fmt.Sprintf("node %q does not know %q, and a node can join only while the cluster has a leader", self.ID, h.Node)}
	case h.Waits:
		return l.refuseWaiting(h, self)
	case !l.isAuthorized(id):
		// Do not answer Removed, which stops the peer: it may be a member that this node's log does not show yet.
		return &refusal{UnknownNode, fmt.Sprintf("node %q does not know %s as a member, and no member names it", self.ID, id)}
	case h.MaxVersion < l.Version():
		return &refusal{OlderRelease, fmt.Sprintf("the cluster version is %d, but node %q supports at most %d: %v",
			l.Version(), h.Node, h.MaxVersion, fsm.ErrUnsupportedVersion)}
	case !l.isMember(id):
		return nil // it is recorded once the log shows that it is a member
	case l.isVerifiedMember(h) && l.lostEntries(h):
		return &refusal{NotReady, fmt.Sprintf("the data directory of node %q is an older copy", self.ID)}
	}
	return l.recordPeer(h)
}

// recordPeer stores a peer's identity, or refuses the peer if its data directory was replaced or is an older
// copy. Only probes record the commit index, so that the connections that an election needs cause no write.
func (l *streamLayer) recordPeer(h hello) (refused *refusal) {
	err := l.Dir.UpdatePeer(h.memberID(), func(p datadir.Peer) datadir.Peer {
		if refused = l.contradiction(h, p); refused == nil {
			p.Incarnation = h.Incarnation
			p.Start = h.Starts.Count
			p.StartID = h.Starts.Last()
			l.hellos.Store(h.memberID(), h)
			if h.Probe {
				p.Committed = max(p.Committed, h.Committed)
			}
		}
		return p
	})
	if err != nil {
		return &refusal{NotReady, fmt.Sprintf("node %q cannot record its peer: %v", l.Dir.Identity().ID, err)}
	}
	return refused
}

// contradiction returns a refusal if h is inconsistent with p, this node's record of the sender.
func (l *streamLayer) contradiction(h hello, p datadir.Peer) *refusal {
	self, _ := datadir.ParseMemberID(l.self)
	switch known := p.Incarnation != ""; {
	case known && h.Incarnation != p.Incarnation:
		return &refusal{OtherIncarnation, fmt.Sprintf("node %q knows %q by incarnation %s, not %s: the data directory of %q was wiped or replaced",
			self, h.Node, p.Incarnation, h.Incarnation, h.Node)}
	case known && !h.Starts.Contains(p.Start, p.StartID):
		return &refusal{OlderCopy, fmt.Sprintf("the data directory of %q is an older copy, or two processes run on copies of it: "+
			"node %q has recorded start %d (%s) of %q, and the directory has no such start", h.Node, self, p.Start, p.StartID, h.Node)}
	case h.Starts.Last() != p.StartID && h.Last < p.Committed:
		return shortLog(h.Node, h.Last, self, p.Committed)
	}
	return nil
}

// lostEntries reports whether this node's log ends before the commit index that the peer has recorded for it,
// and if so calls OnRefused. After a restart, the peer detects this in recordPeer. But a virtual machine can be
// rolled back with its memory. Then only this node can check, because its log may have grown since it sent its
// hello.
func (l *streamLayer) lostEntries(h hello) bool {
	self := l.Dir.Identity()
	_, last := l.LogEnd()
	if h.Known.Incarnation != self.Incarnation || last >= h.Known.Committed {
		return false
	}
	l.OnRefused(&RefusedError{refusal: *shortLog(self.ID, last, h.Node, h.Known.Committed), RPCAddress: h.RPCAddress, peer: h.Node})
	return true
}

func shortLog(node string, last uint64, by string, committed uint64) *refusal {
	return &refusal{OlderCopy, fmt.Sprintf("the data directory of %q is an older copy: its log ends with entry %d, "+
		"and node %q has recorded that it had entry %d", node, last, by, committed)}
}

// dialHandshake performs the dialer's side of the handshake.
func (l *streamLayer) dialHandshake(conn *peerConn, expected, address string, probe bool) error {
	sent := l.hello(expected, probe)
	if err := writeHello(conn, sent); err != nil {
		return err
	}
	theirs, err := conn.readPeerHello()
	if err != nil {
		return err
	}
	if theirs.Refusal != nil {
		if node, _ := datadir.ParseMemberID(expected); theirs.Node != node {
			// The address is outdated. The node that has it now must not make this one exit.
			return l.refuse(l.check(theirs, expected), theirs, address)
		}
		if expected == l.self && theirs.memberID() == l.self && theirs.Refusal.Code == AlreadyRunning {
			l.OnRefused(refusedBy(theirs, address)) // another process with this node's id already runs at its address
		}
		return l.reportRefusal(sent, theirs, address)
	}
	theirs.Probe = probe
	verdict := hello{Refusal: l.check(theirs, expected)}
	if err := writeHello(conn, verdict); err != nil {
		return err
	}
	if verdict.Refusal != nil {
		return l.refuse(verdict.Refusal, theirs, address)
	}
	l.accept(conn, theirs)
	return conn.SetDeadline(time.Time{})
}

// acceptHandshake performs the listener's side of the handshake and returns the peer's hello.
func (l *streamLayer) acceptHandshake(conn *peerConn) (hello, error) {
	theirs, err := conn.readPeerHello()
	ours := l.hello(theirs.memberID(), false)
	switch {
	case errors.Is(err, errHelloVersion):
		ours.Refusal = &refusal{OtherVersion, err.Error() + ": run the same version on every node"}
	case err != nil:
		return hello{}, err
	default:
		ours.Refusal = l.check(theirs, "")
	}
	if err := writeHello(conn, ours); err != nil {
		return hello{}, err
	}
	if ours.Refusal != nil {
		return hello{}, l.refuse(ours.Refusal, theirs, conn.RemoteAddr().String())
	}
	verdict, err := readHello(conn)
	if err != nil {
		return hello{}, err
	}
	if verdict.Refusal != nil {
		theirs.Refusal = verdict.Refusal
		return hello{}, l.reportRefusal(ours, theirs, conn.RemoteAddr().String())
	}
	l.accept(conn, theirs)
	return theirs, conn.SetDeadline(time.Time{})
}

// accept completes a handshake in which neither side has refused the other.
func (l *streamLayer) accept(conn *peerConn, peer hello) {
	id := peer.memberID()
	member := id != l.self && l.isMember(id)
	l.mu.Lock()
	defer l.mu.Unlock()
	conn.peer = id
	conn.incoming = !conn.dialed && !peer.Probe
	if member {
		l.OnAccepted(id)
		delete(l.refusals, refusedPeer{node: peer.Node})
	}
}

// refuse returns the error of a handshake in which this node has refused peer.
func (l *streamLayer) refuse(r *refusal, peer hello, address string) error {
	return l.noteRefusal(&RefusedError{refusal: *r, peer: cmp.Or(peer.Node, address), local: true}, peer, address)
}

// reportRefusal returns the error of a handshake in which a peer has refused this node.
func (l *streamLayer) reportRefusal(ours, by hello, address string) error {
	e := refusedBy(by, address)
	// The bootstrap may have completed since this node said that it was empty. That refusal must not stop the new member.
	if !ours.Waits && l.isVerifiedMember(by) {
		l.OnRefused(e)
	}
	return l.noteRefusal(e, by, address)
}

func refusedBy(peer hello, address string) *RefusedError {
	return &RefusedError{refusal: *peer.Refusal, RPCAddress: peer.RPCAddress, peer: cmp.Or(peer.Node, address), by: peer}
}
