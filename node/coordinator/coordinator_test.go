package coordinator

import (
	"context"
	"errors"
	"fmt"
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/prometheus/client_golang/prometheus"

	"github.com/concordat-tx/concordat/cluster"
	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/node/twophase"
	"github.com/concordat-tx/concordat/rpc"
)

// newTestLeadership is a leadership without a replica, whose participants are not probed.
func newTestLeadership(ctx context.Context, dial func(string) (*rpc.Conn, error)) *Leadership {
	c := &Coordinator{Deps: Deps{Log: hclog.NewNullLogger(), Dial: dial, Config: Config{CallTimeout: time.Hour}}, metrics: newMetrics(prometheus.NewRegistry())}
	l := &Leadership{
		Deps: c.Deps, coordinator: c, metrics: c.metrics, ctx: ctx, start: time.Now(), closed: true,
		transactions: map[string]*transaction{}, clients: map[string]*participantClient{}, prepareInOrderUntil: map[string]time.Duration{},
		attempts: twophase.NewAttempts(fsm.Attempt{Generation: 1, Term: 2}, nil),
	}
	l.driver = twophase.Config{RetryMin: time.Hour, RetryMax: time.Hour, Jitter: jitter}
	return l
}

// answering is a client that takes its participant to answer.
func (l *Leadership) answering(name string) *participantClient {
	p := l.client(name)
	p.problem, p.inUse = nil, "127.0.0.1:1"
	return p
}

func (l *Leadership) add(id string, state fsm.State, participants ...string) *transaction {
	rec := &fsm.Txn{ID: id, Attempt: l.attempts.Allocate(), State: state, TimeoutMS: 1000}
	for _, name := range participants {
		rec.Branches = append(rec.Branches, fsm.Branch{Participant: name, Vote: fsm.VotePrepared})
	}
	t := newTransaction(l, id, fsm.Digest{}, len(participants))
	t.rec = rec
	l.addLocked(t, participants)
	return t
}

func (p *participantClient) setSettling(n int) {
	p.calls.mu.Lock()
	defer p.calls.mu.Unlock()
	p.calls.settling = n
}

// owed counts the Commits and Rollbacks that are not answered.
func (q *callQueue) owed() int {
	q.mu.Lock()
	defer q.mu.Unlock()
	return q.settling + len(q.waiting)
}

func noWay(string) (*rpc.Conn, error) { return nil, errors.New("no way") }

// A call that ends makes room for one of another transaction, which fails at once: the
// other transaction is run on the same stack, while the leadership waits to end. It ends.
func TestTransactionsRunEachOtherAsTheLeadershipEnds(t *testing.T) {
	var l *Leadership
	closed := make(chan struct{})
	l = newTestLeadership(t.Context(), func(string) (*rpc.Conn, error) {
		go func() {
			defer close(closed)
			l.handlers.Lock()
		}()
		for l.handlers.TryRLock() { // until it waits for those inside
			l.handlers.RUnlock()
		}
		return nil, errors.New("no way")
	})
	p := l.answering("p")
	p.setSettling(maxSettling)
	waits := l.add("waits", fsm.Committing, "p")
	waits.start(waits.rec)
	p.setSettling(maxSettling - 1)
	l.handlers.RLock()
	p.dispatch()
	l.handlers.RUnlock()
	<-closed
	if owed := p.calls.owed(); owed != maxSettling-1 {
		t.Errorf("%d are owed", owed)
	}
}

// However a call ends, its place is free for the next: cancelled while it waits, is sent or has failed.
func TestPlacesAreGivenBack(t *testing.T) {
	p := newTestLeadership(t.Context(), noWay).answering("p")
	for range 2000 {
		c := &call{op: twophase.Commit, done: func(error) {}}
		var all sync.WaitGroup
		all.Go(func() { p.start(c) })
		all.Go(func() { p.cancel(c) })
		all.Wait()
		p.dispatch()
		if owed := p.calls.owed(); owed != 0 {
			t.Fatalf("%d places are taken", owed)
		}
	}
}

// Calls for a decision are owed until they have ended, also those that wait. A participant
// that is down is not called, and what waits for it fails.
func TestNothingIsSentToAParticipantThatIsDown(t *testing.T) {
	dials := 0
	p := newTestLeadership(t.Context(), func(string) (*rpc.Conn, error) { dials++; return nil, errors.New("no way") }).client("p")
	var errs []error
	start := func(op twophase.Op) { p.start(&call{op: op, done: func(err error) { errs = append(errs, err) }}) }
	p.setSettling(maxSettling)
	start(twophase.Commit)
	start(twophase.Prepare)
	if owed := p.calls.owed(); owed != maxSettling+1 || len(errs) != 1 {
		t.Errorf("%d are owed, %d ended", owed, len(errs))
	}
	p.setSettling(0)
	p.dispatch()
	if owed := p.calls.owed(); owed != 0 || len(errs) != 2 || dials != 0 || !errors.Is(errors.Join(errs...), twophase.ErrDown) {
		t.Errorf("%d are owed after %d dials; calls came to %v", owed, dials, errs)
	}
}

// A Commit that is cancelled while it waits for room is not sent.
func TestCancelledCallIsNotSent(t *testing.T) {
	p := newTestLeadership(t.Context(), noWay).answering("p")
	p.setSettling(maxSettling)
	var ended error
	c := &call{op: twophase.Commit, done: func(err error) { ended = err }}
	p.start(c)
	p.cancel(c)
	p.setSettling(0)
	p.dispatch()
	if rpc.ReasonOf(ended) != rpc.ReasonCancelled || p.calls.owed() != 0 {
		t.Errorf("the call ended with %v, %d are owed", ended, p.calls.owed())
	}
}

// An undecided transaction of an older generation waits for an operator. Its abort asks no
// participant to prepare, since that one may have committed.
func TestAbortOfAnOlderGenerationPreparesNothing(t *testing.T) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	cfg := cluster.DefaultConfig()
	cfg.NodeID, cfg.DataDir, cfg.Listener, cfg.Logger = "n1", t.TempDir(), listener, hclog.NewNullLogger()
	cfg.Peers = []cluster.Peer{{ID: "n1", Address: listener.Addr().String()}}
	replica, err := cluster.Open(cfg)
	if err != nil {
		t.Fatal(err)
	}
	defer replica.Close(context.Background())
	var calls atomic.Int64
	l := newTestLeadership(t.Context(), func(string) (*rpc.Conn, error) { calls.Add(1); return nil, errors.New("no way") })
	l.Replica = replica
	l.answering("p")
	f := l.add("t", fsm.Preparing, "p")
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	_, _ = l.abort(ctx, f, "")
	if decision := f.d.Decision(); decision == nil || decision.Commit || calls.Load() > 0 {
		t.Errorf("decision %+v after %d calls", decision, calls.Load())
	}
}

// A new leader that started 77,000 transactions at once kept Raft from the processor and lost the leadership.
func TestResumedTransactionsStartInChunks(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := newTestLeadership(t.Context(), noWay)
		var resumed []*transaction
		for i := range 2 * resumeChunk {
			resumed = append(resumed, l.add(fmt.Sprint(i), fsm.Committing, "p"))
		}
		want := func(n int) {
			t.Helper()
			started := 0
			for _, r := range resumed {
				r.mu.Lock()
				if r.d != nil {
					started++
				}
				r.mu.Unlock()
			}
			if started != n {
				t.Errorf("%d were started, should be %d", started, n)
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

// The answer to a call that was replaced changes nothing.
func TestLateVoteLeavesTheCommitAlone(t *testing.T) {
	l := newTestLeadership(t.Context(), noWay)
	f := l.add("t", fsm.Committing, "p")
	f.d, _ = twophase.New(&l.driver, f.rec, 1)
	commit := &call{op: twophase.Commit}
	f.branches[0].out = commit
	f.answered(0, &call{op: twophase.Prepare}, errors.New("late"), nil)
	if f.branches[0].out != commit || f.branches[0].undelivered.Load() != 0 || l.inactive.Load() != 0 {
		t.Errorf("the commit is out: %v, %d wait", f.branches[0].out == commit, l.inactive.Load())
	}
}

// The answer of Decide is in the transaction's hands when the leadership ends and
// fails every waiting caller: they are told "unknown", and the transaction goes on.
func TestDecideIsAnsweredAsTheLeadershipEnds(t *testing.T) {
	l := newTestLeadership(t.Context(), noWay)
	f := l.add("t", fsm.Committing, "p")
	f.d, _ = twophase.New(&l.driver, f.rec, 1)
	l.close()
	f.do(twophase.Effect{Op: twophase.Decided})
	if _, _, err := f.state(); rpc.ReasonOf(err) != rpc.ReasonOutcomeUnknown {
		t.Errorf("callers are told %v", err)
	}
}

// Participants of a transaction that met a conflict in a database prepare in
// order with each other, for a while.
func TestInOrderAfterAConflict(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := &Leadership{start: time.Now(), prepareInOrderUntil: map[string]time.Duration{}}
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
		l.orderFrom(l.now(), over("a", "b"))
		check(true, "c", "b", "a")
		check(false, "a", "c")
		check(false, "a")
		time.Sleep(inOrderFor)
		check(false, "a", "b")
	})
}

// What only the leader has heard is not told as the state: a new leader would
// tell COMMITTING after this one told COMMITTED.
func TestStateIsToldWhenItIsLogged(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := newTestLeadership(t.Context(), noWay)
		f := l.add("t", fsm.Committing, "p")
		f.d, _ = twophase.New(&l.driver, f.rec, 1)
		get := func() (TransactionView, error) {
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			defer cancel()
			return l.Get(ctx, "t")
		}
		if a, err := get(); err != nil || a.Record != f.rec && a.Record.State != fsm.Committing {
			t.Errorf("committing: %v, %v", a.Record, err)
		}
		f.d.OnAck(2, 0, fsm.SettledDone)
		if a, err := get(); !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("heard and not logged: %v, %v", a.Record, err)
		}
		logged := *f.rec
		logged.State, logged.FinishIndex = fsm.Committed, 9
		time.AfterFunc(time.Millisecond, func() {
			f.mu.Lock()
			defer f.mu.Unlock()
			f.rec = &logged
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

// What an earlier leader has decided takes no place of new transactions, however much it is.
func TestBacklogIsNotActive(t *testing.T) {
	l := newTestLeadership(t.Context(), noWay)
	f := l.add("t", fsm.Committing, "p")
	f.backlog = true
	f.setInactive(true)
	f.d, _ = twophase.New(&l.driver, f.rec, 1)
	f.countWaiting()
	if active := f.branches[0].active.Load(); active != 0 || l.inactive.Load() != 1 {
		t.Errorf("%d are active, %d wait", active, l.inactive.Load())
	}
	f.gone = true
	f.countWaiting()
	if n := l.inactive.Load(); n != 0 {
		t.Errorf("%d wait after its end", n)
	}
}
