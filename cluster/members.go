package cluster

import (
	"cmp"
	"slices"
	"strings"

	"github.com/hashicorp/raft"

	"github.com/concordat-tx/concordat/cluster/datadir"
	"github.com/concordat-tx/concordat/fsm"
)

// Member is a node in Raft's configuration.
type Member struct {
	Peer
	// Joined is the log index at which the node joined, or 0 for an initial member.
	Joined uint64
	// Voter is false for a learner, which receives the log but neither counts for a quorum nor leads.
	Voter bool

	request string // id of the AddLearner request
}

func (m Member) memberID() string { return datadir.MemberID(m.ID, m.Joined) }

// server converts m for Raft. The address starts with the node id, because Raft rejects a configuration with two
// equal addresses. They occur when a node takes over the address of another. Raft never dials it.
func (m Member) server() raft.Server {
	s := raft.Server{Suffrage: raft.Nonvoter, ID: raft.ServerID(m.memberID()), Address: raft.ServerAddress(m.ID + "/" + m.request + "@" + m.Address)}
	if m.Voter {
		s.Suffrage = raft.Voter
	}
	return s
}

func membersOf(c raft.Configuration) []Member {
	members := make([]Member, len(c.Servers))
	for i, s := range c.Servers {
		node, joined := datadir.ParseMemberID(string(s.ID))
		request, address, _ := strings.Cut(strings.TrimPrefix(string(s.Address), node+"/"), "@")
		members[i] = Member{Peer: Peer{node, address}, Joined: joined, Voter: s.Suffrage == raft.Voter, request: request}
	}
	return members
}

// find returns the member with a node id.
func find(members []Member, node string) (Member, bool) {
	if i := slices.IndexFunc(members, func(m Member) bool { return m.ID == node }); i >= 0 {
		return members[i], true
	}
	return Member{}, false
}

func contains(members []Member, memberID string) bool {
	return slices.ContainsFunc(members, func(m Member) bool { return m.memberID() == memberID })
}

// members returns Raft's latest configuration, which may be uncommitted, sorted by id. Before Raft has started it
// returns Config.Peers.
func (r *Replica) members() (members []Member) {
	if running := r.raft.Load(); running != nil {
		members = membersOf(running.GetConfiguration().Configuration())
	} else {
		for _, p := range r.cfg.Peers {
			members = append(members, Member{Peer: p, Voter: true})
		}
	}
	slices.SortFunc(members, func(a, b Member) int { return cmp.Compare(a.ID, b.ID) })
	return members
}

// MemberNodes returns the node ids of the voters and learners in the latest configuration.
func (r *Replica) MemberNodes() (ids []string) {
	for _, m := range r.members() {
		ids = append(ids, m.ID)
	}
	return ids
}

func (r *Replica) voters() []Member { return slices.DeleteFunc(r.members(), isLearner) }

// others returns the members except this node.
func (r *Replica) others() []Member {
	return slices.DeleteFunc(r.members(), func(m Member) bool { return m.ID == r.cfg.NodeID })
}

func isLearner(m Member) bool { return !m.Voter }

func (r *Replica) anyVoter() string {
	if voters := r.voters(); len(voters) > 0 {
		return voters[0].memberID()
	}
	return ""
}

func (r *Replica) isMember(id string) bool { return contains(r.members(), id) }

// knowsMembers is false while Raft loads the configuration of a node that has one.
func (r *Replica) knowsMembers() bool {
	self := r.dir.Identity()
	return r.raft.Load() != nil || !self.Bootstrapped && self.Joined == 0
}

// isJoining reports whether the log has yet to reach this node's own join. Until then, its configuration and its
// policy are empty or outdated.
func (r *Replica) isJoining() bool {
	_, joined := datadir.ParseMemberID(r.self)
	return joined > 0 && !r.isMember(r.self) && !r.isRemoved(r.self)
}

// memberIDs returns the members of the latest configuration, except those that are known to have left since.
func (r *Replica) memberIDs() (ids []string) {
	joining := r.isJoining()
	for _, m := range r.members() {
		if !joining || !r.isRevoked(m.ID) {
			ids = append(ids, m.memberID())
		}
	}
	return ids
}

// settledLeader returns the leader, or "" if there is none or this node does not know the current members.
func (r *Replica) settledLeader() string {
	if r.raft.Load() == nil || r.isJoining() {
		return ""
	}
	return r.leader()
}

// isRevoked reports whether the identity of a node is revoked.
func (r *Replica) isRevoked(node string) bool {
	if r.isJoining() {
		return slices.Contains(r.dir.Identity().Revoked, node)
	}
	return slices.Contains(r.RevokedNodes(), node)
}

// RevokedNodes returns the ids of the nodes whose identity is revoked. Without TLS there are none.
func (r *Replica) RevokedNodes() (ids []string) {
	if r.cfg.TrustDomain != "" {
		r.View(func(m *fsm.Machine) { ids = m.Policy().RevokedNodes() })
	}
	return ids
}

// addresses returns the addresses at which to dial a member. An outdated one is harmless, because the handshake
// checks who answers. A node that has moved reports its address when it probes the others.
func (r *Replica) addresses(id string) []string {
	node, _ := datadir.ParseMemberID(id)
	logged, _ := find(r.members(), node)
	list := []string{cmp.Or(r.trans.ReportedAddress(id), r.cfg.peerAddress(node)), logged.Address}
	if id == r.self {
		list = []string{r.dir.Identity().Address, r.cfg.RaftAddress()}
	}
	return slices.DeleteFunc(slices.Compact(list), func(address string) bool { return address == "" })
}

// configuration is a committed Raft configuration and its log index.
type configuration struct {
	index   uint64
	members []Member
}

// committed returns the newest configuration that this process knows to be committed. It takes machine.mu, so it
// must not be called inside View or while that lock is held otherwise.
func (r *Replica) committed() configuration {
	r.machine.mu.RLock()
	defer r.machine.mu.RUnlock()
	return r.machine.committed
}

// isRemoved reports whether id can never be a member again. A member is in the first configuration after the
// index in its id, and in all later ones until its removal.
func (r *Replica) isRemoved(id string) bool {
	_, joined := datadir.ParseMemberID(id)
	c := r.committed()
	return c.index > joined && !contains(c.members, id)
}

// IsRemoved reports whether the cluster has removed this node while it ran. The caller should then close it.
func (r *Replica) IsRemoved() bool { return r.removed.Load() }
