package transactions

import (
	"slices"
	"sync"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/node/internal/twophase"
)

// maxBlocked is the longest that a restarted transaction waits for the lock holder.
const maxBlocked = 5 * time.Second

// releasePause is the first pause while a decided holder releases its lock. It doubles up to 256 ms.
const releasePause = 250 * time.Microsecond

// inOrderFor is how long participants are prepared sequentially after a conflict in a database. Neither of two
// databases can detect a deadlock that spans both, so it lasts until a lock times out. Preparing the databases in
// a fixed order prevents such deadlocks.
const inOrderFor = 10 * time.Second

// conflictState is what a leader keeps about the lock conflicts of all its transactions.
type conflictState struct {
	mu           sync.Mutex               // guards inOrderUntil, and the lockQueue of every transaction
	inOrderUntil map[string]time.Duration // by participant: the end of its sequential Prepares
}

// lockQueue is the part of a transaction that conflictState.mu guards.
type lockQueue struct {
	priority  fsm.Attempt    // the lower one runs first
	waiters   []*transaction // the transactions that wait for this one
	successor *transaction   // the waiter that inherited the queue after the decision
}

// inOrder reports whether at least two participants of rec are marked for sequential Prepares.
func (rn *Runner) inOrder(rec *fsm.Txn) bool {
	rn.conflicts.mu.Lock()
	defer rn.conflicts.mu.Unlock()
	found := 0
	for i := range rec.Branches {
		if until, ok := rn.conflicts.inOrderUntil[rec.Branches[i].Participant]; ok && rn.State.Now() < until && !rec.Branches[i].Application {
			found++
		}
	}
	return found > 1
}

// markInOrder marks the participants of rec for sequential Prepares.
func (rn *Runner) markInOrder(now time.Duration, rec *fsm.Txn) {
	rn.conflicts.mu.Lock()
	defer rn.conflicts.mu.Unlock()
	for i := range rec.Branches {
		rn.conflicts.inOrderUntil[rec.Branches[i].Participant] = now + inOrderFor
	}
}

// conflictsUntil returns the deadline for retrying conflicts: the latest caller's deadline or, without callers,
// the end of the first prepare budget. t.shared.mu must be held.
func (t *transaction) conflictsUntil() time.Duration {
	if t.shared.callers == 0 {
		return t.begun + t.shared.driver.Record().Timeout()
	}
	return t.shared.callersUntil
}

// restart proposes a new attempt after a conflict (P12). If the lock holder is known, the new attempt waits for
// it. A retried Restart reuses its attempt.
func (t *transaction) restart() {
	t.cancelCalls() // votes for the old attempt no longer count
	t.noteRestart()
	t.releaseWaiters()
	if t.shared.blockedBy == "" {
		t.runner.markInOrder(t.runner.State.Now(), t.shared.driver.Record())
	} else if holder := t.runner.transaction(t.shared.blockedBy); holder != nil && holder.branchAt(t.handler.blockedAt) >= 0 && t.waitFor(holder) {
		// A participant can name only its own transactions. In another's lock queue, t would delay those behind it.
		t.shared.driver.PauseAfterRestart(jitter(maxBlocked))
	} else {
		// The holder is decided or unknown here, so its lock is probably free by now. Back off only while the same
		// holder stays in the way: a pause that grew with every conflict would let new transactions overtake old ones.
		t.shared.driver.PauseAfterRestart(jitter(releasePause << min(t.handler.sameBlocker, 10)))
	}
	if t.handler.nextAttempt.IsZero() {
		t.handler.nextAttempt = t.runner.State.Attempts.Allocate()
	}
	t.handler.proposing = true
	t.runner.State.Replica.ProposeThen(twophase.RestartCommand(t.shared.driver, t.handler.nextAttempt), 0, t.applied)
}

// waitFor adds t to the lock queue of blocker or, if blocker is decided, of its first undecided successor. It
// reports whether t has to wait.
func (t *transaction) waitFor(blocker *transaction) bool {
	t.runner.conflicts.mu.Lock()
	defer t.runner.conflicts.mu.Unlock()
	for blocker != nil && isClosed(blocker.decided) {
		blocker = blocker.queue.successor
	}
	if blocker == nil || blocker == t {
		return false
	}
	t.queue.priority = t.shared.driver.Record().Priority()
	blocker.queue.waiters = append(blocker.queue.waiters, t)
	return true
}

// releaseWaiters wakes the oldest transaction in t's lock queue and hands it the rest of the queue.
func (t *transaction) releaseWaiters() {
	t.runner.conflicts.mu.Lock()
	defer t.runner.conflicts.mu.Unlock()
	waiters := slices.DeleteFunc(t.queue.waiters, func(w *transaction) bool { return w == t || isClosed(w.decided) })
	t.queue.waiters = nil
	if len(waiters) == 0 {
		return
	}
	next := slices.MinFunc(waiters, func(a, b *transaction) int { return a.queue.priority.Compare(b.queue.priority) })
	next.queue.waiters = append(next.queue.waiters, waiters...)
	if isClosed(t.decided) {
		t.queue.successor = next
	}
	go next.post(func(now time.Duration) []twophase.Effect { return next.shared.driver.OnUnblocked(now) })
}

// maxBlocks limits the list that Conflicts returns.
const maxBlocks = 20

// Conflicts returns the running transaction that blocks transaction id, if any, and up to 20 that it blocks.
func (rn *Runner) Conflicts(id string) (blockedBy string, blocks []string) {
	t := rn.transaction(id)
	if t == nil {
		return "", nil
	}
	if holder := t.blocker(); rn.transaction(holder) != nil {
		blockedBy = holder
	}
	for _, other := range rn.all() {
		if other.blocker() == id {
			blocks = append(blocks, other.id)
		}
	}
	slices.Sort(blocks)
	return blockedBy, blocks[:min(len(blocks), maxBlocks)]
}

// blocker returns the lock holder in t's last conflict, or "" if t is decided.
func (t *transaction) blocker() string {
	if isClosed(t.decided) {
		return ""
	}
	t.shared.mu.Lock()
	defer t.shared.mu.Unlock()
	return t.shared.blockedBy
}
