package participant_test

import (
	"context"
	"fmt"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// A failing commit is retried until it succeeds, without a new request. Its alert starts and resolves once.
func TestDecidedBranchIsRetried(t *testing.T) {
	for _, how := range []string{"error", "panic", "inquiry"} {
		t.Run(how, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				var failing atomic.Bool
				var calls atomic.Int64
				failing.Store(true)
				l := newFakeNode(true)
				f := newFixture(t, fakeCluster{l}, func(cfg *participant.Config, c *counter) {
					cfg.ResourceManager = &hookedCounter{counter: c, commit: func(ctx context.Context, ref participant.Ref) (participant.Settlement, error) {
						calls.Add(1)
						switch {
						case failing.Load() && how == "panic":
							panic("a defect")
						case failing.Load():
							return participant.Settlement{}, errBusy
						}
						return c.Commit(ctx, ref)
					}}
				})
				w := work("t", 1, "add k")
				l.setAnswer(w.Ref, pb.BranchOutcome_WAIT)
				f.mustPrepare(w)
				if how == "inquiry" {
					l.setAnswer(w.Ref, pb.BranchOutcome_COMMIT)
				} else {
					_, err := f.commit(w)
					f.wantReason(err, rpc.ReasonOutcomeUnknown)
				}
				advance(time.Second)
				if n := calls.Load(); n < 3 || n > 10 {
					t.Errorf("%d tries in the first second", n)
				}
				advance(59 * time.Second)
				if n := calls.Load(); n < 30 || n > 60 {
					t.Errorf("%d tries in a minute", n)
				}
				if f.log.lines("ERROR", "alert=settle") != 1 || f.metric("alerts", "kind=settle") != 1 {
					t.Errorf("alerts %v\n%s", f.metric("alerts", "kind=settle"), f.log)
				}
				cause := errBusy.Error()
				if how == "panic" {
					cause = "panicked"
				}
				// The decision is known, so there is no in_doubt alert.
				if who, _ := f.server.Describe(f.ctx(), nil); len(who.GetAlerts()) != 1 || !strings.Contains(who.GetAlerts()[0].GetSummary(), cause) {
					t.Errorf("alerts %v, want one that names %q", who.GetAlerts(), cause)
				}
				failing.Store(false)
				advance(3 * time.Second)
				if f.c.count("k") != 1 || f.metric("prepared") != 0 {
					t.Errorf("not settled: count %d", f.c.count("k"))
				}
				if f.log.lines("INFO", "alert=settle") != 1 || f.metric("alerts", "kind=settle") != 0 {
					t.Errorf("not resolved\n%s", f.log)
				}
				f.mustSettle(f.commit(w))
			})
		})
	}
}

// A heuristic outcome is returned, logged as an error and counted.
func TestHeuristicIsReported(t *testing.T) {
	f := newFixture(t, fakeCluster{newFakeNode(true)}, nil)
	w := work("t", 1, "add k")
	resp, err := f.commit(w)
	if err != nil || resp.GetSettled() != pb.Settled_HEURISTIC_HAZARD || resp.GetMessage() == "" {
		t.Fatalf("Commit of an unknown branch: %v, %v", resp, err)
	}
	if n := f.metric("settlements_total", "decision=commit", "settled=HEURISTIC_HAZARD"); n != 1 {
		t.Errorf("settlements_total is %v, want 1", n)
	}
	if f.log.lines("ERROR", "found=HEURISTIC_HAZARD") != 1 {
		t.Errorf("no ERROR line\n%s", f.log)
	}
}

// A Commit of an unknown branch is never acknowledged. Below the durable floor it is only a warning, because
// the branch may have been forgotten. A floor that was received but not stored does not count.
func TestLateCommitOfForgotten(t *testing.T) {
	two := rpc.Attempt{Generation: 1, Term: 1, Sequence: 2}
	for _, tt := range []struct {
		name  string
		floor func(f *fixture, w participant.Work) error
		level string
		found string
	}{
		{"forgotten", func(f *fixture, w participant.Work) error {
			return f.c.Forget(f.ctx(), two, []participant.Ref{w.Ref}) // as another endpoint does
		}, "WARN", "BELOW_FLOOR"},
		{"lost with the data, under an old floor", func(f *fixture, w participant.Work) error {
			f.floor = two
			return f.c.edit(w.ID, func(_ *disk, r *record) { *r = record{} })
		}, "ERROR", "HEURISTIC_HAZARD"},
	} {
		t.Run(tt.name, func(t *testing.T) {
			f := newFixture(t, fakeCluster{newFakeNode(true)}, delayInquiries)
			w := work("t", 1, "add k")
			f.mustPrepare(w)
			if _, err := f.commit(w); err != nil {
				t.Fatal(err)
			}
			if err := tt.floor(f, w); err != nil {
				t.Fatal(err)
			}
			resp, err := f.commit(w)
			if err != nil || resp.GetSettled() != pb.Settled_HEURISTIC_HAZARD || resp.GetMessage() == "" {
				t.Fatalf("Commit: %v, %v", resp, err)
			}
			if n := f.metric("settlements_total", "decision=commit", "settled="+tt.found); n != 1 {
				t.Errorf("settlements_total of %s is %v, want 1", tt.found, n)
			}
			for _, level := range []string{"WARN", "ERROR"} {
				want := 0
				if level == tt.level {
					want = 1
				}
				if n := f.log.lines(level, "txn=t"); n != want {
					t.Errorf("%d lines of %s, want %d\n%s", n, level, want, f.log)
				}
			}
			if f.c.count("k") != 1 || !f.c.entry("t").IsZero() {
				t.Errorf("count %d, entry %+v", f.c.count("k"), f.c.entry("t"))
			}
		})
	}
}

// failingCounter fails every Commit and records the peak concurrency.
type failingCounter struct {
	*counter
	inFlight, peak atomic.Int64
}

func (r *failingCounter) Commit(context.Context, participant.Ref) (participant.Settlement, error) {
	n := r.inFlight.Add(1)
	defer r.inFlight.Add(-1)
	r.peak.Store(max(r.peak.Load(), n))
	time.Sleep(5 * time.Millisecond)
	return participant.Settlement{}, errBusy
}

// If all commits fail, the goroutines and concurrent calls are bounded, and Close stops them.
func TestSettleRetriesAreBounded(t *testing.T) {
	const branches, retried, calls = 5000, 4096, 64
	const others = 16 // unrelated goroutines
	synctest.Test(t, func(t *testing.T) {
		rm := &failingCounter{}
		f := newFixture(t, fakeCluster{newFakeNode(true)}, func(cfg *participant.Config, c *counter) {
			rm.counter = c
			cfg.ResourceManager, cfg.Logger, cfg.ForgetEvery = rm, nil, time.Hour
		})
		before := runtime.NumGoroutine()
		for i := range branches {
			_, err := f.commit(work(fmt.Sprintf("t%d", i), uint64(i)+1, "add k"))
			f.wantReason(err, rpc.ReasonOutcomeUnknown)
		}
		advance(4 * time.Second)
		if n := runtime.NumGoroutine() - before; n < retried/2 || n > retried+others {
			t.Errorf("%d goroutines after %d commits have failed, want at most %d", n, branches, retried)
		}
		if n := rm.peak.Load(); n > calls+1 {
			t.Errorf("%d concurrent calls, want at most %d retries and one request", n, calls)
		}
		f.server.Close()
		synctest.Wait()
		if n := runtime.NumGoroutine(); n > before+others {
			t.Errorf("%d goroutines are left, %d before", n, before)
		}
	})
}

// The resource manager never gets concurrent calls for one id, and a waiting request can time out.
func TestCallsOfOneIDAreSerialised(t *testing.T) {
	var slowInFlight, inFlight, peak, all atomic.Int64
	release, entered := make(chan struct{}), make(chan struct{}, 1)
	f := newFixture(t, fakeCluster{newFakeNode(true)}, func(cfg *participant.Config, c *counter) {
		cfg.ResourceManager = callProbe{c, func(id string) func() {
			all.Add(1)
			if id == "slow" {
				select {
				case entered <- struct{}{}:
				default:
				}
				<-release
			}
			count := &inFlight
			if id == "slow" {
				count = &slowInFlight
			}
			n := count.Add(1)
			peak.Store(max(peak.Load(), n))
			return func() { count.Add(-1) }
		}}
	})
	// A Commit times out while a Prepare holds the id.
	slow := work("slow", 1, "add slow")
	finished := make(chan struct{})
	go func() { defer close(finished); _, _ = f.prepare(slow) }() // checked below
	<-entered
	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Millisecond)
	defer cancel()
	_, err := f.server.Commit(ctx, &pb.CommitRequest{Fence: f.fence(), Branch: branch(slow.Ref)})
	f.wantReason(err, rpc.ReasonDeadline)
	close(release)
	<-finished
	f.eventually("the commit in the background", func() bool { return f.c.count("slow") == 1 })

	w := work("t", 1, "add k")
	var wg sync.WaitGroup
	for range 8 {
		wg.Go(func() { _, _ = f.prepare(w) }) // checked below
		wg.Go(func() { _, _ = f.commit(w) })
	}
	wg.Wait()
	if peak.Load() != 1 || all.Load() < 16 {
		t.Errorf("%d calls, up to %d concurrent for one id", all.Load(), peak.Load())
	}
	if f.c.count("k") > 1 {
		t.Errorf("committed %d times", f.c.count("k"))
	}
}

// callProbe reports the start and end of every Prepare and Commit.
type callProbe struct {
	*counter
	onCall func(id string) (onReturn func())
}

func (p callProbe) Prepare(ctx context.Context, w participant.Work) (participant.Vote, error) {
	defer p.onCall(w.ID)()
	return p.counter.Prepare(ctx, w)
}

func (p callProbe) Commit(ctx context.Context, ref participant.Ref) (participant.Settlement, error) {
	defer p.onCall(ref.ID)()
	return p.counter.Commit(ctx, ref)
}

// A branch is dropped only if the leader reports it as finished and below the floor of the same response.
func TestForget(t *testing.T) {
	follower, leader := newFakeNode(false), newFakeNode(true)
	f := newFixture(t, dialNodes(t, follower, leader), func(cfg *participant.Config, _ *counter) {
		cfg.ForgetEvery = 10 * time.Millisecond
	})
	var works []participant.Work
	for i := range 6 {
		w := work(fmt.Sprintf("t%d", i), uint64(i)+1, fmt.Sprintf("add k%d", i))
		f.mustPrepare(w)
		settle := f.commit
		if i%2 == 1 {
			settle = f.rollback
		}
		if _, err := settle(w); err != nil {
			t.Fatal(err)
		}
		works = append(works, w)
	}
	// A follower's answers and floor must be ignored.
	follower.set(func(l *fakeNode) {
		l.floor = rpc.Attempt{Generation: 1, Term: 1, Sequence: 100}
		for _, w := range works {
			l.finished[w.Ref] = true
		}
	})
	asked := leader.calls()
	f.eventually("the leader is asked a few times", func() bool { return leader.calls() > asked+5 })
	if n := f.finished(); n != 6 {
		t.Fatalf("%d finished branches are left, want all 6", n)
	}
	leader.set(func(l *fakeNode) {
		l.floor = works[4].Attempt
		for _, w := range works[1:] {
			l.finished[w.Ref] = true
		}
	})
	f.eventually("three are forgotten", func() bool { return f.finished() == 3 })
	asked = leader.calls()
	f.eventually("the leader is asked a few times more", func() bool { return leader.calls() > asked+5 })
	if n := f.finished(); n != 3 {
		t.Fatalf("%d finished branches are left, want 3: one not finished, two not below the floor", n)
	}
	if n := f.metric("forgotten_total"); n != 3 {
		t.Errorf("forgotten_total is %v, want 3", n)
	}
	_, err := f.prepare(works[1])
	f.wantReason(err, rpc.ReasonBelowFloor)
	f.restart(dialNodes(t, leader))
	_, err = f.prepare(works[1])
	f.wantReason(err, rpc.ReasonBelowFloor)
}

// Retained branches do not hide later ones, and one round forgets several batches.
func TestForgetSkipsRetainedBranches(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := newFakeNode(true)
		l.floor = rpc.Attempt{Generation: 1, Term: 2}
		many := &backlogCounter{kept: 1500, more: 1500, fakeNode: l}
		f := newFixture(t, fakeCluster{l}, func(cfg *participant.Config, c *counter) {
			many.counter = c
			cfg.ResourceManager = many
		})
		f.mustPrepare(work("bind", 1, "add k"))
		advance(6 * time.Second) // one round
		if n := many.forgotten.Load(); n != 1500 {
			t.Errorf("%d were forgotten, want 1500", n)
		}
	})
}

// backlogCounter lists kept branches that must stay, followed by more branches that may be forgotten.
type backlogCounter struct {
	*counter
	kept, more int
	fakeNode   *fakeNode
	forgotten  atomic.Int64
}

func (p *backlogCounter) Finished(_ context.Context, limit int) (refs []participant.Ref, _ error) {
	gone := int(p.forgotten.Load())
	for i := range min(limit, p.kept+p.more-gone) {
		r := work(fmt.Sprintf("t%d", i), uint64(i)+1, "").Ref
		if i >= p.kept {
			r = work(fmt.Sprintf("u%d", i+gone), uint64(i+gone)+1, "").Ref
			p.fakeNode.set(func(l *fakeNode) { l.finished[r] = true })
		}
		refs = append(refs, r)
	}
	return refs, nil
}

func (p *backlogCounter) Forget(_ context.Context, _ rpc.Attempt, refs []participant.Ref) error {
	p.forgotten.Add(int64(len(refs)))
	return nil
}
