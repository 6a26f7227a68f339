package mysql

// This file lets the Server watch and end the waits of branches. It decides when the graph of graph.go is worth reading.

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strconv"
	"sync"
	"time"

	"github.com/concordat-tx/concordat/participant/internal/sqlbranch"
	"github.com/concordat-tx/concordat/participant/internal/sqldb"
	"github.com/concordat-tx/concordat/rpc/pb"
)

var (
	_ sqldb.WaitEnder     = (*manager)(nil)
	_ sqldb.SessionLister = (*manager)(nil)
)

const (
	// blindAfter is how long InnoDB's list may stay stale before the agent does without it.
	blindAfter = 500 * time.Millisecond
	// newBranchesPerRound limits the tags that a round reads for waits that have just begun. Each costs the server about
	// 2 ms, and most such waits are over before the next round.
	newBranchesPerRound = 4
)

// waitReader is what the earlier rounds have found.
type waitReader struct {
	mu         sync.Mutex           // guards the fields below
	staleSince time.Time            // zero if the last list was fresh
	since      map[string]time.Time // by session and lock: when a round first saw that wait
	// branches has the open branches by trx.key, and a zero value for an ordinary transaction. An entry counts only once
	// the session has shown the same transaction again, because it could otherwise describe the session's next one.
	branches map[string]sqldb.Session
	open     map[uint64]sqldb.Session // by session, as addBranches has last read them
	probes   probes
}

// process is a row of the process list.
type process struct {
	isBranch         bool // it runs a branch of this database
	isExecuting      bool
	waitsForMetadata bool
	time             time.Duration // of its statement, in whole seconds
}

// readProcesses returns the sessions that run a branch of this database, or wait for a metadata lock in it.
func (m *manager) readProcesses(ctx context.Context) (map[uint64]process, error) {
	isExecuting := "command <> 'Sleep'"
	if m.server.MariaDB { // MariaDB shows waits only in the costly innodb_trx, so skip statements that have just begun
		isExecuting += " AND time_ms >= 10"
	}
	query := fmt.Sprintf("id, IS_USED_LOCK(%[1]s) <=> id, %[2]s, %[3]s, time FROM %[4]s WHERE IS_USED_LOCK(%[1]s) = id OR %[3]s AND db = X'%[5]x'",
		m.server.SQLSessionLock("id"), isExecuting, "(state LIKE 'Waiting for %lock' OR state = 'Waiting for table flush' OR state = 'User lock') IS TRUE",
		m.server.SQLProcesslist(), m.server.Database)

	processes := map[uint64]process{}
	var id uint64
	var p process
	var seconds int64
	err := each(ctx, m.control, m.server.selectWithin(ctx, query), []any{&id, &p.isBranch, &p.isExecuting, &p.waitsForMetadata, &seconds}, func() error {
		p.time = time.Duration(seconds) * time.Second
		processes[id] = p
		return nil
	})
	return processes, err
}

// mayWait reports whether a branch may be waiting. It spares the server most lists of transactions.
func (m *manager) mayWait(ctx context.Context, processes map[uint64]process) (bool, error) {
	isExecuting := false
	for _, p := range processes {
		if p.isBranch && (p.waitsForMetadata || p.isExecuting && (m.server.MariaDB || p.time > time.Second)) {
			return true, nil
		}
		isExecuting = isExecuting || p.isBranch && p.isExecuting
	}
	if !isExecuting {
		return false, nil
	}

	var anyWaits bool
	err := m.control.QueryRowContext(ctx, "SELECT EXISTS (SELECT 1 FROM performance_schema.data_lock_waits)").Scan(&anyWaits)
	if errorNumber(err) != 0 {
		return true, nil
	}
	return anyWaits, err
}

// ReadWaits implements sqldb.WaitEnder.
func (m *manager) ReadWaits(ctx context.Context) ([]sqldb.Session, error) {
	processes, err := m.readProcesses(ctx)
	if err != nil {
		return nil, wrap("look for waits", err)
	}
	mayWait, err := m.mayWait(ctx, processes)

	m.waits.mu.Lock()
	defer m.waits.mu.Unlock()
	if !mayWait {
		m.waits.staleSince, m.waits.since = time.Time{}, nil
		return nil, wrap("look for waits", err)
	}

	g, err := m.readGraph(ctx)
	if errors.Is(err, sqldb.ErrWaitsHidden) {
		if m.waits.staleSince = cmp.Or(m.waits.staleSince, time.Now()); time.Since(m.waits.staleSince) < blindAfter {
			return nil, err
		}
		g, err = m.readBlindGraph(ctx)
	} else {
		m.waits.staleSince = time.Time{}
	}
	if err != nil {
		return nil, wrap("read the waits", err)
	}

	g.addMetadataWaits(processes)
	m.waits.since = g.timeWaits(m.waits.since)
	if err := m.identifyBranches(ctx, g, processes); err != nil {
		return nil, wrap("find the runs of waiting branches", err)
	}
	return g.list(), nil
}

// EndWaits implements sqldb.WaitEnder.
func (m *manager) EndWaits(ctx context.Context, sessions []sqldb.Session) (ended []string, failed error) {
	for _, s := range sessions { // one at a time, because the end of one may end the wait of the next
		session, _ := strconv.ParseUint(s.ID, 10, 64)
		now, err := m.readMonitor(ctx)
		if err != nil {
			return ended, wrap("confirm a wait", err)
		}
		if !now[session].isWaiting {
			if processes, err := m.readProcesses(ctx); err != nil || !processes[session].waitsForMetadata {
				continue
			}
		}

		killed, err := m.killHolders(ctx, map[string]uint64{s.Handle: session})
		if len(killed) > 0 {
			ended = append(ended, s.ID)
		}
		failed = errors.Join(failed, err)
	}
	return ended, failed
}

// ListSessions implements sqldb.SessionLister.
func (m *manager) ListSessions(ctx context.Context) ([]*pb.Session, error) {
	processes, err := m.readProcesses(ctx)
	if err != nil {
		return nil, wrap("list the sessions", err)
	}
	g, err := m.readGraph(ctx)
	if errors.Is(err, sqldb.ErrWaitsHidden) {
		g, err = m.readBlindGraph(ctx)
	}
	if err != nil {
		return nil, wrap("list the sessions", err)
	}
	g.addMetadataWaits(processes)
	for session, p := range processes {
		if p.waitsForMetadata {
			g.sessions[strconv.FormatUint(session, 10)].Wait.Duration = p.time
		}
	}

	m.waits.mu.Lock()
	defer m.waits.mu.Unlock()
	if err := m.addBranches(ctx, g, processes); err != nil {
		return nil, wrap("list the sessions", err)
	}
	for id, s := range g.sessions {
		if s.Kind == pb.Session_PREPARED {
			s.RunKey = runKeyOf(m.waits.probes.found[g.transactions[id].id])
		}
	}
	return sqldb.Proto(g.connectedTo(processes)), nil
}

// diagnoseWaits checks that the server shows who waits for whom.
func (m *manager) diagnoseWaits(ctx context.Context, f *sqlbranch.Findings) error {
	const subject, consequence = "deadlock detection", ", so the cluster cannot detect deadlocks here. They last for the lock wait or the timeout of a run"
	if !m.server.MariaDB {
		var isOn bool
		if err := m.control.QueryRowContext(ctx, "SELECT @@performance_schema").Scan(&isOn); err != nil {
			return err
		}
		if !isOn {
			f.Check(false, pb.Finding_ADVICE, subject, "", "performance_schema is off"+consequence, "set performance_schema = ON in my.cnf, and restart the server")
			return nil
		}
	}

	// A monitor that reads now and then spoils only some of the lists.
	var err error
	for range 8 {
		if _, err = m.listTransactions(ctx); !errors.Is(err, sqldb.ErrWaitsHidden) {
			break
		}
	}
	isStale := errors.Is(err, sqldb.ErrWaitsHidden)
	if err == nil || isStale {
		f.Check(!isStale, pb.Finding_ADVICE, subject, "the agent sees who waits for whom", "other sessions read innodb_trx so often that the server never refreshes it"+consequence,
			"let monitors read information_schema.innodb_trx and the views on it at most twice a second in all")
		return nil
	}
	if errorNumber(err) != 0 { // the check of the privileges reports that
		return nil
	}
	return err
}
