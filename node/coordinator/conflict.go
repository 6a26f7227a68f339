package coordinator

import (
	"slices"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/node/twophase"
)

// A transaction that meets a conflict is restarted with a new attempt (P12).

// maxBlocked is how long a transaction waits at most for the one in its way.
const maxBlocked = 5 * time.Second

// inOrderFor is how long the participants of a transaction prepare in order after a
// conflict in a database. Two transactions that each hold a row which the other
// needs, in two databases, wait until a lock times out: neither database sees
// both. If all lock the databases in the same order this cannot happen.
const inOrderFor = 10 * time.Second

// inOrder reports whether two participants of rec prepare in order.
func (l *Leadership) inOrder(rec *fsm.Txn) bool {
	l.queueMu.Lock()
	defer l.queueMu.Unlock()
	found := 0
	for i := range rec.Branches {
		if until, ok := l.prepareInOrderUntil[rec.Branches[i].Participant]; ok && l.now() < until {
			found++
		}
	}
	return found > 1
}

// orderFrom has the participants of rec prepare in order from now on.
func (l *Leadership) orderFrom(now time.Duration, rec *fsm.Txn) {
	l.queueMu.Lock()
	defer l.queueMu.Unlock()
	for i := range rec.Branches {
		l.prepareInOrderUntil[rec.Branches[i].Participant] = now + inOrderFor
	}
}

// conflictsUntil is until when a conflict restarts the transaction: as long as a caller
// waits, and without one within the first prepare budget. The caller holds mu.
func (t *transaction) conflictsUntil() time.Duration {
	if t.callers == 0 {
		return t.begun + t.d.Record().Timeout()
	}
	return t.callersUntil
}

// restart proposes the next attempt. If the transaction that holds the lock is known, this
// one waits for it then. A Restart that was not applied is repeated with the same attempt.
func (t *transaction) restart() {
	t.cancelCalls() // no vote of this attempt counts any more
	t.releaseWaiters()
	if t.blockedBy == "" {
		t.l.orderFrom(t.l.now(), t.d.Record())
	} else if t.waitFor(t.l.transaction(t.blockedBy)) {
		t.d.PauseAfterRestart(jitter(maxBlocked))
	}
	if t.nextAttempt.IsZero() {
		t.nextAttempt = t.l.attempts.Allocate()
	}
	t.proposing = true
	t.l.Replica.ProposeThen(twophase.RestartCommand(t.d, t.nextAttempt), 0, t.applied)
}

// waitFor has t wait until the transaction that holds a lock is decided, or the one that runs
// after it. False: t needs not wait.
func (t *transaction) waitFor(blocker *transaction) bool {
	t.l.queueMu.Lock()
	defer t.l.queueMu.Unlock()
	for blocker != nil && isClosed(blocker.decided) {
		blocker = blocker.successor
	}
	if blocker == nil || blocker == t {
		return false
	}
	t.priority = t.d.Record().Priority()
	blocker.waiters = append(blocker.waiters, t)
	return true
}

// releaseWaiters lets the oldest transaction run that waits for t. The others wait for that one.
func (t *transaction) releaseWaiters() {
	t.l.queueMu.Lock()
	defer t.l.queueMu.Unlock()
	waiters := slices.DeleteFunc(t.waiters, func(w *transaction) bool { return w == t || isClosed(w.decided) })
	t.waiters = nil
	if len(waiters) == 0 {
		return
	}
	next := slices.MinFunc(waiters, func(a, b *transaction) int { return a.priority.Compare(b.priority) })
	next.waiters = append(next.waiters, waiters...)
	if isClosed(t.decided) {
		t.successor = next
	}
	go next.post(func(now time.Duration) []twophase.Effect { return next.d.OnUnblocked(now) })
}
