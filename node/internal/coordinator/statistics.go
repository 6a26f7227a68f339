package coordinator

import (
	"time"

	"github.com/prometheus/client_golang/prometheus"
	dto "github.com/prometheus/client_model/go"

	"github.com/concordat-tx/concordat/rpc/pb"
)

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
	for _, r := range l.State.Registered() {
		p := l.clients.Get(r.Name)
		label := []string{"participant", r.Name}
		reachable := 1.0
		if p.Down() != nil {
			reachable = 0
		}
		gauge("participant_reachable", "At the leader: 1 if the participant is reachable, otherwise 0.", reachable, label...)
		gauge("participant_undelivered", "At the leader: branches of the participant whose last call failed.", float64(p.Undelivered().Used()), label...)
		gauge("participant_active", "At the leader: active transactions that involve the participant. --max-active-at-one limits this number.", float64(p.Active().Used()), label...)
	}
}

// Statistics returns a response with the fields that describe the transactions and the leadership.
func (c *Coordinator) Statistics() *pb.StatisticsResponse {
	latency := func(outcome pb.Outcome) *dto.Histogram {
		value := &dto.Metric{}
		_ = c.metrics.Decided.WithLabelValues(outcome.String()).(prometheus.Metric).Write(value) // a histogram does not fail
		return value.GetHistogram()
	}
	committed, aborted := c.Replica.Decisions()
	out := &pb.StatisticsResponse{Commits: committed, Aborts: map[string]uint64{}}
	for code, n := range aborted {
		out.Aborts[pb.Reason_Code(code).String()] = n
	}
	out.Rollbacks, out.Retried = c.reportCounts.Get()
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
	l.Transactions.CountUnfinished(out)
	return out
}
