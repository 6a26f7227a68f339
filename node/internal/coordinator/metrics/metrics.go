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
	Deadlocks          *prometheus.CounterVec   // participant
	Refusals           *prometheus.CounterVec   // cause
	Pauses             *prometheus.CounterVec   // result
	Paused             *prometheus.HistogramVec // result

	// Package byname bounds the series of these four.
	ByName         *prometheus.CounterVec   // caller, name, result, cause, dependency
	DurationByName *prometheus.HistogramVec // caller, name
	Failing        *prometheus.GaugeVec     // caller, name
	Outage         *prometheus.GaugeVec     // caller, participant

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
	seconds := func(name, help string, labels ...string) *prometheus.HistogramVec {
		return auto.NewHistogramVec(prometheus.HistogramOpts{
			Name: "concordat_" + name, Help: help,
			Buckets:                     prometheus.ExponentialBuckets(0.0005, 2, 17), // 0.5 ms to 33 s
			NativeHistogramBucketFactor: 1.1, NativeHistogramMaxBucketNumber: 160, NativeHistogramMinResetDuration: time.Hour,
		}, labels)
	}
	m := &Leader{
		Transactions: counters("transactions_total",
			"Number of transactions that this node decided as leader, by outcome: COMMIT or ABORT. The reason label is set only for ABORT.", "outcome", "reason"),
		Decided: seconds("transaction_duration_seconds",
			"Time from when the leader receives a request to commit a transaction until the decision is replicated and applied to the leader's state.", "outcome"),
		Completed: seconds("transaction_completed_seconds", "Time from when the leader receives a request to commit a transaction until every branch is settled.", "outcome"),
		Phases:    seconds("phase_duration_seconds", "Duration of each transaction phase on the leader: begin, prepare, decide or complete.", "phase"),
		Votes:     counters("votes_total", "Number of votes that this node received from the participant while it was leader.", "participant", "vote"),
		Retries: counters("branch_retries_total",
			"Number of requests from the leader to the participant that failed and were scheduled for retry, by operation: prepare, commit or rollback.", "participant", "op"),
		Heuristics: counters("heuristic_total", "Number of branches that participants reported as lost, or as committed or rolled back outside Concordat.", "participant", "settled"),
		Rejected: counters("admission_rejected_total",
			"Number of new transactions that the leader rejected, by reason: load (a quota is exhausted), participant (a participant has too many branches "+
				"waiting for a retry or an operator) or disk (free space is below --disk-reserve).", "reason"),
		Applications: counters("application_branches_total",
			"Number of branches prepared by applications rather than agents. The leader counts them when it decides their transaction.", "participant"),
		Unlisted: counters("unlisted_branches_total",
			"Number of prepared branches rolled back because the caller committed without their receipts. A receipt goes missing when a call to a service fails, "+
				"or when the Concordat-Transaction header is copied to a request that the caller does not track.", "participant"),
		Deadlocks: counters("deadlocks_total",
			"Number of runs that the leader chose as victims of deadlocks, by the participant at which they waited. "+
				"Deadlocks that a database resolves by itself are not counted.", "participant"),
		Refusals: counters("runs_refused_total",
			"Number of times the leader logged a refusal, which prevents a run from committing later. The cause is released (the caller abandoned the run) or "+
				"timed_out (a branch was prepared, but the caller did not request a commit in time).", "cause"),
		Pauses:         counters("pauses_total", "Number of requests to pause commits for a consistent snapshot or restore point, by result.", "result"),
		Paused:         seconds("pause_duration_seconds", "Time for which each pause held back commits, by result.", "result"),
		PointAt:        gauge("restore_point_timestamp_seconds", "Unix time at which this node last created a restore point, or 0 if it has created none since startup."),
		Restarts:       counter("restarts_total", "Number of times the leader restarted a submitted transaction after a lock conflict."),
		Leaderships:    counter("leaderships_total", "Number of times this node has become leader."),
		Leading:        gauge("leader", "1 if this node is the leader and ready to serve, otherwise 0."),
		EstablishedAt:  gauge("leader_established_timestamp_seconds", "Unix time at which this node last became ready to serve as leader."),
		Resumed:        gauge("resumed_transactions", "Number of unfinished transactions that this node inherited when it last became leader."),
		ResumedOpen:    gauge("resumed_transactions_open", "Number of transactions that this node inherited when it last became leader and has not yet finished."),
		ResumedSettled: gauge("resumed_settled_seconds", "Time that this node took to finish the transactions it inherited when it last became leader. Updated as each one finishes."),
		IDsShort: gauge("id_protection_shortened_seconds",
			"Time by which the retention of transaction ids falls short of --retention. The cluster keeps ids to detect duplicate submissions, but drops them "+
				"early when --retention-outcomes is exceeded. Leader only."),
	}
	m.ByName = counters("app_transactions_total",
		"Number of the applications' transactions that ended while this node was leader, by result: commit, rollback (chosen by the application) or fault. "+
			"Only a fault has a cause and, if it is known, a dependency: the database or service at which it happened.", "caller", "name", "result", "cause", "dependency")
	m.DurationByName = seconds("app_transaction_duration_seconds",
		"Duration of those transactions, from the start of their first run until the decision or the rollback.", "caller", "name")
	m.Failing = auto.NewGaugeVec(prometheus.GaugeOpts{
		Name: "concordat_app_failing", Help: "1 if the alert failing_transactions names these transactions, otherwise 0. Leader only.",
	}, []string{"caller", "name"})
	m.Outage = auto.NewGaugeVec(prometheus.GaugeOpts{
		Name: "concordat_app_outage",
		Help: "1 if the alert outage fires for this caller or, with the caller (unknown), for the runs abandoned at this participant, otherwise 0. Leader only.",
	}, []string{"caller", "participant"})

	m.startKnownSeries()
	return m
}

func (m *Leader) startKnownSeries() {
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
	m.Deadlocks.WithLabelValues(name)
	label := prometheus.Labels{"participant": name}
	startAtZero(m.Votes.MustCurryWith(label).WithLabelValues, pb.Vote_VOTE_PREPARED, pb.Vote_VOTE_READ_ONLY, pb.Vote_VOTE_ABORTED)
	startAtZero(m.Retries.MustCurryWith(label).WithLabelValues, slices.Collect(maps.Values(OpNames))...)
	startAtZero(m.Heuristics.MustCurryWith(label).WithLabelValues, pb.Settled_HEURISTIC_COMMIT, pb.Settled_HEURISTIC_ROLLBACK, pb.Settled_HEURISTIC_HAZARD)
}
