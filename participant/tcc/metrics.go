package tcc

import (
	"github.com/prometheus/client_golang/prometheus"

	"github.com/concordat-tx/concordat/participant/internal/store"
)

func (m *manager) initMetrics() {
	m.calls = prometheus.NewCounterVec(prometheus.CounterOpts{
		Namespace: "concordat", Subsystem: "http", Name: "calls_total",
		Help: "Number of requests from the agent to the TCC service, by operation (try, confirm or cancel) and " +
			"response.",
	}, []string{"op", "answer"})
	m.callSeconds = prometheus.NewHistogramVec(store.SecondsOpts("http_call_seconds",
		"Duration of the agent's requests to the TCC service, including failed requests, by operation: try, "+
			"confirm or cancel."), []string{"op"})
	m.syncSeconds = prometheus.NewHistogram(store.SecondsOpts("http_sync_seconds",
		"Time taken to write one batch of updates to the agent's local store and sync it to disk."))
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
		Help: "Number of TCC reservations that are waiting for the service to answer a try request, or that the " +
			"agent has yet to cancel.",
	}, func() float64 { return float64(m.openCount()) })
	return append(m.Store.Collectors("http"), m.calls, m.callSeconds, m.syncSeconds, open)
}
