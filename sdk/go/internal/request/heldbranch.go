package request

// A held branch serves several calls, one after the other. They share its data and its locks, and nothing else: the next
// call may be for another tenant.

import (
	"context"
	"slices"
	"strconv"
)

// heldCall is the use of a held branch by one call. It begins with a savepoint that stays open.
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
func (b *Branch) depth() int { return len(b.calls) }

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

// releaseTxSavepoint returns the SQL that leaves the last local transaction behind, with its settings.
func (b *Branch) releaseTxSavepoint() (statements []string) {
	if b.postgres && b.savepoint != absent {
		statements = []string{"RELEASE SAVEPOINT " + txSavepoint}
	}
	statements = append(statements, b.deferred...)

	b.savepoint, b.deferred = absent, nil
	return statements
}

// assessCall sets mayHaveWritten if the call has written. Only the database can say that it has not.
func (b *Branch) assessCall() (err error) {
	b.mayHaveWritten = b.mayHaveWritten || b.statementFailed
	if !b.mayHaveWritten {
		b.mayHaveWritten, err = b.protocol.hasWritten(b.r.ctx, nil)
	}
	return b.loseAfter(err)
}

// beginFirstCall returns the SQL that follows the start of a held branch's transaction.
func (b *Branch) beginFirstCall() (statements []string) {
	if !b.isHeld() {
		return nil
	}

	if p, ok := b.protocol.(*mysqlProtocol); ok {
		// Otherwise a rollback to the first savepoint would end the locks and the snapshot of the branch's reads.
		statements = append(statements, p.call("hold_branch()"))
	}
	return append(statements, callSavepoint(1))
}

// discardChangedSession is called when a branch is prepared or has ended as read-only. endCall has only hidden the calls'
// settings until then, and the pool's next user must not inherit them.
func (b *Branch) discardChangedSession() {
	b.discard = b.discard || b.isHeld() && b.session.changed()
}

// restoreVariables returns the SQL that gives MariaDB or MySQL the user variables with which the branch began.
// A stored routine or trigger may have set one, and no rollback undoes that.
func (b *Branch) restoreVariables() []string {
	if p, ok := b.protocol.(*mysqlProtocol); ok {
		return []string{p.call("end_call()")}
	}
	return nil
}

// endCall restores the settings with which the branch began, such as a tenant or a role.
func (b *Branch) endCall() error {
	if b.tracksSettings() {
		b.deferred = append(b.deferred, "CALL concordat.end_call()")
	}
	if b.send(b.restoreVariables()...) != nil {
		return b.r.Fail(b.lost)
	}

	call := &b.calls[len(b.calls)-1]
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
	if b.hasLostLocks() {
		return b.r.Fail(writeWithoutLock())
	}
	return nil
}

// checkHiddenWrite applies the same rule at the end of a call, to the writes of stored functions.
func (b *Branch) checkHiddenWrite() error {
	if !b.hasLostLocks() {
		return nil
	}

	wrote, err := b.protocol.hasWritten(b.r.ctx, nil)
	switch {
	case b.loseAfter(err) != nil:
		return b.r.Fail(b.lost)
	case wrote:
		return b.r.Fail(writeWithoutLock())
	}
	return nil
}

func (b *Branch) hasLostLocks() bool {
	return slices.ContainsFunc(b.calls, func(c heldCall) bool { return c.lostLocks })
}

func writeWithoutLock() *Failure {
	return RollbackOnly("this call could lose an update: an earlier call has read with a lock, such as FOR UPDATE, and then released it by a rollback; "+
		"call Commit in that handler, or set ServiceConfig.Default.Isolation to REPEATABLE READ", nil)
}

// rollbackToCall undoes all work since a call's savepoint, also that of local transactions that are still open.
// The branch keeps its snapshot. The statements of then run afterwards.
func (b *Branch) rollbackToCall(ctx context.Context, depth int, then ...string) error {
	b.closeRows()
	b.forgetCall()
	b.savepoint, b.deferred = absent, nil
	if b.postgres { // only there does a rollback undo settings
		b.session.unrestorable = false
	}
	return b.exec(ctx, append([]string{"ROLLBACK TO " + callSavepoint(depth)}, then...)...)
}

// rewind undoes the calls after the first n steps of the hold.
func (b *Branch) rewind(ctx context.Context, n int) error {
	kept := slices.IndexFunc(b.calls, func(c heldCall) bool { return c.step >= n })
	switch {
	case kept < 0:
		return nil
	case kept == 0 && n > 0 && b.hasEarlierCalls():
		// The sender of the first call may have passed its reads on in a 404. So the snapshot lasts as long as the hold.
		b.calls = []heldCall{{step: 0, ended: true}}
		return b.rollbackToCall(ctx, 1, b.restoreVariables()...)
	case kept == 0:
		b.rollback(ctx)
		return nil
	}

	// A call that has panicked or was cancelled has not restored its variables.
	b.calls = b.calls[:kept]
	return b.rollbackToCall(ctx, kept+1, append(b.restoreVariables(), "RELEASE "+callSavepoint(kept+1))...)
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
