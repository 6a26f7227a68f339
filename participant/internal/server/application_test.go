package server_test

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/internal/receipt"
	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/participant/internal/sqldb"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// applications is a fixture whose database has application branches. It also plays the leader, which refuses a run
// that has timed out, and lets every marker go unless it is needed.
type applications struct {
	*fixture
	fakeDatabase
	prepared, markers syncMap[receipt.Branch]
	stuck             syncMap[time.Duration]           // branches that fail to settle, after that time
	answers           syncMap[*pb.ApplicationDecision] // sent in every response, asked for or not
	lost, needed      syncMap[bool]
	onQuestion        atomic.Pointer[func()]
}

// syncMap is a map by branch name for concurrent use.
type syncMap[T any] struct {
	mu sync.Mutex
	m  map[string]T
}

func (s *syncMap[T]) put(b receipt.Branch, value T) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.m == nil {
		s.m = map[string]T{}
	}
	s.m[b.Name] = value
}

func (s *syncMap[T]) take(b receipt.Branch) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	_, ok := s.m[b.Name]
	delete(s.m, b.Name)
	return ok
}

func (s *syncMap[T]) all() map[string]T {
	s.mu.Lock()
	defer s.mu.Unlock()
	return maps.Clone(s.m)
}

// runApplications runs test in virtual time, with a Server that has seen the leader and takes its database for busy.
func runApplications(t *testing.T, test func(a *applications)) {
	run(t, func(f *fixture) {
		a := newApplications(f)
		f.open()
		a.settle()
		a.probe(false, true)
		test(a)
	})
}

func newApplications(f *fixture) *applications {
	a := &applications{fixture: f}
	a.onQuestion.Store(new(func() {}))
	a.counter = f.c
	f.cfg.ResourceManager = a
	f.leader.applications = a.respond
	return a
}

// epoch is that of the database.
const epoch = 1

// branchOf returns a branch of id with a timeout of 10 s. change may alter its owner.
func branchOf(id string, nonce int, change ...func(*receipt.Owner)) receipt.Branch {
	owner := receipt.Owner{Cluster: receipt.Digest("c1"), Participant: receipt.Digest("p"), Generation: 1, Epoch: epoch}
	for _, do := range change {
		do(&owner)
	}
	b, _ := receipt.ParseBranch(fmt.Sprintf("%s:run12345:%s:10000:%012x", id, owner, nonce))
	return b
}

func olderEpoch(o *receipt.Owner)      { o.Epoch-- }
func olderGeneration(o *receipt.Owner) { o.Generation-- }
func otherCluster(o *receipt.Owner)    { o.Cluster = receipt.Digest("c2") }

func (a *applications) add(b receipt.Branch) receipt.Branch {
	a.prepared.put(b, b)
	return b
}

func (a *applications) Poll(ctx context.Context) (sqldb.PollResult, error) {
	id, err := a.counter.Identity(ctx)
	return sqldb.PollResult{Incarnation: id.Incarnation, Branches: len(a.prepared.all()) > 0}, err
}

func (a *applications) PreparedApplications(context.Context) ([]receipt.Branch, error) {
	return slices.Collect(maps.Values(a.prepared.all())), nil
}

func (a *applications) SettleApplications(ctx context.Context, decisions []sqldb.ApplicationDecision) (results []resource.Settlement, _ error) {
	stuck := a.stuck.all()
	for _, d := range decisions {
		st := resource.Done
		switch delay, isStuck := stuck[d.Name]; {
		case isStuck:
			_ = retry.Sleep(ctx, delay)
			st = resource.Settlement{Message: errBusy.Error()}
		case d.Presumed && d.Epoch != epoch:
			st = sqldb.Kept
		case a.prepared.take(d.Branch):
			if d.Commit {
				a.markers.put(d.Branch, d.Branch)
			}
		case d.Commit != (a.markers.all()[d.Name].Name != ""):
			st.Settled = map[bool]pb.Settled{true: pb.Settled_HEURISTIC_HAZARD, false: pb.Settled_HEURISTIC_COMMIT}[d.Commit]
		}
		results = append(results, st)
	}
	return results, nil
}

func (a *applications) Markers(_ context.Context, after string, limit int) (markers []sqldb.Marker, _ error) {
	list := slices.SortedFunc(maps.Values(a.markers.all()), func(x, y receipt.Branch) int { return cmp.Compare(x.Name, y.Name) })
	list = slices.DeleteFunc(list, func(b receipt.Branch) bool { return b.Name <= after })
	for _, b := range list[:min(len(list), limit)] {
		markers = append(markers, sqldb.Marker{Branch: b})
	}
	return markers, nil
}

func (a *applications) DeleteMarkers(_ context.Context, branches []receipt.Branch) error {
	for _, b := range branches {
		a.markers.take(b)
	}
	return nil
}

func (a *applications) respond(req *pb.ApplicationOutcomesRequest) *pb.ApplicationOutcomesResponse {
	names := slices.Concat(req.GetPrepared(), req.GetTimedOut(), req.GetCommitted())
	if len(names) == 0 || len(names) > 1000 || slices.ContainsFunc(names, func(name string) bool { return !strings.Contains(name, receipt.Digest("c1")) }) {
		a.Errorf("an invalid question with %d names", len(names))
	}
	(*a.onQuestion.Load())()
	answers := a.answers.all()
	lost := a.lost.all()
	needed := a.needed.all()
	resp := &pb.ApplicationOutcomesResponse{Decisions: slices.Collect(maps.Values(answers)), Lost: slices.Collect(maps.Keys(lost))}
	for _, name := range req.GetTimedOut() {
		if answers[name] == nil && !lost[name] {
			resp.Decisions = append(resp.Decisions, &pb.ApplicationDecision{Branch: name, Outcome: pb.Outcome_ABORT, Presumed: true})
		}
	}
	for name := range a.markers.all() { // also those that were not asked for
		if !needed[name] {
			resp.Finished = append(resp.Finished, name)
		}
	}
	return resp
}

func decide(b receipt.Branch, outcome pb.Outcome) *pb.ApplicationDecision {
	return &pb.ApplicationDecision{Branch: b.Name, Outcome: outcome}
}

func presume(b receipt.Branch) *pb.ApplicationDecision {
	return &pb.ApplicationDecision{Branch: b.Name, Outcome: pb.Outcome_ABORT, Presumed: true}
}

// settle sends decisions as the leader, and returns the results separated by spaces.
func (a *applications) settle(decisions ...*pb.ApplicationDecision) string {
	a.Helper()
	resp, err := a.server.SettleApplications(a.Context(), &pb.SettleApplicationsRequest{Fence: a.fence(), Decisions: decisions})
	a.must(err)
	var results []string
	for _, r := range resp.GetResults() {
		results = append(results, strings.TrimPrefix(r.GetSettled().String(), "SETTLED_"))
	}
	return strings.Join(results, " ")
}

func (a *applications) wantPrepared(when string, branches ...receipt.Branch) {
	a.Helper()
	got := a.prepared.all()
	if len(got) != len(branches) || slices.ContainsFunc(branches, func(b receipt.Branch) bool { return got[b.Name] != b }) {
		a.Errorf("%s: prepared are %v, want %v", when, got, branches)
	}
}

func (a *applications) describe() *pb.DescribeResponse {
	d, err := a.server.Describe(a.Context(), nil)
	a.must(err)
	return d
}

func (a *applications) list(req *pb.ListPreparedRequest) *pb.ListPreparedResponse {
	req.Participant = "p"
	page, err := a.server.ListPrepared(a.Context(), req)
	a.must(err)
	return page
}

func TestSettleApplications(t *testing.T) {
	runApplications(t, func(a *applications) {
		committed := a.add(branchOf("a", 1))
		aborted := a.add(branchOf("a", 2))
		stuck := a.add(branchOf("b", 1))
		undecided := a.add(branchOf("c", 1))
		restored := a.add(branchOf("d", 1, olderEpoch))
		lost := a.add(branchOf("d", 2, olderGeneration))
		foreign := a.add(branchOf("e", 1, otherCluster))
		neighbour := a.add(branchOf("e", 2, func(o *receipt.Owner) { o.Participant = receipt.Digest("q") }))
		a.stuck.put(stuck, 0)
		want(a.fixture, "results", a.settle(
			decide(stuck, pb.Outcome_COMMIT), decide(foreign, pb.Outcome_COMMIT), decide(neighbour, pb.Outcome_ABORT), presume(lost), presume(restored),
			decide(undecided, pb.Outcome_OUTCOME_UNSPECIFIED), &pb.ApplicationDecision{Branch: undecided.Name, Outcome: pb.Outcome_COMMIT, Presumed: true},
			&pb.ApplicationDecision{Branch: "'; DROP TABLE x", Outcome: pb.Outcome_ABORT},
			decide(committed, pb.Outcome_COMMIT), presume(aborted),
		), strings.Repeat("UNSPECIFIED ", 8)+"DONE DONE")
		a.wantPrepared("after the decisions", stuck, undecided, restored, lost, foreign, neighbour)
		a.wantMetric(2, "settlements_total", "settled=SETTLED_DONE")

		// Only the leader knows whether a commit without a marker is late.
		want(a.fixture, "results", a.settle(decide(aborted, pb.Outcome_COMMIT)), "HEURISTIC_HAZARD")
		a.wantMetric(1, "settlements_total", "settled=NO_MARKER")
		want(a.fixture, "errors", a.log.lines("ERROR", ""), 0)
		want(a.fixture, "results", a.settle(decide(committed, pb.Outcome_ABORT), decide(lost, pb.Outcome_ABORT)), "HEURISTIC_COMMIT DONE")
		want(a.fixture, "errors", a.log.lines("ERROR", "against its decision"), 1)
	})
}

func TestSettleApplicationsChecksTheRequest(t *testing.T) {
	runApplications(t, func(a *applications) {
		b := a.add(branchOf("a", 1))
		for reason, change := range map[rpc.ErrorReason]func(*pb.SettleApplicationsRequest){
			rpc.ReasonWrongCluster:     func(r *pb.SettleApplicationsRequest) { r.Fence.ClusterId = "c2" },
			rpc.ReasonWrongGeneration:  func(r *pb.SettleApplicationsRequest) { r.Fence.Generation = 0 },
			rpc.ReasonWrongIncarnation: func(r *pb.SettleApplicationsRequest) { r.Fence.Incarnation = "former" },
			rpc.ReasonWrongParticipant: func(r *pb.SettleApplicationsRequest) { r.Fence.Participant = "q" },
			rpc.ReasonInvalidArgument:  func(r *pb.SettleApplicationsRequest) { r.Decisions = slices.Repeat(r.Decisions, 1001) },
		} {
			req := &pb.SettleApplicationsRequest{Fence: a.fence(), Decisions: []*pb.ApplicationDecision{decide(b, pb.Outcome_ABORT)}}
			change(req)
			a.fails(reason)(a.server.SettleApplications(a.Context(), req))
		}
		a.wantPrepared("after rejected requests", b)
	})
	run(t, func(f *fixture) {
		f.open()
		f.fails(rpc.ReasonUnimplemented)(f.server.SettleApplications(f.Context(), &pb.SettleApplicationsRequest{Fence: f.fence()}))
	})
}

func TestOrphansAreSettledWithinASecond(t *testing.T) {
	for phase := range 4 { // of the prepare between two lists
		runApplications(t, func(a *applications) {
			advance(time.Duration(phase)*60*time.Millisecond + time.Millisecond)
			committed := a.add(branchOf("a", 1))
			released := a.add(branchOf("a", 2))
			abandoned := a.add(branchOf("b", 1))
			a.answers.put(committed, decide(committed, pb.Outcome_COMMIT))
			a.answers.put(released, presume(released))
			advance(400 * time.Millisecond)
			a.wantPrepared("after the end of the run", abandoned)
			a.wantMetric(1, "settlements_total", "decision=commit")
			advance(abandoned.Timeout - 400*time.Millisecond)
			a.wantPrepared("at the timeout", abandoned)
			advance(400 * time.Millisecond)
			a.wantPrepared("after the timeout")
			a.wantMetric(2, "settlements_total", "decision=rollback")
			want(a.fixture, "errors", a.log.lines("ERROR", ""), 0)
		})
	}
}

func TestNoQuestionsWithoutOrphansOrMarkers(t *testing.T) {
	runApplications(t, func(a *applications) {
		advance(time.Millisecond)
		for i := range 50 { // each is in one list
			b := a.add(branchOf("a", i))
			advance(200 * time.Millisecond)
			a.prepared.take(b)
		}
		advance(time.Minute)
		want(a.fixture, "calls", a.leader.calls.Load(), 0)
	})
}

// An answer may be outdated or about something that was not asked.
func TestAnswersBeyondTheQuestionAreIgnored(t *testing.T) {
	runApplications(t, func(a *applications) {
		gone := a.add(branchOf("a", 1))
		young := branchOf("b", 1)
		unclear := a.add(branchOf("c", 1))
		a.answers.put(young, presume(young))
		a.lost.put(young, true)
		a.answers.put(unclear, decide(unclear, pb.Outcome_OUTCOME_UNSPECIFIED))
		a.answers.put(gone, presume(gone))
		a.onQuestion.Store(new(func() { // its caller commits the branch, and its record is forgotten
			a.prepared.take(gone)
			a.markers.put(gone, gone)
		}))
		advance(300 * time.Millisecond)
		a.add(young)
		advance(200 * time.Millisecond)
		want(a.fixture, "calls", a.leader.calls.Load(), 1)
		a.wantPrepared("after the answer", young, unclear)
		a.wantMetric(0, "settlements_total")
		want(a.fixture, "errors", a.log.lines("ERROR", ""), 0)
	})
}

func TestStuckBranchBlocksNoOther(t *testing.T) {
	runApplications(t, func(a *applications) {
		stuck := a.add(branchOf("stuck", 1))
		a.stuck.put(stuck, 5*time.Second)
		a.answers.put(stuck, decide(stuck, pb.Outcome_ABORT))
		advance(time.Second)
		for i := range 2500 {
			b := a.add(branchOf("a", i))
			a.answers.put(b, decide(b, pb.Outcome_ABORT))
		}
		advance(500 * time.Millisecond)
		a.wantPrepared("while one branch hangs", stuck)
		for i := range 2500 {
			a.answers.take(branchOf("a", i))
		}
		advance(a.cfg.AlertAfter - 2*time.Second)
		a.wantAlerts("settle", 0, 0)
		advance(time.Minute)
		a.wantAlerts("settle", 1, 0)
		if list := a.describe().GetAlerts(); len(list) != 1 || !strings.Contains(list[0].GetSummary(), errBusy.Error()) || list[0].GetRetries() < 10 {
			a.Errorf("alerts %v", list)
		}
		a.stuck.take(stuck)
		advance(6 * time.Second)
		a.wantPrepared("after the repair")
		a.wantAlerts("settle", 1, 1)
		a.wantAlerts("in_doubt", 0, 0)
	})
}

func TestApplicationBranchesInDoubt(t *testing.T) {
	runApplications(t, func(a *applications) {
		a.leader.down.Store(true)
		first, second := a.add(branchOf("a", 1)), a.add(branchOf("a", 2))
		advance(first.Timeout + a.cfg.AlertAfter - time.Second)
		a.wantAlerts("in_doubt", 0, 0)
		advance(2 * time.Second)
		a.wantAlerts("in_doubt", 2, 0)
		a.wantMetric(2, "prepared")
		wantRange(a.fixture, "oldest", a.metric("oldest_prepared_seconds"), 40, 41)
		d := a.describe()
		if list := d.GetAlerts(); d.GetPrepared() != 2 || len(list) != 1 || list[0].GetCount() != 2 || !slices.Equal(list[0].GetTransactions(), []string{"a"}) {
			a.Errorf("described %v", d)
		}
		a.prepared.take(second) // by hand, or by another process
		advance(time.Second)
		a.wantAlerts("in_doubt", 2, 1)
		a.settle(decide(first, pb.Outcome_COMMIT))
		want(a.fixture, "prepared", a.describe().GetPrepared(), 0)
		advance(time.Second)
		a.wantAlerts("in_doubt", 2, 2)
	})
}

func TestBranchesFromBeforeARestoreWaitForAnOperator(t *testing.T) {
	runApplications(t, func(a *applications) {
		lost := a.add(branchOf("a", 1, olderGeneration))
		kept := a.add(branchOf("b", 1, olderEpoch))
		refused := a.add(branchOf("c", 1, olderGeneration)) // by a leader of its own generation, which still runs
		a.lost.put(lost, true)
		advance(2 * time.Minute)
		a.wantPrepared("without an operator", lost, kept, refused)
		a.wantAlerts("lost_decision", 3, 0)
		a.wantCause("generation", 2)
		a.wantCause("forgotten", 1)
		a.wantAlerts("in_doubt", 0, 0)
		a.wantAlerts("settle", 0, 0)
		a.add(branchOf("d", 1))
		advance(time.Second)
		for i, b := range a.list(&pb.ListPreparedRequest{}).GetBranches() {
			want(a.fixture, b.GetApplication()+" needs an operator", fmt.Sprint(b.GetNeedsOperator()), fmt.Sprint(i < 3))
		}
		a.settle(decide(lost, pb.Outcome_COMMIT), decide(kept, pb.Outcome_ABORT), decide(refused, pb.Outcome_ABORT))
		advance(time.Second)
		a.wantAlerts("lost_decision", 3, 3)
	})
}

// A process that no leader has called works beside the one that has bound the data, and gets past nodes that hang.
func TestSecondProcessSettlesOrphans(t *testing.T) {
	run(t, func(f *fixture) {
		a := newApplications(f)
		f.cfg.Cluster = fakeCluster{{hanging: true}, f.leader}
		f.open()
		f.must(f.c.Bind(f.Context(), resource.Binding{ClusterID: "c1", Generation: 1, Term: 1}))
		for i, limit := range []time.Duration{2 * time.Second, 400 * time.Millisecond} { // the database is idle at first
			b := a.add(branchOf("a", i))
			a.answers.put(b, decide(b, pb.Outcome_COMMIT))
			advance(limit)
			a.wantPrepared(fmt.Sprint("after ", limit))
		}
		advance(time.Second)
		want(f, "markers", len(a.markers.all()), 0)
	})
}

func TestListPreparedKeepsTheBranchesOfAnIDTogether(t *testing.T) {
	runApplications(t, func(a *applications) {
		for i := range rpc.MaxPreparedPage + 2 {
			a.add(branchOf(fmt.Sprintf("t%04d", i/3), i))
		}
		a.open() // it knows them at once
		a.mustPrepare(work("t0001", 1, "add k"))
		first := a.list(&pb.ListPreparedRequest{})
		last := first.GetBranches()[len(first.GetBranches())-1].GetBranch().GetId()
		want(a.fixture, "the first page", fmt.Sprint(len(first.GetBranches()), first.GetMore()), "1000 true")
		a.add(branchOf("a", 0))
		advance(200 * time.Millisecond)
		first = a.list(&pb.ListPreparedRequest{})
		want(a.fixture, "a page that would split "+last, fmt.Sprint(len(first.GetBranches()), first.GetMore()), "998 true")
		rest := a.list(&pb.ListPreparedRequest{After: first.GetBranches()[997].GetBranch().GetId()})
		want(a.fixture, "the rest", fmt.Sprint(len(rest.GetBranches()), rest.GetMore()), "6 false")
		want(a.fixture, "branches of one id", len(a.list(&pb.ListPreparedRequest{Id: "t0001"}).GetBranches()), 4)
	})
}

func TestMarkersAreDeleted(t *testing.T) {
	runApplications(t, func(a *applications) {
		mark := func(b receipt.Branch) receipt.Branch {
			a.markers.put(b, b)
			return b
		}
		const needed, finished = 1500, 3000
		for i := range needed {
			a.needed.put(mark(branchOf("a", i)), true)
		}
		mark(branchOf("b", 0, otherCluster))
		for i := range finished {
			mark(branchOf("c", i))
		}
		// This branch commits after the first page was read. The answer to that page is not about it.
		late := branchOf("0", 0)
		questions := 0
		a.onQuestion.Store(new(func() {
			if questions++; questions == 1 {
				mark(late)
			}
			a.leader.down.Store(questions == 3)
		}))
		advance(time.Second)
		want(a.fixture, "markers after three pages", len(a.markers.all()), needed+2+finished-1499)
		a.leader.down.Store(false)
		advance(time.Second)
		want(a.fixture, "markers after the first pass", len(a.markers.all()), needed+2)
		advance(time.Second)
		want(a.fixture, "markers after the second pass", len(a.markers.all()), needed+1)
		a.wantMetric(finished+1, "forgotten_total")
	})
}

// This is TestForgetWaitsForASlowLeader for application branches.
func TestMarkersAreDeletedWithASlowLeader(t *testing.T) {
	runApplications(t, func(a *applications) {
		a.leader.delay.Store(int64(15 * time.Second))
		b := branchOf("a", 0)
		a.markers.put(b, b)

		advance(time.Minute)
		want(a.fixture, "markers left", len(a.markers.all()), 0)
	})
}
