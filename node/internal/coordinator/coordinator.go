package coordinator

import (
	"context"
	"sync/atomic"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/prometheus/client_golang/prometheus"

	"github.com/concordat-tx/concordat/cluster"
	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/node/internal/coordinator/byname"
	"github.com/concordat-tx/concordat/node/internal/coordinator/metrics"
	"github.com/concordat-tx/concordat/node/internal/coordinator/participants"
	"github.com/concordat-tx/concordat/node/internal/coordinator/replicated"
	"github.com/concordat-tx/concordat/node/internal/coordinator/reports"
	"github.com/concordat-tx/concordat/node/internal/coordinator/retention"
	"github.com/concordat-tx/concordat/node/internal/coordinator/transactions"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// compareTimeout is how long a new leader waits for the first probe of each participant.
const compareTimeout = 250 * time.Millisecond

// Config configures a Coordinator.
type Config struct {
	Limits    transactions.Limits
	Retention retention.Config
	// AlertAfter is how long a transaction may stay unfinished before an alert fires (P11).
	AlertAfter time.Duration
	// RetryMin and RetryMax bound the backoff between calls to one branch.
	RetryMin, RetryMax time.Duration
	// CallTimeout bounds one Commit or Rollback call. For a slow database it grows.
	CallTimeout time.Duration
}

// Deps holds the dependencies of a Coordinator. All are required.
type Deps struct {
	Config  Config
	Replica *cluster.Replica
	// Dial connects to a participant.
	Dial    rpc.DialFunc
	Metrics prometheus.Registerer
	Log     hclog.Logger
	// DiskLow reports whether free disk space is below the reserve.
	DiskLow func() bool
	// Leading is called with true when the node starts serving as leader, and with false when it stops.
	Leading func(bool)
	// NodeAlerts returns the alerts of the cluster that only the leading node can evaluate. Calls do not overlap.
	NodeAlerts func() []*pb.Alert
	// Notify posts the alerts to the webhook until ctx ends.
	Notify func(ctx context.Context, alerts func() []*pb.Alert)
}

// Coordinator runs a Leadership each time its node is elected.
type Coordinator struct {
	Deps
	metrics *metrics.Leader
	current atomic.Pointer[Leadership]
	// newest is the last attempt that this process allocated. A second leadership in the same term continues from
	// it (P3). Only Lead uses it.
	newest       fsm.Attempt
	allowances   participants.Allowances
	reportCounts reports.Counts
	byName       *byname.Table
}

// New returns a Coordinator. Pass its Lead method to cluster.Replica.RunLeadership.
func New(d Deps) *Coordinator {
	m := metrics.New(d.Metrics)
	return &Coordinator{Deps: d, metrics: m, byName: byname.New(m)}
}

// Leadership returns the current leadership, or nil if this node is not ready to serve as leader.
func (c *Coordinator) Leadership() *Leadership { return c.current.Load() }

// AlertWarmUp returns how long a new leader may need to raise an alert that its predecessor had. It starts without the
// callers' reports, so it must first see enough faults, and then see them last for AlertAfter.
func (c Config) AlertWarmUp() time.Duration { return 2*time.Minute + c.AlertAfter }

// Alerts returns the cluster's alerts, or nil if this node does not lead.
func (c *Coordinator) Alerts() []*pb.Alert {
	if l := c.Leadership(); l != nil {
		return l.alerts.List()
	}
	return nil
}

// Lead serves as leader until ctx is done. Calls must not overlap.
func (c *Coordinator) Lead(ctx context.Context, won cluster.Leadership) {
	for ctx.Err() == nil {
		c.leadGeneration(ctx, won)
		won.PreviousHeard = time.Time{} // the next generation starts without an election
	}
}

// leadGeneration runs one Leadership, until ctx is done or a new generation starts.
func (c *Coordinator) leadGeneration(ctx context.Context, won cluster.Leadership) {
	ctx, end := context.WithCancel(ctx)
	defer end()
	state, unfinished := replicated.New(ctx, c.Replica, won, c.newest)
	l := c.newLeadership(state, end)
	c.byName.ResetRecent()
	c.Log.Info("leading", "term", state.Term, "generation", state.Generation, "index", won.Index)
	startResumed := l.Transactions.Resume(unfinished)

	// If all nodes were restored from older copies, only the participants' fences reveal it (P14). A participant
	// receives no calls until it has answered a probe.
	l.clients.AwaitProbes(ctx, compareTimeout, state.Registered())

	if ctx.Err() == nil {
		l.previousHeard = won.PreviousHeard
		l.serving = time.Now()
		l.clients.SetServing(true)
		c.current.Store(l)
		c.metrics.Leaderships.Inc()
		c.metrics.EstablishedAt.SetToCurrentTime()
		c.metrics.Leading.Set(1)
		c.Leading(true)

		l.wg.Go(startResumed)
		l.wg.Go(l.Runs.InheritRuns)
		l.wg.Go(l.Reports.WriteLog)
		l.wg.Go(func() { c.Notify(ctx, l.alerts.List) })
		l.housekeep(c.NodeAlerts)

		c.Leading(false)
		c.current.Store(nil)
		l.clients.SetServing(false)
	}

	l.close()
	c.newest = state.Attempts.Last()
	c.metrics.Leading.Set(0)
	c.metrics.IDsShort.Set(0)
	c.byName.ResetRecent()
	c.Log.Info("no longer leading", "term", state.Term)
}
