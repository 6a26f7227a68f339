package transport

import (
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/concordat-tx/concordat/cluster/datadir"
)

// A certificate proves only a node's name. A removed node, a restored copy and a node of another cluster may all
// have a valid one. This file decides what such a stranger may do, and remembers the refusals for an alert (ADR 0040).

func (l *streamLayer) isMember(id string) bool { return slices.Contains(l.Members(), id) }

// admits reports whether a peer of this cluster and timeline may exchange Raft messages with this node. A peer outside
// the configuration may have joined in a part of the log that this node lacks, and may need its vote. Such a peer's
// claim to be a member is accepted only while this node has no other leader, and never if its name is revoked.
func (l *streamLayer) admits(id string) bool {
	members := l.Members()
	vouches := func(member string) bool { return slices.Contains(l.latestHello(member).Members, id) }
	node, _ := datadir.ParseMemberID(id)
	switch leader := l.Leader(); {
	case l.IsRemoved(id):
		return false
	case slices.Contains(members, id), slices.ContainsFunc(members, vouches):
		return true
	default:
		return !l.IsRevoked(node) && (leader == "" || leader == id)
	}
}

// believes reports whether the sender of h is another current member, with the data that this node has recorded
// for it. Only such a peer may stop this node.
func (l *streamLayer) believes(h hello) bool {
	self := l.Dir.Identity()
	id := h.memberID()
	sameLog := h.Timeline == self.Timeline && h.ClusterID == self.ClusterID && !self.Waits()
	return sameLog && id != l.self && h.valid() && l.isMember(id) && !l.IsRemoved(id) && l.contradiction(h, l.Dir.Peer(id)) == nil
}

// DropStrangers closes the connections of peers that a new handshake would not admit.
func (t *Transport) DropStrangers() {
	for conn, peer := range t.layer.openConns() {
		if peer != "" && !t.layer.admits(peer) {
			_ = conn.Close()
		}
	}
}

const (
	// maxRefusals limits the peers whose refusal a node remembers.
	maxRefusals = 16
	// refusalDelay gives a new member time to become known before its refusal is reported.
	refusalDelay = 5 * time.Second
	// farewell is how long a former member may keep calling before it is reported. These calls are how it learns of its
	// removal.
	farewell = time.Minute
	// refusalMemory is how long a refusal is reported after it last occurred.
	refusalMemory = 5 * time.Minute
)

type refusedPeer struct {
	node    string
	foreign bool // of another cluster or timeline; it may have the name of a member
}

type refusalRecord struct {
	text        string
	first, last time.Time
	wasMember   bool
}

// noteRefusal remembers and returns e, a refusal in either direction between this node and the sender of h. It logs
// only a peer's first refusal.
func (l *streamLayer) noteRefusal(e *RefusedError, h hello, address string) error {
	if e.Code == NotReady || e.Code == Waiting || l.Dir.Identity().Waits() {
		return e
	}
	now := time.Now()
	key := refusedPeer{h.Node, e.Code == OtherCluster || e.Code == OtherTimeline}
	accepted := l.latestHello(h.memberID())
	wasMember := accepted.valid() && h.valid() && accepted.Starts.Last() == h.Starts.Last()
	l.mu.Lock()
	defer l.mu.Unlock()
	maps.DeleteFunc(l.refusals, func(_ refusedPeer, old refusalRecord) bool { return now.Sub(old.last) > refusalMemory })
	record, known := l.refusals[key]
	if !known {
		if len(l.refusals) == maxRefusals {
			return e
		}
		record.first = now
		l.Logger.Warn("connection between nodes refused", "peer", e.peer, "address", address, "code", e.Code, "error", e)
	}
	l.refusals[key] = refusalRecord{fmt.Sprintf("%s: %v", address, e), record.first, now, wasMember}
	return e
}

// Refusals describes the handshakes of the last five minutes in which either side refused the other: one printable
// line for each of at most 16 peers, sorted.
func (t *Transport) Refusals() (list []string) {
	l := t.layer
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, record := range l.refusals {
		leaving := record.wasMember && record.last.Sub(record.first) < farewell
		if !leaving && time.Since(record.first) >= refusalDelay && time.Since(record.last) <= refusalMemory {
			list = append(list, record.text)
		}
	}
	slices.Sort(list)
	return list
}
