package participant_test

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// delayInquiries suppresses inquiries that the test does not trigger.
func delayInquiries(cfg *participant.Config, _ *counter) { cfg.InquiryDelay = time.Minute }

// After a restart, prepared branches are settled immediately, although one node hangs and another knows only
// some outcomes.
func TestInquiryAfterRestart(t *testing.T) { synctest.Test(t, testInquiryAfterRestart) }

func testInquiryAfterRestart(t *testing.T) {
	follower, hanging, leader := newFakeNode(false), newFakeNode(false), newFakeNode(true)
	nodes := fakeCluster{follower, hanging, leader}
	f := newFixture(t, nodes, delayInquiries)
	a, b, c := work("a", 1, "add ka"), work("b", 2, "add kb"), work("c", 3, "add kc")
	for _, w := range []participant.Work{a, b, c} {
		f.mustPrepare(w)
	}
	follower.setAnswer(a.Ref, pb.BranchOutcome_COMMIT)
	hanging.set(func(l *fakeNode) { l.hanging = true })
	leader.setAnswer(b.Ref, pb.BranchOutcome_ABORT)
	leader.setAnswer(c.Ref, pb.BranchOutcome_WAIT)
	start := time.Now()
	f.restart(nodes)
	f.eventually("the decided branches are settled", func() bool { return f.metric("prepared") == 1 })
	if d := time.Since(start); d > 2*time.Second {
		t.Errorf("settling after a restart took %v", d)
	}
	if f.c.count("ka") != 1 || f.c.count("kb") != 0 || f.c.entry("c").Held == nil {
		t.Errorf("counts %d, %d; c: %+v", f.c.count("ka"), f.c.count("kb"), f.c.entry("c"))
	}
	leader.setAnswer(c.Ref, pb.BranchOutcome_COMMIT)
	f.eventually("the last is settled", func() bool { return f.metric("prepared") == 0 })
	if f.c.count("kc") != 1 || f.metric("oldest_prepared_seconds") != 0 || f.metric("inquiries_total", "answer=COMMIT") < 2 {
		t.Errorf("oldest %v, inquiries %v", f.metric("oldest_prepared_seconds"), f.metric("inquiries_total", "answer=COMMIT"))
	}
}

// After a partition heals, an inquiry settles the branch within 2 s.
func TestPartitionHeals(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := newFakeNode(true)
		l.down = true
		f := newFixture(t, fakeCluster{l}, nil)
		w := work("t", 1, "add k")
		f.mustPrepare(w)
		time.Sleep(time.Minute)
		l.set(func(l *fakeNode) { l.down = false; l.answers[w.Ref] = pb.BranchOutcome_ABORT })
		advance(1200 * time.Millisecond)
		if f.c.entry("t").Held != nil {
			t.Errorf("still held")
		}
	})
}

// No inquiry is sent before the delay. After WAIT, it is repeated every 0.5 to 2 s.
func TestInquiryDelay(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := newFakeNode(true)
		f := newFixture(t, fakeCluster{l}, func(cfg *participant.Config, _ *counter) { cfg.ForgetEvery = time.Hour })
		w := work("t", 1, "add k")
		l.setAnswer(w.Ref, pb.BranchOutcome_WAIT)
		f.mustPrepare(w)
		advance(499 * time.Millisecond)
		if n := l.calls(); n != 0 {
			t.Errorf("asked %d times before the delay", n)
		}
		advance(200 * time.Millisecond)
		if n := l.calls(); n != 1 {
			t.Errorf("asked %d times after the delay, want 1", n)
		}
		advance(20 * time.Second)
		if n := l.calls(); n < 10 || n > 18 {
			t.Errorf("asked %d times in 20 s of WAIT", n)
		}
	})
}

// A branch that the cluster cannot settle stays prepared and raises one alert, which a decision resolves.
func TestKeptBranches(t *testing.T) {
	for _, tt := range []struct {
		answer pb.BranchOutcome_Answer
		kind   string
	}{{pb.BranchOutcome_FORGOTTEN, "forgotten"}, {pb.BranchOutcome_MISMATCH, "mismatch"}} {
		t.Run(tt.kind, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				l := newFakeNode(true)
				f := newFixture(t, fakeCluster{l}, func(cfg *participant.Config, _ *counter) { cfg.ForgetEvery = time.Hour })
				w := work("t", 1, "add k")
				l.setAnswer(w.Ref, tt.answer)
				f.mustPrepare(w)
				advance(25 * time.Second)
				if l.calls() > 2 || f.c.entry("t").Held == nil {
					t.Errorf("asked %d times; entry %+v", l.calls(), f.c.entry("t"))
				}
				if f.metric("alerts", "kind="+tt.kind) != 1 || f.log.lines("ERROR", "alert="+tt.kind) != 1 {
					t.Errorf("alerts: %v\n%s", f.metric("alerts", "kind="+tt.kind), f.log)
				}
				advance(time.Minute)
				if f.metric("alerts", "kind=in_doubt") != 0 {
					t.Errorf("an alert blames the connection although the cluster has answered:\n%s", f.log)
				}
				f.mustSettle(f.rollback(w))
				if f.metric("alerts", "kind="+tt.kind) != 0 || f.log.lines("INFO", "alert="+tt.kind) != 1 {
					t.Errorf("not resolved: %v\n%s", f.metric("alerts", "kind="+tt.kind), f.log)
				}
			})
		})
	}
}

// A branch prepared for longer than AlertAfter raises one alert, which the decision resolves.
func TestAlertInDoubt(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := newFakeNode(true)
		f := newFixture(t, fakeCluster{l}, nil)
		w := work("t", 1, "add k")
		l.setAnswer(w.Ref, pb.BranchOutcome_WAIT)
		f.mustPrepare(w)
		advance(29 * time.Second)
		if f.metric("alerts", "kind=in_doubt") != 0 {
			t.Errorf("alerted too early")
		}
		advance(60 * time.Second)
		if f.metric("alerts", "kind=in_doubt") != 1 || f.log.lines("ERROR", "alert=in_doubt") != 1 {
			t.Errorf("alerts %v\n%s", f.metric("alerts", "kind=in_doubt"), f.log)
		}
		if got := f.metric("oldest_prepared_seconds"); got != 89 {
			t.Errorf("oldest %v s, want 89", got)
		}
		l.setAnswer(w.Ref, pb.BranchOutcome_COMMIT)
		advance(2 * time.Second)
		if f.metric("alerts", "kind=in_doubt") != 0 || f.log.lines("INFO", "alert=in_doubt") != 1 || f.c.count("k") != 1 {
			t.Errorf("not resolved\n%s", f.log)
		}
	})
}

// A decision for a different attempt is not acknowledged, and triggers an inquiry about the held attempt.
func TestOtherHeldTriggersInquiry(t *testing.T) {
	l := newFakeNode(true)
	f := newFixture(t, dialNodes(t, l), delayInquiries)
	older, newer := work("t", 1, "add k"), work("t", 2, "add k2")
	f.mustPrepare(older)
	l.setAnswer(older.Ref, pb.BranchOutcome_ABORT)
	_, err := f.rollback(newer)
	f.wantReason(err, rpc.ReasonOtherHeld)
	f.eventually("the held attempt is settled", func() bool { return f.c.entry("t").Held == nil })
	f.mustSettle(f.rollback(newer))
}

// A branch of an older generation is settled only by a Commit or Rollback, never by an inquiry.
func TestOlderGeneration(t *testing.T) {
	l := newFakeNode(true)
	f := newFixture(t, fakeCluster{l}, func(cfg *participant.Config, _ *counter) { cfg.InquiryDelay = time.Millisecond })
	l.set(func(l *fakeNode) { l.down = true })
	w := work("t", 1, "add k")
	f.mustPrepare(w)
	req := f.prepareRequest(work("u", 1, "add k2"))
	req.Fence.Generation = 2
	if _, err := f.server.Prepare(f.ctx(), req); err != nil {
		t.Fatal(err)
	}
	l.set(func(l *fakeNode) { l.down, l.answers[w.Ref] = false, pb.BranchOutcome_ABORT })
	f.eventually("the alert", func() bool { return f.metric("alerts", "kind=generation") == 2 })
	if f.c.entry("t").Held == nil {
		t.Fatal("a branch of an older generation was settled by an inquiry")
	}
	f.mustSettle(f.server.Commit(f.ctx(), &pb.CommitRequest{Fence: req.Fence, Branch: branch(w.Ref)}))
	if f.metric("alerts", "kind=generation") != 1 {
		t.Fatal("the alert is not resolved")
	}
}

// An inquiry has at most 1000 branches.
func TestBatches(t *testing.T) {
	const branches = 2500
	l := newFakeNode(true)
	nodes := dialNodes(t, l)
	held := make([]participant.PreparedBranch, branches)
	for i := range held {
		w := work(fmt.Sprintf("t%d", i), uint64(i)+1, fmt.Sprintf("add k%d", i))
		held[i] = participant.PreparedBranch{Ref: w.Ref, Priority: w.Priority}
		l.answers[w.Ref] = pb.BranchOutcome_WAIT
	}
	f := newFixture(t, nodes, func(cfg *participant.Config, c *counter) {
		cfg.InquiryDelay = time.Minute
		if err := c.Bind(t.Context(), participant.Binding{ClusterID: "c1", Generation: 1, Term: 1}); err != nil {
			t.Fatal(err)
		}
		cfg.ResourceManager = heldStub{c, held}
	})
	f.eventually("all were asked about", func() bool { return f.metric("inquiries_total", "answer=WAIT") >= branches })
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.largest != 1000 {
		t.Errorf("the largest batch had %d branches, want 1000", l.largest)
	}
}

// heldStub is a counter whose Held returns a fixed list.
type heldStub struct {
	*counter
	held []participant.PreparedBranch
}

func (h heldStub) Held(context.Context) ([]participant.PreparedBranch, error) { return h.held, nil }

func TestHangingNodesDoNotDelayAlerts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := newFakeNode(true)
		l.hanging = true
		held := make([]participant.PreparedBranch, 2500)
		for i := range held {
			held[i].Ref = work(fmt.Sprintf("t%d", i), uint64(i)+1, "").Ref
		}
		f := newFixture(t, fakeCluster{l}, func(cfg *participant.Config, c *counter) {
			cfg.ResourceManager = heldStub{c, held}
			if err := c.Bind(t.Context(), participant.Binding{ClusterID: "c1", Generation: 1, Term: 1}); err != nil {
				t.Fatal(err)
			}
		})
		advance(32 * time.Second)
		if n := f.metric("alerts", "kind=in_doubt"); n != 2500 {
			t.Errorf("%v alerts, want 2500", n)
		}
		if n := l.calls(); n < 15 || n > 70 { // each takes half a second
			t.Errorf("asked %d times in 32 s", n)
		}
	})
}

// A rescan finds the branches that another process prepared or settled.
func TestOtherEndpoint(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := newFakeNode(true)
		f := newFixture(t, fakeCluster{l}, nil)
		first, second := work("a", 1, "add ka"), work("b", 2, "add kb")
		l.setAnswer(first.Ref, pb.BranchOutcome_WAIT)
		f.mustPrepare(first)
		if _, err := f.c.Prepare(t.Context(), second); err != nil { // by the other endpoint, which then dies
			t.Fatal(err)
		}
		if _, err := f.c.Commit(t.Context(), first.Ref); err != nil { // by the other endpoint
			t.Fatal(err)
		}
		l.set(func(l *fakeNode) { l.down = true })
		advance(6 * time.Second)
		if n := f.metric("prepared"); n != 1 {
			t.Errorf("%v branches are known as prepared, want the one of the dead endpoint", n)
		}
		l.set(func(l *fakeNode) { l.down, l.answers[second.Ref] = false, pb.BranchOutcome_COMMIT })
		advance(2 * time.Second)
		if f.c.count("kb") != 1 {
			t.Error("the branch of the dead endpoint is not settled")
		}
	})
}

func TestHangingNodeDoesNotDelayInquiry(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		hanging, leader := newFakeNode(true), newFakeNode(true)
		hanging.hanging = true
		f := newFixture(t, fakeCluster{hanging, leader}, func(cfg *participant.Config, _ *counter) { cfg.InquiryDelay = 4 * time.Millisecond })
		w := work("t", 1, "add k")
		leader.setAnswer(w.Ref, pb.BranchOutcome_COMMIT)
		f.mustPrepare(w)
		advance(150 * time.Millisecond)
		if f.c.count("k") != 1 || hanging.calls() != 1 {
			t.Errorf("not settled 150 ms after a node began to hang; it was asked %d times", hanging.calls())
		}
	})
}

// A newer attempt takes over a branch without this process noticing. Settling the stale attempt fails with
// OTHER_HELD, and the following rescan finds the newer one.
func TestTakenOverUnnoticed(t *testing.T) {
	for _, tt := range []struct {
		name     string
		takeOver func(f *fixture, rm *hookedCounter, w participant.Work)
	}{
		{"by another endpoint", func(f *fixture, _ *hookedCounter, w participant.Work) {
			if v, err := f.c.Prepare(f.ctx(), w); err != nil || v.Kind != pb.Vote_VOTE_PREPARED {
				f.Errorf("Prepare: %v, %v", v, err)
			}
		}},
		{"by a Prepare whose answer was lost", func(f *fixture, rm *hookedCounter, w participant.Work) {
			rm.prepare = func(ctx context.Context, w participant.Work) (participant.Vote, error) {
				_, err := f.c.Prepare(ctx, w)
				return participant.Vote{}, errors.Join(err, errBusy)
			}
			if _, err := f.prepare(w); rpc.ReasonOf(err) != rpc.ReasonOutcomeUnknown {
				f.Errorf("Prepare: %v", err)
			}
		}},
	} {
		t.Run(tt.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				l, rm := newFakeNode(true), &hookedCounter{}
				f := newFixture(t, fakeCluster{l}, func(cfg *participant.Config, c *counter) {
					rm.counter = c
					cfg.ResourceManager, cfg.ForgetEvery = rm, time.Hour
				})
				older, newer := work("t", 1, "add k"), work("t", 2, "add k")
				l.setAnswer(older.Ref, pb.BranchOutcome_WAIT)
				f.mustPrepare(older)
				time.Sleep(time.Second)
				tt.takeOver(f, rm, newer)
				l.setAnswer(older.Ref, pb.BranchOutcome_ABORT) // it was never begun
				l.setAnswer(newer.Ref, pb.BranchOutcome_COMMIT)
				asked := l.calls()
				advance(4 * time.Second) // less than rescanEvery
				if n := l.calls() - asked; f.c.count("k") != 1 || f.metric("prepared") != 0 || n > 4 {
					t.Errorf("count %d, %v in doubt, asked %d times", f.c.count("k"), f.metric("prepared"), n)
				}
			})
		})
	}
}

// heldHook calls between once, after Held has read the branches and before it returns.
type heldHook struct {
	*counter
	between atomic.Pointer[func()]
}

func (i *heldHook) Held(ctx context.Context) ([]participant.PreparedBranch, error) {
	held, err := i.counter.Held(ctx)
	if f := i.between.Swap(nil); f != nil {
		(*f)()
	}
	return held, err
}

// A branch that is committed and forgotten during a rescan does not return to the in-doubt set.
func TestSettledWhileListed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l, rm := newFakeNode(true), &heldHook{}
		f := newFixture(t, fakeCluster{l}, func(cfg *participant.Config, c *counter) {
			rm.counter = c
			cfg.ResourceManager, cfg.ForgetEvery = rm, time.Hour
		})
		w := work("t", 1, "add k")
		l.setAnswer(w.Ref, pb.BranchOutcome_WAIT)
		f.mustPrepare(w)
		between := func() {
			l.setAnswer(w.Ref, pb.BranchOutcome_COMMIT) // the cluster retains the record
			if s, err := f.commit(w); err != nil || s.GetSettled() != pb.Settled_SETTLED_DONE {
				t.Errorf("Commit: %v, %v", s, err)
			}
			if err := rm.Forget(f.ctx(), rpc.Attempt{Generation: 1, Term: 1, Sequence: 2}, []participant.Ref{w.Ref}); err != nil {
				t.Error(err)
			}
		}
		rm.between.Store(&between)
		advance(20 * time.Second)
		if rm.between.Load() != nil || f.c.count("k") != 1 {
			t.Errorf("the data were not listed, or the count is %d", f.c.count("k"))
		}
		if n := f.metric("inquiries_total", "answer=COMMIT"); n != 0 || f.metric("prepared") != 0 {
			t.Errorf("%v inquiries about a branch that is settled, %v in doubt\n%s", n, f.metric("prepared"), f.log)
		}
	})
}
