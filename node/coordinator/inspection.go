package coordinator

import (
	"slices"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	dto "github.com/prometheus/client_model/go"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// maxBlocks limits the list that Conflicts returns.
const maxBlocks = 20

// Statistics returns a response with the fields that count transactions.
func (c *Coordinator) Statistics() *pb.StatisticsResponse {
	read := func(m prometheus.Metric) *dto.Metric {
		value := &dto.Metric{}
		_ = m.Write(value) // counters and histograms do not fail
		return value
	}
	count := func(outcome pb.Outcome, reason string) uint64 {
		return uint64(read(c.metrics.transactions.WithLabelValues(outcome.String(), reason)).GetCounter().GetValue())
	}
	latency := func(outcome pb.Outcome) *dto.Histogram {
		return read(c.metrics.decided.WithLabelValues(outcome.String()).(prometheus.Metric)).GetHistogram()
	}
	out := &pb.StatisticsResponse{Commits: count(pb.Outcome_COMMIT, ""), Aborts: map[string]uint64{}}
	for code, name := range pb.Reason_Code_name {
		if n := count(pb.Outcome_ABORT, reasonLabel(fsm.ReasonCode(code))); n > 0 {
			out.Aborts[name] = n
		}
	}
	commits, aborts := latency(pb.Outcome_COMMIT), latency(pb.Outcome_ABORT)
	for i, b := range commits.GetBucket() {
		out.Latency = append(out.Latency, &pb.LatencyBucket{
			Seconds: b.GetUpperBound(), Count: b.GetCumulativeCount() + aborts.GetBucket()[i].GetCumulativeCount(),
		})
	}
	out.Latency[len(out.Latency)-1].Count = commits.GetSampleCount() + aborts.GetSampleCount()
	if l := c.Leadership(); l != nil {
		undecided, inDoubt, oldest := l.countUnfinished()
		out.Preparing, out.InDoubt, out.InDoubtOldestSeconds = uint32(undecided), uint32(inDoubt), oldest.Seconds()
	}
	return out
}

// countUnfinished counts the running transactions. oldest is the highest age of those in doubt.
func (l *Leadership) countUnfinished() (undecided, inDoubt int, oldest time.Duration) {
	for _, t := range l.all() {
		switch rec, _, _ := t.state(); {
		case rec == nil || rec.State.Finished():
		case rec.State == fsm.Preparing:
			undecided++
		default:
			inDoubt++
			oldest = max(oldest, t.totalAge())
		}
	}
	return undecided, inDoubt, oldest
}

// Conflicts returns the running transaction that blocks transaction id, if any, and up to 20 that it blocks.
func (l *Leadership) Conflicts(id string) (blockedBy string, blocks []string) {
	t := l.transaction(id)
	if t == nil {
		return "", nil
	}
	if holder := t.blocker(); l.transaction(holder) != nil {
		blockedBy = holder
	}
	for _, other := range l.all() {
		if other.blocker() == id {
			blocks = append(blocks, other.id)
		}
	}
	slices.Sort(blocks)
	return blockedBy, blocks[:min(len(blocks), maxBlocks)]
}

// blocker returns the lock holder in t's last conflict, or "" if t is decided.
func (t *transaction) blocker() string {
	if isClosed(t.decided) {
		return ""
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.blockedBy
}
