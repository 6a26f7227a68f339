package request

import (
	"context"
	"encoding/hex"
	"fmt"
	"strings"
	"sync/atomic"

	"github.com/concordat-tx/concordat/sdk/go/internal/sqltext"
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
	return b.checkTenant(h.routing(ctx))
}

// use records a statement. It returns a failure if that would run with a state that was meant for other statements.
func (s *sessionState) use(h *Handle, tx *Tx, traits sqltext.Traits) *Failure {
	if h.changes != s.changes || s.resetIsPending() && s.changedBy != h {
		return overlap("one has changed the state of the session, which the other would inherit")
	}
	if s.unknownSetter != nil && s.unknownSetter != tx {
		return RollbackOnly("an earlier local transaction has changed a setting that the library cannot restore, and this one would inherit it; "+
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
	if traits.UnknownSetting || traits.UnknownSessionSetting || traits.Session && !tx.Branch.postgres {
		s.unrestorable = true
	}
	return nil
}

// localSettings tracks the SET LOCAL of one transaction. PostgreSQL keeps such a setting when the savepoint is released,
// so the next transaction would run with a foreign tenant or role. Routines save the earlier values and restore them.
// They also compare values to find what functions have changed, so they run even if no text has named a setting.
type localSettings struct {
	suspended string // the transaction's own values in hexadecimal, while it is not current
	changes   int
}

const (
	restoreSettings = "SELECT concordat.restore_settings()"
	suspendSettings = "SELECT concordat.suspend_settings()"
)

func settingChanged(cause error) *Failure {
	return RollbackOnly("a setting was changed in a way that no statement's text shows", cause)
}

// tracksSettings reports whether the database has the routines for settings. The test mode does without them.
func (b *Branch) tracksSettings() bool { return b.postgres && !b.r.config.Test }

// saveSettings returns the SQL that must precede a change of these settings.
func (tx *Tx) saveSettings(local, session []string) []string {
	// A change for the session is undone only if another call follows.
	needed := len(local) > 0 || len(session) > 0 && tx.Branch.isHeld()
	if !needed || tx.aborted || !tx.Branch.tracksSettings() {
		return nil
	}
	return []string{fmt.Sprintf("CALL concordat.save_settings('%s', '%s')", strings.Join(local, " "), strings.Join(session, " "))}
}

// keepSettings follows a statement that has changed these settings for the session. Without it, the comparison would
// take that change for a function's. An error loses the branch.
func (tx *Tx) keepSettings(session []string) {
	b := tx.Branch
	if len(session) == 0 || tx.aborted || !b.tracksSettings() {
		return
	}

	keep := fmt.Sprintf("CALL concordat.keep_settings('%s')", strings.Join(session, " "))
	if tx.implicit {
		b.deferred = append(b.deferred, keep)
	} else {
		_ = b.send(keep) // the transaction's next statement may call a function that changes them again
	}
}

// resumeSettings returns the SQL that gives a new savepoint the transaction's settings.
func (tx *Tx) resumeSettings(readOnly bool) (statements []string) {
	if !tx.Branch.postgres {
		return nil
	}

	if tx.settings.suspended != "" {
		statements = append(statements, "CALL concordat.resume_settings('"+tx.settings.suspended+"')")
		tx.settings.suspended = ""
	}
	if readOnly {
		statements = append(statements, "SET LOCAL transaction_read_only = on")
	} else if tx.followsReadOnlyDefault() {
		statements = append(statements, applyReadOnlyDefault)
	}
	return statements
}

// suspendSettings restores the earlier values, and remembers those of the transaction.
func (tx *Tx) suspendSettings() error {
	b := tx.Branch
	if !b.tracksSettings() {
		return nil
	}

	values, err := first(b.conn.Query(b.r.ctx, suspendSettings))
	if err == nil {
		_, err = hex.DecodeString(values) // they go back in a literal
	}
	tx.settings.suspended = values
	return b.loseAfter(err)
}

// endSettings ends the settings of the current transaction, which commits. That waits for the round trip of the next
// savepoint or of the prepare.
func (tx *Tx) endSettings() {
	if b := tx.Branch; b.tracksSettings() {
		b.deferred = append(b.deferred, restoreSettings)
	}
}
