package coordinator

import (
	"cmp"
	"slices"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/protobuf/proto"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/node/internal/twophase"
	"github.com/concordat-tx/concordat/rpc/pb"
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

// maxSettleBatch limits the decisions of one SettleBatch, as the protocol does.
const maxSettleBatch = 1000

// backlog holds the records that an earlier leader has decided (ADR 0058). They have no transaction, which would cost more
// than their delivery. Each branch is tried once, in a batch. If all are done, the record is finished. In every other case
// it gets a driver, which sends the decision again and handles errors, heuristic outcomes and retries.
type backlog struct {
	branches map[string][]backlogBranch // by participant; until startResumed
	priorAge time.Duration              // of its oldest record when the leadership began
	size     atomic.Int64               // records without a transaction; changes under Leadership.mu
}

type backlogRecord struct {
	rec     *fsm.Txn
	untried atomic.Int32 // branches
	failed  atomic.Bool  // a branch was not acknowledged
}

type backlogBranch struct {
	*backlogRecord
	index int
}

// addToBacklog adds rec if it only waits for Commits or Rollbacks. The oldest record must come first.
func (l *Leadership) addToBacklog(rec *fsm.Txn) bool {
	if slices.ContainsFunc(rec.Branches, func(b fsm.Branch) bool { return b.Application }) { // its driver sends batches
		return false
	}
	r := &backlogRecord{rec: rec}
	for i := range rec.Branches {
		if name := rec.Branches[i].Participant; rec.Owes(i) {
			if l.backlog.branches == nil {
				l.backlog.branches, l.backlog.priorAge = map[string][]backlogBranch{}, ageOf(rec, time.Now())
			}
			r.untried.Add(1)
			l.backlog.branches[name] = append(l.backlog.branches[name], backlogBranch{r, i})
		}
	}
	if r.untried.Load() == 0 {
		return false
	}
	l.countBacklog(rec, 1)
	return true
}

func (l *Leadership) countBacklog(rec *fsm.Txn, n int) {
	l.backlog.size.Add(int64(n))
	l.quotas.unfinished.Add(rec.Submitter, n)
}

// transactionLocked returns the unfinished transaction with the id, or nil. A record of the backlog gets its transaction
// now, but its driver only from leaveBacklog.
func (l *Leadership) transactionLocked(id string) *transaction {
	if t := l.transactions[id]; t != nil || l.backlog.size.Load() == 0 {
		return t
	}
	rec := l.record(id)
	if rec == nil || !rec.State.Decided() || rec.State.Finished() {
		return nil
	}
	l.countBacklog(rec, -1)
	return l.resumeLocked(rec)
}

// deliverBacklog tries each branch once. A slow participant delays only its own transactions. After a batch has failed, the
// rest goes to drivers: each further batch might take CallTimeout, while other branches of its records wait for a driver.
func (p *participantClient) deliverBacklog(branches []backlogBranch) {
	select {
	case <-p.probed:
	case <-p.l.ctx.Done():
	}
	var failed atomic.Bool
	var batches errgroup.Group
	batches.SetLimit(maxBatches)
	for batch := range slices.Chunk(branches, maxSettleBatch) {
		batches.Go(func() error {
			var done []bool
			if !failed.Load() {
				if done = p.settleBatch(batch); done == nil {
					failed.Store(true)
				}
			}
			for i, b := range batch {
				if len(done) != len(batch) || !done[i] {
					b.failed.Store(true)
				}
				if b.untried.Add(-1) == 0 {
					p.l.finishFromBacklog(b.backlogRecord)
				}
				if b.failed.Load() && i%(resumeChunk/maxBatches) == 0 { // drivers are starting
					retry.Sleep(p.l.ctx, resumePause)
				}
			}
			return nil
		})
	}
	_ = batches.Wait()
}

// settleBatch calls SettleBatch and returns which branches are done, or nil after an error.
func (p *participantClient) settleBatch(batch []backlogBranch) []bool {
	response := &pb.SettleBatchResponse{}
	c := &call{op: twophase.Commit, timeout: p.l.Config.CallTimeout, response: response, method: pb.Participant_SettleBatch_FullMethodName}
	c.request = func() proto.Message {
		req := &pb.SettleBatchRequest{Fence: p.l.settleFence(p.name), Decisions: make([]*pb.BranchDecision, len(batch))}
		for i, b := range batch {
			req.Decisions[i] = &pb.BranchDecision{Branch: branchRef(b.rec, b.index), Outcome: OutcomeOf(b.rec.State)}
		}
		return req
	}
	if p.l.ctx.Err() != nil || p.invoke(p.l.ctx, c) != nil {
		return nil
	}
	return response.GetDone()
}

// finishFromBacklog proposes the Finish of a record whose branches have all been tried, if they are done.
func (l *Leadership) finishFromBacklog(r *backlogRecord) {
	if r.failed.Load() || l.ctx.Err() != nil {
		l.leaveBacklog(r.rec, nil)
		return
	}
	finish := twophase.FinishCommand(r.rec, func(int) fsm.Settled { return fsm.SettledDone })
	l.Replica.ProposeThen(finish, shareDelay, func(result fsm.Result, _ error) { l.leaveBacklog(r.rec, result.Txn) })
}

// leaveBacklog drops a record that is finished, unless a request has attached to it, and otherwise starts its driver.
// current is the record after its Finish, or nil if none was applied.
func (l *Leadership) leaveBacklog(rec, current *fsm.Txn) {
	if l.ctx.Err() != nil {
		return
	}
	l.mu.Lock()
	t := l.transactions[rec.ID]
	if current == nil { // an operator may have changed it
		current = cmp.Or(l.record(rec.ID), rec)
	}
	if t == nil {
		if l.countBacklog(rec, -1); !current.State.Finished() {
			t = l.resumeLocked(current)
		}
	}
	l.mu.Unlock()
	if t == nil {
		l.attempts.Finished(rec.Attempt)
		l.metrics.observeCompleted(rec, l.now(), 0)
		l.resumedFinished()
		return
	}
	t.postUrgent(func(now time.Duration) []twophase.Effect {
		t.shared.rec = current
		return t.newDriver(now, current)
	})
}
