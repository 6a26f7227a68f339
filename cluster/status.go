package cluster

import (
	"slices"
	"strconv"
	"time"

	"github.com/hashicorp/raft"

	"github.com/concordat-tx/concordat/cluster/datadir"
)

// Status is a replica's view of itself and its cluster.
type Status struct {
	NodeID, Incarnation string
	// Joined is this node's Member.Joined. Voter is false while it is a learner, and after its removal.
	Joined uint64
	Voter  bool
	// Replaces is the member that this node replaces. It is empty once that member is removed.
	Replaces string
	// ClusterID is empty while the node waits with an empty data directory.
	ClusterID string
	// Role is Follower, Candidate, Leader or Shutdown.
	Role string
	Term uint64
	// LeaderID is empty if no leader is known.
	LeaderID string
	// Leading is this node's current leadership, or nil. It must not be modified.
	Leading *Leadership
	// Raft's internal entries are never applied, so AppliedIndex can stay below CommitIndex indefinitely.
	LastIndex, CommitIndex, AppliedIndex uint64
	SnapshotIndex                        uint64
	// SnapshotInstalls counts snapshots received from a leader since the start.
	SnapshotInstalls uint64
	// Members lists all nodes, sorted by id.
	Members []Member
	// LastContact is the time since the last message from a leader: 0 on the leader, negative if there was none.
	LastContact time.Duration
	// QueuedCommands counts the commands waiting for a log entry.
	QueuedCommands int
}

// Voters returns the members that vote.
func (s Status) Voters() []Member {
	return slices.DeleteFunc(slices.Clone(s.Members), isLearner)
}

// Status returns the current status. The fields are not read atomically.
func (r *Replica) Status() Status {
	running := r.raft.Load()
	self := r.dir.Identity()
	applied := r.applied()
	s := Status{
		NodeID: self.ID, Incarnation: self.Incarnation, ClusterID: self.ClusterID, Joined: self.Joined, Voter: contains(r.voters(), r.self),
		Role: running.State().String(), Term: running.CurrentTerm(),
		LeaderID: r.LeaderID(), Leading: r.leading.Load(),
		LastIndex: running.LastIndex(), CommitIndex: running.CommitIndex(), AppliedIndex: applied, SnapshotIndex: snapshotIndex(running),
		SnapshotInstalls: r.machine.restores.Load() - r.restores,
		Members:          r.members(),
		QueuedCommands:   r.proposer.queued(),
	}
	if old, ok := find(s.Members, self.Replaces); ok && old.Joined < self.Joined {
		s.Replaces = old.ID
	}
	switch contact := running.LastContact(); {
	case running.State() == raft.Leader:
	case contact.IsZero():
		s.LastContact = -1
	default:
		s.LastContact = time.Since(contact)
	}
	return s
}

// Timeline returns datadir.Identity.Timeline.
func (r *Replica) Timeline() string { return r.timeline }

// LeaderID returns the id of the leader known to this node, or "".
func (r *Replica) LeaderID() string {
	node, _ := datadir.ParseMemberID(r.leader())
	return node
}

// LeaderChanged returns a channel that receives a value after LeaderID has changed. It serves one receiver.
func (r *Replica) LeaderChanged() <-chan struct{} { return r.leaderChanged }

// observeLeader reports and counts leader changes. It is an observer's filter, so there is no channel to drain.
func (r *Replica) observeLeader(o *raft.Observation) bool {
	if seen, ok := o.Data.(raft.LeaderObservation); ok {
		trySend(r.leaderChanged, struct{}{})
		if seen.LeaderID != "" {
			r.metrics.leaderChanges.Inc()
		}
	}
	return false
}

// leader is like LeaderID, but returns the member id.
func (r *Replica) leader() string {
	running := r.raft.Load()
	_, id := running.LeaderWithID()
	if r.trans.GaveWay(running.CurrentTerm()) {
		return ""
	}
	return string(id)
}

// DiskSpace returns the space of the data directory's file system.
func (r *Replica) DiskSpace() (datadir.Space, error) { return datadir.DiskSpace(r.cfg.DataDir) }

// snapshotIndex returns the index of the newest snapshot, or 0. It does not read the disk.
func snapshotIndex(running *raft.Raft) uint64 {
	n, _ := strconv.ParseUint(running.Stats()["last_snapshot_index"], 10, 64)
	return n
}

// TermAt returns the term of the log entry at index. If that entry was compacted, it returns the term of the oldest
// remaining entry and false. If it cannot read the entry, it returns 0 and false.
func (r *Replica) TermAt(index uint64) (term uint64, exact bool) {
	var entry raft.Log
	if first, err := r.logs.FirstIndex(); err != nil || r.logs.GetLog(max(index, first), &entry) != nil {
		return 0, false
	}
	return entry.Term, entry.Index == index
}
