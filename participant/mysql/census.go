package mysql

import (
	"context"
	"slices"
	"strconv"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/sqlbranch"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

const (
	maxCensus = 10_000 // branches
	maxProbes = 4      // concurrent sessions of probe
)

// Census lists the server's prepared branches and the sessions they block. Ages count from the first listing.
func (m *Manager) Census(ctx context.Context) (*pb.CensusResponse, error) {
	list, err := m.prepared(ctx, "")
	if err != nil {
		return nil, wrap("census", err)
	}
	list = list[:min(len(list), maxCensus)]
	blocks, err := m.blocks(ctx, list)
	if err != nil {
		return nil, wrap("census", err)
	}
	census := &pb.CensusResponse{}
	for i, p := range list {
		one := &pb.PreparedTransaction{Name: p.name, Owner: p.owner, AgeSeconds: time.Since(p.since).Seconds()}
		if p.owner == sqlbranch.Ours {
			one.Id, one.Attempt = p.ref.ID, rpc.AttemptProto(p.ref.Attempt)
		}
		for _, session := range blocks[i] {
			one.Blocks = append(one.Blocks, strconv.FormatUint(session, 10))
		}
		census.Prepared = append(census.Prepared, one)
	}
	return census, nil
}

// lockWait records that session waits for the transaction blocker. owner is the blocker's session, 0 if
// detached.
type lockWait struct {
	session uint64
	blocker string
	owner   uint64
}

// lockWaits returns the query that lists lock waits.
func (s server) lockWaits() string {
	waits := "(SELECT requesting_trx_id AS waiter, blocking_trx_id AS blocker FROM information_schema.innodb_lock_waits)"
	if !s.mariaDB && s.atLeast(8) { // according to MySQL's documentation
		waits = "(SELECT requesting_engine_transaction_id AS waiter, blocking_engine_transaction_id AS blocker FROM performance_schema.data_lock_waits)"
	}
	return "SELECT DISTINCT w.trx_mysql_thread_id, b.trx_id, b.trx_mysql_thread_id FROM " + waits + " x" +
		" JOIN information_schema.innodb_trx w ON w.trx_id = x.waiter JOIN information_schema.innodb_trx b ON b.trx_id = x.blocker" +
		" ORDER BY w.trx_mysql_thread_id"
}

func (m *Manager) readLockWaits(ctx context.Context) (waits []lockWait, err error) {
	l := &m.transactions
	l.mu.Lock()
	defer l.mu.Unlock()
	if err := participant.Sleep(ctx, listAge-time.Since(l.read)); err != nil {
		return nil, err
	}
	defer func() { l.read = time.Now() }()
	var w lockWait
	err = each(ctx, m.control, m.server.lockWaits(), []any{&w.session, &w.blocker, &w.owner}, func() error {
		waits = append(waits, w)
		return nil
	})
	if errorNumber(err) != 0 {
		return nil, nil // Diagnose reports the missing privilege
	}
	return waits, err
}

// blocks returns the sessions that wait for each branch in list. The server reports lock waits by InnoDB
// transaction id and branches by XID, so the two are matched by the owning session or by a probe.
func (m *Manager) blocks(ctx context.Context, list []xaBranch) ([][]uint64, error) {
	blocks := make([][]uint64, len(list))
	waits, err := m.readLockWaits(ctx)
	if err != nil || len(waits) == 0 {
		return blocks, err
	}
	branch := map[string]int{} // InnoDB transaction id to index in list
	var detached, foreign []int
	for i, p := range list {
		if p.owner != sqlbranch.Ours {
			foreign = append(foreign, i)
			continue
		}
		owner, err := m.holderOf(ctx, m.lockName(p.ref))
		if err != nil {
			return nil, err
		}
		if owner == 0 {
			detached = append(detached, i)
		}
		for _, w := range waits {
			if owner != 0 && w.owner == owner {
				branch[w.blocker] = i
			}
		}
	}
	unknown := func() (blockers []string) {
		for _, w := range waits {
			if _, known := branch[w.blocker]; !known && w.owner == 0 && !slices.Contains(blockers, w.blocker) {
				blockers = append(blockers, w.blocker)
			}
		}
		return blockers
	}
	for indexes := range slices.Chunk(detached, maxProbes) {
		if len(unknown()) > 0 {
			if err := m.probe(ctx, list, indexes, branch); err != nil {
				return nil, err
			}
		}
	}
	// A foreign branch can only be matched by elimination.
	if left := unknown(); len(left) == 1 && len(foreign) == 1 {
		branch[left[0]] = foreign[0]
	}
	for _, w := range waits {
		if i, known := branch[w.blocker]; known {
			blocks[i] = append(blocks[i], w.session)
		}
	}
	return blocks, nil
}

// probe finds the InnoDB transactions of detached branches by requesting their entry locks and reading the
// blockers.
func (m *Manager) probe(ctx context.Context, list []xaBranch, indexes []int, branch map[string]int) error {
	ctx, cancel := context.WithCancel(ctx)
	var wg sync.WaitGroup
	defer wg.Wait()
	defer cancel()
	probes := map[uint64]int{}
	for _, i := range indexes {
		c, err := m.control.Conn(ctx)
		if err != nil {
			return err
		}
		probes[rawConn(c).session] = i
		wg.Go(func() {
			_, _ = c.ExecContext(ctx, "SELECT 1 FROM concordat_entry WHERE "+m.whereID(list[i].ref.ID)+" FOR UPDATE")
			_ = c.Close()
		})
	}
	waits, err := m.readLockWaits(ctx) // its initial sleep gives the probes time to block
	for _, w := range waits {
		if i, probing := probes[w.session]; probing && w.owner == 0 {
			branch[w.blocker] = i
		}
	}
	return err
}

// Collectors returns the Manager's metrics. The caller adds the participant label.
func (m *Manager) Collectors() []prometheus.Collector {
	counter := func(name, help string, value func() int64) prometheus.Collector {
		return prometheus.NewCounterFunc(prometheus.CounterOpts{Namespace: "concordat", Subsystem: "mysql", Name: name, Help: help},
			func() float64 { return float64(value()) })
	}
	gauge := func(name, help string, value func() int) prometheus.Collector {
		return prometheus.NewGaugeFunc(prometheus.GaugeOpts{Namespace: "concordat", Subsystem: "mysql", Name: name, Help: help},
			func() float64 { return float64(value()) })
	}
	return []prometheus.Collector{
		counter("detached_total", "Prepared branches settled from another session after their own session ended.", m.detached.Load),
		counter("stranded_total", "Commit retries that found a branch neither prepared nor committed but still holding locks. "+
			"A steady increase means that the database lost a branch and needs a restart.", m.stranded.Load),
		gauge("pinned_sessions", "Connections held by prepared branches until they are settled.", func() int { return len(m.sessions.branches()) }),
		gauge("connections", "Connections of running or prepared branches.", func() int {
			return m.branches.Stats().OpenConnections + m.application.Stats().OpenConnections
		}),
		participant.CensusCollector(m),
	}
}
