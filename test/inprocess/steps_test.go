package inprocess

import (
	"context"
	"fmt"
	"net/http"
	"strconv"
	"strings"
	"sync/atomic"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/fsm/fsmpb"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/cluster"
)

// request returns a Submit with the maximum prepare budget, so that it outlasts the faults of a test.
func request(id string, wait pb.Wait, branches ...*pb.Branch) *pb.SubmitRequest {
	return &pb.SubmitRequest{Id: &id, Wait: wait, Branches: branches, Timeout: durationpb.New(fsm.MaxTimeout)}
}

func branch(participant string, ops ...string) *pb.Branch {
	return cluster.Branch(participant, strings.Join(ops, ","))
}

func add(key string, delta int) string {
	return fmt.Sprintf(`{"op":"add","key":%q,"delta":%d}`, key, delta)
}

func addMin(key string, delta, least int) string {
	return fmt.Sprintf(`{"op":"add","key":%q,"delta":%d,"min":%d}`, key, delta, least)
}

func put(key, value string) string {
	return fmt.Sprintf(`{"op":"put","key":%q,"value":%q}`, key, value)
}

func get(key string) string { return fmt.Sprintf(`{"op":"get","key":%q}`, key) }

// mustCommit submits and expects COMMIT.
func (env *testEnv) mustCommit(r *pb.SubmitRequest) *pb.TransactionResponse {
	env.t.Helper()
	return env.awaitOutcome(env.submitAsync(r), pb.Outcome_COMMIT)
}

// mustAbort submits and expects ABORT with the given reason and participant.
func (env *testEnv) mustAbort(r *pb.SubmitRequest, code pb.Reason_Code, participant string) *pb.TransactionResponse {
	env.t.Helper()
	a := env.awaitOutcome(env.submitAsync(r), pb.Outcome_ABORT)
	if a.GetReason().GetCode() != code || a.GetReason().GetParticipant() != participant {
		env.t.Fatalf("%s: want %v by %s, got %v", r.GetId(), code, participant, a)
	}
	return a
}

type submitResult struct {
	*pb.TransactionResponse
	err error
}

func (env *testEnv) submitAsync(r *pb.SubmitRequest) <-chan submitResult {
	return env.async(func(ctx context.Context) (*pb.TransactionResponse, error) { return env.client.Submit(ctx, r) })
}

// submitAt is submitAsync at node i, without the retries of the client.
func (env *testEnv) submitAt(i int, r *pb.SubmitRequest) <-chan submitResult {
	c := env.coordinator(i)
	return env.async(func(ctx context.Context) (*pb.TransactionResponse, error) { return c.Submit(ctx, r) })
}

func (env *testEnv) async(call func(context.Context) (*pb.TransactionResponse, error)) <-chan submitResult {
	ctx := env.ctx()
	c := make(chan submitResult, 1)
	go func() {
		a, err := call(ctx)
		c <- submitResult{a, err}
	}()
	return c
}

// awaitOutcome waits for an asynchronous Submit and checks its outcome. Like waitUntil, it lets all processes finish
// what they are doing.
func (env *testEnv) awaitOutcome(c <-chan submitResult, want pb.Outcome) *pb.TransactionResponse {
	env.t.Helper()
	a := <-c
	synctest.Wait()
	if a.err != nil || a.GetOutcome() != want {
		env.t.Fatalf("want %v, got %v, %v", want, a.TransactionResponse, a.err)
	}
	return a.TransactionResponse
}

// wantError checks that err has the reason and contains all parts.
func (env *testEnv) wantError(err error, reason rpc.ErrorReason, parts ...string) *rpc.Error {
	env.t.Helper()
	if err == nil {
		env.t.Errorf("want %s, got no error", reason)
		return &rpc.Error{}
	}
	e := rpc.FromError(err)
	if e.Reason != reason {
		env.t.Errorf("want %s, got %v", reason, err)
	}
	for _, p := range parts {
		if !strings.Contains(e.Error(), p) {
			env.t.Errorf("%q is not in the error %v", p, e)
		}
	}
	return e
}

// errorOf returns only the error of a call.
func errorOf(_ any, err error) error { return err }

// view reads the state of node i.
func (env *testEnv) view(i int, read func(*fsm.Machine)) { env.members[i].node.Replica().View(read) }

// propose logs a command without the leader's own checks.
func (env *testEnv) propose(c *fsmpb.Command) {
	env.t.Helper()
	r, err := env.members[env.leader()].node.Replica().Propose(env.ctx(), c)
	if err != nil || r.Rejection != nil {
		env.t.Fatalf("%v: %v, %v", c, r.Rejection, err)
	}
}

// state returns node i's record of an id, or nil.
func (env *testEnv) state(i int, id string) (t *fsm.Txn) {
	env.view(i, func(m *fsm.Machine) { t = m.Txn(id) })
	return t
}

// awaitFinished waits until the leader has no unfinished transactions.
func (env *testEnv) awaitFinished() {
	env.t.Helper()
	env.waitUntil("every transaction is finished", func() (done bool) {
		env.view(env.leader(), func(m *fsm.Machine) { done = m.UnfinishedCount() == 0 })
		return done
	})
}

// awaitIdle waits until all transactions are finished, running participants hold no locks, and running nodes have
// applied the same index. It checks that their state hashes match.
func (env *testEnv) awaitIdle() {
	env.t.Helper()
	env.awaitFinished()
	for _, p := range env.participants {
		if p.running() {
			env.waitUntil("no lock is left at "+p.name, func() bool { return p.locks() == 0 && p.held() == 0 })
		}
	}
	env.waitUntil("all nodes have applied the same index", func() bool {
		hashes := map[uint64]string{}
		for _, m := range env.members {
			if m.node == nil {
				continue
			}
			index, hash := m.node.Replica().StateHash()
			if old, ok := hashes[index]; ok && old != hash {
				env.t.Fatalf("node %s has another state at index %d: %s, not %s", m.id, index, hash, old)
			}
			hashes[index] = hash
		}
		return len(hashes) == 1
	})
}

// metric sums a node's metric over the label sets that contain label.
func (env *testEnv) metric(i int, name, label string) (sum float64) {
	env.t.Helper()
	r := cluster.RequestWith(env.ctx(), env.http, http.MethodGet, "https://"+env.members[i].cfg.HTTPAdvertise+"/metrics", nil, "")
	env.must(r.Err)
	for line := range strings.Lines(r.Body) {
		sample, value, _ := strings.Cut(strings.TrimSpace(line), " ")
		if sample != name && !strings.HasPrefix(sample, name+"{") || !strings.Contains(sample, label) {
			continue
		}
		v, err := strconv.ParseFloat(value, 64)
		env.must(err)
		sum += v
	}
	return sum
}

func (env *testEnv) coordinator(i int) pb.CoordinatorClient {
	return pb.NewCoordinatorClient(env.members[i].conn)
}

// inquire asks node i for the outcome of the branch in a recorded message.
func (env *testEnv) inquire(i int, m message) (*pb.OutcomesResponse, error) {
	return env.coordinator(i).Outcomes(env.ctx(), &pb.OutcomesRequest{
		ClusterId: m.GetFence().GetClusterId(), Participant: m.GetBranch().GetParticipant(), Branches: []*pb.BranchRef{m.GetBranch()},
	})
}

// mustTimeOut submits with a budget of one second, and expects a TIMEOUT that names participant.
func (env *testEnv) mustTimeOut(participant string, branches ...*pb.Branch) *pb.TransactionResponse {
	env.t.Helper()
	return env.mustAbort(&pb.SubmitRequest{Branches: branches, Timeout: durationpb.New(time.Second)}, pb.Reason_TIMEOUT, participant)
}

// wantNoLogEntries checks that f appends nothing to the log but the two entries of each audit record.
func (env *testEnv) wantNoLogEntries(f func()) {
	env.t.Helper()
	index := env.idleIndex()
	records := env.newestAudit().GetNumber()
	f()
	if now := env.idleIndex(); now != index+2*(env.newestAudit().GetNumber()-records) {
		env.t.Errorf("the log went from %d to %d", index, now)
	}
}

// newestAudit returns the newest record of the audit log, or nil.
func (env *testEnv) newestAudit() *pb.AuditRecord {
	env.t.Helper()
	resp, err := env.client.ListAudit(env.ctx(), &pb.ListAuditRequest{Limit: 1})
	env.must(err)
	return append(resp.GetRecords(), nil)[0]
}

// idleIndex waits until the cluster is idle and returns the last log index.
func (env *testEnv) idleIndex() uint64 {
	env.t.Helper()
	env.awaitIdle()
	leader := env.leader()
	env.waitUntil("every node has announced itself", func() (all bool) {
		env.view(leader, func(m *fsm.Machine) { all = len(m.Nodes()) == len(env.members) })
		return all
	})
	return env.members[leader].node.Replica().Status().LastIndex
}

// gate stops calls in the middle of a transaction until it opens.
type gate struct {
	waiting atomic.Int32
	open    chan struct{}
}

func (g *gate) occupied() bool { return g.waiting.Load() > 0 }

func (g *gate) release() { close(g.open) }

// hold blocks calls of a method until the gate is released. They then run, or return instead if it is not nil.
func (p *testParticipant) hold(method string, instead error) *gate {
	g := &gate{open: make(chan struct{})}
	p.on(method, func(ctx context.Context, next func() error) error {
		g.waiting.Add(1)
		defer g.waiting.Add(-1)
		select {
		case <-g.open:
		case <-ctx.Done():
			return context.Cause(ctx)
		}
		if instead != nil {
			return instead
		}
		return next()
	})
	return g
}

// inDoubt starts a transaction and returns once it is logged and "doubtful" has voted yes. "open" votes when
// the gate is released.
func (env *testEnv) inDoubt(id string) (leader int, open *gate, end <-chan submitResult) {
	env.t.Helper()
	leader = env.leader()
	votes := func() float64 {
		return env.metric(leader, "concordat_votes_total", `participant="doubtful",vote="VOTE_PREPARED"`)
	}
	before := votes()
	open = env.participants["open"].hold(prepare, nil)
	end = env.submitAsync(request(id, pb.Wait_DECIDED,
		branch("open", add("x-"+id, 1)), branch("doubtful", add("y-"+id, 1))))
	env.waitUntil("the leader has the vote of doubtful", func() bool { return votes() > before && env.state(leader, id) != nil })
	return leader, open, end
}
