package participant_test

import (
	"bytes"
	"context"
	"errors"
	"net"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/prometheus/client_golang/prometheus"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// fakeNode is a coordinator node that serves Outcomes from answers set by the test.
type fakeNode struct {
	pb.UnimplementedCoordinatorServer

	mu       sync.Mutex // guards all below
	leader   bool
	answers  map[participant.Ref]pb.BranchOutcome_Answer
	finished map[participant.Ref]bool
	floor    rpc.Attempt
	hanging  bool // hangs until the caller gives up
	down     bool // fails every call
	asked    int
	largest  int
}

func newFakeNode(leader bool) *fakeNode {
	return &fakeNode{
		leader: leader, answers: make(map[participant.Ref]pb.BranchOutcome_Answer), finished: make(map[participant.Ref]bool),
	}
}

// set calls f under the node's mutex.
func (l *fakeNode) set(f func(l *fakeNode)) {
	l.mu.Lock()
	defer l.mu.Unlock()
	f(l)
}

func (l *fakeNode) setAnswer(ref participant.Ref, a pb.BranchOutcome_Answer) {
	l.set(func(l *fakeNode) { l.answers[ref] = a })
}

func (l *fakeNode) calls() int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.asked
}

func (l *fakeNode) Outcomes(ctx context.Context, req *pb.OutcomesRequest) (*pb.OutcomesResponse, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.asked++
	l.largest = max(l.largest, len(req.GetBranches()))
	switch {
	case l.hanging:
		l.mu.Unlock()
		<-ctx.Done()
		l.mu.Lock()
		return nil, ctx.Err()
	case l.down || req.GetClusterId() != "c1" || req.GetParticipant() != "p":
		return nil, rpc.Errorf(rpc.ReasonNoLeader, "not now")
	}
	resp := &pb.OutcomesResponse{Leader: l.leader, Term: 1, Floor: rpc.AttemptProto(l.floor)}
	for _, b := range req.GetBranches() {
		r := participant.RefFrom(b)
		resp.Outcomes = append(resp.Outcomes, &pb.BranchOutcome{Branch: b, Answer: l.answers[r], Finished: req.GetFinished() && l.finished[r]})
	}
	return resp, nil
}

// serve listens on loopback until the test ends.
func serve(t *testing.T, register func(*rpc.Server)) (addr string) {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	g := rpc.NewServer(rpc.ServerOptions{Logger: hclog.NewNullLogger()})
	register(g)
	served := make(chan struct{})
	go func() { defer close(served); _ = g.Serve(l) }() // ends with Stop
	t.Cleanup(func() { g.Stop(); <-served })
	return l.Addr().String()
}

// dialNodes serves the fake nodes and returns a client for them.
func dialNodes(t *testing.T, fakes ...*fakeNode) *client.Client {
	t.Helper()
	var addrs []string
	for _, l := range fakes {
		addrs = append(addrs, serve(t, func(g *rpc.Server) { pb.RegisterCoordinatorServer(g, l) }))
	}
	nodes, err := client.New(addrs, rpc.WithCredentials(nil))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := nodes.Close(); err != nil {
			t.Errorf("close: %v", err)
		}
	})
	return nodes
}

// fakeCluster is a cluster of at most three nodes without sockets.
type fakeCluster []*fakeNode

func (p fakeCluster) Nodes() []string { return []string{"0", "1", "2"}[:len(p)] }

func (p fakeCluster) Outcomes(ctx context.Context, node string, req *pb.OutcomesRequest) (*pb.OutcomesResponse, error) {
	return p[int(node[0]-'0')].Outcomes(ctx, req)
}

// fixture is a Server over a counter.
type fixture struct {
	*testing.T
	c       *counter
	server  *participant.Server
	metrics *prometheus.Registry
	log     *logBuffer
	disk    *disk
	term    uint64
	floor   rpc.Attempt
	below   rpc.Attempt // sent as FinishedBelow in every fence
}

func newFixture(t *testing.T, cluster participant.Cluster, change func(cfg *participant.Config, c *counter)) *fixture {
	t.Helper()
	f := &fixture{T: t, disk: newDisk(), term: 1}
	f.open(cluster, change)
	return f
}

func (f *fixture) open(cluster participant.Cluster, change func(cfg *participant.Config, c *counter)) {
	f.Helper()
	c := &counter{disk: f.disk}
	f.c, f.metrics, f.log = c, prometheus.NewRegistry(), &logBuffer{}
	cfg := participant.DefaultConfig()
	cfg.Name, cfg.ResourceManager, cfg.Cluster, cfg.Metrics = "p", c, cluster, f.metrics
	cfg.Logger = hclog.New(&hclog.LoggerOptions{Output: f.log, Level: hclog.Debug})
	if change != nil {
		change(&cfg, c)
	}
	server, err := participant.Open(f.ctx(), cfg)
	if err != nil {
		f.Fatal(err)
	}
	f.server = server
	f.Cleanup(func() {
		server.Close()
		c.kill()
	})
}

// restart kills the counter and opens everything again.
func (f *fixture) restart(cluster participant.Cluster) {
	f.Helper()
	f.server.Close()
	f.c.kill()
	f.open(cluster, nil)
}

func (f *fixture) ctx() context.Context {
	ctx, cancel := context.WithTimeout(context.Background(), 20*time.Second)
	f.Cleanup(cancel)
	return ctx
}

func work(id string, sequence uint64, payload string) participant.Work {
	a := rpc.Attempt{Generation: 1, Term: 1, Sequence: sequence}
	return participant.Work{
		Ref: participant.Ref{ID: id, Attempt: a, Digest: fsm.DigestOf([]byte(payload))}, Priority: a, Payload: []byte(payload),
	}
}

func (f *fixture) fence() *pb.Fence {
	fence := &pb.Fence{ClusterId: "c1", Generation: 1, Term: f.term, Participant: "p", Floor: rpc.AttemptProto(f.floor)}
	if !f.below.IsZero() {
		fence.FinishedBelow = rpc.AttemptProto(f.below)
	}
	return fence
}

func branch(r participant.Ref) *pb.BranchRef { return r.Proto("p") }

func (f *fixture) prepareRequest(w participant.Work) *pb.PrepareRequest {
	return &pb.PrepareRequest{Fence: f.fence(), Branch: branch(w.Ref), Priority: rpc.AttemptProto(w.Priority), Payload: w.Payload, BudgetMs: 5000}
}

func (f *fixture) prepare(w participant.Work) (*pb.PrepareResponse, error) {
	return f.server.Prepare(f.ctx(), f.prepareRequest(w))
}

func (f *fixture) mustPrepare(w participant.Work) {
	f.Helper()
	if resp, err := f.prepare(w); err != nil || resp.GetVote() != pb.Vote_VOTE_PREPARED {
		f.Fatalf("Prepare of %s: %v, %v", w.ID, resp, err)
	}
}

func (f *fixture) commit(w participant.Work) (*pb.SettleResponse, error) {
	return f.server.Commit(f.ctx(), &pb.CommitRequest{Fence: f.fence(), Branch: branch(w.Ref)})
}

func (f *fixture) rollback(w participant.Work) (*pb.SettleResponse, error) {
	return f.server.Rollback(f.ctx(), &pb.RollbackRequest{Fence: f.fence(), Branch: branch(w.Ref)})
}

// metric returns the sum of the samples that have all labels, each given as "label=value".
func (f *fixture) metric(name string, labels ...string) (sum float64) {
	f.Helper()
	families, err := f.metrics.Gather()
	if err != nil {
		f.Fatal(err)
	}
	for _, family := range families {
		if family.GetName() != "concordat_participant_"+name {
			continue
		}
	samples:
		for _, m := range family.GetMetric() {
			have := map[string]bool{}
			for _, l := range m.GetLabel() {
				have[l.GetName()+"="+l.GetValue()] = true
			}
			for _, want := range labels {
				if !have[want] {
					continue samples
				}
			}
			sum += m.GetCounter().GetValue() + m.GetGauge().GetValue()
		}
	}
	return sum
}

func (f *fixture) eventually(what string, condition func() bool) {
	f.Helper()
	deadline := time.Now().Add(2 * time.Minute) // generous, for busy machines
	for !condition() {
		if time.Now().After(deadline) {
			f.Fatalf("timed out waiting for: %s\n%s", what, f.log)
		}
		time.Sleep(time.Millisecond)
	}
}

func (f *fixture) wantReason(err error, want rpc.ErrorReason) {
	f.Helper()
	if got := rpc.ReasonOf(err); got != want {
		f.Fatalf("error %v (%v), want %s", err, got, want)
	}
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

// mustSettle fails the test unless a Commit or Rollback returned DONE.
func (f *fixture) mustSettle(resp *pb.SettleResponse, err error) {
	f.Helper()
	if err != nil || resp.GetSettled() != pb.Settled_SETTLED_DONE {
		f.Fatalf("got %v, %v; want DONE", resp, err)
	}
}

var errBusy = errors.New("the database is busy")
