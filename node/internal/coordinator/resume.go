package coordinator

import (
	"slices"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/node/internal/twophase"
	"github.com/concordat-tx/concordat/rpc/retry"
)

// A new leader pauses after starting each chunk of transactions. Starting a large backlog in one go would starve
// Raft of CPU and cost each successive leader its leadership.
const (
	resumeChunk = 256
	resumePause = time.Millisecond
)

// resume puts every unfinished record (P9) into the backlog, or creates a transaction for it. startResumed starts both.
func (l *Leadership) resume() []*transaction {
	var live []*fsm.Txn
	var newest fsm.Attempt
	l.Replica.View(func(m *fsm.Machine) { live, newest = m.Unfinished(), m.NewestBegun(l.generation, l.Term) })
	last := l.newest
	if last.Generation != l.generation || last.Term != l.Term {
		last = fsm.Attempt{Generation: l.generation, Term: l.Term}
	}
	current := slices.DeleteFunc(slices.Clone(live), l.older) // older generations do not hold back the floor
	l.attempts = twophase.NewAttempts(last, newest.Sequence, current)
	l.metrics.resumed.Set(float64(len(live)))
	l.metrics.resumedOpen.Set(float64(len(live)))
	l.metrics.resumedSettled.Set(0)
	var resumed []*transaction
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, rec := range live {
		if !l.addToBacklog(rec) {
			resumed = append(resumed, l.resumeLocked(rec))
		}
	}
	if len(live) > 0 {
		l.Log.Info("resumed unfinished transactions", "count", len(live), "term", l.Term)
	}
	return resumed
}

// resumeLocked adds a transaction for a record of an earlier leader, so that requests can attach to it.
func (l *Leadership) resumeLocked(rec *fsm.Txn) *transaction {
	names, bytes := make([]string, len(rec.Branches)), 0
	for k := range rec.Branches {
		bytes += len(rec.Payload(k))
		names[k] = rec.Branches[k].Participant
	}
	t := l.addLocked(rec.ID, rec.Submitter, rec.Digest(), names, bytes)
	t.resumed, t.shared.rec, t.priorAge = true, rec, ageOf(rec, time.Now())
	if rec.State.Decided() {
		close(t.decided)
		t.backlog = true
		t.setInactive(true)
	}
	return t
}

// resumedFinished counts the end of a transaction that an earlier leader began.
func (l *Leadership) resumedFinished() {
	if l.ctx.Err() == nil {
		l.metrics.resumedOpen.Dec()
		l.metrics.resumedSettled.Set(time.Since(l.start).Seconds())
	}
}

// maxAge caps the age of a resumed transaction, in case a clock is wrong. It is the largest valid AlertAfter.
const maxAge = 24 * time.Hour

// ageOf estimates a record's age from the wall clocks of its first leader and of this node, which may disagree or
// jump (P11).
func ageOf(rec *fsm.Txn, now time.Time) time.Duration {
	if rec.BegunMS == 0 { // not known
		return 0
	}
	return min(max(now.Sub(time.UnixMilli(rec.BegunMS)), 0), maxAge)
}

// older reports whether t is of an older generation than this leadership.
func (l *Leadership) older(t *fsm.Txn) bool { return t.Attempt.Generation < l.generation }

// startResumed starts to deliver the backlog, and starts the drivers of resumed transactions. Undecided transactions of
// an older generation are left to an operator (ADR 0028).
func (l *Leadership) startResumed(resumed []*transaction) {
	for name, branches := range l.backlog.branches {
		l.wg.Go(func() { l.client(name).deliverBacklog(branches) })
	}
	l.backlog.branches = nil
	for chunk := range slices.Chunk(resumed, resumeChunk) {
		for _, t := range chunk {
			rec, _, _ := t.state()
			if l.decisionLost(rec) {
				l.Log.Error("a transaction is undecided, but lost history may have decided it: "+
					decideByHand(t.id), "txn", t.id, "attempt", rec.Attempt)
				continue
			}
			t.start(rec)
		}
		retry.Sleep(l.ctx, resumePause)
	}
}
