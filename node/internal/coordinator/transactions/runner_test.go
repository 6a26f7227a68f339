package transactions

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/prometheus/client_golang/prometheus"

	"github.com/concordat-tx/concordat/cluster"
	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/node/internal/coordinator/byname"
	"github.com/concordat-tx/concordat/node/internal/coordinator/metrics"
	"github.com/concordat-tx/concordat/node/internal/coordinator/participants"
	"github.com/concordat-tx/concordat/node/internal/coordinator/replicated"
	"github.com/concordat-tx/concordat/node/internal/coordinator/reports"
	"github.com/concordat-tx/concordat/node/internal/twophase"
	"github.com/concordat-tx/concordat/rpc"
)

// newTestRunner returns a runner whose replica does not run, and whose participants are down.
func newTestRunner(ctx context.Context) *Runner {
	attempts := twophase.NewAttempts(fsm.Attempt{Generation: 1, Term: 2}, 0, nil)
	state := &replicated.State{Replica: &cluster.Replica{}, Ctx: ctx, Start: time.Now(), Attempts: attempts}
	m := metrics.New(prometheus.NewRegistry())
	clients := participants.New(participants.Deps{State: state, Metrics: m})
	clients.Close() // so that they do not probe
	return New(Deps{
		Config: Config{RetryMin: time.Hour, RetryMax: time.Hour}, State: state, Clients: clients, Metrics: m, Log: hclog.NewNullLogger(),
		Reports: reports.New(reports.Deps{ByName: byname.New(m)}),
	})
}

func (rn *Runner) add(id string, state fsm.State, participants ...string) *transaction {
	rec := &fsm.Txn{ID: id, Attempt: rn.State.Attempts.Allocate(), State: state, TimeoutMS: 1000}
	for _, name := range participants {
		rec.Branches = append(rec.Branches, fsm.Branch{Participant: name, Vote: fsm.VotePrepared})
	}
	t := rn.addLocked(id, "client/ann", fsm.Digest{}, participants, 0)
	t.shared.rec = rec
	return t
}

// Freeing a slot sends another transaction's call. If that call fails immediately, its transaction runs on the
// same stack. This must not deadlock with a closing leadership.
func TestNestedHandlersDoNotDeadlockWithClose(t *testing.T) {
	rn := newTestRunner(t.Context())
	nested := rn.add("nested", fsm.Committing, "p")
	closed := make(chan struct{})

	rn.handlers.enter() // the outer handler
	go func() {
		defer close(closed)
		rn.handlers.close()
	}()
	for rn.handlers.enter() { // spin until close is waiting
		rn.handlers.leave()
	}
	nested.start(nested.shared.rec)
	rn.handlers.leave()

	if <-closed; nested.shared.driver != nil {
		t.Error("an event was handled after the close")
	}
}

// A batch to a stalled participant takes CallTimeout, and the other branches of its records get no driver meanwhile.
func TestNoBatchFollowsAFailedOne(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var sent atomic.Int32
		fail := func([]backlogBranch) []bool {
			sent.Add(1)
			return nil
		}
		const n = 3 * participants.MaxBatches * maxSettleBatch
		r := &backlogRecord{}
		r.untried.Store(n + 1) // another participant has a branch too
		newTestRunner(t.Context()).tryInBatches(slices.Repeat([]backlogBranch{{r, 0}}, n), fail)
		if sent.Load() > participants.MaxBatches || r.untried.Load() != 1 || !r.failed.Load() {
			t.Errorf("%d batches were sent, and %d branches are untried", sent.Load(), r.untried.Load())
		}
	})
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

// A new leader that starts its whole backlog at once would starve Raft and lose its leadership.
func TestResumedTransactionsStartInChunks(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		rn := newTestRunner(t.Context())
		var resumed []*transaction
		for i := range 2 * resumeChunk {
			resumed = append(resumed, rn.add(fmt.Sprint(i), fsm.Committing, "p"))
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
			rn.startResumed(resumed)
		}()
		synctest.Wait()
		want(resumeChunk)
		<-done
		want(2 * resumeChunk)
	})
}

// The result of a replaced call is ignored.
func TestLateVoteLeavesTheCommitAlone(t *testing.T) {
	rn := newTestRunner(t.Context())
	txn := rn.add("t", fsm.Committing, "p")
	txn.shared.driver, _ = twophase.New(&rn.driver, txn.shared.rec, 1)
	commit := &participants.Call{Op: twophase.Commit}
	txn.handler.branches[0].inFlight = commit
	txn.onResponse(0, &participants.Call{Op: twophase.Prepare}, errors.New("late"), nil)
	if txn.handler.branches[0].inFlight != commit || txn.participants[0].Undelivered().Used() != 0 || rn.inactive.Load() != 0 {
		t.Errorf("Commit in flight: %v; %d inactive transactions", txn.handler.branches[0].inFlight == commit, rn.inactive.Load())
	}
}

// If the decision is applied just after close has failed the callers, they still get OUTCOME_UNKNOWN.
func TestDecisionAfterClose(t *testing.T) {
	rn := newTestRunner(t.Context())
	txn := rn.add("t", fsm.Committing, "p")
	txn.shared.driver, _ = twophase.New(&rn.driver, txn.shared.rec, 1)
	rn.Close()
	txn.execute(twophase.Effect{Op: twophase.Decided})
	if _, _, err := txn.state(); rpc.ReasonOf(err) != rpc.ReasonOutcomeUnknown {
		t.Errorf("callers got %v, want OUTCOME_UNKNOWN", err)
	}
}

// After a conflict in a database, the transaction's participants are prepared sequentially for inOrderFor.
func TestInOrderAfterAConflict(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		rn := newTestRunner(t.Context())
		over := func(names ...string) *fsm.Txn {
			rec := &fsm.Txn{}
			for _, name := range names {
				rec.Branches = append(rec.Branches, fsm.Branch{Participant: name})
			}
			return rec
		}
		check := func(want bool, names ...string) {
			t.Helper()
			if rn.inOrder(over(names...)) != want {
				t.Errorf("%v: in order is %v", names, !want)
			}
		}
		check(false, "a", "b")
		rn.markInOrder(rn.State.Now(), over("a", "b"))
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
		rn := newTestRunner(t.Context())
		txn := rn.add("t", fsm.Committing, "p")
		txn.shared.driver, _ = twophase.New(&rn.driver, txn.shared.rec, 1)
		get := func() (View, error) {
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			defer cancel()
			return rn.Get(ctx, "t")
		}
		if a, err := get(); err != nil || a.Record != txn.shared.rec && a.Record.State != fsm.Committing {
			t.Errorf("committing: %v, %v", a.Record, err)
		}
		txn.shared.driver.OnAck(2, 0, fsm.SettledDone)
		if a, err := get(); !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("acknowledged but not logged: %v, %v", a.Record, err)
		}
		logged := *txn.shared.rec
		logged.State = fsm.Committed
		logged.FinishIndex = 9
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
	rn := newTestRunner(t.Context())
	txn := rn.add("t", fsm.Committing, "p")
	txn.backlog = true
	txn.setInactive(true)
	txn.shared.driver, _ = twophase.New(&rn.driver, txn.shared.rec, 1)
	txn.updateCounters()
	if active := txn.participants[0].Active().Used(); active != 0 || rn.inactive.Load() != 1 {
		t.Errorf("%d are active, %d inactive", active, rn.inactive.Load())
	}
	txn.shared.retired = true
	txn.updateCounters()
	if n := rn.inactive.Load(); n != 0 {
		t.Errorf("%d are inactive after removal", n)
	}
}
