package mysql

import (
	"context"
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
			one.Id, one.Attempt = p.ref.ID, rpc.AttemptProto(p.ref.Attempt)
		} else if p.owner == sqlbranch.Ours {
			one.Id, one.Run = p.application.ID, p.application.Run
		}
		census.Prepared = append(census.Prepared, one)
	}
	return census, wrap("census", m.addBlocked(ctx, list, census.GetPrepared()))
}

// lockWaits returns the query that lists lock waits.
func (s server) lockWaits() string {
	waits := "(SELECT requesting_trx_id AS waiter, blocking_trx_id AS blocker FROM information_schema.innodb_lock_waits)"
	if !s.MariaDB {
		waits = "(SELECT requesting_engine_transaction_id AS waiter, blocking_engine_transaction_id AS blocker FROM performance_schema.data_lock_waits)"
	}
	return "SELECT DISTINCT w.trx_mysql_thread_id, b.trx_mysql_thread_id FROM " + waits + " x" +
		" JOIN information_schema.innodb_trx w ON w.trx_id = x.waiter JOIN information_schema.innodb_trx b ON b.trx_id = x.blocker" +
		" ORDER BY w.trx_mysql_thread_id"
}

// readLockWaits maps each session whose transaction blocks others to those others. A detached branch has session 0.
func (m *manager) readLockWaits(ctx context.Context) (map[uint64][]string, error) {
	l := &m.transactions
	l.mu.Lock()
	defer l.mu.Unlock()
	if err := retry.Sleep(ctx, listAge-time.Since(l.read)); err != nil {
		return nil, err
	}
	defer func() { l.read = time.Now() }()
	waits := map[uint64][]string{}
	var waiter string
	var blocker uint64
	err := each(ctx, m.control, m.server.lockWaits(), []any{&waiter, &blocker}, func() error {
		waits[blocker] = append(waits[blocker], waiter)
		return nil
	})
	if errorNumber(err) != 0 {
		return nil, nil // Diagnose reports the missing privilege
	}
	return waits, err
}

// addBlocked lists the sessions that wait for each branch. The server reports lock waits by session and branches by
// XID, so a branch without a known session can be matched only if it is the only one.
func (m *manager) addBlocked(ctx context.Context, list []xaBranch, census []*pb.PreparedTransaction) error {
	waits, err := m.readLockWaits(ctx)
	if err != nil || len(waits) == 0 {
		return err
	}
	owned := map[uint64][]*pb.PreparedTransaction{} // by session
	for i, p := range list {
		var owner uint64
		if p.ref.ID != "" && !m.server.detaches {
			if owner, err = m.holderOf(ctx, m.lockName(p.ref)); err != nil {
				return err
			}
		}
		owned[owner] = append(owned[owner], census[i])
	}
	for owner, branches := range owned {
		if len(branches) == 1 {
			branches[0].Blocks = waits[owner]
		}
	}
	return nil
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
		counter("detached_total", "Prepared branches that the agent could settle only after waiting for their session to end.", m.detached.Load),
		counter("stranded_total", "Commit retries that found a branch neither prepared nor committed but still holding locks. "+
			"A steady increase means that the database lost a branch and needs a restart.", m.stranded.Load),
		gauge("pinned_sessions", "Connections held by prepared branches until they are settled.", m.sessions.count),
		gauge("connections", "Connections of running or prepared branches.", func() int { return m.branches.Stats().OpenConnections }),
		&sqldb.CensusCollector{Database: m},
	}
}
