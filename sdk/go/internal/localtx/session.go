package localtx

import (
	"context"
	"sync/atomic"

	"github.com/concordat-tx/concordat/sdk/go/internal/contexts"
	"github.com/concordat-tx/concordat/sdk/go/internal/localtx/sqltext"
	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// A Handle is a connection as the application sees it, from taking it out of the wrapped pool to putting it back.
// The application expects each to have a session of its own, but all handles of a branch share one.
type Handle struct {
	// AcquiredWith is the context with which the application has taken it. If nil, that of its first use counts.
	AcquiredWith context.Context

	attached bool
	changes  int // of the session, when the handle last used it

	changedSession, released atomic.Bool
}

// Release says that the application has put the connection back.
func (h *Handle) Release() { h.released.Store(true) }

// ChangedSession reports whether a statement on this handle has changed the state of the session.
func (h *Handle) ChangedSession() bool { return h.changedSession.Load() }

// routing returns the context that the pool would have seen for this handle.
func (h *Handle) routing(ctx context.Context) context.Context {
	if h.AcquiredWith == nil {
		return ctx
	}
	return contexts.WithValues(ctx, h.AcquiredWith)
}

// sessionState tracks who has changed the session of a branch, such as its role or schema.
type sessionState struct {
	changes       int
	changedBy     *Handle // last, in this request; may be nil
	unknownSetter *Tx     // has changed a setting for itself that cannot be restored, because its name is unknown
	unrestorable  bool    // a change would outlast the end of a held call

	readOnlyMayDiffer bool // its read-only default may have changed since the branch began
}

func (s *sessionState) changed() bool { return s.changes > 0 }

// resetIsPending reports whether the application still holds the connection on which it has changed the session.
func (s *sessionState) resetIsPending() bool {
	return s.changedBy != nil && !s.changedBy.released.Load()
}

// attach gives a handle the branch's session, where the application expects a connection fresh from the pool.
func (b *Branch) attach(ctx context.Context, h *Handle) error {
	if h.attached {
		return nil
	}
	h.attached, h.changes = true, b.session.changes
	return b.CheckTenant(h.routing(ctx))
}

// use records a statement. It returns a failure if that would run with a state that was meant for other statements.
func (s *sessionState) use(h *Handle, tx *Tx, traits sqltext.Traits) *wire.Failure {
	if h.changes != s.changes || s.resetIsPending() && s.changedBy != h {
		return Overlap("one has changed the state of the session, which the other would inherit")
	}
	if s.unknownSetter != nil && s.unknownSetter != tx {
		return wire.RollbackOnly("another local transaction has changed a setting that the library cannot restore, and this one would inherit it; "+
			"use a literal or a positional parameter for the name and scope of set_config, and give each setting one scope. "+
			"Tx.Conn of pgx and concordat.Raw count as such a change, so use them in the request's last transaction", nil)
	}

	if traits.Session {
		s.changes++
		s.changedBy, h.changes = h, s.changes
		h.changedSession.Store(true)
	}
	if traits.UnknownSetting {
		s.unknownSetter = tx
	}
	if traits.UnknownSetting || traits.UnknownSessionSetting || traits.Session && !tx.branch.Dialect.RollbackUndoesSettings {
		s.unrestorable = true
	}
	return nil
}
