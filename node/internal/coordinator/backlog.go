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

// maxSettleBatch limits the decisions of one SettleBatch, as the protocol does.
const maxSettleBatch = 1000

// backlog holds the records that an earlier leader has decided. There can be 100,000, and creating a transaction for each
// would cost more than their delivery. So each branch is tried once, in a batch. If all are done, the record is finished.
// In every other case it gets a driver, which sends the decision again and handles errors, heuristic outcomes and retries.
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
		req := &pb.SettleBatchRequest{Fence: p.settleFence(), Decisions: make([]*pb.BranchDecision, len(batch))}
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
