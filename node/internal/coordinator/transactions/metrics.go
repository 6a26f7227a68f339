package transactions

import (
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/node/internal/coordinator/metrics"
	"github.com/concordat-tx/concordat/node/internal/coordinator/replicated"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// observeDecided counts a decision, and ends the phase "decide".
func (t *transaction) observeDecided(rec *fsm.Txn) {
	m := t.runner.Metrics
	outcome := replicated.OutcomeOf(rec.State).String()
	reason := ""
	if rec.Reason != nil {
		reason = metrics.ReasonLabel(rec.Reason.Code)
	}
	m.Transactions.WithLabelValues(outcome, reason).Inc()
	for i := range rec.Branches {
		if b := &rec.Branches[i]; b.Application {
			m.Applications.WithLabelValues(b.Participant).Inc()
		}
	}
	m.Decided.WithLabelValues(outcome).Observe(t.age().Seconds())
	t.phaseEnded("decide")
}

// observeCompleted records the age of a completed transaction. decided is the age at which its last phase started.
func observeCompleted(m *metrics.Leader, rec *fsm.Txn, age, decided time.Duration) {
	m.Completed.WithLabelValues(replicated.OutcomeOf(rec.State).String()).Observe(age.Seconds())
	m.Phases.WithLabelValues("complete").Observe((age - decided).Seconds())
}

// phaseEnded records the duration of the current phase and starts the next.
func (t *transaction) phaseEnded(phase string) {
	after := t.age()
	t.runner.Metrics.Phases.WithLabelValues(phase).Observe((after - t.handler.phaseStart).Seconds())
	t.handler.phaseStart = after
}

// CountUnfinished sets the fields of out that describe the unfinished transactions.
func (rn *Runner) CountUnfinished(out *pb.StatisticsResponse) {
	if out.InDoubt = uint32(rn.backlog.size.Load()); out.InDoubt > 0 {
		out.InDoubtOldestSeconds = (rn.backlog.priorAge + rn.State.Now()).Seconds()
	}
	for _, t := range rn.all() {
		switch rec, _, _ := t.state(); {
		case rec == nil || rec.State.Finished():
		case rec.State == fsm.Preparing:
			out.Preparing++
		default:
			out.InDoubt++
			out.InDoubtOldestSeconds = max(out.InDoubtOldestSeconds, t.totalAge().Seconds())
		}
	}
}
