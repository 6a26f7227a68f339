// Package branch is one real transaction in one database, from its begin over its prepare to its commit or rollback.
//
// A [Branch] takes a connection from a [Pool]. It does not know the request that uses it, but gets a [Scope].
// Only the dialects know which database it is; all other code asks the branch's [Dialect].
package branch

import (
	"context"
	"strings"
	"time"

	"github.com/concordat-tx/concordat/sdk/go/internal/contexts"
	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// StepTimeout limits the steps that end a branch, which no cancellation interrupts.
const StepTimeout = 5 * time.Second

type state int

const (
	running state = iota
	prepared
	done
)

// Branch is the one real transaction of a request in one database. It is not safe for concurrent use.
// A held branch passes from one request to the next.
type Branch struct {
	Pool    *Pool
	Conn    Conn // nil when it is released
	Dialect *Dialect

	// The user of the branch says what it has sent.
	RanDML          bool // an INSERT, UPDATE or DELETE has succeeded
	Queried         bool // a statement of any other kind was sent
	SentWrite       bool // a statement has looked like a write
	SentSessionLock bool // a statement has taken or released a session lock, as far as its text tells
	TracksSettings  bool // the database lists settings to compare, or a statement has named one to restore
	Depth           int  // the savepoints of calls that are open around all others; 0 unless it is held
	HasEarlierCalls bool // it has work that a ticket stands for
	callState

	scope        *Scope
	protocol     protocol
	independent  bool
	isolation    string // empty while it is the session's default, and unknown
	maybeLowered bool   // a local transaction has chosen it, so it may be below that default

	connectCtx context.Context // with which Conn was taken
	tenant     string          // of that context
	discard    bool            // Conn must not go back to the pool
	freePlace  func()          // gives up the place of a held branch; may be nil

	begun         bool
	state         state
	receipt       wire.Receipt // once it is known
	watchedUntil  int64        // Unix milliseconds; 0 unless it was prepared as a watched branch
	mayBePrepared bool
	committed     bool  // in one phase
	commitErr     error // of that commit
	rolledBack    bool  // the database has confirmed the rollback of the running branch
}

// callState is what a branch knows about the work of its present request.
type callState struct {
	Watched bool          // it is prepared even if it only read
	Lost    *wire.Failure // why it cannot go on; the request has that failure only if it tries to prepare
	Writes  Writes
}

// PassTo gives a held branch to another request, or lets its present one start afresh.
func (b *Branch) PassTo(scope *Scope) { b.scope, b.callState = scope, callState{} }

// IsHeld reports whether the branch may serve several requests.
func (b *Branch) IsHeld() bool { return b.Depth > 0 }

// IsRunning reports whether the branch has neither been prepared nor ended.
func (b *Branch) IsRunning() bool { return b.state == running }

// IsDone reports whether nothing is left to do for the branch.
func (b *Branch) IsDone() bool { return b.state == done }

// IsBroken tests the connection of an idle branch.
func (b *Branch) IsBroken() bool {
	ctx, cancel := context.WithTimeout(context.Background(), StepTimeout)
	defer cancel()
	return b.Exec(ctx, "SELECT 1") != nil
}

// Exec runs statements until one fails, in one round trip if the dialect allows that.
func (b *Branch) Exec(ctx context.Context, statements ...string) error {
	if len(statements) > 1 && b.Dialect.batchesStatements {
		return b.Conn.Exec(ctx, strings.Join(statements, "; "))
	}

	for _, s := range statements {
		if err := b.Conn.Exec(ctx, s); err != nil {
			return err
		}
	}
	return nil
}

// Send runs the library's statements between those of the application.
func (b *Branch) Send(statements ...string) error {
	return b.LoseAfter(b.Exec(b.scope.Ctx, statements...))
}

// Ask runs a query of the library between the statements of the application, and returns its first value.
func (b *Branch) Ask(query string, args ...any) (string, error) {
	return first(b.Conn.Query(b.scope.Ctx, query, args...))
}

// RestoreVariables returns the SQL that gives a held branch the session variables with which it began, if no rollback does.
func (b *Branch) RestoreVariables() []string { return b.protocol.restoreVariables() }

// Fail records a new failure that has happened in the branch's database.
func (b *Branch) Fail(f *wire.Failure) error {
	f.Pool = b.Pool
	return b.scope.Failures.Fail(f)
}

// LoseAfter gives the branch up unless err is nil: its savepoints and settings are no longer known.
func (b *Branch) LoseAfter(err error) error {
	if err == nil {
		return nil
	}
	switch {
	case b.Lost != nil:
	case hasState(err, stateSettingChanged), hasState(err, stateSessionState):
		b.Lost = b.FailureOf(err)
		_ = b.Fail(b.Lost)
	case b.HasEarlierCalls && sessionHasEnded(codes(err)):
		b.Lost = LostConnection(Final(err))
	default:
		b.Lost = wire.RollbackOnly("the branch was lost with its connection or its transaction", Final(err))
	}
	return b.Lost
}

// reconnect takes a connection if the branch has released its own.
func (b *Branch) reconnect(ctx context.Context) (err error) {
	if b.Conn == nil {
		limited, cancel := context.WithTimeout(ctx, time.Second)
		defer cancel()
		b.Conn, err = b.connectAgain(limited)
	}
	return err
}

// connectAgain takes another connection until ctx ends. The pool's hooks get the values of the first context, because
// they may insist on a tenant.
func (b *Branch) connectAgain(ctx context.Context) (Conn, error) {
	return b.Pool.Connect(contexts.WithValues(ctx, b.connectCtx))
}

// Discard keeps the connection from going back to the pool.
func (b *Branch) Discard() { b.discard = true }

// Release gives the connection back. A prepared branch takes another one to be settled.
func (b *Branch) Release() {
	if b.Conn != nil {
		b.Conn.Release(b.discard)
		b.Conn, b.discard = nil, false
	}
	if b.freePlace != nil {
		b.freePlace()
		b.freePlace = nil
	}
}
