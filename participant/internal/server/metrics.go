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
		all:           all,
		votes:         counter("votes_total", "Votes cast, by kind and reason.", "vote", "reason"),
		settlements:   counter("settlements_total", "Commits and rollbacks, by result.", "decision", "settled"),
		retries:       counter("retries_total", "Resource manager calls retried after an error.", "step"),
		inquiries:     counter("inquiries_total", "Inquiries about branches in doubt, by the cluster's answer.", "answer"),
		notifications: counter("alert_notifications_total", "POSTs to the alert webhook.", "result"),
		forgotten:     counter("forgotten_total", "Records of finished branches that were deleted because the cluster no longer needs them.").WithLabelValues(),
		alerts:        add.NewGaugeVec(prometheus.GaugeOpts{Name: "alerts", Help: "Branches with an active alert."}, []string{"kind"}),
		preparing:     seconds("prepare_seconds", "Time from receiving a Prepare request to voting, including lock waits and the sync."),
		settling:      seconds("settle_seconds", "Time from receiving a Commit or Rollback request until its result is durable."),
	}
	gauge("prepared", "Branches that are prepared and not settled.", func() float64 {
		n, _ := s.oldest()
		return float64(n)
	})
	gauge("oldest_prepared_seconds", "Age of the oldest prepared branch; 0 if there is none.", func() float64 {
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
