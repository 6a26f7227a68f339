package localtx

import (
	"context"
	"sync/atomic"

	"github.com/concordat-tx/concordat/sdk/go/internal/contexts"
	"github.com/concordat-tx/concordat/sdk/go/internal/localtx/sqltext"
	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// Suppose that a handler takes two connections from its pool and runs SET ROLE on the first. Normally the second is
// unaffected, but inside a run both map to the branch's single database session. This file tracks which connection
// changed the session, and fails the run if another would inherit the change.

// A Handle represents a connection as the application sees it, from checkout to release. The application expects each
// connection to have its own database session, but all handles in a branch share one.
type Handle struct {
	// AcquiredWith is the context with which the connection was acquired. If it is nil, the context passed when the
	// handle is first used takes its place.
	AcquiredWith context.Context
	// Checkout numbers the connections in the order in which the application acquired them; see NextCheckout.
	Checkout uint64

	attached bool // whether the handle has been used; see attach
	changes  int  // the value of sessionState.changes when this handle last used the session

	lost      [lastValueCount]bool // the values that another handle may have overwritten; see lastvalues.go
	usedUntil uint64               // the highest Checkout at the time of this handle's latest statement

	changedSession, released atomic.Bool
}

// Release records that the application has returned the connection to the pool.
func (h *Handle) Release() { h.released.Store(true) }

// ChangedSession reports whether a statement on this handle has changed the state of the session.
func (h *Handle) ChangedSession() bool { return h.changedSession.Load() }

// routing returns ctx with the values of the context that acquired the connection. A pool's hooks may select a tenant
// from those values. Inside a run, the real connection is not acquired until the handle is used, possibly with a
// different context, but the hooks must still see the original values.
func (h *Handle) routing(ctx context.Context) context.Context {
	if h.AcquiredWith == nil {
		return ctx
	}
	return contexts.WithValues(ctx, h.AcquiredWith)
}

// sessionState tracks changes to a branch's session, such as its role or schema, so that they cannot leak from one
// handle or transaction to another.
type sessionState struct {
	changes   int     // the number of statements that have changed the session
	changedBy *Handle // the handle that made the latest change in this request, or nil

	// The library can revert a local setting only if it knows the setting's name. If a transaction calls set_config
	// with a computed name, for example, any other transaction would inherit the change. unknownSetter is the
	// transaction that made such a change, or nil.
	unknownSetter *Tx

	// unrestorable means that the library cannot revert one of the changes to the session. In a hold, later calls would
	// inherit the change, so they must not use the branch.
	unrestorable bool

	readOnlyMayDiffer bool // the session's default access mode may have changed since the branch began
}

func (s *sessionState) changed() bool { return s.changes > 0 }

// resetIsPending reports whether the application still holds the connection on which it changed the session.
// Applications reset their changes before they release a connection, so until then the change is presumably in effect.
func (s *sessionState) resetIsPending() bool {
	return s.changedBy != nil && !s.changedBy.released.Load()
}

// attach runs on a handle's first use, at the point where the application would normally get a fresh connection. It
// accepts the session's present state as the handle's starting state, and checks that the handle's tenant matches the
// branch's.
func (b *Branch) attach(ctx context.Context, h *Handle) error {
	if h.attached {
		return nil
	}
	h.attached = true
	h.changes = b.session.changes
	return b.CheckTenant(h.routing(ctx))
}

// use records a statement, and returns a failure if it would inherit another handle's or transaction's session state.
func (s *sessionState) use(h *Handle, tx *Tx, traits sqltext.Traits) *wire.Failure {
	// Fail if another handle has changed the session since h last used it, or has yet to reset an earlier change.
	if h.changes != s.changes || s.resetIsPending() && s.changedBy != h {
		return Overlap("one changed the session state, which the other would inherit")
	}
	if s.unknownSetter != nil && s.unknownSetter != tx {
		return wire.RollbackOnly("cannot-restore-setting", "another local transaction changed a setting that the library cannot restore, and this one would inherit it; use a "+
			"literal or a positional parameter for the name and scope of set_config, and give each setting one scope. Both pgx's Tx.Conn and concordat.Raw "+
			"count as such a change, so use them in the request's last transaction", nil)
	}

	if traits.Session {
		s.changes++
		s.changedBy = h
		h.changes = s.changes
		h.changedSession.Store(true)
	}
	if traits.UnknownSetting {
		s.unknownSetter = tx
	}

	// The library can restore only settings whose names it knows, and it tracks names only in PostgreSQL.
	if traits.UnknownSetting || traits.UnknownSessionSetting || traits.Session && !tx.branch.Dialect.RollbackUndoesSettings {
		s.unrestorable = true
	}
	return nil
}
