package server_test

import (
	"context"
	"errors"
	"runtime"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/concordat-tx/concordat/participant/internal/branchref"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

const (
	answerCommit = pb.BranchOutcome_COMMIT
	answerAbort  = pb.BranchOutcome_ABORT
	answerWait   = pb.BranchOutcome_WAIT
)

// After a restart, prepared branches are settled immediately, although one node hangs and another knows only
// some outcomes.
func TestInquiryAfterRestart(t *testing.T) {
	run(t, func(f *fixture) {
		follower := &fakeNode{follower: true}
		f.cfg.Cluster = fakeCluster{follower, {hanging: true}, f.leader}
		f.cfg.InquiryDelay = time.Minute
		f.open()
		for n := 1; n <= 3; n++ {
			f.mustPrepare(nth(n))
		}
		follower.answers.Store(nth(1).Ref, answerCommit)
		f.answer(nth(2), answerAbort)
		f.answer(nth(3), answerWait)
		f.open()
		advance(2 * time.Second)
		f.wantMetric(1, "prepared")
		f.wantKey(1, 1, false)
		f.wantKey(2, 0, false)
		f.wantKey(3, 0, true)
		f.answer(nth(3), answerCommit)
		advance(3 * time.Second)
		f.wantKey(3, 1, false)
		f.wantMetric(0, "prepared")
		f.wantMetric(0, "oldest_prepared_seconds")
		f.wantMetric(2, "inquiries_total", "answer=COMMIT")
	})
}

// After a partition heals, an inquiry settles the branch within 2 s.
func TestPartitionHeals(t *testing.T) {
	run(t, func(f *fixture) {
		f.leader.down.Store(true)
		f.answer(nth(1), answerAbort)
		f.open()
		f.mustPrepare(nth(1))
		advance(time.Minute)
		f.leader.down.Store(false)
		advance(1200 * time.Millisecond)
		f.wantKey(1, 0, false)
	})
}

// No inquiry is sent before the delay. After WAIT, it is repeated every 0.5 to 2 s.
func TestInquiryDelay(t *testing.T) {
	run(t, func(f *fixture) {
		f.open()
		f.answer(nth(1), answerWait)
		f.mustPrepare(nth(1))
		advance(499 * time.Millisecond)
		want(f, "inquiries before the delay", f.leader.calls.Load(), 0)
		advance(200 * time.Millisecond)
		want(f, "inquiries after the delay", f.leader.calls.Load(), 1)
		advance(20 * time.Second)
		wantRange(f, "inquiries in 20 s of WAIT", f.leader.calls.Load(), 10, 18)
	})
}

// A branch that the cluster cannot settle stays prepared and raises one alert, which a decision resolves.
func TestKeptBranches(t *testing.T) {
	for cause, answer := range map[string]pb.BranchOutcome_Answer{"forgotten": pb.BranchOutcome_FORGOTTEN, "mismatch": pb.BranchOutcome_MISMATCH} {
		subtest(t, cause, func(f *fixture) {
			f.open()
			f.answer(nth(1), answer)
			f.mustPrepare(nth(1))
			advance(25 * time.Second)
			wantRange(f, "inquiries", f.leader.calls.Load(), 1, 2)
			f.wantKey(1, 0, true)
			f.wantAlerts("lost_decision", 1, 0)
			f.wantCause(cause, 1)
			advance(time.Minute)
			f.wantAlerts("in_doubt", 0, 0) // it would blame the connection although the cluster has answered
			f.mustSettle(f.rollback(nth(1)))
			f.wantAlerts("lost_decision", 1, 1)
		})
	}
}

// A branch prepared for longer than AlertAfter raises one alert, which the decision resolves.
func TestAlertInDoubt(t *testing.T) {
	run(t, func(f *fixture) {
		f.open()
		f.answer(nth(1), answerWait)
		f.mustPrepare(nth(1))
		advance(29 * time.Second)
		f.wantAlerts("in_doubt", 0, 0)
		advance(60 * time.Second)
		f.wantAlerts("in_doubt", 1, 0)
		f.wantMetric(89, "oldest_prepared_seconds")
		f.answer(nth(1), answerCommit)
		advance(2 * time.Second)
		f.wantAlerts("in_doubt", 1, 1)
		f.wantKey(1, 1, false)
	})
}

// A decision for a different attempt is not acknowledged, and triggers an inquiry about the held attempt.
func TestOtherHeldTriggersInquiry(t *testing.T) {
	run(t, func(f *fixture) {
		f.cfg.InquiryDelay = time.Minute
		f.open()
		older := nth(1)
		newer := work("t1", 2, "add other")
		f.mustPrepare(older)
		f.answer(older, answerAbort)
		f.fails(rpc.ReasonOtherHeld)(f.rollback(newer))
		advance(time.Second)
		f.wantKey(1, 0, false)
		f.mustSettle(f.rollback(newer))
	})
}

// A branch of an older generation is settled only by a Commit or Rollback, never by an inquiry.
func TestOlderGeneration(t *testing.T) {
	run(t, func(f *fixture) {
		f.open()
		f.mustPrepare(nth(1))
		req := f.prepareRequest(nth(2))
		req.Fence.Generation = 2
		_, err := f.server.Prepare(f.Context(), req)
		f.must(err)
		f.answer(nth(1), answerAbort)
		advance(2 * time.Second)
		f.wantAlerts("lost_decision", 2, 0)
		f.wantCause("generation", 2)
		f.wantKey(1, 0, true)
		f.mustSettle(f.server.Commit(f.Context(), &pb.CommitRequest{Fence: req.Fence, Branch: branchref.ToProto(nth(1).Ref, "p")}))
		f.wantAlerts("lost_decision", 2, 1)
	})
}

// hookedLogger calls onError before it logs an error.
type hookedLogger struct {
	hclog.Logger
	onError func()
}

func (l hookedLogger) With(args ...any) hclog.Logger {
	return hookedLogger{l.Logger.With(args...), l.onError}
}

func (l hookedLogger) Error(message string, args ...any) {
	l.onError()
	l.Logger.Error(message, args...)
}

// Two branches are due for an alert, and both are settled while the first alert starts. Nothing would resolve the second.
func TestSettledBranchRaisesNoAlert(t *testing.T) {
	for name, answer := range map[string]pb.BranchOutcome_Answer{
		"in_doubt": answerWait, "generation": answerWait, "forgotten": pb.BranchOutcome_FORGOTTEN, "mismatch": pb.BranchOutcome_MISMATCH,
	} {
		subtest(t, name, func(f *fixture) {
			last := f.prepareRequest(nth(2))
			if name == "generation" {
				last.Fence.Generation = 2
			}
			f.cfg.Logger = hookedLogger{f.cfg.Logger, sync.OnceFunc(func() {
				for _, w := range []resource.Work{nth(1), nth(2)} {
					go func() {
						f.mustSettle(f.server.Commit(f.Context(), &pb.CommitRequest{Fence: last.Fence, Branch: branchref.ToProto(w.Ref, "p")}))
					}()
				}
				for !f.Failed() { // the commits wait for a mutex, so synctest.Wait would not return
					if page, _ := f.server.ListPrepared(f.Context(), &pb.ListPreparedRequest{Participant: "p"}); len(page.GetBranches()) == 0 {
						return
					}
					runtime.Gosched()
				}
			})}
			f.open()
			f.mustPrepare(nth(1))
			_, err := f.server.Prepare(f.Context(), last)
			f.must(err)
			f.answer(nth(1), answer)
			f.answer(nth(2), answer)
			advance(time.Minute)
			kind := "lost_decision"
			if name == "in_doubt" {
				kind = name
			}
			f.wantAlerts(kind, 1, 1)
		})
	}
}

// openWithPrepared starts the Server on data with n prepared branches, for which the answer is WAIT.
func (f *fixture) openWithPrepared(n int) {
	f.must(f.c.Bind(f.Context(), resource.Binding{ClusterID: "c1", Generation: 1, Term: 1}))
	for ; n > 0; n-- {
		_, err := f.c.Prepare(f.Context(), nth(n))
		f.must(err)
		f.answer(nth(n), answerWait)
	}
	f.open()
}

// An inquiry has at most 1000 branches.
func TestBatches(t *testing.T) {
	run(t, func(f *fixture) {
		f.openWithPrepared(2500)
		advance(time.Second)
		f.wantMetric(2500, "inquiries_total", "answer=WAIT")
		want(f, "the largest batch", f.leader.largest.Load(), 1000)
	})
}

func TestHangingNodesDoNotDelayAlerts(t *testing.T) {
	run(t, func(f *fixture) {
		f.leader.hanging = true
		f.openWithPrepared(2500)
		advance(32 * time.Second)
		f.wantAlerts("in_doubt", 2500, 0)
		wantRange(f, "inquiries of half a second each", f.leader.calls.Load(), 15, 70)
	})
}

func TestHangingNodeDoesNotDelayInquiry(t *testing.T) {
	run(t, func(f *fixture) {
		hanging := &fakeNode{hanging: true}
		f.cfg.Cluster = fakeCluster{hanging, f.leader}
		f.cfg.InquiryDelay = 4 * time.Millisecond
		f.open()
		f.answer(nth(1), answerCommit)
		f.mustPrepare(nth(1))
		advance(150 * time.Millisecond)
		f.wantKey(1, 1, false)
		want(f, "inquiries at the hanging node", hanging.calls.Load(), 1)
	})
}

// A rescan finds the branches that another process prepared or settled.
func TestOtherEndpoint(t *testing.T) {
	run(t, func(f *fixture) {
		f.open()
		f.mustPrepare(nth(1))
		_, err1 := f.c.Prepare(f.Context(), nth(2)) // by the other endpoint, which then dies
		_, err2 := f.c.Commit(f.Context(), nth(1).Ref)
		f.must(errors.Join(err1, err2))
		advance(6 * time.Second)
		f.wantMetric(1, "prepared")
		f.answer(nth(2), answerCommit)
		advance(2 * time.Second)
		f.wantKey(2, 1, false)
	})
}

// A newer attempt takes over a branch without this process noticing. Settling the stale attempt fails with
// OTHER_HELD, and the following rescan finds the newer one.
func TestTakenOverUnnoticed(t *testing.T) {
	older := nth(1)
	newer := work("t1", 2, "add k1")
	for name, takeOver := range map[string]func(f *fixture){
		"by another endpoint": func(f *fixture) {
			_, err := f.c.Prepare(f.Context(), newer)
			f.must(err)
		},
		"by a Prepare whose answer was lost": func(f *fixture) {
			f.rm.prepare = failAfterWrite(errBusy)(f.c)
			f.fails(rpc.ReasonOutcomeUnknown)(f.prepare(newer))
		},
	} {
		subtest(t, name, func(f *fixture) {
			f.cfg.ForgetEvery = time.Hour
			f.open()
			f.answer(older, answerWait)
			f.mustPrepare(older)
			advance(time.Second)
			takeOver(f)
			f.answer(older, answerAbort) // it was never begun
			f.answer(newer, answerCommit)
			asked := f.leader.calls.Load()
			advance(4 * time.Second) // less than rescanEvery
			f.wantKey(1, 1, false)
			f.wantMetric(0, "prepared")
			wantRange(f, "inquiries", f.leader.calls.Load()-asked, 1, 4)
		})
	}
}

// A branch that is committed and forgotten during a rescan does not return to the in-doubt set.
func TestSettledWhileListed(t *testing.T) {
	run(t, func(f *fixture) {
		w := nth(1)
		listed := make(chan struct{})
		resume := make(chan struct{})
		f.rm.held = func(ctx context.Context) ([]resource.PreparedBranch, error) {
			held, err := f.c.Held(ctx)
			if len(held) > 0 {
				close(listed)
				<-resume
			}
			return held, err
		}
		f.open()
		f.answer(w, answerWait)
		f.mustPrepare(w)
		<-listed
		f.answer(w, answerCommit) // the cluster retains the record
		f.mustSettle(f.commit(w))
		f.must(f.c.Forget(f.Context(), attempt(2), []resource.Ref{w.Ref}))
		close(resume)
		advance(15 * time.Second)
		f.wantKey(1, 1, false)
		f.wantMetric(0, "inquiries_total", "answer=COMMIT")
		f.wantMetric(0, "prepared")
	})
}

func TestListPreparedInPages(t *testing.T) {
	run(t, func(f *fixture) {
		const prepared = rpc.MaxPreparedPage + 5
		f.openWithPrepared(prepared)
		var ids []string
		for req, more := (&pb.ListPreparedRequest{Participant: "p"}), true; more; req.After = ids[len(ids)-1] {
			page, err := f.server.ListPrepared(f.Context(), req)
			f.must(err)
			if more = page.GetMore(); more && len(page.GetBranches()) != rpc.MaxPreparedPage {
				f.Fatalf("a page has %d branches", len(page.GetBranches()))
			}
			for _, b := range page.GetBranches() {
				ids = append(ids, b.GetBranch().GetId())
			}
		}
		if len(ids) != prepared || !slices.IsSorted(ids) || len(slices.Compact(ids)) != prepared {
			f.Errorf("listed %d of %d branches, or not in order", len(ids), prepared)
		}
	})
}

// An agent does not compete with the endpoint that the leader uses, but asks as soon as the leader falls silent.
func TestStandby(t *testing.T) {
	run(t, func(f *fixture) {
		f.cfg.InNode = true
		f.open()
		f.answer(nth(1), answerCommit)
		f.mustPrepare(nth(1))

		for range 20 {
			_, err := f.server.Describe(f.Context(), &pb.DescribeRequest{Nodes: map[string]string{"n1": "n1:7001"}, Standby: true})
			f.must(err)
			advance(500 * time.Millisecond)
		}
		f.wantKey(1, 0, true)

		advance(6 * time.Second)
		f.wantKey(1, 1, false)
	})
}
