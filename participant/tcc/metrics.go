package tcc

import (
	"time"

	"github.com/prometheus/client_golang/prometheus"
)

type metrics struct {
	calls   *prometheus.CounterVec
	seconds *prometheus.HistogramVec
	sync    prometheus.Histogram
}

func newMetrics() *metrics {
	options := func(name, help string) prometheus.HistogramOpts {
		return prometheus.HistogramOpts{
			Namespace: "concordat", Subsystem: "http", Name: name, Help: help, Buckets: prometheus.ExponentialBuckets(0.0001, 2, 18), // 0.1 ms to 13 s
			NativeHistogramBucketFactor: 1.1, NativeHistogramMaxBucketNumber: 160, NativeHistogramMinResetDuration: time.Hour,
		}
	}
	m := &metrics{
		calls: prometheus.NewCounterVec(prometheus.CounterOpts{
			Namespace: "concordat", Subsystem: "http", Name: "calls_total", Help: "Calls to the service, by result.",
		}, []string{"op", "answer"}),
		seconds: prometheus.NewHistogramVec(options("call_seconds", "Duration of calls to the service, including failed ones."), []string{"op"}),
		sync:    prometheus.NewHistogram(options("sync_seconds", "Time to write and sync one batch of the journal.")),
	}
	for _, name := range []string{callTry, callConfirm, callCancel} {
		m.seconds.WithLabelValues(name)
		for _, a := range []answer{ok, refused, unknown, unsent} {
			m.calls.WithLabelValues(name, a.String())
		}
	}
	return m
}

func (a answer) String() string { return [...]string{"unknown", "ok", "refused", "unsent"}[a] }

func (m *metrics) observeCall(name string, a answer, took time.Duration) {
	m.calls.WithLabelValues(name, a.String()).Inc()
	m.seconds.WithLabelValues(name).Observe(took.Seconds())
}

// Collectors returns the Manager's metrics. The caller adds the participant label, as participant.Serve does.
func (m *Manager) Collectors() []prometheus.Collector {
	open := prometheus.NewGaugeFunc(prometheus.GaugeOpts{
		Namespace: "concordat", Subsystem: "http", Name: "open_reservations",
		Help: "Reservations whose try is in flight or that must still be cancelled.",
	}, func() float64 { return float64(m.openCount()) })
	return append(m.db.Collectors("http"), m.metrics.calls, m.metrics.seconds, m.metrics.sync, open)
}
