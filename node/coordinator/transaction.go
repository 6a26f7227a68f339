package coordinator

import (
	"slices"
	"sync"
	"time"

	"github.com/concordat-tx/concordat/cluster"
	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/fsm/fsmpb"
	"github.com/concordat-tx/concordat/node/twophase"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// transaction is one unfinished transaction at its leader: the I/O around its
// driver, and where callers wait for the outcome. It has no goroutine of its own. The
// goroutine that posts an event (a call ended, a proposal was applied, a timer
// fired, a client asked) also handles it. Handling never blocks, and one goroutine at a
// time does it.
type transaction struct {
	l       *Leadership
	id      string
	digest  fsm.Digest
	begun   time.Duration // since the start of the leadership
	resumed bool          // an earlier leader began it
	earlier time.Duration // its age when this leader resumed it
	backlog bool          // also decided there: it does not count against Limits.Active
	bytes   int           // of payloads and results; guarded by Leadership.mu

	// Guarded by Leadership.queueMu.
	priority  fsm.Attempt    // the lower one runs first
	waiters   []*transaction // that wait until this one is decided
	successor *transaction   // the one of them that ran then

	// Only the goroutine that handles events uses these.
	branches    []branchState // in the order of the record
	proposing   bool          // a Decide, Restart or Finish is proposed: other events wait for its result
	deciding    bool          // its first Decide was proposed
	over        bool          // its Begin was refused
	inactive    bool          // it does not count as active
	nextAttempt fsm.Attempt   // of the Restart that is proposed; zero: none is
	blockedBy   string        // the transaction that holds the lock of the last conflict
	phaseStart  time.Duration // of the present phase, since begun
	timer       *time.Timer
	wakeAt      time.Duration // when timer fires; 0: it does not

	mu       sync.Mutex // guards what follows, and the state of d
	inbox    []event
	handling bool             // a goroutine handles events, and will look into inbox before it ends
	gone     bool             // it has left the leadership
	d        *twophase.Driver // nil until there is a record to drive
	rec      *fsm.Txn         // as last applied; nil until Begin is applied
	results  [][]byte         // of the branches, which the log may have cut; nil if it was decided earlier
	err      error            // what callers get if there is no record, or this node lost the leadership before the decision
	callers  int              // that wait for the decision
	// callersUntil is when the last caller stops waiting.
	callersUntil time.Duration
	// decided is closed when the record is decided or err is set, completed when
	// every branch has applied the decision.
	decided, completed chan struct{}
}

// branchState is what the leader knows of a branch besides its record and its driver.
type branchState struct {
	*participantClient       // counts this transaction as active
	out                *call // that is under way
	failing            bool  // the last call failed: participantClient.undelivered counts it
}

// event is something that happened to a transaction. handle runs with mu held.
type event struct {
	handle func(now time.Duration) []twophase.Effect
	result bool // of a proposal; all other events wait until it is there
}

func newTransaction(l *Leadership, id string, digest fsm.Digest, branches int) *transaction {
	return &transaction{
		l: l, id: id, digest: digest, begun: l.now(), branches: make([]branchState, branches),
		decided: make(chan struct{}), completed: make(chan struct{}),
	}
}

// age is the time since this leader began or resumed it.
func (t *transaction) age() time.Duration { return t.l.now() - t.begun }

// totalAge is the time since its first leader began it, for alerts and metrics only (P11).
func (t *transaction) totalAge() time.Duration { return t.earlier + t.age() }

// post adds an event. It also handles it, unless another goroutine is at it, which will
// then handle this one too.
func (t *transaction) post(handle func(now time.Duration) []twophase.Effect) {
	t.add(event{handle: handle})
}

func (t *transaction) postResult(handle func(now time.Duration) []twophase.Effect) {
	t.add(event{handle: handle, result: true})
}

func (t *transaction) add(ev event) {
	t.mu.Lock()
	if t.gone {
		t.mu.Unlock()
		return
	}
	running := t.handling
	t.handling, t.inbox = true, append(t.inbox, ev)
	t.mu.Unlock()
	if !running {
		t.run()
	}
}

// run handles events and carries out their effects, until none is left that can be
// handled now. After the end of the leadership it does nothing.
func (t *transaction) run() {
	if !t.l.handlers.TryRLock() {
		return
	}
	defer t.l.handlers.RUnlock()
	for {
		effects, ok := t.next()
		if !ok {
			return
		}
		decided := false
		for _, e := range effects {
			t.do(e)
			decided = decided || e.Op == twophase.Decided
		}
		if decided { // its locks are being released
			t.releaseWaiters()
		}
		if t.over || t.d != nil && t.d.Finished() {
			t.leave()
			return
		}
	}
}

// next handles an event. Without one that can be handled now, running ends.
func (t *transaction) next() (effects []twophase.Effect, ok bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	i := slices.IndexFunc(t.inbox, func(ev event) bool { return ev.result || t.d != nil && !t.proposing })
	if i >= 0 {
		ev := t.inbox[i]
		t.inbox = slices.Delete(t.inbox, i, i+1)
		return ev.handle(t.l.now()), true
	}
	if t.d != nil {
		t.countWaiting()
		t.planTimer()
	}
	t.handling = false
	return nil, false
}

// planTimer has the driver called when it asks for it. To be called too early does no harm.
func (t *transaction) planTimer() {
	next := t.d.Next()
	if next == 0 || t.wakeAt != 0 && t.wakeAt <= next {
		return
	}
	t.wakeAt = next
	if after := next - t.l.now(); t.timer == nil {
		t.timer = time.AfterFunc(after, func() {
			t.post(func(now time.Duration) []twophase.Effect {
				t.wakeAt = 0
				return t.d.OnTime(now)
			})
		})
	} else {
		t.timer.Reset(after)
	}
}

// countWaiting counts the branches whose last call failed, and this transaction as waiting if it has one.
func (t *transaction) countWaiting() {
	waiting := t.backlog && !t.gone
	for i := range t.branches {
		b := &t.branches[i]
		failing := !t.gone && t.d.Branch(i).Err != nil
		if failing != b.failing {
			b.failing = failing
			b.undelivered.Add(plusOrMinusOne(failing))
		}
		waiting = waiting || failing
	}
	t.setInactive(waiting)
}

// setInactive says whether a participant does not answer. An inactive transaction does not
// count against the limits of active ones.
func (t *transaction) setInactive(inactive bool) {
	if inactive == t.inactive {
		return
	}
	t.inactive = inactive
	t.l.inactive.Add(plusOrMinusOne(inactive))
	// It is not active at its other participants either: one that is down must not
	// use up their limits.
	for i := range t.branches {
		t.branches[i].active.Add(plusOrMinusOne(!inactive))
	}
}

// plusOrMinusOne changes a counter.
func plusOrMinusOne(up bool) int64 {
	if up {
		return 1
	}
	return -1
}

// begin proposes the Begin. The Prepares are sent while it is being logged, for the
// record that it will make (P2).
func (t *transaction) begin(req *pb.SubmitRequest, digests []fsm.Digest) {
	attempt := t.l.attempts.Allocate()
	begin := &fsmpb.Command{Kind: &fsmpb.Command_Begin{Begin: twophase.BeginCommand(req, attempt, t.digest, digests)}}
	decision := time.Duration(t.l.lastVoteDuration.Load()) // one entry may do for both
	t.l.Replica.ProposeThen(begin, decision, func(r fsm.Result, err error) {
		t.postResult(func(now time.Duration) []twophase.Effect { return t.onBegin(now, attempt, r, err) })
	})
	t.start(twophase.Pending(req, attempt, t.digest, digests))
}

// start makes the driver, if there is none yet.
func (t *transaction) start(rec *fsm.Txn) {
	t.postResult(func(now time.Duration) []twophase.Effect {
		if t.d != nil {
			return nil
		}
		return t.drive(now, rec)
	})
}

func (t *transaction) drive(now time.Duration, rec *fsm.Txn) (effects []twophase.Effect) {
	t.d, effects = twophase.New(&t.l.driver, rec, now)
	return effects
}

// onBegin handles the result of the Begin.
func (t *transaction) onBegin(now time.Duration, attempt fsm.Attempt, r fsm.Result, err error) []twophase.Effect {
	switch {
	case err != nil:
		// If it may yet be applied, the attempt stays open as long as this leadership.
		if cluster.ProposalStatusOf(err) == cluster.NotApplied {
			if t.d != nil { // a participant that got a Prepare asks, so the attempt must never be another's
				t.l.attempts.Abandon(attempt)
			} else {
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
		// A Refuse was quicker: the only other command that makes a record (P10).
		t.rec = r.Txn
		closeOnce(t.decided)
		closeOnce(t.completed)
	default:
		t.l.metrics.phases.WithLabelValues("begin").Observe(t.age().Seconds())
		t.rec = r.Txn
		switch {
		case t.d == nil:
			t.phaseStart = t.age()
			return t.drive(now, r.Txn)
		case t.proposing: // its Decide stands behind it, and brings the record
			return nil
		}
		return t.d.OnApplied(now, r.Txn)
	}
	t.over = true
	return nil
}

// do carries one effect out.
func (t *transaction) do(e twophase.Effect) {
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
		t.proposing = true
		t.l.Replica.ProposeLazy(twophase.FinishCommand(t.d), t.applied)
	case twophase.Decided:
		t.l.attempts.Decided(t.d.Record().Attempt)
		t.l.metrics.observeDecided(t, t.d.Record())
		t.mu.Lock()
		closeOnce(t.decided)
		t.mu.Unlock()
	case twophase.Completed:
		t.l.metrics.observeCompleted(t, t.d.Record())
		t.mu.Lock()
		closeOnce(t.completed)
		t.mu.Unlock()
	}
}

// decide proposes the decision.
func (t *transaction) decide() {
	t.cancelCalls() // no vote counts any more
	rec := t.d.Record()
	if !t.deciding {
		t.deciding = true
		if t.d.Decision().Commit && !t.resumed && rec.First == nil {
			t.l.lastVoteDuration.Store(int64(t.age() - t.phaseStart))
		}
		t.l.metrics.phaseEnded(t, "prepare")
	}
	results := make([][]byte, len(rec.Branches))
	for i := range results {
		results[i] = t.d.Branch(i).Answer.Result
	}
	t.mu.Lock()
	t.results = results
	t.mu.Unlock()
	t.proposing = true
	t.l.Replica.ProposeThen(twophase.DecideCommand(t.d), 0, t.applied)
}

// applied is called with the result of a Decide, Restart or Finish.
func (t *transaction) applied(r fsm.Result, err error) {
	t.postResult(func(now time.Duration) []twophase.Effect {
		t.proposing = false
		if err == nil && r.Txn == nil {
			err = r.Rejection
		}
		if err != nil {
			if t.l.ctx.Err() == nil {
				t.l.Log.Warn("a command was not applied; it is proposed again", "txn", t.id, "error", err)
			}
			return t.d.OnNotApplied(now)
		}
		if old := t.d.Record().Attempt; r.Txn.Attempt != old { // restarted: nothing is owed of the old attempt
			t.l.metrics.restarts.Inc()
			t.l.attempts.Abandon(old)
			t.nextAttempt = fsm.Attempt{}
		}
		t.rec = r.Txn
		return t.d.OnApplied(now, r.Txn)
	})
}

// reread has the driver look at the record again, which an operator's command has changed.
func (t *transaction) reread() {
	t.post(func(now time.Duration) []twophase.Effect {
		var rec *fsm.Txn // as it is now: events may come in another order than the commands
		t.l.Replica.View(func(m *fsm.Machine) { rec = m.Txn(t.id) })
		if rec == nil || rec.Attempt != t.d.Record().Attempt {
			return nil
		}
		t.rec = rec
		return t.d.OnApplied(now, rec)
	})
}

// wake makes the planned calls to a participant at once; false if there is no branch there.
func (t *transaction) wake(participant string) bool {
	for i := range t.branches {
		if t.branches[i].name == participant {
			t.post(func(now time.Duration) []twophase.Effect { return t.d.OnReachable(now, i) })
			return true
		}
	}
	return false
}

// leave removes the transaction from the leader. Its record is in the replicated state by
// then, so a request finds one or the other.
func (t *transaction) leave() {
	t.mu.Lock()
	t.gone, t.inbox = true, nil
	t.countWaiting()
	t.mu.Unlock()
	if t.d != nil && t.d.Finished() {
		t.l.attempts.Finished(t.d.Record().Attempt)
		if !t.nextAttempt.IsZero() { // decided before its Restart was applied
			t.l.attempts.Abandon(t.nextAttempt)
		}
	}
	if t.timer != nil {
		t.timer.Stop()
	}
	t.cancelCalls()
	t.releaseWaiters()
	t.l.remove(t)
}

// closeOnce closes a channel that may be closed already.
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

// fail ends the wait of every caller; after a decision there is nothing to fail. The
// caller holds mu.
func (t *transaction) fail(err error) {
	if !isClosed(t.decided) {
		t.err = err
		close(t.decided)
	}
}

// state is the record, with the acknowledgements heard so far, and the results.
func (t *transaction) state() (rec *fsm.Txn, results [][]byte, err error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if rec = t.rec; rec != nil && t.d != nil {
		rec = twophase.Acknowledged(rec, t.d.Settled)
	}
	return rec, t.results, t.err
}

// progress is how far the calls to each branch have come.
func (t *transaction) progress() []twophase.Branch {
	t.mu.Lock()
	defer t.mu.Unlock()
	list := make([]twophase.Branch, len(t.branches))
	for i := range list {
		if t.d != nil {
			list[i] = t.d.Branch(i)
		}
	}
	return list
}
