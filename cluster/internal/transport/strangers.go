package transport

import (
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/concordat-tx/concordat/cluster/datadir"
)

// A certificate proves only a node's name. A removed node, a restored copy and a node of another cluster may all
// have a valid one. This file decides what a peer that is not a member may do, and remembers the refusals for the alert
// "stranger" (P14).

func (l *streamLayer) isMember(id string) bool { return slices.Contains(l.Members(), id) }

// isAuthorized reports whether a peer of this cluster and timeline may exchange Raft messages with this node.
func (l *streamLayer) isAuthorized(id string) bool {
	members := l.Members()
	listsPeer := func(member string) bool { return slices.Contains(l.latestHello(member).Members, id) }
	node, _ := datadir.ParseMemberID(id)

	switch leader := l.Leader(); {
	case l.IsRemoved(id):
		return false
	case slices.Contains(members, id), slices.ContainsFunc(members, listsPeer):
		return true // it is in this node's configuration, or in that of another member
	default:
		// The peer may have joined in a part of the log that this node lacks, and may need its vote. Nothing confirms
		// that, so it is accepted only while this node has no other leader.
		hasOtherLeader := leader != "" && leader != id
		return !l.IsRevoked(node) && !hasOtherLeader
	}
}

// isVerifiedMember reports whether the sender of h is another current member, with the data that this node has recorded
// for it. Only such a peer may stop this node.
func (l *streamLayer) isVerifiedMember(h hello) bool {
	self := l.Dir.Identity()
	id := h.memberID()

	sameLog := h.Timeline == self.Timeline && h.ClusterID == self.ClusterID && !self.Waits()
	if !sameLog || !h.valid() {
		return false
	}

	isOtherMember := id != l.self && l.isMember(id) && !l.IsRemoved(id)
	return isOtherMember && l.contradiction(h, l.Dir.Peer(id)) == nil
}

// CloseUnauthorized closes the connections of peers that a new handshake would refuse.
func (t *Transport) CloseUnauthorized() {
	for conn, peer := range t.layer.openConns() {
		if peer != "" && !t.layer.isAuthorized(peer) {
			_ = conn.Close()
		}
	}
}

const (
	// maxRefusals limits the peers whose refusal a node remembers.
	maxRefusals = 16
	// refusalDelay gives a new member time to become known before its refusal is reported.
	refusalDelay = 5 * time.Second
	// removalGracePeriod is how long a former member may keep calling before it is reported. These calls are how it
	// learns of its removal.
	removalGracePeriod = time.Minute
	// refusalMemory is how long a refusal is reported after it last occurred.
	refusalMemory = 5 * time.Minute
)

// refusedPeer is the key of a refusalRecord.
type refusedPeer struct {
	node    string
	foreign bool // of another cluster or timeline; it may have the name of a member
}

// refusalRecord sums up the refusals between this node and one peer.
type refusalRecord struct {
	text string // describes the latest refusal

	// first and last are the times of the first and the latest refusal. The record expires refusalMemory after last,
	// and a later refusal starts a new one.
	first, last time.Time

	// wasMember means that this node has accepted the same process before, so it has probably just been removed.
	wasMember bool
}

// shouldReport reports whether the refusals are recent, and are explained neither by a join nor by a removal.
func (r refusalRecord) shouldReport() bool {
	mayBeJoining := time.Since(r.first) < refusalDelay
	mayBeLeaving := r.wasMember && r.last.Sub(r.first) < removalGracePeriod
	return !mayBeJoining && !mayBeLeaving && !r.expired(time.Now())
}

func (r refusalRecord) expired(now time.Time) bool { return now.Sub(r.last) > refusalMemory }

// noteRefusal remembers and returns e, a refusal in either direction between this node and the sender of h. It logs
// only a peer's first refusal.
func (l *streamLayer) noteRefusal(e *RefusedError, h hello, address string) error {
	if isStartingUp := e.Code == NotReady || e.Code == Waiting || l.Dir.Identity().Waits(); isStartingUp {
		return e
	}

	now := time.Now()
	key := refusedPeer{node: h.Node, foreign: e.Code == OtherCluster || e.Code == OtherTimeline}
	accepted := l.latestHello(h.memberID())
	wasMember := accepted.valid() && h.valid() && accepted.Starts.Last() == h.Starts.Last()

	l.mu.Lock()
	defer l.mu.Unlock()
	maps.DeleteFunc(l.refusals, func(_ refusedPeer, old refusalRecord) bool { return old.expired(now) })

	record, known := l.refusals[key]
	if !known {
		if len(l.refusals) == maxRefusals {
			return e
		}
		record.first = now
		l.Logger.Warn("connection between nodes refused", "peer", e.peer, "address", address, "code", e.Code, "error", e)
	}
	l.refusals[key] = refusalRecord{text: fmt.Sprintf("%s: %v", address, e), first: record.first, last: now, wasMember: wasMember}
	return e
}

// Refusals describes the handshakes of the last five minutes in which either side refused the other: one printable
// line for each of at most 16 peers, sorted.
func (t *Transport) Refusals() (list []string) {
	l := t.layer
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, record := range l.refusals {
		if record.shouldReport() {
			list = append(list, record.text)
		}
	}
	slices.Sort(list)
	return list
}
