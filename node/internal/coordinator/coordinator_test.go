package coordinator

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc"

	"github.com/concordat-tx/concordat/cluster"
	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/node/internal/twophase"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/auth"
)

// newTestLeadership returns a leadership whose replica does not run, and that does not probe participants.
func newTestLeadership(ctx context.Context, dial func(string, auth.Identity) (*rpc.Conn, error)) *Leadership {
	c := &Coordinator{Deps: Deps{Replica: &cluster.Replica{}, Log: hclog.NewNullLogger(), Dial: dial, Config: Config{CallTimeout: time.Hour}}, metrics: newMetrics(prometheus.NewRegistry())}
	l := &Leadership{
		Coordinator: c, ctx: ctx, start: time.Now(), closed: true,
		transactions: map[string]*transaction{}, clients: map[string]*participantClient{}, conflicts: conflictState{inOrderUntil: map[string]time.Duration{}},
		attempts: twophase.NewAttempts(fsm.Attempt{Generation: 1, Term: 2}, 0, nil),
	}
	l.driver = twophase.Config{RetryMin: time.Hour, RetryMax: time.Hour, Jitter: jitter, InOrder: l.inOrder, Reach: l.reachOf, Backlog: l.inactive.Load}
	return l
}

// reachableClient returns a client that considers its participant reachable.
func (l *Leadership) reachableClient(name string) *participantClient {
	p := l.client(name)
	p.problem, p.inUse = nil, "127.0.0.1:1"
	return p
}

func (l *Leadership) add(id string, state fsm.State, participants ...string) *transaction {
	rec := &fsm.Txn{ID: id, Attempt: l.attempts.Allocate(), State: state, TimeoutMS: 1000}
	for _, name := range participants {
		rec.Branches = append(rec.Branches, fsm.Branch{Participant: name, Vote: fsm.VotePrepared})
	}
	t := l.addLocked(id, "client/ann", fsm.Digest{}, participants, 0)
	t.shared.rec = rec
	return t
}

func (p *participantClient) setSettling(n int) {
	p.calls.mu.Lock()
	defer p.calls.mu.Unlock()
	p.calls.inFlight = n
}

// pending returns the number of Commits and Rollbacks that are queued or in flight.
func (q *callQueue) pending() int {
	q.mu.Lock()
	defer q.mu.Unlock()
	return q.inFlight + len(q.waiting)
}

func failDial(string, auth.Identity) (*rpc.Conn, error) { return nil, errors.New("dial failed") }

// Freeing a slot sends another transaction's call. If that call fails immediately, its transaction runs on the
// same stack. This must not deadlock with a closing leadership.
func TestNestedHandlersDoNotDeadlockWithClose(t *testing.T) {
	var l *Leadership
	closed := make(chan struct{})
	l = newTestLeadership(t.Context(), func(string, auth.Identity) (*rpc.Conn, error) {
		go func() {
			defer close(closed)
			l.handlers.close()
		}()
		for l.handlers.enter() { // spin until close is waiting
			l.handlers.leave()
		}
		return nil, errors.New("dial failed")
	})
	p := l.reachableClient("p")
	p.setSettling(maxSettling)
	waits := l.add("waits", fsm.Committing, "p")
	waits.start(waits.shared.rec)
	p.setSettling(maxSettling - 1)
	l.handlers.enter()
	p.dispatch()
	l.handlers.leave()
	<-closed
	if pending := p.calls.pending(); pending != maxSettling-1 {
		t.Errorf("%d are pending", pending)
	}
}

func TestGateWaitsForThoseInside(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var g gate
		if entered := []bool{g.enter(), g.enter()}; slices.Contains(entered, false) {
			t.Fatal("an open gate has refused")
		}
		closed := make(chan struct{})
		go func() {
			defer close(closed)
			g.close()
		}()
		for range 2 {
			if synctest.Wait(); isClosed(closed) || g.enter() {
				t.Fatal("close has returned early, or admits others")
			}
			g.leave()
		}
		if <-closed; g.enter() {
			t.Error("a closed gate has admitted")
		}
	})
}

// A call frees its slot whether it is cancelled while queued, while being sent, or after it failed.
func TestCancelledCallFreesItsSlot(t *testing.T) {
	p := newTestLeadership(t.Context(), failDial).reachableClient("p")
	for range 2000 {
		c := &call{op: twophase.Commit, done: func(error) {}}
		var all sync.WaitGroup
		all.Go(func() { p.start(c) })
		all.Go(func() { c.cancel() })
		all.Wait()
		p.dispatch()
		if pending := p.calls.pending(); pending != 0 {
			t.Fatalf("%d slots leaked", pending)
		}
	}
}

// A batch to a stalled participant takes CallTimeout, and the other branches of its records get no driver meanwhile.
func TestNoBatchFollowsAFailedOne(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var sent atomic.Int32
		p := newTestLeadership(t.Context(), func(address string, id auth.Identity) (*rpc.Conn, error) {
			sent.Add(1)
			return failDial(address, id)
		}).reachableClient("p")
		closeOnce(p.probed)
		const n = 3 * maxBatches * maxSettleBatch
		r := &backlogRecord{}
		r.untried.Store(n + 1) // another participant has a branch too
		p.deliverBacklog(slices.Repeat([]backlogBranch{{r, 0}}, n))
		if sent.Load() > maxBatches || r.untried.Load() != 1 || !r.failed.Load() {
			t.Errorf("%d batches were sent, and %d branches are untried", sent.Load(), r.untried.Load())
		}
	})
}

// Calls to a participant that is down fail without dialing, including queued calls.
func TestNothingIsSentToAParticipantThatIsDown(t *testing.T) {
	dials := 0
	p := newTestLeadership(t.Context(), func(string, auth.Identity) (*rpc.Conn, error) { dials++; return nil, errors.New("dial failed") }).client("p")
	var errs []error
	start := func(op twophase.Op) { p.start(&call{op: op, done: func(err error) { errs = append(errs, err) }}) }
	p.setSettling(maxSettling)
	start(twophase.Commit)
	start(twophase.Prepare)
	if pending := p.calls.pending(); pending != maxSettling+1 || len(errs) != 1 {
		t.Errorf("%d are pending, %d ended", pending, len(errs))
	}
	p.setSettling(0)
	p.dispatch()
	if pending := p.calls.pending(); pending != 0 || len(errs) != 2 || dials != 0 || !errors.Is(errors.Join(errs...), twophase.ErrDown) {
		t.Errorf("%d are pending after %d dials; errors: %v", pending, dials, errs)
	}
}

// A call raises the participant's fence, which would hide that the log has lost history (P14). So an endpoint gets
// no calls until a probe has read its identity and fence. Later, an error response does not make it count as down.
func TestFailedProbeDoesNotMakeAnEndpointHealthy(t *testing.T) {
	for _, reason := range []rpc.ErrorReason{rpc.ReasonOverloaded, rpc.ReasonInternal, rpc.ReasonPermissionDenied} {
		fail := func(context.Context, string, any, any, *grpc.ClientConn, grpc.UnaryInvoker, ...grpc.CallOption) error {
			return rpc.Errorf(reason, "not now")
		}
		p := newTestLeadership(t.Context(), rpc.Dialer(nil, rpc.WithInterceptor(fail))).client("p")
		e := endpoint{address: "127.0.0.1:1", problem: errNotProbed, timeout: time.Hour}
		p.endpoints = []endpoint{e}
		if e.problem = p.probe(t.Context(), e); e.describeProblem() != "fails the probe: not now" {
			t.Errorf("%s at the first probe: problem %q", reason, e.describeProblem())
		}
		e.problem = nil
		if err := p.probe(t.Context(), e); err != nil {
			t.Errorf("%s from a healthy endpoint: %v", reason, err)
		}
		if err := p.spare[e.address].Close(); err != nil { // it was kept for the next probe
			t.Error(err)
		}
	}
}

func TestCancelledCallIsNotSent(t *testing.T) {
	p := newTestLeadership(t.Context(), failDial).reachableClient("p")
	p.setSettling(maxSettling)
	var ended error
	c := &call{op: twophase.Commit, done: func(err error) { ended = err }}
	p.start(c)
	c.cancel()
	p.setSettling(0)
	p.dispatch()
	if rpc.ReasonOf(ended) != rpc.ReasonCancelled || p.calls.pending() != 0 {
		t.Errorf("the call ended with %v, %d are pending", ended, p.calls.pending())
	}
}

// Regression test: a new leader that started 77,000 transactions together starved Raft and lost its leadership.
func TestResumedTransactionsStartInChunks(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := newTestLeadership(t.Context(), failDial)
		var resumed []*transaction
		for i := range 2 * resumeChunk {
			resumed = append(resumed, l.add(fmt.Sprint(i), fsm.Committing, "p"))
		}
		want := func(n int) {
			t.Helper()
			started := 0
			for _, r := range resumed {
				r.shared.mu.Lock()
				if r.shared.driver != nil {
					started++
				}
				r.shared.mu.Unlock()
			}
			if started != n {
				t.Errorf("%d were started, want %d", started, n)
			}
		}
		done := make(chan struct{})
		go func() {
			defer close(done)
			l.startResumed(resumed)
		}()
		synctest.Wait()
		want(resumeChunk)
		<-done
		want(2 * resumeChunk)
	})
}

// The result of a replaced call is ignored.
func TestLateVoteLeavesTheCommitAlone(t *testing.T) {
	l := newTestLeadership(t.Context(), failDial)
	txn := l.add("t", fsm.Committing, "p")
	txn.shared.driver, _ = twophase.New(&l.driver, txn.shared.rec, 1)
	commit := &call{op: twophase.Commit}
	txn.handler.branches[0].inFlight = commit
	txn.onResponse(0, &call{op: twophase.Prepare}, errors.New("late"), nil)
	if txn.handler.branches[0].inFlight != commit || txn.participants[0].undelivered.Used() != 0 || l.inactive.Load() != 0 {
		t.Errorf("Commit in flight: %v; %d inactive transactions", txn.handler.branches[0].inFlight == commit, l.inactive.Load())
	}
}

// If the decision is applied just after close has failed the callers, they still get OUTCOME_UNKNOWN.
func TestDecisionAfterClose(t *testing.T) {
	l := newTestLeadership(t.Context(), failDial)
	txn := l.add("t", fsm.Committing, "p")
	txn.shared.driver, _ = twophase.New(&l.driver, txn.shared.rec, 1)
	l.close()
	txn.execute(twophase.Effect{Op: twophase.Decided})
	if _, _, err := txn.state(); rpc.ReasonOf(err) != rpc.ReasonOutcomeUnknown {
		t.Errorf("callers got %v, want OUTCOME_UNKNOWN", err)
	}
}

// After a conflict in a database, the transaction's participants are prepared sequentially for inOrderFor.
func TestInOrderAfterAConflict(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := &Leadership{start: time.Now(), conflicts: conflictState{inOrderUntil: map[string]time.Duration{}}}
		over := func(names ...string) *fsm.Txn {
			rec := &fsm.Txn{}
			for _, name := range names {
				rec.Branches = append(rec.Branches, fsm.Branch{Participant: name})
			}
			return rec
		}
		check := func(want bool, names ...string) {
			t.Helper()
			if l.inOrder(over(names...)) != want {
				t.Errorf("%v: in order is %v", names, !want)
			}
		}
		check(false, "a", "b")
		l.markInOrder(l.now(), over("a", "b"))
		check(true, "c", "b", "a")
		check(false, "a", "c")
		check(false, "a")
		time.Sleep(inOrderFor)
		check(false, "a", "b")
	})
}

// Get reports COMMITTED only after Finish is logged. Otherwise a new leader could report COMMITTING again.
func TestGetWaitsForFinish(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := newTestLeadership(t.Context(), failDial)
		txn := l.add("t", fsm.Committing, "p")
		txn.shared.driver, _ = twophase.New(&l.driver, txn.shared.rec, 1)
		get := func() (TransactionView, error) {
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			defer cancel()
			return l.Get(ctx, "t")
		}
		if a, err := get(); err != nil || a.Record != txn.shared.rec && a.Record.State != fsm.Committing {
			t.Errorf("committing: %v, %v", a.Record, err)
		}
		txn.shared.driver.OnAck(2, 0, fsm.SettledDone)
		if a, err := get(); !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("acknowledged but not logged: %v, %v", a.Record, err)
		}
		logged := *txn.shared.rec
		logged.State, logged.FinishIndex = fsm.Committed, 9
		time.AfterFunc(time.Millisecond, func() {
			txn.shared.mu.Lock()
			defer txn.shared.mu.Unlock()
			txn.shared.rec = &logged
		})
		if a, err := get(); err != nil || a.Record != &logged {
			t.Errorf("logged: %v, %v", a.Record, err)
		}
	})
}

// The clocks of two leaders may differ, and jump.
func TestAgeOfAResumedTransaction(t *testing.T) {
	now := time.Now()
	for begun, want := range map[time.Time]time.Duration{
		now.Add(-time.Minute): time.Minute, now.Add(time.Hour): 0, now.AddDate(-300, 0, 0): maxAge, time.UnixMilli(0): 0,
	} {
		if age := ageOf(&fsm.Txn{BegunMS: begun.UnixMilli()}, now).Round(time.Second); age != want {
			t.Errorf("begun at %v: age %v, want %v", begun, age, want)
		}
	}
}

// Transactions that an earlier leader decided do not count against the limits on active transactions.
func TestBacklogIsNotActive(t *testing.T) {
	l := newTestLeadership(t.Context(), failDial)
	txn := l.add("t", fsm.Committing, "p")
	txn.backlog = true
	txn.setInactive(true)
	txn.shared.driver, _ = twophase.New(&l.driver, txn.shared.rec, 1)
	txn.updateCounters()
	if active := txn.participants[0].active.Used(); active != 0 || l.inactive.Load() != 1 {
		t.Errorf("%d are active, %d inactive", active, l.inactive.Load())
	}
	txn.shared.retired = true
	txn.updateCounters()
	if n := l.inactive.Load(); n != 0 {
		t.Errorf("%d are inactive after removal", n)
	}
}
