package cluster

import (
	"cmp"
	"fmt"
	"os"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"

	"github.com/concordat-tx/concordat/cluster/datadir"
)

// metrics holds the metrics that are updated as events occur. Package node derives gauges from Status, LogBytes and
// PeerContacts.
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
		apply: histogram("raft_apply_seconds",
			"Time taken by the leader to replicate and apply a Raft log entry.", 0.00025, 16),
		sync: histogram("raft_log_sync_seconds",
			"Time taken to write a batch of Raft log entries and sync it to disk.", 0.0001, 16),
		batch: histogram("raft_entry_commands",
			"Number of commands that the leader batched into each Raft log entry.", 1, 13), // up to maxBatchCommands
		snapshot: histogram("raft_snapshot_seconds",
			"Time taken to write a Raft snapshot or to receive one from the leader.", 0.004, 14),
		snapshotBytes: auto.NewGauge(prometheus.GaugeOpts{
			Namespace: "concordat", Name: "raft_snapshot_bytes",
			Help: "Size of the last Raft snapshot that this node wrote, or 0 if it has written none since startup.",
		}),
		leaderChanges: auto.NewCounter(prometheus.CounterOpts{
			Namespace: "concordat", Name: "leader_changes_total",
			Help: "Number of leader changes seen by this node. Finding a leader after startup also counts, as does " +
				"regaining contact with the same leader.",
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
