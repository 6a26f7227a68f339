package coordinator

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/node/internal/coordinator/alert"
	"github.com/concordat-tx/concordat/node/internal/coordinator/census"
	"github.com/concordat-tx/concordat/node/internal/coordinator/dbwatch"
	"github.com/concordat-tx/concordat/node/internal/coordinator/deadlocks"
	"github.com/concordat-tx/concordat/node/internal/coordinator/history"
	"github.com/concordat-tx/concordat/node/internal/coordinator/interactive"
	"github.com/concordat-tx/concordat/node/internal/coordinator/operator"
	"github.com/concordat-tx/concordat/node/internal/coordinator/participants"
	"github.com/concordat-tx/concordat/node/internal/coordinator/pause"
	"github.com/concordat-tx/concordat/node/internal/coordinator/registry"
	"github.com/concordat-tx/concordat/node/internal/coordinator/replicated"
	"github.com/concordat-tx/concordat/node/internal/coordinator/reports"
	"github.com/concordat-tx/concordat/node/internal/coordinator/retention"
	"github.com/concordat-tx/concordat/node/internal/coordinator/sessions"
	"github.com/concordat-tx/concordat/node/internal/coordinator/transactions"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// housekeepEvery is how often the leader evaluates its alerts and forgets finished transactions.
const housekeepEvery = time.Second

// Leadership holds the parts of the leader for one term and generation. The API calls the exported ones.
type Leadership struct {
	State        *replicated.State
	History      *history.Checker
	Deadlocks    *deadlocks.Detector
	Reports      *reports.Store
	Runs         *interactive.Runs
	Census       *census.Census
	Sessions     *sessions.Lister
	Pauses       *pause.Pauses
	Databases    *dbwatch.Watchers
	Transactions *transactions.Runner
	Registry     *registry.Registry
	Operator     *operator.Resolver

	clients   *participants.Clients
	retention *retention.Keeper
	alerts    alert.Set // of the cluster

	previousHeard time.Time      // see cluster.Leadership
	serving       time.Time      // when it began to take requests
	wg            sync.WaitGroup // background goroutines
}

// newLeadership creates the parts, in dependency order. It starts no goroutine. end cancels state.Ctx.
func (c *Coordinator) newLeadership(state *replicated.State, end context.CancelFunc) *Leadership {
	l := &Leadership{State: state, alerts: alert.Set{Log: c.Log}}
	config := c.Config

	l.retention = retention.New(retention.Deps{Config: config.Retention, State: state, Metrics: c.metrics, Log: c.Log})
	l.clients = participants.New(participants.Deps{
		State: state, Dial: c.Dial, Allowances: &c.allowances, Metrics: c.metrics, Log: c.Log,
		CallTimeout: config.CallTimeout, AlertAfter: config.AlertAfter,
		MaxActive: config.Limits.ActiveAtOne, MaxUndelivered: config.Limits.Undelivered,
	})
	l.History = history.New(history.Deps{State: state, Clients: l.clients, End: end})
	l.Deadlocks = deadlocks.New(c.metrics, c.Log)
	l.Reports = reports.New(reports.Deps{
		State: state, Clients: l.clients, Deadlocks: l.Deadlocks, Counts: &c.reportCounts, ByName: c.byName,
		Metrics: c.metrics, Log: c.Log, AlertAfter: config.AlertAfter,
	})
	l.Runs = interactive.New(interactive.Deps{
		State: state, Clients: l.clients, History: l.History, Retention: l.retention, Reports: l.Reports, Metrics: c.metrics, Log: c.Log,
	})
	l.Census = &census.Census{
		State: state, Clients: l.clients, History: l.History, Runs: l.Runs, Alerts: &l.alerts, Log: c.Log, RetentionAge: config.Retention.Age,
	}
	l.Sessions = sessions.New(sessions.Deps{State: state, Clients: l.clients, Names: l.Deadlocks.Names})
	l.Pauses = pause.New(pause.Deps{State: state, Clients: l.clients, Census: l.Census, Metrics: c.metrics, Log: c.Log})
	l.Databases = dbwatch.New(dbwatch.Deps{
		State: state, Clients: l.clients, Log: c.Log, AlertAfter: config.AlertAfter, CurrentStamp: l.Pauses.Token,
	})
	l.Transactions = transactions.New(transactions.Deps{
		Config: transactions.Config{Limits: config.Limits, AlertAfter: config.AlertAfter, RetryMin: config.RetryMin, RetryMax: config.RetryMax},
		State:  state, Clients: l.clients, Pauses: l.Pauses, Metrics: c.metrics, Log: c.Log,
		Runs: l.Runs, Retention: l.retention, DiskLow: c.DiskLow, Reports: l.Reports, History: l.History, Census: l.Census,
	})
	l.Registry = &registry.Registry{
		State: state, Clients: l.clients, History: l.History, Databases: l.Databases, Transactions: l.Transactions, Log: c.Log,
	}
	l.Operator = &operator.Resolver{
		State: state, Clients: l.clients, Transactions: l.Transactions, Census: l.Census, Runs: l.Runs, Databases: l.Databases,
		Pauses: l.Pauses, Log: c.Log,
	}

	// These callbacks are the only calls that go against the dependency order.
	l.clients.Hooks = participants.Hooks{
		Compare: l.History.Compare, Probed: l.Registry.DropFormerAgents, Wake: l.Transactions.Wake, Watch: l.Databases.Watch,
	}
	l.History.OnQuarantine = l.Transactions.StopLost
	l.Pauses.Transactions = l.Transactions
	return l
}

// housekeep runs the periodic tasks until the leadership ends.
func (l *Leadership) housekeep(nodeAlerts func() []*pb.Alert) {
	for retry.Sleep(l.State.Ctx, housekeepEvery) == nil {
		l.alerts.Replace(append(nodeAlerts(), l.evaluateAlerts()...))
		l.retention.Forget()
		l.Census.ForgetLostIDs()
		l.Reports.Housekeep()
	}
}

// evaluateAlerts collects the alerts of all parts. The order matters in one case: if a participant follows a newer
// generation, that history_lost alert replaces the one for its claim.
func (l *Leadership) evaluateAlerts() []*pb.Alert {
	return slices.Concat(l.Transactions.Alerts(), l.History.Alerts(), l.clients.Alerts(), l.Runs.Alerts(), l.Databases.Alerts(), l.Reports.Alerts())
}

// close fails the waiting callers, and waits for all handlers and goroutines. State.Ctx must be done.
func (l *Leadership) close() {
	l.Transactions.Close()
	l.wg.Wait()
	l.Reports.Close()
	l.clients.Close()
}
