package kv

import (
	"time"

	"github.com/prometheus/client_golang/prometheus"
)

type metrics struct {
	lockWait prometheus.Histogram
	sync     prometheus.Histogram
}

func newMetrics() *metrics {
	seconds := func(name, help string) prometheus.Histogram {
		return prometheus.NewHistogram(prometheus.HistogramOpts{
			Namespace: "concordat", Name: name, Help: help, Buckets: prometheus.ExponentialBuckets(0.0001, 2, 18), // 0.1 ms to 13 s
			NativeHistogramBucketFactor: 1.1, NativeHistogramMaxBucketNumber: 160, NativeHistogramMinResetDuration: time.Hour,
		})
	}
	return &metrics{
		lockWait: seconds("lock_wait_seconds", "Time that branches waited for a contended lock, whether or not it was granted."),
		sync:     seconds("kv_sync_seconds", "Time to write and sync one batch of updates."),
	}
}

// Collectors returns the store's metrics. The caller adds the participant label, as participant.Serve does.
func (s *Store) Collectors() []prometheus.Collector {
	locks := prometheus.NewGaugeFunc(prometheus.GaugeOpts{
		Namespace: "concordat", Subsystem: "kv", Name: "locks", Help: "Locks held, one per branch and key.",
	}, func() float64 { return float64(s.Locks()) })
	return append(s.db.Collectors("kv"), s.metrics.lockWait, s.metrics.sync, locks)
}
