package interactive

import (
	"context"

	"github.com/hashicorp/go-hclog"

	"github.com/concordat-tx/concordat/fsm/fsmpb"
	"github.com/concordat-tx/concordat/node/internal/coordinator/history"
	"github.com/concordat-tx/concordat/node/internal/coordinator/metrics"
	"github.com/concordat-tx/concordat/node/internal/coordinator/participants"
	"github.com/concordat-tx/concordat/node/internal/coordinator/recent"
	"github.com/concordat-tx/concordat/node/internal/coordinator/replicated"
	"github.com/concordat-tx/concordat/node/internal/coordinator/reports"
	"github.com/concordat-tx/concordat/node/internal/coordinator/retention"
)

// Deps is what Runs needs.
type Deps struct {
	State     *replicated.State
	Clients   *participants.Clients
	History   *history.Checker
	Retention *retention.Keeper
	Reports   *reports.Store
	Metrics   *metrics.Leader
	Log       hclog.Logger
}

// Runs answers callers and agents about the runs of interactive transactions. It is safe for concurrent use.
type Runs struct {
	Deps
	heldRuns recent.List[heldRun]
}

// New returns the Runs of one leadership.
func New(d Deps) *Runs {
	return &Runs{Deps: d, heldRuns: recent.List[heldRun]{PerCaller: keptHeldRuns}}
}

// refuseRuns logs refusals. The state machine skips a run that has begun meanwhile, so the caller must read the
// result from the state. cause is a label of the metric.
func (rs *Runs) refuseRuns(ctx context.Context, id, cause string, runs ...*fsmpb.RefuseRuns_Run) error {
	_, err := rs.State.Propose(ctx, id, &fsmpb.Command{Kind: &fsmpb.Command_RefuseRuns{RefuseRuns: &fsmpb.RefuseRuns{Runs: runs}}})
	if err == nil {
		rs.Metrics.Refusals.WithLabelValues(cause).Add(float64(len(runs)))
	}
	return err
}
