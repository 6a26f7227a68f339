package mysql

import (
	"context"
	"slices"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/participant/internal/sqlbranch"
	"github.com/concordat-tx/concordat/participant/internal/sqldb"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

const maxCensus = 10_000 // branches

// Census lists the server's prepared branches and the sessions they block. Ages count from the first listing.
func (m *manager) Census(ctx context.Context) (*pb.CensusResponse, error) {
	list, err := m.xaRecover(ctx, m.owner.Load())
	if err != nil {
		return nil, wrap("census", err)
	}
	list = list[:min(len(list), maxCensus)]
	census := &pb.CensusResponse{}
	for _, p := range list {
		one := &pb.PreparedTransaction{Name: p.name, Owner: p.owner, AgeSeconds: time.Since(p.since).Seconds()}
		if p.ref.ID != "" {
			one.Id = p.ref.ID
			one.Attempt = rpc.AttemptProto(p.ref.Attempt)
		} else if p.owner == sqlbranch.Ours {
			one.Id = p.application.ID
			one.Run = p.application.Run
		}
		census.Prepared = append(census.Prepared, one)
	}

	// The server reports lock waits by session, and a detached branch has none. So it can be matched only if it is the only one.
	if len(census.Prepared) == 1 {
		census.Prepared[0].Blocks, err = m.readBlockedSessions(ctx)
	}
	return census, wrap("census", err)
}

// lockWaits returns the query that lists the sessions which wait for a detached branch. Such a branch has session 0.
func (s server) lockWaits() string {
	waits := "(SELECT requesting_trx_id AS waiter, blocking_trx_id AS blocker FROM information_schema.innodb_lock_waits)"
	if !s.MariaDB {
		waits = "(SELECT requesting_engine_transaction_id AS waiter, blocking_engine_transaction_id AS blocker FROM performance_schema.data_lock_waits)"
	}
	return "SELECT DISTINCT w.trx_mysql_thread_id FROM " + waits + " x" +
		" JOIN information_schema.innodb_trx w ON w.trx_id = x.waiter JOIN information_schema.innodb_trx b ON b.trx_id = x.blocker" +
		" WHERE b.trx_mysql_thread_id = 0 ORDER BY w.trx_mysql_thread_id"
}

// readBlockedSessions returns the result of lockWaits.
func (m *manager) readBlockedSessions(ctx context.Context) ([]string, error) {
	blocked, err := m.queryTransactions(ctx, m.server.lockWaits())
	if errorNumber(err) != 0 {
		return nil, nil // a privilege is missing, which Diagnose reports, or see myschema.IsUnprintableStatement
	}
	return blocked, err
}

// queryTransactions returns the only column of a query that reads innodb_trx.
func (m *manager) queryTransactions(ctx context.Context, query string) (values []string, _ error) {
	l := &m.transactions
	l.mu.Lock()
	defer l.mu.Unlock()
	if err := retry.Sleep(ctx, listEvery-time.Since(l.read)); err != nil {
		return nil, err
	}
	defer func() { l.read = time.Now() }()

	var value string
	err := each(ctx, m.control, query, []any{&value}, func() error {
		values = append(values, value)
		return nil
	})
	return values, err
}

// sqlIdleTransactions selects the transactions that may be prepared: those without a session, and those that have
// written and run no statement.
const sqlIdleTransactions = "SELECT trx_id FROM information_schema.innodb_trx" +
	" WHERE trx_mysql_thread_id = 0 OR trx_rows_modified > 0 AND trx_query IS NULL"

// idleCheckEvery is the shortest interval between two reads of sqlIdleTransactions. It is long because a server may have
// hundreds of agents, and frequent reads keep it from refreshing that table (innodb.go).
const idleCheckEvery = 30 * time.Second

// idleTransactions is the state of censusForMetrics, which is never called concurrently.
type idleTransactions struct {
	checked time.Time
	ids     []string // at that time
	someOld bool     // one of them was idle at the previous check too
}

// censusForMetrics is Census for a scrape, which must not make the agent poll MySQL with XA RECOVER. It reports no
// prepared transactions there, unless some transaction has been idle at two consecutive checks.
func (m *manager) censusForMetrics(ctx context.Context) (*pb.CensusResponse, error) {
	if m.server.MariaDB {
		return m.Census(ctx)
	}

	if idle := &m.idle; time.Since(idle.checked) >= idleCheckEvery {
		ids, err := m.queryTransactions(ctx, sqlIdleTransactions)
		if errorNumber(err) != 0 { // a failed query does not prove that there are none
			return m.Census(ctx)
		}
		if err != nil {
			return nil, wrap("census", err)
		}

		idle.someOld = slices.ContainsFunc(ids, func(id string) bool { return slices.Contains(idle.ids, id) })
		idle.ids = ids
		idle.checked = time.Now()
	}

	if m.idle.someOld {
		return m.Census(ctx)
	}
	_, err := m.Identity(ctx) // a scrape also reports whether the database answers
	return &pb.CensusResponse{}, err
}

// Collectors returns the manager's metrics. The caller adds the participant label.
func (m *manager) Collectors() []prometheus.Collector {
	counter := func(name, help string, value func() int64) prometheus.Collector {
		return prometheus.NewCounterFunc(prometheus.CounterOpts{Namespace: "concordat", Subsystem: "mysql", Name: name, Help: help},
			func() float64 { return float64(value()) })
	}
	gauge := func(name, help string, value func() int) prometheus.Collector {
		return prometheus.NewGaugeFunc(prometheus.GaugeOpts{Namespace: "concordat", Subsystem: "mysql", Name: name, Help: help},
			func() float64 { return float64(value()) })
	}
	return []prometheus.Collector{
		counter("detached_total",
			"Number of times the agent had to ensure that a prepared branch was detached from its original "+
				"database session, so that another session could settle it.", m.detached.Load),
		counter("stranded_total",
			"Number of commit attempts that found a branch still holding locks although the database showed it as "+
				"neither prepared nor committed. A steady increase means that the database server has lost track of a "+
				"branch and must be restarted.", m.stranded.Load),
		gauge("connections",
			"Number of open connections in the pool that the agent uses to execute branches.",
			func() int { return m.branches.Stats().OpenConnections }),
		&sqldb.CensusCollector{Census: m.censusForMetrics},
	}
}
