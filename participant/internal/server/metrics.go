package server

import (
	"cmp"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"

	"github.com/concordat-tx/concordat/internal/alerting"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// metrics holds a Server's collectors, labelled with the participant's name. Known label values are initialised
// to zero, so that the first event shows as an increase.
type metrics struct {
	all *prometheus.Registry // is registered with Config.Metrics as one collector

	votes, settlements, retries, inquiries, notifications *prometheus.CounterVec

	alerts              *prometheus.GaugeVec
	forgotten           prometheus.Counter
	preparing, settling prometheus.Histogram
}

func newMetrics(s *Server) *metrics {
	all := prometheus.NewRegistry()
	add := promauto.With(prometheus.WrapRegistererWithPrefix("concordat_participant_",
		prometheus.WrapRegistererWith(prometheus.Labels{"participant": s.cfg.Name}, all)))
	counter := func(name, help string, labels ...string) *prometheus.CounterVec {
		return add.NewCounterVec(prometheus.CounterOpts{Name: name, Help: help}, labels)
	}
	gauge := func(name, help string, value func() float64) {
		add.NewGaugeFunc(prometheus.GaugeOpts{Name: name, Help: help}, value)
	}
	seconds := func(name, help string) prometheus.Histogram {
		return add.NewHistogram(prometheus.HistogramOpts{
			Name: name, Help: help, Buckets: prometheus.ExponentialBuckets(0.00025, 2, 17), // 0.25 ms to 16 s
			NativeHistogramBucketFactor: 1.1, NativeHistogramMaxBucketNumber: 160, NativeHistogramMinResetDuration: time.Hour,
		})
	}
	m := &metrics{
		all: all,
		votes: counter("votes_total",
			"Number of votes cast by the participant. The reason is set only for VOTE_ABORTED.", "vote", "reason"),
		settlements: counter("settlements_total",
			"Number of branch commits and rollbacks processed by the participant, by decision (commit or "+
				"rollback) and result.", "decision", "settled"),
		retries: counter("retries_total",
			"Number of times the agent retried a failed operation on its database, store or TCC service, by step: "+
				"prepare, commit or rollback.", "step"),
		inquiries: counter("inquiries_total",
			"Number of inquiries sent to the cluster about the outcome of a prepared branch, by answer.", "answer"),
		notifications: counter("alert_notifications_total",
			"Number of POST requests to the alert webhook, by result: taken (accepted) or failed.", "result"),
		forgotten: counter("forgotten_total",
			"Number of finished branches whose records the participant deleted because the cluster no longer "+
				"needed them.").WithLabelValues(),
		alerts: add.NewGaugeVec(prometheus.GaugeOpts{
			Name: "alerts",
			Help: "Number of alerts firing on this participant, by alert name. An alert about branches counts once " +
				"per affected transaction.",
		}, []string{"kind"}),
		preparing: seconds("prepare_seconds",
			"Time taken to answer a prepare request with a vote, including waiting for locks and syncing to disk."),
		settling: seconds("settle_seconds",
			"Time taken to process a commit or rollback request and make the result durable."),
	}
	gauge("prepared", "Number of prepared branches that the participant has not yet settled.", func() float64 {
		n, _ := s.oldest()
		return float64(n)
	})
	gauge("oldest_prepared_seconds", "Age of the oldest prepared branch, or 0 if there is none.", func() float64 {
		_, age := s.oldest()
		return age.Seconds()
	})
	m.votes.WithLabelValues(pb.Vote_VOTE_PREPARED.String(), "")
	m.votes.WithLabelValues(pb.Vote_VOTE_READ_ONLY.String(), "")
	for _, code := range pb.Reason_Code_name {
		m.votes.WithLabelValues(pb.Vote_VOTE_ABORTED.String(), code)
	}
	for _, d := range []decision{commit, rollback} {
		m.settlements.WithLabelValues(d.String(), pb.Settled_SETTLED_DONE.String())
		m.retries.WithLabelValues(d.String())
	}
	m.retries.WithLabelValues("prepare")
	for _, result := range alerting.Results {
		m.notifications.WithLabelValues(result)
	}
	for answer := range pb.BranchOutcome_Answer_name {
		m.inquiries.WithLabelValues(answerLabel(pb.BranchOutcome_Answer(answer)))
	}
	return m
}

func (m *metrics) observeVote(v resource.Vote, start time.Time) {
	m.preparing.Observe(time.Since(start).Seconds())
	reason := ""
	if v.Kind == pb.Vote_VOTE_ABORTED {
		reason = cmp.Or(pb.Reason_Code_name[int32(v.Code)], "FAILED") // an unknown code must not create a new label value
	}
	m.votes.WithLabelValues(v.Kind.String(), reason).Inc()
}
