package cluster

import (
	"fmt"
	"os"
	"time"

	"github.com/hashicorp/raft"
	"github.com/prometheus/client_golang/prometheus"

	"github.com/concordat-tx/concordat/cluster/datadir"
)

// metrics are what a replica measures while it runs. What can be asked for at
// any time (Status, LogBytes, PeerContacts) is not here. No label holds an id.
type metrics struct {
	apply, batch, sync, snapshot prometheus.Histogram
	snapshotBytes                prometheus.Gauge
	leaderChanges                prometheus.Counter
}

func newMetrics() *metrics {
	histogram := func(name, help string, low float64, buckets int) prometheus.Histogram {
		return prometheus.NewHistogram(prometheus.HistogramOpts{
			Namespace: "concordat", Name: name, Help: help, Buckets: prometheus.ExponentialBuckets(low, 2, buckets),
			NativeHistogramBucketFactor: 1.1, NativeHistogramMaxBucketNumber: 160, NativeHistogramMinResetDuration: time.Hour,
		})
	}
	return &metrics{
		apply:    histogram("raft_apply_seconds", "From proposing a log entry until it is applied here, at the leader.", 0.00025, 16),
		sync:     histogram("raft_log_sync_seconds", "Writing and syncing log entries.", 0.0001, 16),
		batch:    histogram("raft_entry_commands", "Commands in one log entry, at the leader: group commit.", 1, 10), // to 512, the most
		snapshot: histogram("raft_snapshot_seconds", "Writing a snapshot, or receiving one from a leader.", 0.004, 14),
		snapshotBytes: prometheus.NewGauge(prometheus.GaugeOpts{
			Namespace: "concordat", Name: "raft_snapshot_bytes", Help: "Size of the snapshot written last since the start; 0 before the first.",
		}),
		leaderChanges: prometheus.NewCounter(prometheus.CounterOpts{
			Namespace: "concordat", Name: "leader_changes_total",
			Help: "How often this node learned of a leader: the first one, another one, and the same one after it was lost.",
		}),
	}
}

func (m *metrics) all() []prometheus.Collector {
	return []prometheus.Collector{m.apply, m.sync, m.batch, m.snapshot, m.snapshotBytes, m.leaderChanges}
}

// Describe and Collect implement prometheus.Collector.
func (m *metrics) Describe(to chan<- *prometheus.Desc) {
	for _, c := range m.all() {
		c.Describe(to)
	}
}

func (m *metrics) Collect(to chan<- prometheus.Metric) {
	for _, c := range m.all() {
		c.Collect(to)
	}
}

// watchLeader counts leaders as Raft tells of them. The filter sees every
// observation at its source and wants none delivered, so there is nothing to drain.
func (m *metrics) watchLeader(running *raft.Raft) {
	running.RegisterObserver(raft.NewObserver(nil, false, func(o *raft.Observation) bool {
		if seen, ok := o.Data.(raft.LeaderObservation); ok && seen.LeaderID != "" {
			m.leaderChanges.Inc()
		}
		return false
	}))
}

// LogBytes is the size of the log's file. It does not shrink: what the log drops is
// room for what comes.
func (r *Replica) LogBytes() (int64, error) {
	info, err := os.Stat(r.dir.File(datadir.LogFile))
	if err != nil {
		return 0, fmt.Errorf("size of the log: %w", err)
	}
	return info.Size(), nil
}

// PeerContacts tells how long ago each other member was asked something to
// which it answered that it follows this leadership; of one that never did,
// how old the leadership is. It is nil unless this node leads.
func (r *Replica) PeerContacts() map[string]time.Duration {
	l, leads := r.leadership.current()
	if !leads {
		return nil
	}
	contacts := map[string]time.Duration{}
	for _, p := range r.members() {
		if p.ID != r.cfg.NodeID {
			asked := r.trans.LastAck(raft.ServerID(p.ID), l.Term)
			if asked.IsZero() {
				asked = l.began
			}
			contacts[p.ID] = time.Since(asked)
		}
	}
	return contacts
}
