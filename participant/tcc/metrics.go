package tcc

import (
	"github.com/prometheus/client_golang/prometheus"

	"github.com/concordat-tx/concordat/participant/internal/store"
)

func (m *manager) initMetrics() {
	m.calls = prometheus.NewCounterVec(prometheus.CounterOpts{
		Namespace: "concordat", Subsystem: "http", Name: "calls_total", Help: "Calls to the service, by result.",
	}, []string{"op", "answer"})
	m.callSeconds = prometheus.NewHistogramVec(store.SecondsOpts("http_call_seconds", "Duration of calls to the service, including failed ones."), []string{"op"})
	m.syncSeconds = prometheus.NewHistogram(store.SecondsOpts("http_sync_seconds", "Time to write and sync one batch of the journal."))
	for _, name := range []string{callTry, callConfirm, callCancel} {
		m.callSeconds.WithLabelValues(name)
		for _, a := range []answer{ok, refused, unknown, unsent} {
			m.calls.WithLabelValues(name, string(a))
		}
	}
}

// Collectors returns the manager's metrics. The caller adds the participant label, as participant.Serve does.
func (m *manager) Collectors() []prometheus.Collector {
	open := prometheus.NewGaugeFunc(prometheus.GaugeOpts{
		Namespace: "concordat", Subsystem: "http", Name: "open_reservations",
		Help: "TCC reservations that are waiting for the service's response to a try request, or that must still be cancelled.",
	}, func() float64 { return float64(m.openCount()) })
	return append(m.Store.Collectors("http"), m.calls, m.callSeconds, m.syncSeconds, open)
}
