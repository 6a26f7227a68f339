package request

import (
	"context"
	"database/sql/driver"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"time"
)

// Conn is a connection that a branch has taken from a pool.
type Conn interface {
	// Exec runs SQL without arguments, and does not cache it. In PostgreSQL it may be several statements.
	Exec(ctx context.Context, sql string) error
	// Query returns the last column of each row; NULL is "".
	Query(ctx context.Context, sql string, args ...any) ([]string, error)
	// Release returns the connection to its pool, or closes it.
	Release(discard bool)
}

// Pool describes a wrapped pool.
type Pool struct {
	Key         any // the application's pool
	Connect     func(context.Context) (Conn, error)
	Strict      bool
	Participant string

	version atomic.Pointer[string] // of the server; nil until it has been asked
	// named is the last receipt that PostgreSQL has returned, or nil. A branch that has written builds its own from it.
	named atomic.Pointer[string]
}

// Request returns the request of ctx. It returns nil for work outside a run, and an error if the pool refuses that.
func (p *Pool) Request(ctx context.Context) (*Request, error) {
	r := From(ctx)
	if r == nil && p.Strict && !IsLocal(ctx) {
		return nil, fmt.Errorf("%w: the pool is strict; pass the request's context, or mark the work with concordat.Local", ErrNoTransaction)
	}
	return r, nil
}

// Outside checks a statement of a database transaction that was begun outside a run: it must not belong to one.
func Outside(ctx context.Context) error {
	if r := From(ctx); r != nil {
		return r.Fail(RollbackOnly("a database transaction was begun without the request's context, and would commit alone; pass the context to BeginTx", nil))
	}
	return nil
}

type state int

const (
	running state = iota
	prepared
	done
)

// Branch is the one local transaction of a request in one database (L1). The request's turn guards it.
type Branch struct {
	r        *Request
	pool     *Pool
	conn     Conn // nil when it is released
	postgres bool
	state    state
	receipt  string   // once it is known
	name     string   // BRANCH
	xid      string   // in MariaDB and MySQL
	level    string   // the isolation level, if it is known
	lost     *Failure // why the branch cannot go on; the request has that failure only if it tries to prepare

	wait        time.Duration // the lock timeout with which it has begun
	shortened   bool          // the session has a short one now
	independent bool

	changed bool // an INSERT, UPDATE or DELETE has succeeded

	// These tell whether a branch in MariaDB or MySQL only read.
	wrote    bool
	counters []string

	savepoints int   // in the database; those beyond stack wait for their release
	stack      []*Tx // the owners of the savepoints
	writers    []*Tx // of the statements since the first savepoint, except plain reads; nil is the pool
	open       *Statement
}

// branch returns the request's branch in p, and begins it if there is none. In PostgreSQL, the round trip that begins
// a branch also sets the savepoint of tx.
func (r *Request) branch(ctx context.Context, p *Pool, level string, tx *Tx) (*Branch, error) {
	if b := r.find(p); b != nil {
		b.drain()
		if b.lost != nil {
			return nil, b.lost
		}
		return b, r.Err()
	}
	if p.Participant != "" && !validParticipant(p.Participant) {
		return nil, fmt.Errorf("concordat: WithParticipant needs 1 to 64 of [a-z0-9-], got %q", p.Participant)
	}
	var wait time.Duration
	var independent bool
	if err := r.change(func() error { r.usedPool, wait, independent = true, r.use(), r.independent; return nil }); err != nil {
		return nil, err
	}
	// Nothing has run yet, so the next connection may replace one that broke while it was idle.
	for tries := 1; ; tries++ {
		b := &Branch{r: r, pool: p, level: level, wait: wait, independent: independent}
		if err := b.connect(ctx); err != nil {
			return nil, err
		}
		err := b.begin(tx)
		if err == nil {
			r.branches = append(r.branches, b)
			return b, nil
		}
		cleanup, cancel := context.WithTimeout(context.WithoutCancel(ctx), stepTimeout)
		b.rollback(cleanup)
		cancel()
		if !errors.Is(err, driver.ErrBadConn) || tries == 100 {
			return nil, b.explain(err, "begin")
		}
	}
}

func (r *Request) find(p *Pool) *Branch {
	for _, b := range r.branches {
		if b.pool.Key == p.Key && b.pool.Participant == p.Participant {
			return b
		}
	}
	return nil
}

// connect takes a connection. Waiting for a pool is like waiting for a lock (L5).
func (b *Branch) connect(ctx context.Context) (err error) {
	limited := ctx
	if b.wait < longWait {
		var cancel func()
		limited, cancel = context.WithTimeout(ctx, time.Second)
		defer cancel()
	}
	if b.conn, err = b.pool.Connect(limited); err != nil && limited.Err() != nil && ctx.Err() == nil {
		return b.r.Fail(&Failure{Kind: ErrConflict, Message: "the pool had no free connection for 1s"})
	}
	return final(err)
}

func (b *Branch) begin(tx *Tx) error {
	ctx := b.r.ctx
	if b.pool.version.Load() == nil {
		version, err := first(b.conn.Query(ctx, "SELECT version()"))
		if err != nil {
			return err
		}
		b.pool.version.Store(&version)
	}
	b.postgres = strings.HasPrefix(*b.pool.version.Load(), "PostgreSQL")
	if b.postgres {
		return b.beginPostgres(ctx, tx)
	}
	receipt, err := first(b.conn.Query(ctx, "CALL concordat_"+b.beginCall()))
	if err != nil {
		return err
	}
	if err := b.named(receipt); err != nil {
		return err
	}
	if b.level != "" {
		if err := b.conn.Exec(ctx, "SET TRANSACTION ISOLATION LEVEL "+b.level); err != nil {
			return err
		}
	}
	return b.conn.Exec(ctx, "XA START "+b.xid)
}

func (b *Branch) beginCall() string {
	participant := "NULL"
	if b.pool.Participant != "" {
		participant = "'" + b.pool.Participant + "'"
	}
	return "begin_branch('" + b.r.name() + "', " + millis(b.r.Remaining()) + ", " + millis(b.wait) + ", " + strconv.FormatBool(b.independent) + ", " + participant + ")"
}

// beginPostgres begins the branch, and sets the savepoint of tx.
func (b *Branch) beginPostgres(ctx context.Context, tx *Tx) error {
	begin := "BEGIN"
	if b.level != "" {
		begin += " ISOLATION LEVEL " + b.level
	}

	if err := b.exec(ctx, begin, "CALL concordat."+b.beginCall(), "SAVEPOINT "+savepoint(1)); err != nil {
		return err
	}
	b.push(tx)
	return nil
}

func first(values []string, err error) (string, error) {
	if err != nil || len(values) == 0 {
		return "", err
	}
	return values[0], nil
}

// named stores the names of the branch.
func (b *Branch) named(receipt string) error {
	qualifier, ok := b.r.qualifier(receipt)
	if !ok {
		return fmt.Errorf("the database returned the malformed receipt %q", receipt)
	}
	b.receipt = receipt
	_, b.name, _ = strings.Cut(receipt, "=")
	if !b.postgres {
		b.xid = "'" + b.r.name() + "','" + qualifier + "'"
	}
	return nil
}

// exec runs statements until one fails. PostgreSQL gets them in one round trip.
func (b *Branch) exec(ctx context.Context, statements ...string) error {
	if b.postgres && len(statements) > 1 {
		return b.conn.Exec(ctx, strings.Join(statements, "; "))
	}
	for _, s := range statements {
		if err := b.conn.Exec(ctx, s); err != nil {
			return err
		}
	}
	return nil
}

const showCounters = "SHOW SESSION STATUS WHERE Variable_name IN ('Handler_write', 'Handler_update', 'Handler_delete')"

// prepare prepares the branch, or rolls it back if it only read.
func (b *Branch) prepare(ctx context.Context, watched bool) error {
	wrote, err := b.hasWork(ctx, watched)
	if err != nil {
		return b.explain(err, "prepare")
	}
	if !wrote {
		b.rollback(ctx)
		return nil
	}
	err = b.exec(ctx, b.prepareSQL(watched)...)
	b.r.mu.Lock()
	b.r.sum.Exposed = true
	if err == nil {
		b.state, b.r.sum.Own = prepared, append(b.r.sum.Own, b.receipt)
	}
	b.r.mu.Unlock()
	if err != nil {
		b.pool.named.Store(nil)
		return b.explain(err, "prepare")
	}
	// A caller keeps the connection for its commit: the others may all wait for the locks of this branch.
	if b.r.header != "" {
		b.release(false)
	}
	return nil
}

// prepareSQL returns the statements that write the marker, prepare the branch and restore the session.
func (b *Branch) prepareSQL(watched bool) []string {
	if b.postgres {
		mark := "CALL concordat.mark_branch('" + b.receipt + "', " + strconv.FormatBool(watched) + ")"
		return []string{mark, "PREPARE TRANSACTION '" + b.name + "'"}
	}
	statements := []string{"CALL concordat_mark_branch(" + strconv.FormatBool(watched) + ")", "XA END " + b.xid, "XA PREPARE " + b.xid, "CALL concordat_end_branch()"}
	if strings.Contains(*b.pool.version.Load(), "MariaDB") { // one round trip instead of four (ADR 0056)
		return []string{"BEGIN NOT ATOMIC " + strings.Join(statements, "; ") + "; END"}
	}
	return statements
}

// hasWork reports whether the branch needs a prepare. It then has a name.
func (b *Branch) hasWork(ctx context.Context, watched bool) (bool, error) {
	switch {
	case b.postgres:
		if last := b.pool.named.Load(); last != nil && b.changed {
			participant, name, _ := strings.Cut(*last, "=")
			owner := strings.Split(name, ":")[2]
			return true, b.named(fmt.Sprintf("%s=%s:%s:%s:%012x", participant, b.r.name(), owner, millis(b.r.Remaining()), rand.Uint64()>>16))
		}
		receipt, err := first(b.conn.Query(ctx, "SELECT concordat.name_branch("+strconv.FormatBool(watched)+")"))
		if receipt == "" {
			return false, err
		}
		if err = b.named(receipt); err == nil {
			b.pool.named.Store(&receipt)
		}
		return true, err
	case b.wrote || watched:
		return true, nil
	case b.counters == nil:
		return false, nil
	}
	counters, err := b.conn.Query(ctx, showCounters)
	return !slices.Equal(counters, b.counters), err
}

// rollback ends a running branch. If that fails, closing the connection does it.
func (b *Branch) rollback(ctx context.Context) {
	if b.state != running {
		return
	}
	b.state = done
	b.closeRows()
	var err error
	switch {
	case b.postgres:
		err = b.exec(ctx, "ROLLBACK")
	case b.xid == "":
		err = b.exec(ctx, "CALL concordat_end_branch()")
	default:
		_ = b.exec(ctx, "XA END "+b.xid) // fails after a deadlock
		err = b.exec(ctx, "XA ROLLBACK "+b.xid, "CALL concordat_end_branch()")
	}
	b.release(err != nil)
	if err != nil && b.xid != "" {
		b.kill(ctx)
	}
}

// kill ends the session of a branch in MariaDB or MySQL, if it still exists. A driver interrupts a statement by closing
// the connection, but the server goes on with the statement, and keeps the locks.
func (b *Branch) kill(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	if conn, err := b.pool.Connect(ctx); err == nil {
		qualifier, _ := b.r.qualifier(b.receipt)
		_ = conn.Exec(ctx, "KILL IS_USED_LOCK('"+qualifier+"')")
		conn.Release(false)
	}
}

// settle commits or rolls back a prepared branch. After an error, the agent does it.
func (b *Branch) settle(ctx context.Context, commit bool) (err error) {
	if b.state != prepared {
		return nil
	}
	b.state = done
	if b.conn == nil {
		limited, cancel := context.WithTimeout(ctx, time.Second)
		defer cancel()
		if b.conn, err = b.pool.Connect(limited); err != nil {
			return err
		}
	}
	defer b.release(false)
	verb := "ROLLBACK"
	if commit {
		verb = "COMMIT"
	}
	if b.postgres {
		err = b.exec(ctx, verb+" PREPARED '"+b.name+"'")
	} else {
		err = b.exec(ctx, "XA "+verb+" "+b.xid)
	}
	if _, number := codes(err); number == 1400 { // MariaDB with autocommit=0
		err = b.exec(ctx, "SET autocommit = 1", "XA "+verb+" "+b.xid)
		if b.exec(ctx, "SET autocommit = 0") != nil {
			b.release(true)
			return err
		}
	}
	if state, number := codes(err); commit && (state == "42704" || number == 1397) {
		if outcome, _ := b.outcome(ctx, b.conn); outcome == "committed" {
			return nil
		}
	}
	return err
}

func (b *Branch) outcome(ctx context.Context, conn Conn) (string, error) {
	if b.postgres { // with a literal, each branch would take a place in the driver's cache
		return first(conn.Query(ctx, "SELECT concordat.branch_outcome($1)", b.name))
	}
	return first(conn.Query(ctx, "CALL concordat_branch_outcome('"+b.name+"')"))
}

func (b *Branch) release(discard bool) {
	if b.conn != nil {
		b.conn.Release(discard)
		b.conn = nil
	}
}

// explain turns the error of one of the library's own steps into one for the application, and records a failure.
func (b *Branch) explain(err error, step string) error {
	state, number := codes(err)
	err = final(err)
	switch {
	case isConflict(state, number), state == "53200" && step == "prepare":
		return b.r.Fail(conflict(err))
	case state == "YC001":
		_, rest, _ := strings.Cut(err.Error(), "second call to participant ")
		participant, _, _ := strings.Cut(rest, ":")
		return b.r.Fail(secondCall(participant))
	case state == "YC003", state == "25P02", state == "" && step == "prepare":
		return b.r.Fail(RollbackOnly("the branch was lost before it was prepared", err))
	case step == "begin" && (state == "3F000" || state == "42883"):
		return fmt.Errorf("concordat: no agent has run for this database; start 'concordat agent postgres': %w", err)
	case step == "begin" && number == 1305:
		return fmt.Errorf("concordat: no agent has run for this database; start 'concordat agent mysql': %w", err)
	}
	return fmt.Errorf("concordat: cannot %s the branch: %w", step, err)
}
