package request

// A held branch serves several calls, one after the other. They share its data and its locks, and nothing else: the next
// call may be for another tenant.

import (
	"context"
	"slices"
	"strconv"
	"strings"
)

// heldCall is the use of a held branch by one call. Each but the first begins with a savepoint that stays open.
type heldCall struct {
	step int // its index in the hold

	// These are set when the call ends.
	ended, wrote, watched bool
	lostLocks             bool // it has returned rows that the caller believes to be locked, and nothing protects them
}

func callSavepoint(depth int) string { return "SAVEPOINT concordat_call_" + strconv.Itoa(depth) }

func (b *Branch) isHeld() bool { return len(b.calls) > 0 }

// hasEarlierCalls reports whether the branch has work that a ticket stands for.
func (b *Branch) hasEarlierCalls() bool { return b.isHeld() && b.calls[0].ended }

// depth returns the number of the calls' savepoints.
func (b *Branch) depth() int { return max(len(b.calls)-1, 0) }

// beginCall lends the branch to a later request of its hold.
func (b *Branch) beginCall(r *Request) error {
	b.r = r
	if b.session.unrestorable {
		return r.Fail(RollbackOnly("an earlier call has changed the state of the database session in a way that the library cannot restore, "+
			"and this call would inherit it. In PostgreSQL, use SET or set_config with a literal name and scope. "+
			"In MariaDB and MySQL, set session variables when the pool connects, or pass the values as arguments. "+
			"Tx.Conn of pgx and concordat.Raw count as such a change, so use them in the last call", nil))
	}

	r.branches = append(r.branches, b)
	b.calls = append(b.calls, heldCall{step: len(r.hold.steps)})
	b.forgetCall()

	statements := append(b.releaseTxSavepoint(), callSavepoint(b.depth()))
	if b.postgres {
		statements, b.savepoint = append(statements, "SAVEPOINT "+txSavepoint), unused
	}
	if b.send(statements...) != nil {
		return r.Fail(b.lost)
	}

	r.mu.Lock()
	level := r.isolation
	r.mu.Unlock()
	b.maybeLowered = level == "" && b.isolation != "" && b.isolation != "SERIALIZABLE"
	return b.requireIsolation(level)
}

// forgetCall resets what the branch knows about the statements of a request.
func (b *Branch) forgetCall() {
	b.callState = callState{}
	b.session.changedBy, b.session.unknownSetter = nil, nil
}

func (b *Branch) releaseTxSavepoint() []string {
	if !b.postgres || b.savepoint == absent {
		return nil
	}
	b.savepoint = absent
	return []string{"RELEASE SAVEPOINT " + txSavepoint}
}

// assessCall sets mayHaveWritten if the call has written. Only the database can say that it has not.
func (b *Branch) assessCall() (err error) {
	b.mayHaveWritten = b.mayHaveWritten || b.statementFailed
	if !b.mayHaveWritten {
		b.mayHaveWritten, err = b.protocol.hasWritten(b.r.ctx, nil)
	}
	return b.loseAfter(err)
}

// saveFunctionSettings returns the SQL that lets endCall undo what stored functions set for the session.
func (b *Branch) saveFunctionSettings() []string {
	if !b.isHeld() || len(b.functions.sessionSettings) == 0 {
		return nil
	}
	return []string{"CALL concordat.save_settings('', '" + strings.Join(b.functions.sessionSettings, " ") + "')"}
}

// functionSettings returns the present values of those settings, as one text.
func (b *Branch) functionSettings(ctx context.Context) (string, error) {
	if !b.isHeld() || len(b.functions.sessionSettings) == 0 {
		return "", nil
	}
	return first(b.conn.Query(ctx, "SELECT array_agg(coalesce(current_setting(name, true), ''))::text FROM unnest(string_to_array($1, ' ')) name",
		strings.Join(b.functions.sessionSettings, " ")))
}

// discardChangedSession is called when a branch is prepared or has ended as read-only. endCall has only hidden the calls'
// settings until then, and the pool's next user must not inherit them.
func (b *Branch) discardChangedSession(ctx context.Context) {
	if b.isHeld() {
		now, err := b.functionSettings(ctx)
		b.discard = b.discard || b.session.changed() || err != nil || now != b.initialSettings
	}
}

// endCall restores the settings with which the branch began, such as a tenant or a role.
func (b *Branch) endCall() error {
	if b.savedSettings || len(b.functions.sessionSettings) > 0 {
		if b.send(append(b.releaseTxSavepoint(), "CALL concordat.end_call()")...) != nil {
			return b.r.Fail(b.lost)
		}
	}

	call := &b.calls[b.depth()]
	call.ended, call.wrote, call.watched = true, b.mayHaveWritten, b.watched

	if b.releasedLocks { // the stricter levels prevent a lost update without the lock
		if b.learnIsolation() != nil {
			return b.r.Fail(b.lost)
		}
		call.lostLocks = strictest(b.isolation, "READ COMMITTED") == "READ COMMITTED"
	}
	return nil
}

// checkReleasedLocks refuses a write that may rely on the row locks of an earlier call, if PostgreSQL has released them.
// It does that when a local transaction rolls back, which is a common way to end one that has only read.
func (s *Statement) checkReleasedLocks() error {
	b := s.Branch
	if !b.postgres || !b.isHeld() || !s.traits.Write {
		return nil
	}
	if s.traits.Read && !s.traits.ContainsDML {
		s.tx.lockingRead = true
		return nil
	}

	s.tx.changedRows = true
	if slices.ContainsFunc(b.calls, func(c heldCall) bool { return c.lostLocks }) {
		return b.r.Fail(RollbackOnly("this write could lose an update: an earlier call has read with a lock, such as FOR UPDATE, and then released it by a rollback; "+
			"call Commit in that handler, or set ServiceConfig.Default.Isolation to REPEATABLE READ", nil))
	}
	return nil
}

// rewind undoes the calls after the first n steps of the hold. If that includes its first call, the branch ends.
func (b *Branch) rewind(ctx context.Context, n int) error {
	depth := slices.IndexFunc(b.calls, func(c heldCall) bool { return c.step >= n })
	switch depth {
	case -1:
		return nil
	case 0:
		b.rollback(ctx)
		return nil
	}

	b.closeRows()
	b.calls, b.savepoint = b.calls[:depth], absent
	if b.postgres { // only there does a rollback undo settings
		b.session.unrestorable = false
	}
	return b.exec(ctx, "ROLLBACK TO "+callSavepoint(depth), "RELEASE "+callSavepoint(depth))
}

// joinCalls gives the branch to the request that prepares it, as if that had done the work of all calls.
func (b *Branch) joinCalls(r *Request) {
	b.r = r
	b.forgetCall()
	for _, call := range b.calls {
		b.mayHaveWritten, b.watched = b.mayHaveWritten || call.wrote, b.watched || call.watched
	}
}

func (b *Branch) isBroken() bool {
	ctx, cancel := context.WithTimeout(context.Background(), stepTimeout)
	defer cancel()
	return b.exec(ctx, "SELECT 1") != nil
}
