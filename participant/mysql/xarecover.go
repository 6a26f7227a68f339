package mysql

// XA RECOVER can crash MySQL while other sessions commit prepared branches (docs/design/server-bugs.md), so the agent
// does not poll with it. It finds its branches by the rows that they have written instead: an application's branch by
// its marker, and a submitted branch by its entry. READ UNCOMMITTED shows such a row while its branch is running or
// prepared, and READ COMMITTED does not.
//
// Those scans fail while the table is locked (P17), and are slow while a long snapshot keeps its deleted rows. The agent
// then falls back on XA RECOVER, at a limited rate. MariaDB does not have the bug, and always uses that statement.

import (
	"cmp"
	"context"
	"database/sql"
	"fmt"
	"maps"
	"sync"
	"sync/atomic"
	"time"

	"github.com/concordat-tx/concordat/internal/receipt"
	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/participant/internal/sqlbranch"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// xaBranch is a row of XA RECOVER.
type xaBranch struct {
	name        string // the XID as an SQL literal
	owner       pb.PreparedTransaction_Owner
	application receipt.Branch // if it is one
	ref         resource.Ref   // if it is a submitted branch of ours
	since       time.Time      // when this process first saw it; the server reports no age
}

// xaRecover lists all prepared branches of the server, classified relative to owner.
func (m *manager) xaRecover(ctx context.Context, owner *sqlbranch.Owner) (list []xaBranch, err error) {
	var format int64
	var global, branch int
	var data []byte
	add := func() error {
		if global < 0 || branch < 0 || global+branch != len(data) {
			return fmt.Errorf("XA RECOVER returned an XID of %d bytes with part lengths %d and %d", len(data), global, branch)
		}
		p := xaBranch{name: xidLiteral(data[:global], data[global:], format)}
		p.ref, p.owner = owner.ParseXID(data[:global], data[global:])
		if b, ok := receipt.ParseBranch(string(data[:global]) + ":" + string(data[global:])); ok && global == len(b.ID+":"+b.Run) {
			p.application = b
			p.owner = owner.Whose(b)
			p.name = fmt.Sprintf("'%s','%s',%d", data[:global], data[global:], format)
		}
		m.checkFormat(p.name, format)
		list = append(list, p)
		return nil
	}

	err = m.onControl(ctx, func(c *sql.Conn) error {
		return m.server.WithoutKills(ctx, c, func() error { return each(ctx, c, "XA RECOVER", []any{&format, &global, &branch, &data}, add) })
	})
	if err == nil {
		m.firstSeen.fill(list)
	}
	return list, err
}

// firstSeen remembers when this process first saw each prepared branch.
type firstSeen struct {
	mu sync.Mutex // guards at
	at map[string]time.Time
}

func (f *firstSeen) fill(list []xaBranch) {
	f.mu.Lock()
	defer f.mu.Unlock()
	next := make(map[string]time.Time, len(list))
	now := time.Now()
	for i, p := range list {
		at := cmp.Or(f.at[p.name], now)
		next[p.name] = at
		list[i].since = at
	}
	f.at = next
}

// sharedRecoverEvery is the shortest interval between two XA RECOVER of sharedRecover.
const sharedRecoverEvery = time.Second

// sharedListing is the latest result of sharedRecover.
type sharedListing struct {
	turn chan struct{} // capacity 1; its sender may use the fields below

	started time.Time // of the last XA RECOVER, even if it has failed
	target  string    // the instance that the cluster had named then
	list    []xaBranch
	err     error
}

// sharedRecover returns the result of an XA RECOVER that has started after since. It is for the calls that repeat for as
// long as their cause lasts. On MySQL they share results, and wait if necessary, so that their number does not matter.
func (m *manager) sharedRecover(ctx context.Context, since time.Time) ([]xaBranch, error) {
	if m.server.MariaDB {
		return m.xaRecover(ctx, m.owner.Load())
	}

	l := &m.shared
	select {
	case l.turn <- struct{}{}:
		defer func() { <-l.turn }()
	case <-ctx.Done():
		return nil, ctx.Err()
	}
	if l.err == nil && l.started.After(since) && l.target == m.target.Instance() {
		return l.list, nil
	}

	if err := retry.Sleep(ctx, sharedRecoverEvery-time.Since(l.started)); err != nil {
		return nil, err
	}
	l.started = time.Now()
	l.target = m.target.Instance()
	l.list, l.err = m.xaRecover(ctx, m.owner.Load())
	return l.list, l.err
}

// uncommittedRows is the result of readUncommittedRows.
type uncommittedRows struct {
	branches   map[string]bool // the values of the column branch
	instance   string
	fasterRead time.Duration
}

// readUncommittedRows finds the markers or entries that match a condition, and whose branches are running or prepared.
// It compares two reads, and so may include a branch that commits between them. It takes no row locks.
func (m *manager) readUncommittedRows(ctx context.Context, table, condition string, args ...any) (rows uncommittedRows, _ error) {
	c, err := m.control.Conn(ctx) // so that no restart or failover comes between the two reads
	if err != nil {
		return rows, err
	}
	defer c.Close()
	rows.instance = rawConn(c).instance
	query := "SELECT branch, TRUE FROM " + table + " WHERE " + condition

	start := time.Now()
	committed, err := mapping[bool](ctx, c, query, args...)
	if err != nil {
		return rows, err
	}
	between := time.Now()
	err = transact(ctx, c, sql.LevelReadUncommitted, func(tx *sql.Tx) (err error) {
		rows.branches, err = mapping[bool](ctx, tx, query, args...)
		return err
	})
	rows.fasterRead = min(between.Sub(start), time.Since(between))

	maps.DeleteFunc(rows.branches, func(name string, _ bool) bool { return committed[name] })
	return rows, err
}

// The scans of a table are suspended for scanBreak if it is locked, or if both reads of a scan take slowRead.
const (
	slowRead  = 100 * time.Millisecond
	scanBreak = time.Minute
)

// scanSchedule knows until when the scans of one table are suspended. The zero value allows them.
type scanSchedule struct{ resume atomic.Pointer[time.Time] }

func (s *scanSchedule) isSuspended() bool {
	resume := s.resume.Load()
	return resume != nil && time.Now().Before(*resume)
}

// scan is readUncommittedRows for all of the participant's rows. If scanned is false, the caller needs XA RECOVER.
func (m *manager) scan(ctx context.Context, table string, schedule *scanSchedule) (_ uncommittedRows, scanned bool, _ error) {
	if m.server.MariaDB || schedule.isSuspended() {
		return uncommittedRows{}, false, nil
	}

	rows, err := m.readUncommittedRows(ctx, table, "participant = ?", m.options.Name)
	isLocked := errorNumber(err) == errLockTimeout
	if isLocked || rows.fasterRead >= slowRead {
		schedule.resume.Store(new(time.Now().Add(scanBreak)))
	}
	if isLocked {
		return uncommittedRows{}, false, nil
	}
	return rows, err == nil, err
}
