package server_test

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/prometheus/client_golang/prometheus"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/participant/internal/branchref"
	"github.com/concordat-tx/concordat/participant/internal/server"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

type (
	prepareFunc = func(context.Context, resource.Work) (resource.Vote, error)
	settleFunc  = func(context.Context, resource.Ref) (resource.Settlement, error)
)

// hooked is a counter whose methods a test can replace.
type hooked struct {
	*counter
	prepare          prepareFunc
	commit, rollback settleFunc
	held             func(context.Context) ([]resource.PreparedBranch, error)
	finished         func(ctx context.Context, limit int) ([]resource.Ref, error)
	forget           func(ctx context.Context, floor rpc.Attempt, refs []resource.Ref) error
}

func newHooked(c *counter) *hooked {
	return &hooked{c, c.Prepare, c.Commit, c.Rollback, c.Held, c.Finished, c.Forget}
}

func (h *hooked) Prepare(ctx context.Context, w resource.Work) (resource.Vote, error) {
	return h.prepare(ctx, w)
}

func (h *hooked) Commit(ctx context.Context, ref resource.Ref) (resource.Settlement, error) {
	return h.commit(ctx, ref)
}

func (h *hooked) Rollback(ctx context.Context, ref resource.Ref) (resource.Settlement, error) {
	return h.rollback(ctx, ref)
}

func (h *hooked) Held(ctx context.Context) ([]resource.PreparedBranch, error) { return h.held(ctx) }

func (h *hooked) Finished(ctx context.Context, limit int) ([]resource.Ref, error) {
	return h.finished(ctx, limit)
}

func (h *hooked) Forget(ctx context.Context, floor rpc.Attempt, refs []resource.Ref) error {
	return h.forget(ctx, floor, refs)
}

// fakeNode is a coordinator node that serves Outcomes from answers set by the test.
type fakeNode struct {
	follower, hanging bool                    // a hanging node blocks until the caller gives up
	finished          func(resource.Ref) bool // if nil, no branch is finished
	delay             atomic.Int64            // how long it takes to answer, in nanoseconds
	down              atomic.Bool             // it fails every call
	answers           sync.Map                // pb.BranchOutcome_Answer by resource.Ref
	floor             atomic.Uint64           // see attempt
	watermark         atomic.Uint64           // sent with permissions to delete
	beforeAnswer      atomic.Pointer[func()]  // runs during each inquiry about prepared submitted branches
	epoch             atomic.Uint32           // named by the latest such inquiry
	calls, largest    atomic.Int64            // of all inquiries
	applications      func(*pb.ApplicationOutcomesRequest) *pb.ApplicationOutcomesResponse
	victims           func(*pb.ReportWaitsRequest) []string
}

// fakeCluster is a cluster of at most three nodes without sockets.
type fakeCluster []*fakeNode

func (c fakeCluster) Nodes() []string { return []string{"0", "1", "2"}[:len(c)] }

func (c fakeCluster) Outcomes(ctx context.Context, node string, req *pb.OutcomesRequest) (*pb.OutcomesResponse, error) {
	n := c[node[0]-'0']
	n.calls.Add(1)
	n.largest.Store(max(n.largest.Load(), int64(len(req.GetBranches()))))
	switch {
	case n.hanging:
		<-ctx.Done()
		return nil, ctx.Err()
	case n.down.Load() || req.GetClusterId() != "c1" || req.GetParticipant() != "p":
		return nil, rpc.Errorf(rpc.ReasonNoLeader, "not now")
	}
	if delay := time.Duration(n.delay.Load()); delay > 0 && retry.Sleep(ctx, delay) != nil {
		return nil, ctx.Err()
	}
	if len(req.GetBranches()) > 0 && !req.GetFinished() {
		n.epoch.Store(req.GetEpoch())
		if do := n.beforeAnswer.Load(); do != nil {
			(*do)()
		}
	}
	resp := &pb.OutcomesResponse{Leader: !n.follower, Term: 1, Floor: rpc.AttemptProto(attempt(n.floor.Load())), Watermark: n.watermark.Load()}
	for _, b := range req.GetBranches() {
		ref := branchref.FromProto(b)
		o := &pb.BranchOutcome{Branch: b, Finished: req.GetFinished() && n.finished != nil && n.finished(ref)}
		if answer, ok := n.answers.Load(ref); ok {
			o.Answer = answer.(pb.BranchOutcome_Answer)
		}
		resp.Outcomes = append(resp.Outcomes, o)
	}
	return resp, nil
}

func (c fakeCluster) ApplicationOutcomes(ctx context.Context, node string, req *pb.ApplicationOutcomesRequest) (*pb.ApplicationOutcomesResponse, error) {
	if _, err := c.Outcomes(ctx, node, &pb.OutcomesRequest{ClusterId: req.GetClusterId(), Participant: req.GetParticipant()}); err != nil {
		return nil, err
	}
	n := c[node[0]-'0']
	resp := n.applications(req)
	resp.Watermark = n.watermark.Load()
	return resp, nil
}

func (c fakeCluster) ReportWaits(ctx context.Context, node string, req *pb.ReportWaitsRequest) (*pb.ReportWaitsResponse, error) {
	if _, err := c.Outcomes(ctx, node, &pb.OutcomesRequest{ClusterId: req.GetClusterId(), Participant: req.GetParticipant()}); err != nil {
		return nil, err
	}
	return &pb.ReportWaitsResponse{Victims: c[node[0]-'0'].victims(req)}, nil
}

// fixture is a Server over a counter. A test may change cfg, rm and leader before it calls open.
type fixture struct {
	*testing.T
	cfg     server.Config
	c       *counter
	rm      *hooked
	leader  *fakeNode
	server  *server.Server
	metrics *prometheus.Registry
	log     logBuffer

	term         uint64      // sent in every fence
	floor, below rpc.Attempt // sent as Floor and FinishedBelow
	instance     string      // sent in every fence, like the next two
	epoch        uint32
	watermark    uint64
}

// run runs test in virtual time.
func run(t *testing.T, test func(f *fixture)) {
	synctest.Test(t, func(t *testing.T) {
		f := &fixture{T: t, cfg: server.DefaultConfig(), c: &counter{disk: newDisk()}, leader: &fakeNode{}, metrics: prometheus.NewRegistry(), term: 1}
		f.rm = newHooked(f.c)
		f.cfg.Name = "p"
		f.cfg.ResourceManager = f.rm
		f.cfg.Cluster = fakeCluster{f.leader}
		f.cfg.Metrics = f.metrics
		f.cfg.Logger = hclog.New(&hclog.LoggerOptions{Output: &f.log, Level: hclog.Debug})
		test(f)
	})
}

// subtest is run in a subtest.
func subtest(t *testing.T, name string, test func(f *fixture)) {
	t.Run(name, func(t *testing.T) { run(t, test) })
}

// open starts a Server, in place of the previous one if there is one.
func (f *fixture) open() {
	if f.server != nil {
		f.server.Close()
	}
	var err error
	f.server, err = server.Open(f.Context(), f.cfg)
	f.must(err)
	f.Cleanup(f.server.Close)
}

func (f *fixture) must(err error) {
	f.Helper()
	if err != nil {
		f.Fatal(err)
	}
}

func attempt(sequence uint64) rpc.Attempt {
	return rpc.Attempt{Generation: 1, Term: 1, Sequence: sequence}
}

func work(id string, sequence uint64, payload string) resource.Work {
	a := attempt(sequence)
	return resource.Work{
		Ref: resource.Ref{ID: id, Attempt: a, Digest: fsm.DigestOf([]byte(payload))}, Priority: a, Payload: []byte(payload),
	}
}

// nth returns a branch that increments a key of its own. Its attempt has the sequence n.
func nth(n int) resource.Work { return work(fmt.Sprint("t", n), uint64(n), fmt.Sprint("add k", n)) }

func (f *fixture) fence() *pb.Fence {
	return &pb.Fence{
		ClusterId: "c1", Generation: 1, Term: f.term, Participant: "p", Floor: rpc.AttemptProto(f.floor), FinishedBelow: rpc.AttemptProto(f.below),
		Instance: f.instance, Epoch: f.epoch, Watermark: f.watermark,
	}
}

func (f *fixture) prepareRequest(w resource.Work) *pb.PrepareRequest {
	return &pb.PrepareRequest{Fence: f.fence(), Branch: branchref.ToProto(w.Ref, "p"), Priority: rpc.AttemptProto(w.Priority), Payload: w.Payload, BudgetMs: 5000}
}

func (f *fixture) prepare(w resource.Work) (*pb.PrepareResponse, error) {
	return f.server.Prepare(f.Context(), f.prepareRequest(w))
}

func (f *fixture) commit(w resource.Work) (*pb.SettleResponse, error) {
	return f.server.Commit(f.Context(), &pb.CommitRequest{Fence: f.fence(), Branch: branchref.ToProto(w.Ref, "p")})
}

func (f *fixture) rollback(w resource.Work) (*pb.SettleResponse, error) {
	return f.server.Rollback(f.Context(), &pb.RollbackRequest{Fence: f.fence(), Branch: branchref.ToProto(w.Ref, "p")})
}

// answer sets the leader's answer to inquiries about w.
func (f *fixture) answer(w resource.Work, a pb.BranchOutcome_Answer) {
	f.leader.answers.Store(w.Ref, a)
}

func (f *fixture) mustPrepare(w resource.Work) {
	f.Helper()
	if resp, err := f.prepare(w); err != nil || resp.GetVote() != pb.Vote_VOTE_PREPARED {
		f.Fatalf("Prepare of %s: %v, %v", w.ID, resp, err)
	}
}

// mustSettle fails the test unless a Commit or Rollback returned DONE.
func (f *fixture) mustSettle(resp *pb.SettleResponse, err error) {
	f.Helper()
	if err != nil || resp.GetSettled() != pb.Settled_SETTLED_DONE {
		f.Fatalf("got %v, %v; want DONE", resp, err)
	}
}

// fails returns a function that requires a call to fail with the given reason.
func (f *fixture) fails(want rpc.ErrorReason) func(resp any, err error) {
	return func(resp any, err error) {
		f.Helper()
		if got := rpc.ReasonOf(err); got != want {
			f.Fatalf("got %v, %v (%v); want %s", resp, err, got, want)
		}
	}
}

func want[T cmp.Ordered](f *fixture, what string, got, value T) {
	f.Helper()
	wantRange(f, what, got, value, value)
}

// wantRange requires got to be from low to high.
func wantRange[T cmp.Ordered](f *fixture, what string, got, low, high T) {
	f.Helper()
	if got < low || got > high {
		f.Errorf("%s: %v, want %v to %v\n%.4000s", what, got, low, high, &f.log)
	}
}

// wantKey checks the committed count of the key of nth(n), and whether its branch is prepared.
func (f *fixture) wantKey(n int, count int64, held bool) {
	f.Helper()
	if got, e := f.c.count(fmt.Sprint("k", n)), f.c.entry(nth(n).ID); got != count || (e.Held != nil) != held {
		f.Errorf("branch %d: count %d, entry %+v; want count %d, held %t\n%s", n, got, e, count, held, &f.log)
	}
}

// wantMetric checks the sum of the samples that have all labels, each given as "label=value".
func (f *fixture) wantMetric(value float64, name string, labels ...string) {
	f.Helper()
	want(f, fmt.Sprint(name, labels), f.metric(name, labels...), value)
}

func (f *fixture) metric(name string, labels ...string) (sum float64) {
	families, err := f.metrics.Gather()
	f.must(err)
	for _, family := range families {
		for _, m := range family.GetMetric() {
			missing := slices.Clone(labels)
			for _, l := range m.GetLabel() {
				missing = slices.DeleteFunc(missing, func(s string) bool { return s == l.GetName()+"="+l.GetValue() })
			}
			if family.GetName() == "concordat_participant_"+name && len(missing) == 0 {
				sum += m.GetCounter().GetValue() + m.GetGauge().GetValue()
			}
		}
	}
	return sum
}

// wantAlerts checks how many alerts of a kind have started and were resolved, in the log and in the gauge.
func (f *fixture) wantAlerts(kind string, started, resolved int) {
	f.Helper()
	want(f, "started alerts "+kind, f.log.lines("ERROR", "alert="+kind), started)
	want(f, "resolved alerts "+kind, f.log.lines("INFO", "alert="+kind), resolved)
	f.wantMetric(float64(started-resolved), "alerts", "kind="+kind)
}

// wantCause checks how many branches have started the alert lost_decision with the cause.
func (f *fixture) wantCause(cause string, branches int) {
	f.Helper()
	want(f, "lost decisions with the cause "+cause, f.log.lines("ERROR", "alert=lost_decision cause="+cause), branches)
}

// logBuffer collects log output from several goroutines.
type logBuffer struct {
	mu  sync.Mutex
	buf bytes.Buffer
}

func (b *logBuffer) Write(p []byte) (int, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.buf.Write(p)
}

func (b *logBuffer) String() string {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.buf.String()
}

// lines counts the lines of a level that contain text.
func (b *logBuffer) lines(level, text string) (n int) {
	for line := range strings.Lines(b.String()) {
		if strings.Contains(line, "["+level+"]") && strings.Contains(line, text) {
			n++
		}
	}
	return n
}

// advance moves virtual time forward by d and waits until all goroutines are blocked.
func advance(d time.Duration) {
	time.Sleep(d)
	synctest.Wait()
}

var errBusy = errors.New("the database is busy")
