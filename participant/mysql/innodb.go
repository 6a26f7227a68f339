package mysql

// InnoDB refreshes its list of transactions only after 100 ms without a read, so several readers can keep it stale for
// ever. All agents of a server therefore read at the same moments of the server's clock. The first refreshes the list for all.

import (
	"context"
	"database/sql"
	"fmt"
	"math/rand/v2"
	"regexp"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/concordat-tx/concordat/participant/internal/sqldb"
)

// listEvery is the interval between those moments.
const listEvery = 125 * time.Millisecond

// trx is a row of innodb_trx.
type trx struct {
	id      string // not unique for a transaction that has not written
	session uint64 // 0 if it is detached, as a prepared branch is
	started string
	age     time.Duration // in whole seconds
	// requested is the id of the lock for which it waits, and waited is for how long, in whole seconds.
	requested string
	waited    time.Duration
	hasLocks  bool
	comment   string // that with which its statement begins, if that is one of an agent
}

// transactionList has the last result of listTransactions.
type transactionList struct {
	mu      sync.Mutex // guards the fields below; concurrent callers share one read
	started time.Time  // of the read that produced all
	read    time.Time  // end of the last read
	all     []trx
}

// listTransactions returns a list that InnoDB has made after this call began, or fails with sqldb.ErrWaitsHidden.
func (m *manager) listTransactions(ctx context.Context) ([]trx, error) {
	l := &m.transactions
	now := time.Now()
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.started.After(now) {
		return l.all, nil
	}

	started := time.Now()
	all, err := m.readTransactions(ctx)
	l.read = time.Now()
	if err == nil {
		l.started, l.all = started, all
	}
	return all, err
}

// newComment returns a unique comment, by which the agent recognizes its statement in innodb_trx.
func newComment() string { return fmt.Sprintf("/* concordat %016x */", rand.Uint64()) }

var ownComment = regexp.MustCompile(`/\* concordat [0-9a-f]{16} \*/`)

// readTransactions sleeps until the next moment, and reads innodb_trx. The result is fresh if it has this very statement.
func (m *manager) readTransactions(ctx context.Context) (all []trx, _ error) {
	comment := newComment()
	query := fmt.Sprintf("SELECT %s NULL, SLEEP(%[2]g - MOD(UNIX_TIMESTAMP(SYSDATE(3)), %[2]g)), '', 0, '', 0, 0, ''"+
		" UNION ALL SELECT trx_id, trx_mysql_thread_id, CONCAT(trx_started), GREATEST(TIMESTAMPDIFF(SECOND, trx_started, SYSDATE()) - 1, 0),"+
		" COALESCE(trx_requested_lock_id, ''), COALESCE(GREATEST(TIMESTAMPDIFF(SECOND, trx_wait_started, SYSDATE()) - 1, 0), 0), trx_lock_structs > 0,"+
		" COALESCE(CAST(LEFT(trx_query, 100) AS BINARY), '') FROM information_schema.innodb_trx", comment, listEvery.Seconds())

	isFresh := false
	err := transact(ctx, m.control, sql.LevelDefault, func(tx *sql.Tx) error {
		if err := execOn(ctx, tx, "START TRANSACTION WITH CONSISTENT SNAPSHOT"); err != nil { // so that InnoDB lists it
			return err
		}
		var t trx
		var id sql.NullString
		var age, waited int64
		var text string
		return each(ctx, tx, query, []any{&id, &t.session, &t.started, &age, &t.requested, &waited, &t.hasLocks, &text}, func() error {
			t.id, t.comment = id.String, ownComment.FindString(text)
			t.age, t.waited = time.Duration(age)*time.Second, time.Duration(waited)*time.Second
			if t.comment == comment {
				isFresh = true
			} else if id.Valid {
				all = append(all, t)
			}
			return nil
		})
	})
	if err == nil && !isFresh {
		return nil, sqldb.ErrWaitsHidden
	}
	return all, err
}

// rowWait is an edge between two transactions.
type rowWait struct{ waiter, blocker, blockingLock string }

// maxRowWaits limits readRowWaits, because a queue of n sessions has n²/2 edges.
const maxRowWaits = 50_000

// readRowWaits lists the waits for InnoDB's locks. In MariaDB they belong to the last list of transactions.
func (m *manager) readRowWaits(ctx context.Context) (waits []rowWait, _ error) {
	query := "requesting_engine_transaction_id, blocking_engine_transaction_id, blocking_engine_lock_id FROM performance_schema.data_lock_waits"
	if m.server.MariaDB {
		query = "requesting_trx_id, blocking_trx_id, blocking_lock_id FROM information_schema.innodb_lock_waits"
	}

	var w rowWait
	err := each(ctx, m.control, m.server.selectWithin(ctx, fmt.Sprint(query, " LIMIT ", maxRowWaits)), []any{&w.waiter, &w.blocker, &w.blockingLock}, func() error {
		waits = append(waits, w)
		return nil
	})
	return waits, err
}

// The parts of a transaction in SHOW ENGINE INNODB STATUS. The text of its statement lies between them.
var (
	monitorHead  = regexp.MustCompile(`\A(\S+),.*\n(?:mysql tables in use .*\n)?(LOCK WAIT )?.*\n(?:MySQL|MariaDB) thread id (\d+),`)
	waitingTime  = regexp.MustCompile(`(?m)^------- TRX HAS BEEN WAITING (\d+) (SEC|us|ns) `)
	waitingUnits = map[string]time.Duration{"SEC": time.Second, "us": time.Microsecond, "ns": time.Nanosecond}
)

// monitored is a transaction in that output.
type monitored struct {
	id        string
	isWaiting bool
	waited    time.Duration
}

// readMonitor returns the transactions that have locks, by session. The monitor has no cache, but it does not name blockers.
func (m *manager) readMonitor(ctx context.Context) (map[uint64]monitored, error) {
	var status string
	if err := m.control.QueryRowContext(ctx, "SHOW ENGINE INNODB STATUS").Scan(new(any), new(any), &status); err != nil {
		return nil, err
	}

	all := map[uint64]monitored{}
	for text := range strings.SplitSeq(status, "\n---TRANSACTION ") {
		head := monitorHead.FindStringSubmatch(text)
		if head == nil {
			continue
		}
		t := monitored{id: head[1], isWaiting: head[2] != ""}
		if match := waitingTime.FindStringSubmatch(text); match != nil {
			n, _ := strconv.ParseInt(match[1], 10, 64)
			t.waited = time.Duration(n) * waitingUnits[match[2]]
		}
		session, _ := strconv.ParseUint(head[3], 10, 64)
		all[session] = t
	}
	return all, nil
}
