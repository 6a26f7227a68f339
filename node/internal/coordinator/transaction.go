package coordinator

import (
	"slices"
	"sync"
	"time"

	"github.com/concordat-tx/concordat/cluster"
	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/fsm/fsmpb"
	"github.com/concordat-tx/concordat/node/internal/twophase"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/rpc/tracing"
)

// shareDelay is how long a Begin or a Finish waits to share a log entry with a decision (ADR 0023).
const shareDelay = 20 * time.Millisecond

// transaction is an unfinished transaction at the leader. It feeds events to its twophase.Driver, executes the
// resulting effects, and lets callers wait for the outcome.
//
// It has no goroutine of its own: a new leader may resume 100,000 transactions, and so many goroutines would starve
// Raft until it loses its lease. The goroutine that posts an event (a response, an applied command, a timer, a client
// request) handles it too, unless another one is already handling events. That goroutine is the handler. It must
// never block, because it may be the one that reads a stream or runs the proposer's callbacks.
//
// All that changes is in handler, shared and queue, each of which has one rule for access. The other fields are set
// before the driver starts.
type transaction struct {
	l            *Leadership
	id           string
	submitter    string // see fsm.Txn.Submitter
	digest       fsm.Digest
	participants []*participantClient // of each branch, in the order of the record
	begun        time.Duration        // Leadership.now when it was created
	resumed      bool                 // an earlier leader began it
	priorAge     time.Duration        // its age when this leader resumed it
	backlog      bool                 // an earlier leader decided it, so it is never active
	span         tracing.Span         // of the Submit that began it; zero after a failover
	own          []fsm.Digest         // of the application branches that the caller of that Submit settles (A5)
	report       *pb.Report           // of the Submit that began it, if that had one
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
	inFlight *call // nil if no call is in flight
	failing  bool  // the last call failed; counted in participantClient.undelivered
}

// event is an input to a transaction.
type event struct {
	handle func(now time.Duration) []twophase.Effect // runs with shared.mu held
	urgent bool                                      // see postUrgent
}

// age returns the time since this leader began or resumed it.
func (t *transaction) age() time.Duration { return t.l.now() - t.begun }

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
	if !t.l.handlers.enter() {
		return
	}
	defer t.l.handlers.leave()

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
		return ev.handle(t.l.now()), true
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
// returns nil if own is empty, because t.completed tells that. The caller must call stop when it no longer waits.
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
	if after := next - t.l.now(); t.handler.timer == nil {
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

// updateCounters updates the counts of undelivered branches and active transactions that admit checks.
func (t *transaction) updateCounters() {
	inactive := t.backlog && !t.shared.retired
	for i, p := range t.participants {
		b := &t.handler.branches[i]
		failing := !t.shared.retired && t.shared.driver.Branch(i).Err != nil
		if failing != b.failing {
			b.failing = failing
			p.undelivered.Add(t.submitter, plusOrMinusOne(failing))
		}
		inactive = inactive || failing
	}
	t.setInactive(inactive)
}

// setInactive sets whether t is exempt from Limits.Active and Limits.ActiveAtOne. A transaction is inactive if an
// earlier leader decided it, or while the last call to one of its branches has failed.
func (t *transaction) setInactive(inactive bool) {
	if inactive == t.handler.inactive {
		return
	}
	t.handler.inactive = inactive
	t.l.inactive.Add(int64(plusOrMinusOne(inactive)))
	t.countActive(plusOrMinusOne(!inactive))
}

// countActive adds n to the active transactions of t's submitter. It updates all branches, so that a participant that is
// down does not use up the capacity of the others.
func (t *transaction) countActive(n int) {
	t.l.quotas.active.Add(t.submitter, n)
	for i, p := range t.participants {
		if t.branchAt(p.name) == i {
			p.active.Add(t.submitter, n)
		}
	}
}

func plusOrMinusOne(up bool) int {
	if up {
		return 1
	}
	return -1
}

// begin proposes the Begin and sends the Prepares without waiting for it to be logged (P2). A Begin with only
// application branches is also the decision (A2), so the driver starts from its result.
func (t *transaction) begin(s submission) {
	req, digests := s.req, s.digests
	attempt := t.l.attempts.Allocate()
	begin := twophase.BeginCommand(req, attempt, t.digest, digests)
	begin.Submitter, begin.Name = t.submitter, t.report.GetName()
	for i, a := range s.receipts {
		begin.Branches[len(req.GetBranches())+i].Epoch = a.Epoch
	}

	decides := fsm.OnlyApplications(begin)
	delay := shareDelay
	if decides {
		t.handler.decideSpan = t.span.Child("decision", t.id)
		delay = 0 // no Decide follows that could share the entry
	}
	t.propose(&fsmpb.Command{Kind: &fsmpb.Command_Begin{Begin: begin}}, delay, func(r fsm.Result, err error) {
		t.postUrgent(func(now time.Duration) []twophase.Effect { return t.onBegin(now, attempt, r, err) })
	})

	// Preparing early is safe: an attempt whose Begin is never logged cannot commit, and a participant that asks about
	// it is told to roll back.
	if !decides {
		t.start(twophase.Provisional(req, attempt, t.digest, digests))
	}
}

// start creates the driver unless it exists.
func (t *transaction) start(rec *fsm.Txn) {
	t.postUrgent(func(now time.Duration) []twophase.Effect { return t.newDriver(now, rec) })
}

// newDriver creates the driver and returns its first effects. It does nothing if the driver exists.
func (t *transaction) newDriver(now time.Duration, rec *fsm.Txn) (effects []twophase.Effect) {
	if t.shared.driver == nil {
		t.shared.driver, effects = twophase.New(&t.l.driver, rec, now)
	}
	return effects
}

// onBegin handles the result of the Begin.
func (t *transaction) onBegin(now time.Duration, attempt fsm.Attempt, r fsm.Result, err error) []twophase.Effect {
	if t.shared.driver == nil {
		t.handler.decideSpan.End(err)
		t.handler.decideSpan = tracing.Span{}
	}

	switch {
	case err != nil:
		// If the Begin may still be applied, the attempt stays open until the leadership ends. Otherwise a participant
		// could be told to roll back a branch that the next leader commits.
		if cluster.NotApplied(err) {
			if t.shared.driver != nil { // Prepares were sent, so the attempt's number must not be reused
				t.l.attempts.Abandon(attempt)
			} else { // the proposer rejected the Begin before the driver started
				t.l.attempts.Reclaim(attempt)
			}
		}
		t.fail(proposeError(err, t.id))

	case r.Rejection != nil:
		t.l.attempts.Abandon(attempt)
		if r.Txn == nil || !r.Txn.State.Finished() {
			t.fail(rejectionError(r.Rejection, t.id))
			break
		}
		// A client aborted this id before the Begin was logged. Only that creates a record without a Begin (P10).
		t.shared.rec = r.Txn
		closeOnce(t.decided)
		closeOnce(t.completed)

	default:
		t.l.metrics.phases.WithLabelValues("begin").Observe(t.age().Seconds())
		t.shared.rec = r.Txn
		switch {
		case r.Txn.State.Decided():
			return append([]twophase.Effect{{Op: twophase.Decided}}, t.newDriver(now, r.Txn)...)
		case t.shared.driver == nil:
			t.handler.phaseStart = t.age()
			return t.newDriver(now, r.Txn)
		case t.handler.proposing: // a later proposal is in flight and will deliver a newer record
			return nil
		}
		return t.shared.driver.OnApplied(now, r.Txn)
	}

	t.handler.beginFailed = true
	return nil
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
		t.l.Replica.ProposeThen(twophase.FinishCommand(t.shared.driver.Record(), t.shared.driver.Settled), shareDelay, t.applied)
	case twophase.Decided:
		t.l.attempts.Decided(t.shared.driver.Record().Attempt)
		t.l.metrics.observeDecided(t, t.shared.driver.Record())
		t.l.reportDecision(t, t.shared.driver.Record())
		t.notify(t.decided)
	case twophase.Completed:
		t.l.metrics.observeCompleted(t.shared.driver.Record(), t.age(), t.handler.phaseStart)
		t.notify(t.completed)
	}
}

// notify closes t.decided or t.completed.
func (t *transaction) notify(c chan struct{}) {
	t.shared.mu.Lock()
	defer t.shared.mu.Unlock()
	closeOnce(c)
}

// decide proposes the decision.
func (t *transaction) decide() {
	t.cancelCalls()              // outstanding votes no longer count
	if t.shared.results == nil { // this is its first Decide
		t.l.metrics.phaseEnded(t, "prepare")
	}

	// The log omits large results, so the waiting callers get them from memory.
	results := make([][]byte, len(t.participants))
	for i := range results {
		results[i] = t.shared.driver.Branch(i).Answer.Result
	}
	t.shared.mu.Lock()
	t.shared.results = results
	t.shared.mu.Unlock()

	// No participant or caller learns the decision until it is applied. Before that, the next leader could lack it, and
	// decide otherwise.
	t.handler.proposing = true
	t.handler.decideSpan = t.span.Child("decision", t.id)
	t.propose(twophase.DecideCommand(t.shared.driver), 0, t.applied)
}

// applied is called with the result of a Decide, Restart or Finish.
func (t *transaction) applied(r fsm.Result, err error) {
	t.postUrgent(func(now time.Duration) []twophase.Effect {
		t.handler.proposing = false
		if err == nil && r.Txn == nil {
			err = r.Rejection
		}
		t.handler.decideSpan.End(err)
		t.handler.decideSpan = tracing.Span{}

		if err != nil {
			if t.l.ctx.Err() == nil {
				t.l.Log.Warn("command was not applied; retrying", "txn", t.id, "error", err)
			}
			return t.shared.driver.OnNotApplied(now)
		}

		if old := t.shared.driver.Record().Attempt; r.Txn.Attempt != old { // restarted; the old attempt needs no acknowledgements
			t.l.metrics.restarts.Inc()
			t.l.attempts.Abandon(old)
			t.handler.nextAttempt = fsm.Attempt{}
		}
		t.shared.rec = r.Txn
		return t.shared.driver.OnApplied(now, r.Txn)
	})
}

// wake ends the backoff of t's branches at a participant. It reports whether t has any.
func (t *transaction) wake(participant string) (found bool) {
	for i, p := range t.participants {
		if p.name == participant {
			found = true
			t.post(func(now time.Duration) []twophase.Effect { return t.shared.driver.OnReachable(now, i) })
		}
	}
	return found
}

// branchAt returns the index of t's first branch at a participant, or -1.
func (t *transaction) branchAt(participant string) int {
	return slices.IndexFunc(t.participants, func(p *participantClient) bool { return p.name == participant })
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
		t.l.attempts.Finished(t.shared.driver.Record().Attempt)
		if !t.handler.nextAttempt.IsZero() { // decided before its Restart was applied
			t.l.attempts.Abandon(t.handler.nextAttempt)
		}
	}

	if t.handler.timer != nil {
		t.handler.timer.Stop()
	}
	t.cancelCalls()
	t.releaseWaiters()
	t.l.remove(t)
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
