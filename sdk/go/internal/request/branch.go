package request

import (
	"context"
	"database/sql/driver"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/concordat-tx/concordat/sdk/go/internal/header"
)

// A protocol is the SQL that begins and ends one branch: in PostgreSQL, in MariaDB and MySQL, or in test mode.
type protocol interface {
	begin(ctx context.Context) error
	// needsPrepare reports whether the branch is watched or has written. It then has a receipt.
	needsPrepare(ctx context.Context) (bool, error)
	prepare(ctx context.Context) error
	// endRead ends a branch that needs no prepare.
	endRead(ctx context.Context) error
	// rollback ends a running branch, also one whose begin or prepare has failed.
	rollback(ctx context.Context) error
	// settle ends a prepared branch.
	settle(ctx context.Context, commit bool) error
	// outcome returns "prepared", "committed" or "absent".
	outcome(ctx context.Context, conn Conn) (string, error)

	// beforeRead is called before a statement that looks like a read. If tx is not nil, hasWritten may be asked about it.
	beforeRead(ctx context.Context, tx *Tx) error
	// hasWritten asks the database about a transaction whose statements all looked like reads. If tx is nil, it
	// asks about the whole request.
	hasWritten(ctx context.Context, tx *Tx) (bool, error)
}

type state int

const (
	running state = iota
	prepared
	done
)

// Branch is the one real transaction of a request in one database. The request's turn guards it.
// A held branch passes from one request to the next, and the turn of its hold guards it in between.
type Branch struct {
	r            *Request
	pool         *Pool
	protocol     protocol
	postgres     bool
	independent  bool
	isolation    string // empty while it is the session's default, and unknown
	maybeLowered bool   // a local transaction has chosen it, so it may be below that default

	conn       Conn            // nil when it is released
	connectCtx context.Context // with which it was taken
	tenant     string          // of that context
	discard    bool            // conn must not go back to the pool
	freePlace  func()          // gives up the place of a held branch; may be nil

	begun     bool
	state     state
	receipt   header.Receipt // once it is known
	ranDML    bool           // an INSERT, UPDATE or DELETE has succeeded
	queried   bool           // a statement of any other kind was sent
	savepoint savepointState
	deferred  []string // what must follow the release of that savepoint, to end the settings of its transaction or call
	session   sessionState
	locks     advisoryLocks

	calls []heldCall // empty unless it is held
	callState
}

// callState is what a branch knows about the work of its present request.
type callState struct {
	watched bool     // it is prepared even if it only read
	lost    *Failure // why it cannot go on; the request has that failure only if it tries to prepare

	mayHaveWritten  bool // a statement has looked like a write
	statementFailed bool
	counters        []string // the write counters of MariaDB or MySQL before the first statement, if that looked like a read
	ownWait         bool     // the application has set a lock timeout
	releasedLocks   bool     // PostgreSQL has rolled back a local transaction that had only read with locks

	open    []*Tx      // the local transactions that the application has begun and not ended
	current *Tx        // the local transaction that has the savepoint, or nil
	last    *Statement // until it is completed
	locker  *Handle    // the last that has taken a session lock, or nil

	unseen []*Statement // that have failed; the application must receive their errors before the request ends
}

// branch returns the request's branch in p with an idle connection. If there is none, it begins one with at least the
// given isolation level.
func (r *Request) branch(ctx context.Context, p *Pool, isolation string) (*Branch, error) {
	if b := find(r.branches, p); b != nil {
		b.completeStatement()
		if b.lost != nil {
			return nil, b.lost
		}
		return b, r.interruption()
	}
	if p.Participant != "" && !header.ValidParticipant(p.Participant) {
		return nil, fmt.Errorf("concordat: WithParticipant needs 1 to 64 of [a-z0-9-], got %q", p.Participant)
	}

	r.mu.Lock()
	r.usedPool = true
	independent := r.independent
	r.mu.Unlock()

	if b := r.findHeld(p); b != nil {
		return b, b.beginCall(r)
	}

	// Nothing has run yet, so the next connection may replace one that broke while it was idle.
	for tries := 1; ; tries++ {
		b := &Branch{r: r, pool: p, independent: independent, connectCtx: ctx}
		b.chooseIsolation(isolation)
		if r.hold != nil {
			b.calls = []heldCall{{step: len(r.hold.steps)}}
		}

		if err := b.connect(ctx); err != nil {
			return nil, err
		}
		err := b.begin(r.ctx)
		if err == nil {
			b.begun = true
			r.branches = append(r.branches, b)
			if r.hold != nil {
				r.hold.branches = append(r.hold.branches, b)
			}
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

func (r *Request) findHeld(p *Pool) *Branch {
	if r.hold == nil {
		return nil
	}
	return find(r.hold.branches, p)
}

func find(branches []*Branch, p *Pool) *Branch {
	for _, b := range branches {
		if b.pool.Key == p.Key && b.pool.Participant == p.Participant {
			return b
		}
	}
	return nil
}

// HasConnection reports whether the request has a connection of p.
func (r *Request) HasConnection(ctx context.Context, p *Pool) (has bool) {
	_ = r.inTurn(ctx, func() error { has = find(r.branches, p) != nil || r.findHeld(p) != nil; return nil })
	return has
}

// connectionTimeout limits the wait for a connection that others use: one of the pool, or that of a branch.
func (r *Request) connectionTimeout() time.Duration {
	return max(r.config.Run.LockTimeout, time.Second)
}

// connect takes a connection. Pools can deadlock as locks do, so a run that may hold something else waits only briefly.
func (b *Branch) connect(ctx context.Context) (err error) {
	r := b.r
	limited, limit := ctx, r.connectionTimeout()
	if r.inService() || len(r.branches) > 0 || r.Summary().Exposed {
		var cancel func()
		limited, cancel = context.WithTimeout(ctx, limit)
		defer cancel()
	}

	if b.isHeld() {
		b.freePlace, err = b.pool.takePlace(limited, r.hold.holder.maxHolds)
	}
	if err == nil {
		b.tenant = b.pool.tenant(ctx)
		b.conn, err = b.pool.Connect(limited)
	}
	if err == nil {
		return nil
	}
	b.release()

	var refusal *Failure
	switch {
	case errors.As(err, &refusal):
		return r.Fail(refusal)
	case limited.Err() != nil && ctx.Err() == nil:
		return b.fail(&Failure{Kind: ErrConflict, Conflict: LockTimeout, Message: fmt.Sprintf("the pool had no free connection for %v: %v", limit.Round(time.Millisecond), err)})
	case !errors.Is(ctx.Err(), context.Canceled):
		r.unavailable.Store(true)
	}
	return final(err)
}

// connectAgain takes another connection until ctx ends. The pool's hooks get the values of the first context, because
// they may insist on a tenant.
func (b *Branch) connectAgain(ctx context.Context) (Conn, error) {
	return b.pool.Connect(withValues{ctx, b.connectCtx})
}

func (b *Branch) begin(ctx context.Context) error {
	if b.r.config.Test {
		b.protocol = &testProtocol{b: b}
		return b.protocol.begin(ctx)
	}

	version, err := b.pool.serverVersion(ctx, b.conn)
	if err != nil {
		return err
	}
	if b.postgres = isPostgres(version); b.postgres {
		b.protocol = postgresProtocol{b}
	} else {
		b.protocol = &mysqlProtocol{b: b, mariaDB: strings.Contains(version, "MariaDB")}
	}
	return b.protocol.begin(ctx)
}

// schemaVersion is the version of the database's routines that this library needs.
const schemaVersion = 1

// beginArguments returns the arguments of the routine begin_branch.
func (b *Branch) beginArguments() string {
	participant := "NULL"
	if b.pool.Participant != "" {
		participant = "'" + b.pool.Participant + "'"
	}
	timeout, lockTimeout := header.Millis(b.r.Remaining()), header.Millis(b.r.config.Run.LockTimeout)
	return fmt.Sprintf("('%s', %s, %s, %t, %s, %d)", b.r.name(), timeout, lockTimeout, b.independent, participant, schemaVersion)
}

func (b *Branch) setReceipt(text string) error {
	var ok bool
	if b.receipt, ok = header.ParseReceipt(text, b.r.name()); !ok {
		return fmt.Errorf("the database returned the malformed receipt %q", text)
	}

	participant := b.receipt.Participant
	b.pool.name.Store(&participant)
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

// send runs the library's statements between those of the application.
func (b *Branch) send(statements ...string) error {
	return b.loseAfter(b.exec(b.r.ctx, statements...))
}

// loseAfter gives the branch up unless err is nil: its savepoints and settings are no longer known.
func (b *Branch) loseAfter(err error) error {
	if err == nil {
		return nil
	}
	switch {
	case b.lost != nil:
	case hasState(err, stateSettingChanged):
		b.lost = settingChanged(err)
		_ = b.fail(b.lost)
	case b.hasEarlierCalls() && sessionHasEnded(codes(err)):
		b.lost = lostConnection(final(err))
	default:
		b.lost = RollbackOnly("the branch was lost with its connection or its transaction", final(err))
	}
	return b.lost
}

// prepare prepares the branch, or ends it if it only read.
func (b *Branch) prepare(ctx context.Context) error {
	r := b.r
	b.discard = b.discard || b.session.resetIsPending()

	needed, err := b.protocol.needsPrepare(ctx)
	if err != nil {
		return b.explain(err, "prepare")
	}
	if !needed {
		return b.endRead(ctx)
	}

	// Even after an error the database may have prepared the branch, so the run needs a Release from now on.
	err = b.protocol.prepare(ctx)
	r.mu.Lock()
	r.sum.Exposed = true
	if err == nil {
		b.state, r.sum.Own = prepared, append(r.sum.Own, b.receipt.String())
	}
	r.mu.Unlock()
	if err != nil {
		return b.explain(err, "prepare")
	}

	// A caller keeps the connection for its commit: the others may all wait for the locks of this branch.
	if r.inService() {
		b.discardChangedSession()
		b.release()
	}
	return nil
}

// endRead ends a branch that has nothing to commit.
func (b *Branch) endRead(ctx context.Context) error {
	if err := b.protocol.endRead(ctx); err != nil {
		return b.explain(err, "prepare")
	}
	b.state = done
	defer b.release()

	b.discardChangedSession()
	if err := b.reportReads(ctx); err != nil {
		b.discard = true
		return b.explain(err, "prepare")
	}
	return nil
}

// rollback ends a running branch. If that fails, closing the connection does it.
func (b *Branch) rollback(ctx context.Context) {
	if b.state != running {
		return
	}
	b.state = done
	b.closeRows()

	failed := b.protocol != nil && b.protocol.rollback(ctx) != nil
	if b.begun && !failed {
		b.learnParticipant(ctx)
		if b.queried { // a 404 is the result of a read too, but a failed write may be repeated
			if err := b.reportReads(ctx); err != nil { // the caller could base a write on it, and lose an update
				b.discard = true
				b.r.readsUnknown.Store(true)
				_ = b.r.Fail(RollbackOnly("the isolation level of the request's reads is unknown", final(err)))
			}
		}
	}

	// The application's reset of a setting may have been refused or undone. The pool's next user must not inherit it.
	b.discard = b.discard || failed || b.session.changed()
	b.release()

	if failed { // the reads of a lost connection count too
		if err := b.reportReadsAfterRelease(ctx); err != nil {
			b.r.readsUnknown.Store(true)
			_ = b.fail(&Failure{Kind: ErrConflict, Message: "the isolation level of the request's reads is unknown", Cause: final(err)})
		}
	}
}

// learnParticipant finds the name for the report of a failure. PostgreSQL tells it otherwise only in a receipt.
func (b *Branch) learnParticipant(ctx context.Context) {
	if f := b.r.Failure(); f == nil || f.pool != b.pool || f.Participant() != "" || b.r.config.Test {
		return
	}
	if name, _ := first(b.conn.Query(ctx, "SELECT pg_catalog.min(name) FROM concordat.participant")); header.ValidParticipant(name) {
		b.pool.name.Store(&name)
	}
}

// settle commits or rolls back a prepared branch. After an error, the agent does it.
func (b *Branch) settle(ctx context.Context, commit bool) (err error) {
	if b.state != prepared {
		return nil
	}
	b.state = done

	if err := b.reconnect(ctx); err != nil {
		return err
	}
	defer b.release()

	err = b.protocol.settle(ctx, commit)
	if state, number := codes(err); commit && (state == stateUndefinedObject || number == numberUnknownXID) {
		// The branch is gone, probably because the agent was faster.
		if outcome, _ := b.protocol.outcome(ctx, b.conn); outcome == "committed" {
			return nil
		}
	}
	return err
}

// withdraw rolls back a service's prepared branch, whose request has turned out to have failed.
func (b *Branch) withdraw(ctx context.Context) error {
	err := b.settle(ctx, false)
	if b.reportReadsAfterRelease(ctx) != nil { // assume the worst, or the caller could lose an update
		b.r.addReads([]string{b.receipt.Participant})
	}
	return err
}

// reconnect takes a connection if the branch has released its own.
func (b *Branch) reconnect(ctx context.Context) (err error) {
	if b.conn == nil {
		limited, cancel := context.WithTimeout(ctx, time.Second)
		defer cancel()
		b.conn, err = b.connectAgain(limited)
	}
	return err
}

func (b *Branch) release() {
	if b.conn != nil {
		b.conn.Release(b.discard)
		b.conn, b.discard = nil, false
	}
	if b.freePlace != nil {
		b.freePlace()
		b.freePlace = nil
	}
}
