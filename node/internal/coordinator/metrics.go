package coordinator

import (
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
	dto "github.com/prometheus/client_model/go"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/node/internal/twophase"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// metrics holds the leader's metrics. Transaction ids are never labels. Series with known label values start at
// zero, so that the first event shows as an increase.
type metrics struct {
	transactions       *prometheus.CounterVec   // outcome, reason
	decided, completed *prometheus.HistogramVec // outcome
	phases             *prometheus.HistogramVec // phase
	votes              *prometheus.CounterVec   // participant, vote
	retries            *prometheus.CounterVec   // participant, op
	heuristics         *prometheus.CounterVec   // participant, settled
	rejected           *prometheus.CounterVec   // reason
	applications       *prometheus.CounterVec   // participant
	unlisted           *prometheus.CounterVec   // participant
	refusals           *prometheus.CounterVec   // cause
	pauses             *prometheus.CounterVec   // result
	paused             *prometheus.HistogramVec // result

	restarts, leaderships                     prometheus.Counter
	leading, establishedAt, idsShort, pointAt prometheus.Gauge
	resumed, resumedOpen, resumedSettled      prometheus.Gauge
}

// The values of the label "cause".
const causeReleased, causeTimedOut = "released", "timed_out"

// opNames are the values of the label "op".
var opNames = map[twophase.Op]string{twophase.Prepare: "prepare", twophase.Commit: "commit", twophase.Rollback: "rollback"}

func newMetrics(registry prometheus.Registerer) *metrics {
	auto := promauto.With(registry)
	counters := func(name, help string, labels ...string) *prometheus.CounterVec {
		return auto.NewCounterVec(prometheus.CounterOpts{Name: "concordat_" + name, Help: help}, labels)
	}
	counter := func(name, help string) prometheus.Counter { return counters(name, help).WithLabelValues() }
	gauge := func(name, help string) prometheus.Gauge {
		return auto.NewGauge(prometheus.GaugeOpts{Name: "concordat_" + name, Help: help})
	}
	seconds := func(name, help, label string) *prometheus.HistogramVec {
		return auto.NewHistogramVec(prometheus.HistogramOpts{
			Name: "concordat_" + name, Help: help,
			Buckets:                     prometheus.ExponentialBuckets(0.0005, 2, 17), // 0.5 ms to 33 s
			NativeHistogramBucketFactor: 1.1, NativeHistogramMaxBucketNumber: 160, NativeHistogramMinResetDuration: time.Hour,
		}, []string{label})
	}
	m := &metrics{
		transactions: counters("transactions_total", "Transactions decided by this node as leader. The reason is set only for ABORT.", "outcome", "reason"),
		decided:      seconds("transaction_duration_seconds", "Time from Submit at the leader until the decision is applied.", "outcome"),
		completed:    seconds("transaction_completed_seconds", "Time from Submit at the leader until every branch has applied the decision.", "outcome"),
		phases: seconds("phase_duration_seconds", "Duration of each transaction phase at the leader: begin until its Begin is applied, "+
			"prepare until the votes suffice, decide until the decision is applied, complete until every branch acknowledged.", "phase"),
		votes:      counters("votes_total", "Votes received from participants.", "participant", "vote"),
		retries:    counters("branch_retries_total", "Failed calls to branches. Each is retried.", "participant", "op"),
		heuristics: counters("heuristic_total", "Branches found committed or rolled back by hand.", "participant", "settled"),
		rejected: counters("admission_rejected_total",
			"Rejected Submits. Reasons: load (a limit of the leader), participant (too many undelivered branches), disk (free space below the reserve).", "reason"),
		applications: counters("application_branches_total", "Application branches of the transactions that this node decided as leader.", "participant"),
		unlisted: counters("unlisted_branches_total",
			"Application branches that this node as leader has had rolled back, because their run had committed without their receipt. "+
				"A failed call causes that, and so does a copied transaction header.", "participant"),
		refusals: counters("runs_refused_total",
			"Refusals of runs that this node proposed as leader. Causes: released (by the caller), timed_out (an agent found a branch that nobody submitted).", "cause"),
		pauses: counters("pauses_total", "Pauses of commits at this node as leader. Results: resumed, refused (before it held commits back), "+
			"expired (at its limit), failed.", "result"),
		paused:         seconds("pause_duration_seconds", "Time for which a pause has held commits back.", "result"),
		pointAt:        gauge("restore_point_timestamp_seconds", "Unix time of the last restore point that this node has created as leader, or 0."),
		restarts:       counter("restarts_total", "Transaction restarts caused by lock conflicts."),
		leaderships:    counter("leaderships_total", "Times this node has become leader since it started."),
		leading:        gauge("leader", "1 if this node is the leader and ready to serve, otherwise 0."),
		establishedAt:  gauge("leader_established_timestamp_seconds", "Unix time at which this node last became ready to serve as leader."),
		resumed:        gauge("resumed_transactions", "Unfinished transactions that this node resumed when it last became leader."),
		resumedOpen:    gauge("resumed_transactions_open", "Resumed transactions that are still unfinished."),
		resumedSettled: gauge("resumed_settled_seconds", "Time from the start of the last leadership until all transactions that it took over were finished."),
		idsShort: gauge("id_protection_shortened_seconds",
			"At the leader: how much earlier than --retention transaction ids are forgotten because --retention-outcomes is exceeded."),
	}
	startAtZero(m.decided.WithLabelValues, pb.Outcome_COMMIT, pb.Outcome_ABORT)
	startAtZero(m.completed.WithLabelValues, pb.Outcome_COMMIT, pb.Outcome_ABORT)
	m.transactions.WithLabelValues(pb.Outcome_COMMIT.String(), "")
	for code := range pb.Reason_Code_name {
		m.transactions.WithLabelValues(pb.Outcome_ABORT.String(), reasonLabel(fsm.ReasonCode(code)))
	}
	startAtZero(m.phases.WithLabelValues, "begin", "prepare", "decide", "complete")
	startAtZero(m.rejected.WithLabelValues, "load", "participant", "disk")
	startAtZero(m.refusals.WithLabelValues, causeReleased, causeTimedOut)
	startAtZero(m.pauses.WithLabelValues, pauseResumed, pauseRefused, pauseExpired, pauseFailed)
	startAtZero(m.paused.WithLabelValues, pauseResumed, pauseExpired, pauseFailed)
	return m
}

// startAtZero creates the series for each value of a metric's only free label.
func startAtZero[Series, Value any](create func(...string) Series, values ...Value) {
	for _, v := range values {
		create(fmt.Sprint(v))
	}
}

// reasonLabel returns the value of the label "reason".
func reasonLabel(code fsm.ReasonCode) string {
	if _, known := pb.Reason_Code_name[int32(code)]; !known || code == 0 {
		return ""
	}
	return pb.Reason_Code(code).String()
}

func (m *metrics) addParticipant(name string) {
	m.applications.WithLabelValues(name)
	m.unlisted.WithLabelValues(name)
	label := prometheus.Labels{"participant": name}
	startAtZero(m.votes.MustCurryWith(label).WithLabelValues, pb.Vote_VOTE_PREPARED, pb.Vote_VOTE_READ_ONLY, pb.Vote_VOTE_ABORTED)
	startAtZero(m.retries.MustCurryWith(label).WithLabelValues, slices.Collect(maps.Values(opNames))...)
	startAtZero(m.heuristics.MustCurryWith(label).WithLabelValues, pb.Settled_HEURISTIC_COMMIT, pb.Settled_HEURISTIC_ROLLBACK, pb.Settled_HEURISTIC_HAZARD)
}

func (m *metrics) observeDecided(t *transaction, rec *fsm.Txn) {
	outcome, reason := OutcomeOf(rec.State).String(), ""
	if rec.Reason != nil {
		reason = reasonLabel(rec.Reason.Code)
	}
	m.transactions.WithLabelValues(outcome, reason).Inc()
	for i := range rec.Branches {
		if b := &rec.Branches[i]; b.Application {
			m.applications.WithLabelValues(b.Participant).Inc()
		}
	}
	m.decided.WithLabelValues(outcome).Observe(t.age().Seconds())
	m.phaseEnded(t, "decide")
}

// observeCompleted records the age of a completed transaction. decided is the age at which its last phase started.
func (m *metrics) observeCompleted(rec *fsm.Txn, age, decided time.Duration) {
	m.completed.WithLabelValues(OutcomeOf(rec.State).String()).Observe(age.Seconds())
	m.phases.WithLabelValues("complete").Observe((age - decided).Seconds())
}

// phaseEnded records the duration of the current phase and starts the next.
func (m *metrics) phaseEnded(t *transaction, phase string) {
	after := t.age()
	m.phases.WithLabelValues(phase).Observe((after - t.handler.phaseStart).Seconds())
	t.handler.phaseStart = after
}

// GaugeFunc reports the current value of a gauge. name lacks the prefix "concordat_". labels are pairs of a name
// and a value.
type GaugeFunc func(name, help string, value float64, labels ...string)

// Gauges reports the gauges that are computed at scrape time.
func (c *Coordinator) Gauges(gauge GaugeFunc) {
	s := c.Statistics()
	gauge("preparing", "At the leader: undecided transactions.", float64(s.Preparing))
	gauge("in_doubt", "At the leader: transactions that are decided but not yet applied by every branch.", float64(s.InDoubt))
	gauge("in_doubt_oldest_seconds", "At the leader: age of the oldest transaction that is decided but not yet applied by every branch.", s.InDoubtOldestSeconds)
	l := c.Leadership()
	if l == nil {
		return
	}
	for _, r := range l.registered() {
		p, label, reachable := l.client(r.Name), []string{"participant", r.Name}, 1.0
		if p.down() != nil {
			reachable = 0
		}
		gauge("participant_reachable", "At the leader: 1 if the participant is reachable, otherwise 0.", reachable, label...)
		gauge("participant_undelivered", "At the leader: branches of the participant whose last call failed.", float64(p.undelivered.Used()), label...)
		gauge("participant_active", "At the leader: transactions with a branch at the participant that count against --max-active-at-one.", float64(p.active.Used()), label...)
	}
}

// Statistics returns a response with the fields that describe the transactions and the leadership.
func (c *Coordinator) Statistics() *pb.StatisticsResponse {
	latency := func(outcome pb.Outcome) *dto.Histogram {
		value := &dto.Metric{}
		_ = c.metrics.decided.WithLabelValues(outcome.String()).(prometheus.Metric).Write(value) // a histogram does not fail
		return value.GetHistogram()
	}
	committed, aborted := c.Replica.Decisions()
	out := &pb.StatisticsResponse{Commits: committed, Aborts: map[string]uint64{}}
	for code, n := range aborted {
		out.Aborts[pb.Reason_Code(code).String()] = n
	}
	out.Rollbacks, out.Retried = c.reportCounts.get()
	commits, aborts := latency(pb.Outcome_COMMIT), latency(pb.Outcome_ABORT)
	for i, b := range commits.GetBucket() {
		out.Latency = append(out.Latency, &pb.LatencyBucket{
			Seconds: b.GetUpperBound(), Count: b.GetCumulativeCount() + aborts.GetBucket()[i].GetCumulativeCount(),
		})
	}
	out.Latency[len(out.Latency)-1].Count = commits.GetSampleCount() + aborts.GetSampleCount()
	l := c.Leadership()
	if l == nil {
		return out
	}
	if out.LeadingSeconds = time.Since(l.serving).Seconds(); !l.previousHeard.IsZero() {
		out.PauseSeconds = new(l.serving.Sub(l.previousHeard).Seconds())
	}
	if out.InDoubt = uint32(l.backlog.size.Load()); out.InDoubt > 0 {
		out.InDoubtOldestSeconds = (l.backlog.priorAge + l.now()).Seconds()
	}
	for _, t := range l.all() {
		switch rec, _, _ := t.state(); {
		case rec == nil || rec.State.Finished():
		case rec.State == fsm.Preparing:
			out.Preparing++
		default:
			out.InDoubt++
			out.InDoubtOldestSeconds = max(out.InDoubtOldestSeconds, t.totalAge().Seconds())
		}
	}
	return out
}
