package metrics

import (
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/node/internal/twophase"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Leader holds the leader's metrics. Transaction ids are never labels. Series with known label values start at
// zero, so that the first event shows as an increase.
type Leader struct {
	Transactions       *prometheus.CounterVec   // outcome, reason
	Decided, Completed *prometheus.HistogramVec // outcome
	Phases             *prometheus.HistogramVec // phase
	Votes              *prometheus.CounterVec   // participant, vote
	Retries            *prometheus.CounterVec   // participant, op
	Heuristics         *prometheus.CounterVec   // participant, settled
	Rejected           *prometheus.CounterVec   // reason
	Applications       *prometheus.CounterVec   // participant
	Unlisted           *prometheus.CounterVec   // participant
	Refusals           *prometheus.CounterVec   // cause
	Pauses             *prometheus.CounterVec   // result
	Paused             *prometheus.HistogramVec // result

	Restarts, Leaderships                     prometheus.Counter
	Leading, EstablishedAt, IDsShort, PointAt prometheus.Gauge
	Resumed, ResumedOpen, ResumedSettled      prometheus.Gauge
}

// The values of the label "cause".
const CauseReleased, CauseTimedOut = "released", "timed_out"

// The values of the label "result".
const PauseResumed, PauseRefused, PauseExpired, PauseFailed = "resumed", "refused", "expired", "failed"

// OpNames are the values of the label "op".
var OpNames = map[twophase.Op]string{twophase.Prepare: "prepare", twophase.Commit: "commit", twophase.Rollback: "rollback"}

// New registers the metrics.
func New(registry prometheus.Registerer) *Leader {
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
	m := &Leader{
		Transactions: counters("transactions_total", "Transactions decided by this node as leader. The reason is set only for ABORT.", "outcome", "reason"),
		Decided:      seconds("transaction_duration_seconds", "Time from Submit at the leader until the decision is applied.", "outcome"),
		Completed:    seconds("transaction_completed_seconds", "Time from Submit at the leader until every branch has applied the decision.", "outcome"),
		Phases: seconds("phase_duration_seconds", "Duration of each transaction phase at the leader: 'begin' ends when the first log entry is applied, "+
			"'prepare' when the votes determine the outcome, 'decide' when the decision is applied, and 'complete' when every branch has acknowledged it.", "phase"),
		Votes:      counters("votes_total", "Votes received from participants.", "participant", "vote"),
		Retries:    counters("branch_retries_total", "Failed calls to branches. Each is retried.", "participant", "op"),
		Heuristics: counters("heuristic_total", "Branches found committed or rolled back by hand.", "participant", "settled"),
		Rejected: counters("admission_rejected_total",
			"Rejected commit requests. Reasons: load (the leader is at capacity), participant (too many branches are waiting for one participant), disk (free space below the reserve).", "reason"),
		Applications: counters("application_branches_total", "Branches prepared by applications, in transactions that this node decided as leader.", "participant"),
		Unlisted: counters("unlisted_branches_total",
			"Prepared branches rolled back on this leader's instruction, because the caller committed without listing their receipts. "+
				"The cause is a failed call or a copied transaction header.", "participant"),
		Refusals: counters("runs_refused_total",
			"Requests by this node, as leader, to record in the Raft log that a run can never commit. Causes: released (by the caller), timed_out (an agent found a branch that its caller never submitted).", "cause"),
		Pauses: counters("pauses_total", "Requests to pause commits that this node handled as leader. Results: resumed, refused (before it held commits back), "+
			"expired (at its limit), failed.", "result"),
		Paused:         seconds("pause_duration_seconds", "How long each pause delayed commits.", "result"),
		PointAt:        gauge("restore_point_timestamp_seconds", "Unix time of the last restore point that this node has created as leader, or 0."),
		Restarts:       counter("restarts_total", "Transaction restarts caused by lock conflicts."),
		Leaderships:    counter("leaderships_total", "Times this node has become leader since it started."),
		Leading:        gauge("leader", "1 if this node is the leader and ready to serve, otherwise 0."),
		EstablishedAt:  gauge("leader_established_timestamp_seconds", "Unix time at which this node last became ready to serve as leader."),
		Resumed:        gauge("resumed_transactions", "Unfinished transactions that this node resumed when it last became leader."),
		ResumedOpen:    gauge("resumed_transactions_open", "Resumed transactions that are still unfinished."),
		ResumedSettled: gauge("resumed_settled_seconds", "Time that this node took to finish the inherited transactions when it last became leader."),
		IDsShort: gauge("id_protection_shortened_seconds",
			"At the leader: how far the actual retention of transaction ids falls short of --retention. Ids expire early when their number exceeds --retention-outcomes."),
	}
	startAtZero(m.Decided.WithLabelValues, pb.Outcome_COMMIT, pb.Outcome_ABORT)
	startAtZero(m.Completed.WithLabelValues, pb.Outcome_COMMIT, pb.Outcome_ABORT)
	m.Transactions.WithLabelValues(pb.Outcome_COMMIT.String(), "")
	for code := range pb.Reason_Code_name {
		m.Transactions.WithLabelValues(pb.Outcome_ABORT.String(), ReasonLabel(fsm.ReasonCode(code)))
	}
	startAtZero(m.Phases.WithLabelValues, "begin", "prepare", "decide", "complete")
	startAtZero(m.Rejected.WithLabelValues, "load", "participant", "disk")
	startAtZero(m.Refusals.WithLabelValues, CauseReleased, CauseTimedOut)
	startAtZero(m.Pauses.WithLabelValues, PauseResumed, PauseRefused, PauseExpired, PauseFailed)
	startAtZero(m.Paused.WithLabelValues, PauseResumed, PauseExpired, PauseFailed)
	return m
}

// startAtZero creates the series for each value of a metric's only free label.
func startAtZero[Series, Value any](create func(...string) Series, values ...Value) {
	for _, v := range values {
		create(fmt.Sprint(v))
	}
}

// ReasonLabel returns the value of the label "reason".
func ReasonLabel(code fsm.ReasonCode) string {
	if _, known := pb.Reason_Code_name[int32(code)]; !known || code == 0 {
		return ""
	}
	return pb.Reason_Code(code).String()
}

// AddParticipant starts the series of a participant at zero.
func (m *Leader) AddParticipant(name string) {
	m.Applications.WithLabelValues(name)
	m.Unlisted.WithLabelValues(name)
	label := prometheus.Labels{"participant": name}
	startAtZero(m.Votes.MustCurryWith(label).WithLabelValues, pb.Vote_VOTE_PREPARED, pb.Vote_VOTE_READ_ONLY, pb.Vote_VOTE_ABORTED)
	startAtZero(m.Retries.MustCurryWith(label).WithLabelValues, slices.Collect(maps.Values(OpNames))...)
	startAtZero(m.Heuristics.MustCurryWith(label).WithLabelValues, pb.Settled_HEURISTIC_COMMIT, pb.Settled_HEURISTIC_ROLLBACK, pb.Settled_HEURISTIC_HAZARD)
}
