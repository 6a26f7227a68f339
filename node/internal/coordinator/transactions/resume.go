package transactions

import (
	"slices"
	"sync"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/node/internal/coordinator/alert"
	"github.com/concordat-tx/concordat/node/internal/twophase"
)

// A new leader pauses after starting each chunk of transactions. Starting a large backlog in one go would starve
// Raft of CPU and cost each successive leader its leadership.
const (
	resumeChunk = 256
	resumePause = time.Millisecond
)

// Resume puts every unfinished record (P9) into the backlog, or creates a transaction for it, so that requests can attach
// to it. Nothing runs before start is called. start blocks while it delivers the backlog.
func (rn *Runner) Resume(live []*fsm.Txn) (start func()) {
	rn.Metrics.Resumed.Set(float64(len(live)))
	rn.Metrics.ResumedOpen.Set(float64(len(live)))
	rn.Metrics.ResumedSettled.Set(0)
	var resumed []*transaction
	rn.mu.Lock()
	defer rn.mu.Unlock()
	for _, rec := range live {
		if !rn.addToBacklog(rec) {
			resumed = append(resumed, rn.resumeLocked(rec))
		}
	}
	if len(live) > 0 {
		rn.Log.Info("resumed unfinished transactions", "count", len(live), "term", rn.State.Term)
	}
	return func() { rn.startResumed(resumed) }
}

// resumeLocked adds a transaction for a record of an earlier leader, so that requests can attach to it.
func (rn *Runner) resumeLocked(rec *fsm.Txn) *transaction {
	names := make([]string, len(rec.Branches))
	bytes := 0
	for k := range rec.Branches {
		bytes += len(rec.Payload(k))
		names[k] = rec.Branches[k].Participant
	}
	t := rn.addLocked(rec.ID, rec.Submitter, rec.Digest(), names, bytes)
	t.resumed = true
	t.shared.rec = rec
	t.priorAge = ageOf(rec, time.Now())
	if rec.State.Decided() {
		close(t.decided)
		t.backlog = true
		t.setInactive(true)
	}
	return t
}

// resumedFinished counts the end of a transaction that an earlier leader began.
func (rn *Runner) resumedFinished() {
	if rn.State.Ctx.Err() == nil {
		rn.Metrics.ResumedOpen.Dec()
		rn.Metrics.ResumedSettled.Set(time.Since(rn.State.Start).Seconds())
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

// startResumed starts to deliver the backlog, and starts the drivers of resumed transactions. Undecided transactions of
// an older generation are left to an operator (P14).
func (rn *Runner) startResumed(resumed []*transaction) {
	var deliveries sync.WaitGroup
	defer deliveries.Wait()
	for name, branches := range rn.backlog.branches {
		deliveries.Go(func() { rn.deliverBacklog(rn.Clients.Get(name), branches) })
	}
	rn.backlog.branches = nil

	for chunk := range slices.Chunk(resumed, resumeChunk) {
		for _, t := range chunk {
			rec, _, _ := t.state()
			if rn.State.DecisionLost(rec) {
				rn.Log.Error("a transaction is undecided, but lost history may have decided it: "+
					alert.DecideByHand(t.id), "txn", t.id, "attempt", rec.Attempt)
				continue
			}
			t.start(rec)
		}
		retry.Sleep(rn.State.Ctx, resumePause)
	}
}

// StopLost stops the resumed transactions that an operator must now decide.
func (rn *Runner) StopLost() {
	for _, t := range rn.all() {
		if t.resumed {
			t.post(t.stopIfLost)
		}
	}
}

// stopIfLost drops the driver if an operator must now decide the transaction. Otherwise the driver's timeout would abort it.
func (t *transaction) stopIfLost(time.Duration) []twophase.Effect {
	if t.runner.State.DecisionLost(t.shared.rec) {
		t.shared.driver = nil
		for i := range t.handler.branches {
			t.handler.branches[i].inFlight = nil
		}
	}
	return nil
}
