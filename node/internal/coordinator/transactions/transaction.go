package transactions

import (
	"slices"
	"sync"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/internal/tracing"
	"github.com/concordat-tx/concordat/node/internal/coordinator/participants"
	"github.com/concordat-tx/concordat/node/internal/coordinator/reports"
	"github.com/concordat-tx/concordat/node/internal/twophase"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// shareDelay is how long a Begin or a Finish waits to share a log entry with a decision (P2).
const shareDelay = 20 * time.Millisecond

// transaction is an unfinished transaction at the leader. It feeds events to its twophase.Driver, executes the
// resulting effects, and lets callers wait for the outcome.
//
// It has no goroutine of its own: a new leader may resume 100,000 transactions, and so many goroutines would starve
// Raft until it loses its lease. The goroutine that posts an event (a response, an applied command, a timer, a client
// request) handles it too, unless another one is already handling events. That goroutine is the handler. It must
// never block, because it may be the one that reads a stream or runs the proposer's callbacks.
//
// All mutable state is in handler, shared and queue, each of which has its own access rule. The other fields are set
// before the driver starts.
type transaction struct {
	runner       *Runner
	id           string
	submitter    string // see fsm.Txn.Submitter
	digest       fsm.Digest
	participants []*participants.Client // of each branch, in the order of the record
	begun        time.Duration          // State.Now when it was created
	resumed      bool                   // an earlier leader began it
	priorAge     time.Duration          // its age when this leader resumed it
	backlog      bool                   // an earlier leader decided it, so it is never active
	span         tracing.Span           // of the Submit that began it; zero after a failover
	own          []fsm.Digest           // of the application branches that the caller of that Submit settles (A5)
	report       *pb.Report             // of the Submit that began it, if that had one
	// decided is closed when the record is decided or shared.err is set, completed when every branch has applied the
	// decision. Closing either needs shared.mu.
	decided, completed chan struct{}

	handler handlerState
	shared  sharedState
	queue   lockQueue
}

// handlerState is the part of a transaction that only its handler uses, without a lock. Until the first urgent event
// is posted, it belongs to the goroutine that created the transaction.
type handlerState struct {
	branches    []branchState
	bytes       int           // of payloads and results; counted in quotas.bytes
	proposing   bool          // a Decide, Restart or Finish is in flight; other events wait for its result
	beginFailed bool          // its Begin failed or was rejected
	inactive    bool          // see setInactive
	nextAttempt fsm.Attempt   // attempt of the pending Restart, or zero
	blockedAt   string        // the participant that named shared.blockedBy
	sameBlocker int           // earlier conflicts in a row with that holder
	phaseStart  time.Duration // age at which the current phase started
	decideSpan  tracing.Span  // of the Decide in flight
	reported    reports.Decided
	delays      delays
	timer       *time.Timer
	wakeAt      time.Duration // when timer fires; 0 if it is not armed
}

// sharedState is the part of a transaction that any goroutine may use while it holds mu. Only the handler writes
// driver, blockedBy and results, so it reads them without mu.
type sharedState struct {
	mu           sync.Mutex
	inbox        []event
	handling     bool             // there is a handler, and it will check inbox before it returns
	retired      bool             // retire was called
	driver       *twophase.Driver // nil until there is a record to drive
	blockedBy    string           // id of the lock holder in the last conflict, if known
	rec          *fsm.Txn         // as last applied; nil until Begin is applied
	results      [][]byte         // complete branch results; nil if an earlier leader decided
	err          error            // returned to callers if Begin failed or the leadership ended before the decision
	callers      int              // number of waiting callers
	callersUntil time.Duration    // when the last caller stops waiting
	partial      []partialWait
}

// partialWait is closed when every branch but those in own has applied the decision.
type partialWait struct {
	own  []fsm.Digest
	done chan struct{}
}

// branchState is the I/O state of a branch.
type branchState struct {
	inFlight *participants.Call // nil if no call is in flight
	failing  bool               // the last call failed; counted in Client.Undelivered
	vote     voteTimer
}

// event is an input to a transaction.
type event struct {
	handle func(now time.Duration) []twophase.Effect // runs with shared.mu held
	urgent bool                                      // see postUrgent
}

// age returns the time since this leader began or resumed it.
func (t *transaction) age() time.Duration { return t.runner.State.Now() - t.begun }

// totalAge returns the time since its first leader began it, for alerts and metrics only (P11).
func (t *transaction) totalAge() time.Duration { return t.priorAge + t.age() }

// post delivers an event. It is deferred until the driver exists and no proposal is in flight.
func (t *transaction) post(handle func(now time.Duration) []twophase.Effect) {
	t.enqueue(event{handle: handle})
}

// postUrgent delivers an event that is never deferred: a proposal's result, or the start of the driver.
func (t *transaction) postUrgent(handle func(now time.Duration) []twophase.Effect) {
	t.enqueue(event{handle: handle, urgent: true})
}

func (t *transaction) enqueue(ev event) {
	t.shared.mu.Lock()
	if t.shared.retired {
		t.shared.mu.Unlock()
		return
	}
	hasHandler := t.shared.handling
	t.shared.handling = true
	t.shared.inbox = append(t.shared.inbox, ev)
	t.shared.mu.Unlock()

	if !hasHandler {
		t.run()
	}
}

// run handles events and executes their effects until no event is ready. It does nothing once the leadership is
// closed.
func (t *transaction) run() {
	if !t.runner.handlers.enter() {
		return
	}
	defer t.runner.handlers.leave()

	for {
		effects, ok := t.handleNext()
		if !ok {
			return
		}

		for _, e := range effects {
			t.execute(e)
		}
		if slices.ContainsFunc(effects, func(e twophase.Effect) bool { return e.Op == twophase.Decided }) { // its locks are being released
			t.releaseWaiters()
		}

		finished := t.shared.driver != nil && t.shared.driver.Finished()
		if finished || t.handler.beginFailed {
			t.retire()
			return
		}
	}
}

// handleNext handles the first ready event. If there is none, it clears t.shared.handling and returns false.
func (t *transaction) handleNext() (effects []twophase.Effect, ok bool) {
	t.shared.mu.Lock()
	defer t.shared.mu.Unlock()

	// While a proposal is in flight, the driver's record is about to change, so it must not act on other events.
	driverReady := t.shared.driver != nil && !t.handler.proposing
	i := slices.IndexFunc(t.shared.inbox, func(ev event) bool { return ev.urgent || driverReady })
	if i >= 0 {
		ev := t.shared.inbox[i]
		t.shared.inbox = slices.Delete(t.shared.inbox, i, i+1)
		return ev.handle(t.runner.State.Now()), true
	}

	if t.shared.driver != nil {
		t.updateCounters()
		t.armTimer()
		t.endPartialWaits()
	}
	t.shared.handling = false
	return nil, false
}

// completedExcept returns a channel that is closed when every branch but those in own has applied the decision. It
// returns nil if own is empty, because t.completed covers that case. The caller must call stop when it no longer waits.
func (t *transaction) completedExcept(own []fsm.Digest) (_ <-chan struct{}, stop func()) {
	if len(own) == 0 {
		return nil, func() {}
	}
	t.shared.mu.Lock()
	defer t.shared.mu.Unlock()
	done := make(chan struct{})
	t.shared.partial = append(t.shared.partial, partialWait{own, done})
	if t.shared.driver != nil {
		t.endPartialWaits()
	}
	return done, func() {
		t.shared.mu.Lock()
		defer t.shared.mu.Unlock()
		t.shared.partial = slices.DeleteFunc(t.shared.partial, func(w partialWait) bool { return w.done == done })
	}
}

func (t *transaction) endPartialWaits() {
	t.shared.partial = slices.DeleteFunc(t.shared.partial, func(w partialWait) bool {
		rec := t.shared.driver.Record()
		for i := range rec.Branches {
			if rec.Owes(i) && t.shared.driver.Settled(i) == fsm.Unsettled && !slices.Contains(w.own, rec.Branches[i].Digest) {
				return false
			}
		}
		close(w.done)
		return true
	})
}

// armTimer makes the timer fire no later than the driver requests. Firing early is harmless.
func (t *transaction) armTimer() {
	next := t.shared.driver.Next()
	firesInTime := t.handler.wakeAt != 0 && t.handler.wakeAt <= next
	if next == 0 || firesInTime {
		return
	}

	t.handler.wakeAt = next
	if after := next - t.runner.State.Now(); t.handler.timer == nil {
		t.handler.timer = time.AfterFunc(after, func() {
			t.post(func(now time.Duration) []twophase.Effect {
				t.handler.wakeAt = 0
				return t.shared.driver.OnTime(now)
			})
		})
	} else {
		t.handler.timer.Reset(after)
	}
}

func (t *transaction) execute(e twophase.Effect) {
	switch e.Op {
	case twophase.Prepare:
		t.prepare(e.Branch, e.Budget)
	case twophase.Commit, twophase.Rollback:
		t.settle(e.Branch, e.Op)
	case twophase.Decide:
		t.decide()
	case twophase.Restart:
		t.restart()
	case twophase.Release:
		t.rollbackOldAttempt(e.Branch, e.Record)
	case twophase.Finish:
		t.handler.proposing = true
		t.runner.State.Replica.ProposeThen(twophase.FinishCommand(t.shared.driver.Record(), t.shared.driver.Settled), shareDelay, t.applied)
	case twophase.Decided:
		t.runner.State.Attempts.Decided(t.shared.driver.Record().Attempt)
		t.observeDecided(t.shared.driver.Record())
		t.handler.reported = t.runner.Reports.NoteDecision(t.shared.driver.Record(), t.report, t.totalAge(), t.voting())
		t.notify(t.decided)
	case twophase.Completed:
		observeCompleted(t.runner.Metrics, t.shared.driver.Record(), t.age(), t.handler.phaseStart)
		t.runner.Reports.NoteDelivery(t.handler.reported, t.shared.driver.Record(), t.totalAge(), t.handler.delays.lastToApply)
		t.notify(t.completed)
	}
}

// notify closes t.decided or t.completed.
func (t *transaction) notify(c chan struct{}) {
	t.shared.mu.Lock()
	defer t.shared.mu.Unlock()
	closeOnce(c)
}

// wake ends the backoff of t's branches at a participant. It reports whether t has any.
func (t *transaction) wake(participant string) (found bool) {
	for i, p := range t.participants {
		if p.Name == participant {
			found = true
			t.post(func(now time.Duration) []twophase.Effect { return t.shared.driver.OnReachable(now, i) })
		}
	}
	return found
}

// branchAt returns the index of t's first branch at a participant, or -1.
func (t *transaction) branchAt(participant string) int {
	return slices.IndexFunc(t.participants, func(p *participants.Client) bool { return p.Name == participant })
}

// retire removes a transaction that has finished, or failed to begin, from the leader's memory. Later requests
// find a finished one in the replicated state.
func (t *transaction) retire() {
	t.shared.mu.Lock()
	t.shared.retired = true
	t.shared.inbox = nil
	t.updateCounters()
	t.shared.mu.Unlock()

	if t.shared.driver != nil && t.shared.driver.Finished() {
		t.runner.State.Attempts.Finished(t.shared.driver.Record().Attempt)
		if !t.handler.nextAttempt.IsZero() { // decided before its Restart was applied
			t.runner.State.Attempts.Abandon(t.handler.nextAttempt)
		}
	}

	if t.handler.timer != nil {
		t.handler.timer.Stop()
	}
	t.cancelCalls()
	t.releaseWaiters()
	t.runner.remove(t)
}

// closeOnce closes c unless it is closed. Calls for the same channel must not be concurrent.
func closeOnce(c chan struct{}) {
	if !isClosed(c) {
		close(c)
	}
}

func isClosed(c <-chan struct{}) bool {
	select {
	case <-c:
		return true
	default:
		return false
	}
}

// fail returns err to all waiting callers, unless the transaction is decided. t.shared.mu must be held.
func (t *transaction) fail(err error) {
	if !isClosed(t.decided) {
		t.shared.err = err
		close(t.decided)
	}
}

// state returns the record with the acknowledgements received so far, the results, and the error set by fail.
func (t *transaction) state() (rec *fsm.Txn, results [][]byte, err error) {
	t.shared.mu.Lock()
	defer t.shared.mu.Unlock()
	if rec = t.shared.rec; rec != nil && t.shared.driver != nil {
		rec = twophase.Acknowledged(rec, t.shared.driver.Settled)
	}
	return rec, t.shared.results, t.shared.err
}

// progress returns the driver's state of each branch.
func (t *transaction) progress() []twophase.Branch {
	t.shared.mu.Lock()
	defer t.shared.mu.Unlock()
	list := make([]twophase.Branch, len(t.participants))
	for i := range list {
		if t.shared.driver != nil {
			list[i] = t.shared.driver.Branch(i)
		}
	}
	return list
}

// ID implements pause.Transaction.
func (t *transaction) ID() string { return t.id }

// Participants implements pause.Transaction.
func (t *transaction) Participants() []*participants.Client { return t.participants }
