package participant

import (
	"fmt"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/concordat-tx/concordat/rpc/alerting"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// metrics holds a Server's collectors, labelled with the participant's name. Known label values are initialised
// to zero, so that the first event shows as an increase.
type metrics struct {
	votes         *prometheus.CounterVec
	settlements   *prometheus.CounterVec
	retries       *prometheus.CounterVec
	inquiries     *prometheus.CounterVec
	openEnded     *prometheus.CounterVec
	alerts        *prometheus.GaugeVec
	forgotten     prometheus.Counter
	notifications *prometheus.CounterVec
	preparing     prometheus.Histogram
	settling      prometheus.Histogram
	all           []prometheus.Collector
}

func newMetrics(s *Server) *metrics {
	own, doubt := prometheus.Labels{"participant": s.cfg.Name}, s.doubt
	opts := func(metric, help string) prometheus.Opts {
		return prometheus.Opts{Namespace: "concordat", Subsystem: "participant", Name: metric, Help: help, ConstLabels: own}
	}
	counter := func(metric, help string, labels ...string) *prometheus.CounterVec {
		return prometheus.NewCounterVec(prometheus.CounterOpts(opts(metric, help)), labels)
	}
	gauge := func(metric, help string, value func() float64) prometheus.Collector {
		return prometheus.NewGaugeFunc(prometheus.GaugeOpts(opts(metric, help)), value)
	}
	seconds := func(metric, help string) prometheus.Histogram {
		return prometheus.NewHistogram(prometheus.HistogramOpts{
			Namespace: "concordat", Subsystem: "participant", Name: metric, Help: help, ConstLabels: own,
			Buckets:                     prometheus.ExponentialBuckets(0.00025, 2, 17), // 0.25 ms to 16 s
			NativeHistogramBucketFactor: 1.1, NativeHistogramMaxBucketNumber: 160, NativeHistogramMinResetDuration: time.Hour,
		})
	}
	m := &metrics{
		votes:         counter("votes_total", "Votes cast, by kind and reason.", "vote", "reason"),
		settlements:   counter("settlements_total", "Commits and rollbacks, by result.", "decision", "settled"),
		retries:       counter("retries_total", "Resource manager calls retried after an error.", "step"),
		inquiries:     counter("inquiries_total", "Inquiries about branches in doubt, by the cluster's answer.", "answer"),
		openEnded:     counter("open_branches_ended_total", "Open branches that have ended, by cause.", "cause"),
		alerts:        prometheus.NewGaugeVec(prometheus.GaugeOpts(opts("alerts", "Branches with an active alert.")), []string{"kind"}),
		notifications: counter("alert_notifications_total", "POSTs to the alert webhook.", "result"),
		forgotten:     prometheus.NewCounter(prometheus.CounterOpts(opts("forgotten_total", "Finished branches dropped after the cluster allowed it."))),
		preparing:     seconds("prepare_seconds", "Time from a Prepare's arrival to its vote, including lock waits and the sync."),
		settling:      seconds("settle_seconds", "Time from a Commit's or Rollback's arrival until it is durable."),
	}
	prepared := gauge("prepared", "Branches that are prepared and not settled.", func() float64 {
		n, _ := doubt.oldest(time.Now())
		return float64(n)
	})
	oldest := gauge("oldest_prepared_seconds", "Age of the oldest prepared branch; 0 if there is none.", func() float64 {
		_, age := doubt.oldest(time.Now())
		return age.Seconds()
	})
	m.all = []prometheus.Collector{
		m.votes, m.settlements, m.retries, m.inquiries, m.alerts, m.notifications, m.forgotten, m.preparing, m.settling, prepared, oldest,
		m.openEnded,
		gauge("open_branches", "Open branches that this endpoint owns.", func() float64 { return float64(len(s.open.snapshot())) }),
		gauge("oldest_open_seconds", "Age of the oldest open branch; 0 if there is none.", func() float64 { return s.oldestOpen().Seconds() }),
		gauge("blocked_by_open", "Sessions or transactions that wait for the locks of open branches.", func() float64 { return float64(s.countBlocked()) }),
	}
	for _, cause := range []string{endSubmitted, endMismatch, endReleased, endTimeout, endFailed, endEmpty} {
		m.openEnded.WithLabelValues(cause)
	}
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

// register registers all collectors with r, or none if one fails.
func (m *metrics) register(r prometheus.Registerer) error {
	if r == nil {
		return nil
	}
	for i, c := range m.all {
		if err := r.Register(c); err != nil {
			for _, done := range m.all[:i] {
				r.Unregister(done)
			}
			return fmt.Errorf("participant metrics: %w (Servers that share a registry need different names)", err)
		}
	}
	return nil
}

func (m *metrics) unregister(r prometheus.Registerer) {
	if r == nil {
		return
	}
	for _, c := range m.all {
		r.Unregister(c)
	}
}

func (m *metrics) observeVote(v Vote, start time.Time) {
	m.preparing.Observe(time.Since(start).Seconds())
	reason := ""
	if v.Kind == pb.Vote_VOTE_ABORTED {
		reason = pb.Reason_Code_name[int32(v.Code)]
		if reason == "" { // an unknown code must not create a new label value
			reason = pb.Reason_FAILED.String()
		}
	}
	m.votes.WithLabelValues(v.Kind.String(), reason).Inc()
}
