package transport

import (
	"errors"
	"fmt"
	"regexp"
	"slices"

	"github.com/concordat-tx/concordat/cluster/datadir"
)

// A node that is waiting for its cluster (datadir.Identity.Waits) has no Raft connections, and no peer records its
// identity. Its handshakes always end in a refusal, and serve only to identify the two sides to each other.

// Answer is what a peer tells a waiting node.
type Answer struct {
	// Refusal is the peer's reason to refuse the node. Its code is Waiting if the peer has no objection to it.
	Refusal     *RefusedError
	Incarnation string
	// ClusterID is empty if the peer belongs to no cluster.
	ClusterID string
	// Peers is the peer's Config.Peers, if it waits too.
	Peers []string
	// InitialMembers is set if the bootstrap of the peer's cluster has named the asking node.
	InitialMembers []datadir.InitialMember
}

// Ask performs the handshake of a waiting node with a peer. It fails if that peer does not answer.
func (t *Transport) Ask(id string) (Answer, error) {
	err := t.Probe(id, t.layer.Timeout)
	refused, ok := errors.AsType[*RefusedError](err)
	switch {
	case err == nil:
		return Answer{}, errors.New("this node does not wait")
	case !ok || refused.local:
		return Answer{}, err
	}
	by := refused.by
	return Answer{Refusal: refused, Incarnation: by.Incarnation, ClusterID: by.ClusterID, Peers: by.Peers, InitialMembers: by.InitialMembers}, nil
}

// plainAddress matches an address that can safely be shown as part of a command.
var plainAddress = regexp.MustCompile(`^[\w.:\[\]-]{1,256}$`)

// refuseWhileWaiting returns the answer of a waiting node to any peer.
func (l *streamLayer) refuseWhileWaiting(h hello, self datadir.Identity) *refusal {
	if !h.Waits {
		var lost *RefusedError
		if h.Known.Incarnation != "" && h.Known.Incarnation != self.Incarnation && plainAddress.MatchString(h.RPCAddress) {
			lost = &RefusedError{refusal: *lostData(self.ID, h.Node), RPCAddress: h.RPCAddress, peer: h.Node}
		}
		l.OnCalled(lost)
	}
	return &refusal{Waiting, fmt.Sprintf("node %q has an empty data directory", self.ID)}
}

// refuseWaiting returns the answer to a waiting node that has the id of a member. Only the incarnation that the
// bootstrap has named may take that place, and only once.
func (l *streamLayer) refuseWaiting(h hello, self datadir.Identity) *refusal {
	named := slices.ContainsFunc(self.InitialMembers, func(m datadir.InitialMember) bool { return m.ID == h.Node && m.Incarnation == h.Incarnation })
	if !named || l.Dir.Peer(h.memberID()).Incarnation != "" {
		return lostData(h.Node, self.ID)
	}
	return &refusal{Waiting, fmt.Sprintf("node %q has not completed the bootstrap yet", h.Node)}
}

func lostData(node, by string) *refusal {
	return &refusal{OtherIncarnation, fmt.Sprintf("node %q knows %q as a member, but the data directory of %[2]q is empty: it was wiped or replaced", by, node)}
}
