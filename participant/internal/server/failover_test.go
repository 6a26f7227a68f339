package server_test

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/internal/receipt"
	"github.com/concordat-tx/concordat/participant/internal/branchref"
	"github.com/concordat-tx/concordat/participant/internal/sqldb"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// failover is a fixture whose database is a FailoverDatabase. It records what the Server tells it.
type failover struct {
	*applications
	required atomic.Uint64               // see RequireWatermark
	during   atomic.Pointer[func()]      // runs once, in the next call of the database
	down     atomic.Bool                 // the calls that go through use fail
	listed   atomic.Pointer[pb.Instance] // the result of ListInstances, if set

	mu        sync.Mutex // guards the fields below
	calls     []string
	admission sqldb.Admission
}

var _ sqldb.FailoverDatabase = (*failover)(nil)

// runFailover runs test in virtual time, with a Server that has had a fence of epoch 1.
func runFailover(t *testing.T, test func(d *failover)) {
	run(t, func(f *fixture) {
		d := &failover{applications: newApplications(f)}
		f.cfg.ResourceManager = d
		f.open()
		d.enter(1)
		d.probe(false, true)
		d.wantCalls("Use data/1", "Bind") // in this order, so that the write does not go to a copy
		test(d)
	})
}

// enter starts an epoch, and tells the Server.
func (d *failover) enter(epoch uint32) {
	d.instance = fmt.Sprint("data/", epoch)
	d.epoch = epoch
	d.settle()
}

func (d *failover) record(call ...any) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.calls = append(d.calls, fmt.Sprint(call...))
}

// wantCalls checks the calls that were recorded since the last check.
func (d *failover) wantCalls(calls ...string) {
	d.Helper()
	d.mu.Lock()
	defer d.mu.Unlock()
	want(d.fixture, "calls", strings.Join(d.calls, ", "), strings.Join(calls, ", "))
	d.calls = nil
}

func (d *failover) interrupt() {
	if do := d.during.Swap(nil); do != nil {
		(*do)()
	}
}

func (d *failover) Use(instance string) {
	d.interrupt()
	d.record("Use ", instance)
}

func (d *failover) RequireWatermark(watermark uint64) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.required.Store(max(d.required.Load(), watermark))
}

func (d *failover) ListInstances(context.Context, *pb.ListInstancesRequest) (*pb.ListInstancesResponse, error) {
	found := cmp.Or(d.listed.Load(), &pb.Instance{Name: "data/2"})
	return &pb.ListInstancesResponse{Instances: []*pb.Instance{found}}, d.use("ListInstances")
}

func (d *failover) FindApplications(_ context.Context, runs []string) ([]receipt.Branch, error) {
	if d.down.Load() {
		return nil, errBusy
	}
	all := slices.AppendSeq(slices.Collect(maps.Values(d.prepared.all())), maps.Values(d.markers.all()))
	return slices.DeleteFunc(all, func(b receipt.Branch) bool { return !slices.Contains(runs, b.ID+":"+b.Run) }), nil
}

func (d *failover) Admit(_ context.Context, a sqldb.Admission) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	if a.From > d.admission.Watermark {
		return sqldb.ErrAdmission
	}
	d.admission = a
	return nil
}

func (d *failover) CommittedApplications(context.Context, string) ([]receipt.Branch, error) {
	return slices.Collect(maps.Values(d.markers.all())), d.use("CommittedApplications")
}

func (d *failover) WriteStamp(context.Context, string) error { return d.use("WriteStamp") }

func (d *failover) ClearStamp(context.Context, string) error { return d.use("ClearStamp") }

func (d *failover) LogPosition(context.Context) (string, error) { return "0/1", d.use("LogPosition") }

// use is a call of the database that changes nothing in the fixture.
func (d *failover) use(method string) error {
	d.interrupt()
	if d.down.Load() {
		return fmt.Errorf("%s: %w", method, errBusy)
	}
	return nil
}

func (d *failover) Bind(ctx context.Context, b resource.Binding) error {
	d.record("Bind")
	if err := d.use("Bind"); err != nil {
		return err
	}
	return d.applications.Bind(ctx, b)
}

func (d *failover) Prepare(ctx context.Context, w resource.Work) (resource.Vote, error) {
	d.interrupt()
	return d.rm.Prepare(ctx, w)
}

func (d *failover) Commit(ctx context.Context, ref resource.Ref) (resource.Settlement, error) {
	d.interrupt()
	return d.rm.Commit(ctx, ref)
}

func (d *failover) Rollback(ctx context.Context, ref resource.Ref) (resource.Settlement, error) {
	d.interrupt()
	return d.rm.Rollback(ctx, ref)
}

func (d *failover) SettleApplications(ctx context.Context, decisions []sqldb.ApplicationDecision) ([]resource.Settlement, error) {
	if err := d.use("SettleApplications"); err != nil {
		return nil, err
	}
	return d.applications.SettleApplications(ctx, decisions)
}

func (d *failover) Forget(ctx context.Context, floor rpc.Attempt, refs []resource.Ref) error {
	d.record("Forget at watermark ", d.required.Load())
	return d.rm.Forget(ctx, floor, refs)
}

func (d *failover) DeleteMarkers(ctx context.Context, branches []receipt.Branch) error {
	d.record("DeleteMarkers at watermark ", d.required.Load())
	return d.applications.DeleteMarkers(ctx, branches)
}

func submittedCommit(w resource.Work) *pb.CommittedBranch {
	return &pb.CommittedBranch{Branch: branchref.ToProto(w.Ref, "p")}
}

func applicationCommit(b receipt.Branch) *pb.CommittedBranch {
	ref := resource.Ref{ID: b.ID, Attempt: attempt(1), Digest: fsm.DigestOf([]byte(b.Name))}
	return &pb.CommittedBranch{Branch: branchref.ToProto(ref, "p"), Run: b.Run}
}

func (d *failover) check(branches ...*pb.CommittedBranch) (*pb.CheckCommitsResponse, error) {
	return d.server.CheckCommits(d.Context(), &pb.CheckCommitsRequest{Fence: d.fence(), Branches: branches})
}

// votesAndAcknowledgements are the requests whose responses the leader takes as facts about one instance. nth(1) and
// branchOf("a", 1) must be prepared.
var votesAndAcknowledgements = map[string]func(d *failover) (any, error){
	"Prepare":  func(d *failover) (any, error) { return d.prepare(nth(2)) },
	"Commit":   func(d *failover) (any, error) { return d.commit(nth(1)) },
	"Rollback": func(d *failover) (any, error) { return d.rollback(nth(1)) },
	"SettleBatch": func(d *failover) (any, error) {
		decisions := []*pb.BranchDecision{{Branch: branchref.ToProto(nth(1).Ref, "p"), Outcome: pb.Outcome_COMMIT}}
		return d.server.SettleBatch(d.Context(), &pb.SettleBatchRequest{Fence: d.fence(), Decisions: decisions})
	},
	"SettleApplications": func(d *failover) (any, error) {
		decisions := []*pb.ApplicationDecision{decide(branchOf("a", 1), pb.Outcome_COMMIT)}
		return d.server.SettleApplications(d.Context(), &pb.SettleApplicationsRequest{Fence: d.fence(), Decisions: decisions})
	},
	"CheckCommits of a submitted branch":    func(d *failover) (any, error) { return d.check(submittedCommit(nth(1))) },
	"CheckCommits of an application branch": func(d *failover) (any, error) { return d.check(applicationCommit(branchOf("a", 1))) },
	"ListMarkers": func(d *failover) (any, error) {
		return d.server.ListMarkers(d.Context(), &pb.ListMarkersRequest{Fence: d.fence(), Id: "a"})
	},
	"Stamp": func(d *failover) (any, error) {
		return d.server.Stamp(d.Context(), &pb.StampRequest{Fence: d.fence(), Step: pb.StampRequest_WRITE, Stamp: "A"})
	},
}

func TestNoAnswerIfTheEpochEndsDuringTheCall(t *testing.T) {
	for name, request := range votesAndAcknowledgements {
		t.Run(name, func(t *testing.T) {
			runFailover(t, func(d *failover) {
				d.mustPrepare(nth(1))
				d.add(branchOf("a", 1))
				d.during.Store(new(func() { d.enter(2) }))
				d.fails(rpc.ReasonNotReady)(request(d))
				d.wantCalls("Use data/2")

				_, err := request(d)
				d.must(err)
			})
		})
	}
}

func TestFenceOfAnOlderEpochChangesNothing(t *testing.T) {
	runFailover(t, func(d *failover) {
		d.mustPrepare(nth(1))
		b := d.add(branchOf("a", 1))
		d.enter(2)
		d.wantCalls("Use data/2")

		d.instance = "data/1"
		d.epoch = 1
		for _, d.term = range []uint64{1, 2} { // a new leader may not have applied the epoch yet
			for _, request := range votesAndAcknowledgements {
				d.fails(rpc.ReasonNotReady)(request(d))
			}
			d.fails(rpc.ReasonNotReady)(d.server.Admit(d.Context(), &pb.AdmitRequest{Fence: d.fence()}))
		}

		d.instance = ""
		d.epoch = 0
		d.fails(rpc.ReasonNotReady)(d.commit(nth(1)))

		d.wantCalls()
		d.wantKey(1, 0, true)
		d.wantKey(2, 0, false)
		d.wantPrepared("after the requests", b)
	})
}

func TestRestoredClusterMayUseAnEpochAgain(t *testing.T) {
	runFailover(t, func(d *failover) {
		d.enter(5)
		restored := d.fence()
		restored.Generation = 2
		restored.Instance = "data/restored"
		restored.Epoch = 3
		_, err := d.server.Admit(d.Context(), &pb.AdmitRequest{Fence: restored})
		d.must(err)
		d.wantCalls("Use data/5", "Use data/restored", "Bind")
	})
}

func TestAdmit(t *testing.T) {
	runFailover(t, func(d *failover) {
		d.instance = "data/2"
		d.epoch = 2
		d.term = 3
		_, err := d.server.Admit(d.Context(), &pb.AdmitRequest{Fence: d.fence(), Watermark: 10, WatermarkMs: 1234, UncheckedBelow: 2})
		d.must(err)
		binding := resource.Binding{ClusterID: "c1", Generation: 1, Term: 3}
		if want := (sqldb.Admission{Binding: binding, Instance: "data/2", Epoch: 2, Watermark: 10, WatermarkMS: 1234, UncheckedBelow: 2}); d.admission != want {
			t.Errorf("stored %+v, want %+v", d.admission, want)
		}

		d.watermark = 11 // the cluster has logged more than the server has
		d.fails(rpc.ReasonOutcomeUnknown)(d.server.Admit(d.Context(), &pb.AdmitRequest{Fence: d.fence(), Watermark: 20}))
	})
}

func TestCheckCommits(t *testing.T) {
	runFailover(t, func(d *failover) {
		committed := d.add(branchOf("a", 1))
		prepared := d.add(branchOf("a", 2))
		undecided := d.add(branchOf("a", 3))
		d.settle(decide(committed, pb.Outcome_COMMIT))
		for n := 1; n <= 4; n++ {
			d.mustPrepare(nth(n))
		}
		d.mustSettle(d.commit(nth(1)))
		d.mustSettle(d.rollback(nth(3)))
		laterAttempt := work(nth(4).ID, 9, "add k4") // the instance has only an earlier one

		d.enter(2)
		resp, err := d.check(
			applicationCommit(committed), applicationCommit(prepared), applicationCommit(branchOf("a", 4)), applicationCommit(branchOf("b", 1)),
			submittedCommit(nth(1)), submittedCommit(nth(2)), submittedCommit(nth(3)), submittedCommit(laterAttempt), submittedCommit(nth(5)),
		)
		d.must(err)
		want(d.fixture, "committed", fmt.Sprint(resp.GetCommitted()), "[true true false false true true false false false]")
		d.wantPrepared("after the check", undecided)
		d.wantKey(2, 1, false)
		d.wantKey(4, 0, true)
		want(d.fixture, "branches in doubt", len(d.list(&pb.ListPreparedRequest{Id: nth(2).ID}).GetBranches()), 0)
	})
}

// A branch is reported as lost only if the database has said that it lacks it.
func TestCheckCommitsFailsIfItCannotTell(t *testing.T) {
	runFailover(t, func(d *failover) {
		stuck := d.add(branchOf("a", 1))
		d.stuck.put(stuck, 0)
		d.fails(rpc.ReasonOutcomeUnknown)(d.check(applicationCommit(stuck)))

		d.rm.commit = func(context.Context, resource.Ref) (resource.Settlement, error) {
			return resource.Settlement{}, errBusy
		}
		d.fails(rpc.ReasonOutcomeUnknown)(d.check(submittedCommit(nth(1))))

		d.fails(rpc.ReasonInvalidArgument)(d.check(slices.Repeat([]*pb.CommittedBranch{submittedCommit(nth(1))}, 1001)...))
	})
}

// Evidence may go after three kinds of message. The database must first learn the watermark of that message.
func TestEveryPermissionToDeleteHasItsWatermark(t *testing.T) {
	runFailover(t, func(d *failover) {
		d.mustPrepare(nth(1))
		d.floor = attempt(2)
		d.below = attempt(2)
		d.watermark = 10
		d.mustSettle(d.commit(nth(1)))
		advance(2 * d.cfg.ForgetEvery)
		d.wantCalls("Forget at watermark 10")
	})

	runFailover(t, func(d *failover) {
		d.leader.finished = func(resource.Ref) bool { return true }
		d.leader.floor.Store(2)
		d.leader.watermark.Store(20)
		d.mustPrepare(nth(1))
		d.mustSettle(d.commit(nth(1)))
		advance(2 * d.cfg.ForgetEvery)
		d.wantCalls("Forget at watermark 20")
	})

	runFailover(t, func(d *failover) {
		d.leader.watermark.Store(30)
		d.settle(decide(d.add(branchOf("a", 1)), pb.Outcome_COMMIT))
		advance(2 * time.Second)
		d.wantCalls("DeleteMarkers at watermark 30")
	})
}

// The leader answers only for the epoch that the agent is in.
func TestQuestionsNameTheEpoch(t *testing.T) {
	runFailover(t, func(d *failover) {
		var asked atomic.Uint32
		d.leader.applications = func(req *pb.ApplicationOutcomesRequest) *pb.ApplicationOutcomesResponse {
			asked.Store(req.GetEpoch())
			return d.respond(req)
		}
		d.enter(7)
		d.add(branchOf("a", 1))
		d.mustPrepare(nth(1))
		advance(time.Second)
		want(d.fixture, "the epoch of the question", asked.Load(), 7)
		want(d.fixture, "the epoch of the question about a submitted branch", d.leader.epoch.Load(), 7)
	})
}

func TestListInstancesNeedsNoFence(t *testing.T) {
	runFailover(t, func(d *failover) {
		resp, err := d.server.ListInstances(d.Context(), &pb.ListInstancesRequest{Reconnect: true})
		if err != nil || len(resp.GetInstances()) != 1 || !d.describe().GetDatabase() {
			t.Errorf("listed %v, %v; described %v", resp, err, d.describe())
		}
	})
}

// F5. The next instance may hold the branch although it has committed.
func TestPresumedAbortEndsWithItsEpoch(t *testing.T) {
	runFailover(t, func(d *failover) {
		d.mustPrepare(nth(1))
		d.answer(nth(1), pb.BranchOutcome_PRESUMED_ABORT)
		d.leader.beforeAnswer.Store(new(sync.OnceFunc(func() { d.enter(2) })))
		advance(time.Second)
		want(d.fixture, "epoch", d.epoch, 2)
		d.wantKey(1, 0, true)

		advance(2 * time.Second)
		d.wantKey(1, 0, false)
	})
}

// F5. The rollback must not reach the next instance, so that has to wait. But a slow database must not hold a call
// beyond its deadline.
func TestNextEpochWaitsForAPresumedAbortUntilItsDeadline(t *testing.T) {
	runFailover(t, func(d *failover) {
		d.mustPrepare(nth(1))
		d.answer(nth(1), pb.BranchOutcome_PRESUMED_ABORT)
		next := d.fence()
		next.Instance = "data/2"
		next.Epoch = 2

		var err error
		d.during.Store(new(func() {
			ctx, cancel := context.WithTimeout(d.Context(), 100*time.Millisecond)
			defer cancel()
			_, err = d.server.CheckCommits(ctx, &pb.CheckCommitsRequest{Fence: next})
		}))
		advance(2 * time.Second)

		if !errors.Is(err, context.DeadlineExceeded) {
			d.Errorf("the call of the next epoch has returned %v, want its deadline", err)
		}
		d.wantCalls()
		d.wantKey(1, 0, false)

		d.enter(2)
		d.wantCalls("Use data/2")
	})
}

// An error of the database must not pass for its answer.
func TestNoAnswerWithoutTheDatabase(t *testing.T) {
	runFailover(t, func(d *failover) {
		d.add(branchOf("a", 1))
		d.down.Store(true)
		for _, name := range []string{"SettleApplications", "CheckCommits of an application branch", "ListMarkers", "Stamp"} {
			if resp, err := votesAndAcknowledgements[name](d); !errors.Is(err, errBusy) {
				d.Errorf("%s: %v, %v", name, resp, err)
			}
		}
	})
}

// A restart would forget a term that is not durable, and accept the Prepares of the former leader again.
func TestNoVoteBeforeTheTermIsStored(t *testing.T) {
	runFailover(t, func(d *failover) {
		d.term = 2
		d.down.Store(true)
		for range 2 {
			d.fails(rpc.ReasonOutcomeUnknown)(d.prepare(nth(1)))
		}
		d.wantKey(1, 0, false)

		d.down.Store(false)
		d.mustPrepare(nth(1))
		d.wantCalls("Bind", "Bind", "Bind")
	})
}

// The markers of a former cluster say nothing about this cluster's transaction with the same id.
func TestListMarkersOmitsOtherClusters(t *testing.T) {
	runFailover(t, func(d *failover) {
		own, foreign := branchOf("a", 1), branchOf("a", 2, otherCluster)
		d.markers.put(own, own)
		d.markers.put(foreign, foreign)
		resp, err := d.server.ListMarkers(d.Context(), &pb.ListMarkersRequest{Fence: d.fence(), Id: "a"})
		d.must(err)
		want(d.fixture, "markers", strings.Join(resp.GetBranches(), " "), own.Name)
	})
}

// S7. An agent that no leader has called yet may have reached a server that was recovered to a restore point.
func TestBranchesAtARestorePointStayPrepared(t *testing.T) {
	for name, tc := range map[string]struct {
		listed      *pb.Instance
		down, stays bool
	}{
		"recovered to a point":  {listed: &pb.Instance{Stamp: "A"}, stays: true},
		"not answering":         {down: true, stays: true},
		"while a point is made": {listed: &pb.Instance{Stamp: "A", Admitted: true}},
		"restarted":             {listed: &pb.Instance{}},
	} {
		t.Run(name, func(t *testing.T) {
			runFailover(t, func(d *failover) {
				d.mustPrepare(nth(1))
				d.listed.Store(tc.listed)
				d.down.Store(tc.down)
				d.open()
				d.answer(nth(1), pb.BranchOutcome_COMMIT)
				advance(5 * time.Second)
				if stays := d.c.entry(nth(1).ID).Held != nil; stays != tc.stays {
					d.Errorf("the branch is still prepared: %t", stays)
				}
			})
		})
	}
}

// Two leaders call at once. The write of the former one must not follow that of its successor.
func TestStoredTermNeverDecreases(t *testing.T) {
	runFailover(t, func(d *failover) {
		former := d.fence()
		former.Term = 2
		d.during.Store(new(func() {
			go func() { _, _ = d.server.SettleBatch(d.Context(), &pb.SettleBatchRequest{Fence: former}) }()
			advance(0) // it waits for this write
		}))
		d.term = 3
		d.settle()
		advance(time.Second)

		d.wantCalls("Bind")
		d.term = 2
		d.fails(rpc.ReasonStaleTerm)(d.prepare(nth(1)))
	})
}

// F5. Only the leader's check of an epoch shows that a branch belongs to no commit.
func TestNoAbortIsPresumedWithoutAnEpoch(t *testing.T) {
	runFailover(t, func(d *failover) {
		d.mustPrepare(nth(1))
		d.open()
		d.answer(nth(1), pb.BranchOutcome_PRESUMED_ABORT)
		advance(5 * time.Second)
		d.wantKey(1, 0, true)
	})
}

func TestLaterAnswerDoesNotReplaceADecision(t *testing.T) {
	runFailover(t, func(d *failover) {
		late := &fakeNode{applications: d.respond}
		late.delay.Store(int64(time.Millisecond))
		late.answers.Store(nth(1).Ref, pb.BranchOutcome_PRESUMED_ABORT)
		d.answer(nth(1), pb.BranchOutcome_COMMIT)
		d.cfg.Cluster = fakeCluster{d.leader, late}
		d.open()

		d.mustPrepare(nth(1))
		d.mustPrepare(nth(2)) // it gets no answer, so the inquiry waits for both nodes
		advance(5 * time.Second)
		d.wantKey(1, 1, false)
	})
}

func TestMalformedRequestsDoNotReachTheDatabase(t *testing.T) {
	runFailover(t, func(d *failover) {
		d.down.Store(true)
		for _, req := range []*pb.StampRequest{{Step: pb.StampRequest_WRITE}, {Step: pb.StampRequest_WRITE, Stamp: "a'"}, {Step: 99, Stamp: "A"}} {
			req.Fence = d.fence()
			d.fails(rpc.ReasonInvalidArgument)(d.server.Stamp(d.Context(), req))
		}

		misdirected := submittedCommit(nth(1))
		misdirected.Branch.Participant = "q"
		d.fails(rpc.ReasonWrongParticipant)(d.check(misdirected))
		d.fails(rpc.ReasonWrongParticipant)(d.server.ListPrepared(d.Context(), &pb.ListPreparedRequest{Participant: "q"}))
	})
}

// F2. While the store changes its instance, a call of the old epoch could reach the new one.
func TestEpochEndsBeforeTheInstanceChanges(t *testing.T) {
	runFailover(t, func(d *failover) {
		old := &pb.SettleBatchRequest{Fence: d.fence()}
		var err error
		d.during.Store(new(func() {
			ctx, cancel := context.WithTimeout(d.Context(), time.Second)
			defer cancel()
			_, err = d.server.SettleBatch(ctx, old)
		}))
		d.enter(2)
		if err == nil {
			d.Error("a call of the old epoch was answered")
		}
	})
}
