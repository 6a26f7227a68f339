package cluster

import (
	"cmp"
	"fmt"
	"os"
	"slices"
	"strconv"
	"time"

	"github.com/hashicorp/raft"
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"

	"github.com/concordat-tx/concordat/cluster/datadir"
)

// Status is a replica's view of itself and its cluster.
type Status struct {
	NodeID, Incarnation string
	// Joined is this node's Member.Joined. Voter is false while it is a learner, and after its removal.
	Joined uint64
	Voter  bool
	// Replaces is the member that this node has joined to replace. It is empty once that member is removed.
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
	self, applied := r.dir.Identity(), r.applied()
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
	_, id := r.raft.Load().LeaderWithID()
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

// metrics are the measurements of events. Package node derives gauges from Status, LogBytes and PeerContacts.
type metrics struct {
	apply, batch, sync, snapshot prometheus.Histogram
	snapshotBytes                prometheus.Gauge
	leaderChanges                prometheus.Counter
}

// newMetrics returns metrics that are registered with reg, unless that is nil.
func newMetrics(reg prometheus.Registerer) *metrics {
	auto := promauto.With(reg)
	histogram := func(name, help string, low float64, buckets int) prometheus.Histogram {
		return auto.NewHistogram(prometheus.HistogramOpts{
			Namespace: "concordat", Name: name, Help: help, Buckets: prometheus.ExponentialBuckets(low, 2, buckets),
			NativeHistogramBucketFactor: 1.1, NativeHistogramMaxBucketNumber: 160, NativeHistogramMinResetDuration: time.Hour,
		})
	}
	return &metrics{
		apply:    histogram("raft_apply_seconds", "Time from proposing a log entry until the leader has applied it.", 0.00025, 16),
		sync:     histogram("raft_log_sync_seconds", "Time to write and sync log entries.", 0.0001, 16),
		batch:    histogram("raft_entry_commands", "Commands per log entry (group commit), measured on the leader.", 1, 13), // up to maxBatchCommands
		snapshot: histogram("raft_snapshot_seconds", "Time to write a snapshot or receive one from the leader.", 0.004, 14),
		snapshotBytes: auto.NewGauge(prometheus.GaugeOpts{
			Namespace: "concordat", Name: "raft_snapshot_bytes", Help: "Size of the last snapshot that this process wrote, or 0.",
		}),
		leaderChanges: auto.NewCounter(prometheus.CounterOpts{
			Namespace: "concordat", Name: "leader_changes_total",
			Help: "Times this node learned of a leader, including the first leader and a leader that returned.",
		}),
	}
}

// LogBytes returns the size of the log file. The file never shrinks; freed space is reused.
func (r *Replica) LogBytes() (int64, error) {
	info, err := os.Stat(r.dir.File(datadir.LogFile))
	if err != nil {
		return 0, fmt.Errorf("size of the log: %w", err)
	}
	return info.Size(), nil
}

// PeerContacts returns, for each follower, the age of the latest request that it acknowledged in this term, or
// the age of the leadership if there is none. It returns nil unless this node leads.
func (r *Replica) PeerContacts() map[string]time.Duration {
	l := r.leading.Load()
	if l == nil {
		return nil
	}
	contacts := map[string]time.Duration{}
	for _, p := range r.others() {
		contacts[p.ID] = time.Since(cmp.Or(r.trans.Progress(p.memberID(), l.Term).Sent, l.start))
	}
	return contacts
}
