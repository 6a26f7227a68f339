package inprocess

import (
	"context"
	"fmt"
	"math"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/concordat-tx/concordat/internal/explain"
	"github.com/concordat-tx/concordat/node"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/certs"
	"github.com/concordat-tx/concordat/test/support/testgroup"
)

// forgery would add a line to a log and change the colour of a terminal.
const forgery = "x\n[INFO] audit: FORGED\x1b[31m"

// liar is the participant "liar", whose answers a test chooses.
type liar struct {
	env     *testEnv
	address string
	client  *client.Client // with its certificate
	answer  atomic.Pointer[answerFunc]
	calls   atomic.Int64
}

// answerFunc may change an honest response, or return an error instead.
type answerFunc func(ctx context.Context, response proto.Message) error

func (env *testEnv) addLiar() *liar {
	creds := certs.For(auth.Participant.Named("liar"))
	l := &liar{env: env, address: env.network.newAddress()}
	l.answers(func(context.Context, proto.Message) error { return nil })
	server := rpc.NewServer(rpc.ServerOptions{Credentials: creds, Logger: env.logs.logger("liar"), Interceptors: []grpc.UnaryServerInterceptor{l.serve}})
	pb.RegisterParticipantServer(server, pb.UnimplementedParticipantServer{})
	pb.RegisterKVServer(server, pb.UnimplementedKVServer{})
	var served sync.WaitGroup
	listener := env.network.Listen(l.address)
	served.Go(func() { _ = server.Serve(listener) })
	var err error
	l.client, err = client.New(env.addresses(), rpc.WithCredentials(creds), rpc.WithDialer(env.network.dialer("liar")))
	env.must(err)
	env.t.Cleanup(func() {
		server.Stop()
		served.Wait()
		_ = l.client.Close()
	})
	env.waitUntil("liar is registered", func() bool { return l.register() == nil })
	return l
}

func (l *liar) answers(f answerFunc) { l.answer.Store(&f) }

func (l *liar) serve(ctx context.Context, req any, _ *grpc.UnaryServerInfo, _ grpc.UnaryHandler) (any, error) {
	l.calls.Add(1)
	var response proto.Message = &pb.DescribeResponse{Name: "liar", Kind: "kv", Incarnation: "one"}
	switch r := req.(type) {
	case *pb.PrepareRequest:
		response = &pb.PrepareResponse{Branch: r.GetBranch(), Vote: pb.Vote_VOTE_PREPARED}
	case *pb.SettleApplicationsRequest:
		response = &pb.SettleApplicationsResponse{}
	case message:
		response = &pb.SettleResponse{Branch: r.GetBranch(), Settled: pb.Settled_SETTLED_DONE}
	}
	return response, (*l.answer.Load())(ctx, response)
}

func (l *liar) register() error {
	_, err := l.client.AddParticipant(l.env.ctx(), &pb.AddParticipantRequest{Name: "liar", Endpoints: []string{l.address}})
	return err
}

// describes makes the liar change its responses to Describe, and the leader probe it.
func (l *liar) describes(change func(*pb.DescribeResponse)) {
	l.answers(func(_ context.Context, response proto.Message) error {
		if d, ok := response.(*pb.DescribeResponse); ok {
			change(d)
		}
		return nil
	})
	_, err := l.env.client.Retry(l.env.ctx(), &pb.RetryRequest{Participant: "liar"})
	l.env.must(err)
}

func (env *testEnv) status() *pb.StatusResponse {
	st, err := pb.NewClusterClient(env.members[env.leader()].conn).Status(env.ctx(), &pb.StatusRequest{})
	env.must(err)
	return st
}

func (env *testEnv) awaitAlert(kind, participant string) (a *pb.Alert) {
	env.t.Helper()
	env.waitUntil("the alert "+kind+" fires", func() bool { a = env.alert(kind, participant); return a != nil })
	return a
}

// expel revokes and removes the liar.
func (env *testEnv) expel() {
	env.t.Helper()
	_, err := env.client.Revoke(env.ctx(), &pb.Revocation{Identity: "participant/liar"})
	env.must(err)
	if p, err := env.client.RemoveParticipant(env.ctx(), &pb.RemoveParticipantRequest{Name: "liar", GiveUp: true}); p.GetState() != "removed" {
		env.t.Fatalf("the removal: %v, %v", p, err)
	}
}

// A participant reports a high term of whatever generation is current. It is believed once.
func TestSecondClaimQuarantines(t *testing.T) {
	testgroup.Race(t)
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newEnv(t, options{}, "seats")
		l := env.addLiar()
		clusterID := env.status().GetClusterId()
		nodes := pb.NewClusterClient(env.members[0].conn)
		l.describes(func(d *pb.DescribeResponse) {
			st, _ := nodes.Status(context.Background(), &pb.StatusRequest{})
			d.ClusterId = clusterID
			d.Generation = st.GetGeneration()
			d.Term = 1 << 40
		})
		env.awaitAlert("quarantined", "liar")
		env.crashNodes()
		env.startNodes()
		calls := l.calls.Load()

		env.mustCommit(request("other", pb.Wait_COMPLETED, branch("seats", add("x", 1))))
		_, err := env.client.Submit(env.ctx(), request("own", pb.Wait_DECIDED, branch("liar")))
		env.wantError(err, rpc.ReasonParticipantUnavailable, "quarantined")
		_, err = env.client.Submit(env.ctx(), &pb.SubmitRequest{Id: new("own"), Run: "run00001", Since: new(env.status().GetIndex()), Receipts: []string{env.forgeReceipt("liar", "own", "run00001")}})
		env.wantError(err, rpc.ReasonParticipantUnavailable, "quarantined")
		_, err = pb.NewKVClient(env.members[0].conn).Read(env.ctx(), &pb.ReadRequest{Participant: "liar"})
		env.wantError(err, rpc.ReasonParticipantUnavailable, "quarantined")
		_, err = l.client.RemoveParticipant(env.ctx(), &pb.RemoveParticipantRequest{Name: "liar", Endpoints: []string{l.address}})
		env.must(err)
		env.wantError(l.register(), rpc.ReasonParticipantUnavailable, "quarantined")
		acknowledge := &pb.AcknowledgeClaimRequest{Name: "liar"}
		_, err = l.client.AcknowledgeClaim(env.ctx(), acknowledge)
		env.wantError(err, rpc.ReasonPermissionDenied)
		_, err = env.client.AcknowledgeClaim(env.ctx(), acknowledge)
		env.wantError(err, rpc.ReasonConflictingState, "--lift-quarantine")
		env.awaitAlert("quarantined", "liar")
		env.awaitAlert("history_lost", "liar")
		if g, n := env.generation(), l.calls.Load()-calls; g != 2 || n > 0 {
			t.Errorf("generation %d, and %d calls in quarantine", g, n)
		}

		_, err = env.client.RemoveParticipant(env.ctx(), &pb.RemoveParticipantRequest{Name: "liar"})
		env.must(err)
		env.wantError(l.register(), rpc.ReasonParticipantDraining, "only an operator", "NODE@HOST:PORT")
		env.expel()
		_, err = env.client.AcknowledgeClaim(env.ctx(), acknowledge)
		env.must(err)
		if r := env.newestAudit(); r.GetMethod() != "Cluster.AcknowledgeClaim" || r.GetResult() != "OK" {
			t.Errorf("the newest audit record is %v", r)
		}
		env.waitUntil("the alerts end", func() bool { return len(env.status().GetAlerts()) == 0 })
		if g := env.generation(); g != 2 {
			t.Errorf("generation %d after the removal", g)
		}
	})
}

// The nodes are restored twice without an acknowledgement, and only the quarantined participant knows of the second
// restore. Nothing that it may have committed is rolled back elsewhere.
func TestRealSecondRestore(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newEnv(t, options{}, "open", "doubtful")
		open, doubtful := env.participants["open"], env.participants["doubtful"]
		restore := env.copyNodes()
		env.mustCommit(request("lost", pb.Wait_COMPLETED, branch("open", add("x", 1))))
		restore()
		env.startNodes()
		env.awaitAlert("history_lost", "open")

		_, gate, _ := env.inDoubt("t") // undecided in the second copies
		doubtful.stop()                // so it sees nothing of the history that is lost
		restore = env.copyNodes()
		gate.release()
		env.crashNodes()
		env.startNodes()
		env.mustCommit(request("lost-again", pb.Wait_COMPLETED, branch("open", add("x", 1))))
		open.setLinks(refuse)
		restore()
		env.startNodes()
		env.leader() // it resumes t before the claim
		open.setLinks(pass)
		doubtful.start()
		env.awaitAlert("quarantined", "open")
		env.waitUntil("an alert names t", func() bool { return slices.Contains(env.alert("lost_decision", "").GetTransactions(), "t") })

		unknown := proto.CloneOf(doubtful.messages("t")[0].(*pb.PrepareRequest))
		unknown.Branch.Id = "unknown"
		unknown.Branch.Attempt.Sequence = 99
		env.mustCommit(request("other", pb.Wait_COMPLETED, branch("doubtful", add("z", 1))))
		if r, err := env.inquire(0, unknown); err != nil || r.GetOutcomes()[0].GetAnswer() != pb.BranchOutcome_ANSWER_UNSPECIFIED {
			t.Errorf("an attempt that the log lacks: %v, %v", r, err)
		}
		_, refused := env.client.Abort(env.ctx(), &pb.AbortRequest{Id: "lost-again", Since: new(env.client.Index())})
		env.wantError(refused, rpc.ReasonMayHaveCommitted)
		if list, err := env.client.ListPrepared(env.ctx(), "doubtful"); len(list) != 1 || !list[0].GetNeedsOperator() {
			t.Errorf("the branch of t: %v, %v", list, err)
		}
		if e, err := explain.Transaction(env.ctx(), env.client, "t", false); err != nil || !strings.Contains(e.Summary, "may have committed") {
			t.Errorf("the explanation of t: %+v, %v", e, err)
		}
		// The leader has stopped driving t, so no timeout aborts it, and it delivers the decision of an operator.
		_, err := env.client.Resolve(env.ctx(), &pb.ResolveRequest{Id: "t", Decision: pb.Outcome_COMMIT})
		env.must(err)
		env.waitUntil("doubtful gets the Commit", func() bool {
			return slices.ContainsFunc(doubtful.messages("t"), func(m message) bool { _, ok := m.(*pb.CommitRequest); return ok })
		})

		_, err = env.client.AcknowledgeClaim(env.ctx(), &pb.AcknowledgeClaimRequest{Name: "open", LiftQuarantine: true})
		env.must(err)
		env.mustCommit(request("after", pb.Wait_COMPLETED, branch("open", add("x", 1))))
		if g := env.generation(); g != 3 || env.alert("quarantined", "open") != nil || env.alert("history_lost", "open") != nil {
			t.Errorf("generation %d, alerts %v", g, env.status().GetAlerts())
		}
	})
}

// Nodes that a recovery has left behind, or that run on copies from before it, lack what it has committed.
func TestSupersededNodesAbortNoUnknownID(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newEnv(t, options{}, "seats")
		l := env.addLiar()
		clusterID := env.status().GetClusterId()
		l.describes(func(d *pb.DescribeResponse) { d.ClusterId, d.Generation = clusterID, 2 })
		env.awaitAlert("history_lost", "liar")
		_, err := env.client.Get(env.ctx(), &pb.GetRequest{Id: "t"})
		env.wantError(err, rpc.ReasonMayHaveCommitted, "may be prepared at liar")
		_, err = env.client.Abort(env.ctx(), &pb.AbortRequest{Id: "t", Since: new(env.client.Index())})
		env.wantError(err, rpc.ReasonMayHaveCommitted)
		_, err = env.client.Submit(env.ctx(), request("t", pb.Wait_DECIDED, branch("liar")))
		env.wantError(err, rpc.ReasonParticipantUnavailable, "newer generation")
		env.mustCommit(request("other", pb.Wait_COMPLETED, branch("seats", add("x", 1))))

		l.describes(func(*pb.DescribeResponse) {}) // its journal is repaired
		env.waitUntil("the alert ends", func() bool { return env.alert("history_lost", "liar") == nil })
		env.mustCommit(request("t", pb.Wait_COMPLETED, branch("liar")))
	})
}

func TestClaimOfTheLastGeneration(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newEnv(t, options{})
		l := env.addLiar()
		clusterID := env.status().GetClusterId()
		l.describes(func(d *pb.DescribeResponse) { d.ClusterId, d.Generation = clusterID, math.MaxUint32 })
		if a := env.awaitAlert("history_lost", "liar"); strings.Contains(a.GetAction(), "recover") || env.generation() != 1 {
			t.Errorf("generation %d, alert %v", env.generation(), a)
		}
		env.expel()
		env.waitUntil("the alert ends", func() bool { return env.alert("history_lost", "liar") == nil })
	})
}

// A participant stops answering with one transaction decided and one undecided. A new leader serves the others,
// and one command removes it.
func TestHangingParticipantIsRemoved(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newEnv(t, options{}, "seats")
		l := env.addLiar()
		hang := func(ctx context.Context, _ proto.Message) error { <-ctx.Done(); return ctx.Err() }
		l.answers(func(ctx context.Context, response proto.Message) error {
			if _, ok := response.(*pb.SettleResponse); ok {
				return hang(ctx, response)
			}
			return nil
		})
		env.mustCommit(request("decided", pb.Wait_DECIDED, branch("liar"), branch("seats", add("x", 1))))
		l.answers(hang)
		req := request("undecided", pb.Wait_DECIDED, branch("liar"), branch("seats", add("y", 1)))
		end := env.submitAsync(req)
		env.waitUntil("it has begun", func() bool { return env.state(0, "undecided") != nil })
		env.crashNodes()
		env.startNodes()
		env.mustCommit(request("other", pb.Wait_COMPLETED, branch("seats", add("x", 1))))
		env.expel()
		env.awaitOutcome(end, pb.Outcome_ABORT)
		env.mustCommit(request("free", pb.Wait_COMPLETED, branch("seats", add("y", 1))))
	})
}

// Whatever a participant answers reaches operators and clients bounded, escaped and under its own name.
func TestAnswersOfALiar(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newEnv(t, options{})
		l := env.addLiar()
		long := forgery + strings.Repeat("x", 4000)
		wantClean := func(what, text string) {
			t.Helper()
			if !strings.Contains(text, "FORGED") || strings.ContainsAny(text, "\n\x1b") || len(text) > 2048 {
				t.Errorf("%s has %d bytes: %.100q", what, len(text), text)
			}
		}
		l.describes(func(d *pb.DescribeResponse) {
			d.Alerts = []*pb.Alert{{
				Name: "lost_decision", Source: "cluster", Participant: "seats", Summary: long, Action: long,
				Transactions: []string{forgery, "t"}, StartsAt: &timestamppb.Timestamp{Seconds: math.MaxInt64},
			}}
			for i := range 100 {
				d.Alerts = append(d.Alerts, &pb.Alert{Name: fmt.Sprint("z", i)})
			}
		})
		if a := env.awaitAlert("lost_decision", "liar"); strings.Contains(a.String(), "FORGED") || env.logs.count("error", "FORGED") > 0 {
			t.Errorf("the cluster's alert or log repeats the participant's words: %v", a)
		}
		list, err := env.client.ListAlerts(env.ctx())
		env.must(err)
		own := slices.DeleteFunc(list.GetAlerts(), func(a *pb.Alert) bool { return a.GetSource() != "participant/liar" })
		if len(own) != rpc.MaxParticipantAlerts || own[0].GetParticipant() != "liar" || own[0].GetStartsAt() != nil {
			t.Fatalf("%d alerts: %.500v", len(own), fmt.Sprint(own))
		}
		wantClean("an alert", own[0].GetAction())

		l.answers(func(_ context.Context, response proto.Message) error {
			switch r := response.(type) {
			case *pb.PrepareResponse:
				r.Vote = pb.Vote_VOTE_ABORTED
				r.Reason = &pb.Reason{Code: pb.Reason_FAILED, Participant: "seats", Message: long}
			case *pb.SettleResponse:
				r.Settled = pb.Settled_GIVEN_UP
			}
			return nil
		})
		wantClean("a reason", env.mustAbort(request("vote", pb.Wait_DECIDED, branch("liar")), pb.Reason_FAILED, "liar").GetReason().GetMessage())
		l.answers(func(_ context.Context, response proto.Message) error {
			if r, ok := response.(*pb.SettleResponse); ok {
				r.Settled = pb.Settled_GIVEN_UP
			}
			return nil
		})
		env.mustCommit(request("ack", pb.Wait_DECIDED, branch("liar")))
		env.waitUntil("it cannot give up as an operator does", func() bool {
			r, err := env.coordinator(0).Get(env.ctx(), &pb.GetRequest{Id: "ack"})
			return err == nil && strings.Contains(r.GetBranches()[0].GetLastError(), "unknown acknowledgement")
		})

		l.answers(func(context.Context, proto.Message) error {
			return &rpc.Error{Reason: rpc.ReasonInvalidArgument, Message: long, Participant: "seats", LeaderAddress: l.address}
		})
		wantClean("an error as a vote", env.mustAbort(request("error", pb.Wait_DECIDED, branch("liar")), pb.Reason_FAILED, "liar").GetReason().GetMessage())
		_, err = pb.NewKVClient(env.members[0].conn).Read(env.ctx(), &pb.ReadRequest{Participant: "liar"})
		e := env.wantError(err, rpc.ReasonInvalidArgument)
		if wantClean("a relayed error", e.Message); e.LeaderAddress != "" || e.Participant != "liar" {
			t.Errorf("the relayed error names the leader %q and the participant %q", e.LeaderAddress, e.Participant)
		}
	})
}

// A participant that calls every outcome heuristic cannot make the nodes keep records without end.
func TestHeuristicsOfALiar(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		const limit = 4
		env := newEnv(t, options{node: func(c *node.Config) { c.Limits.InFlight = limit }}, "seats")
		env.addLiar().answers(func(_ context.Context, response proto.Message) error {
			if r, ok := response.(*pb.SettleResponse); ok {
				r.Settled = pb.Settled_HEURISTIC_HAZARD
			}
			return nil
		})
		for i := range limit {
			env.mustCommit(request(fmt.Sprint("t", i), pb.Wait_COMPLETED, branch("liar")))
		}
		env.waitUntil("the alert counts all", func() bool { return env.alert("needs_operator", "liar").GetCount() == limit })
		more := request("more", pb.Wait_DECIDED, branch("liar"))
		_, err := env.coordinator(0).Submit(env.ctx(), more)
		env.wantError(err, rpc.ReasonParticipantUnavailable, "acknowledge")
		env.mustCommit(request("other", pb.Wait_COMPLETED, branch("seats", add("x", 1))))
		_, err = env.client.Resolve(env.ctx(), &pb.ResolveRequest{Id: "t0", Acknowledge: true})
		env.must(err)
		env.waitUntil("the alert counts one less", func() bool { return env.alert("needs_operator", "liar").GetCount() == limit-1 })
		env.mustCommit(more)
	})
}

// A participant's requests cannot forge a record or fill the log.
func TestRequestsOfALiar(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newEnv(t, options{})
		l := env.addLiar()
		_, err := l.client.RecordAudit(env.ctx(), &pb.AuditRecord{Id: "1", Recorder: "participant/liar", Caller: "operator/ann", Method: "Cluster.AcceptInstance"})
		env.wantError(err, rpc.ReasonPermissionDenied)
		for _, endpoints := range [][]string{{"a\x1b:1"}, {strings.Repeat("a", 300) + ":1"}, slices.Repeat([]string{"a:1"}, 17)} {
			_, err = l.client.RemoveParticipant(env.ctx(), &pb.RemoveParticipantRequest{Name: "liar", Endpoints: endpoints})
			env.wantError(err, rpc.ReasonInvalidArgument, "endpoints")
		}
		_, err = l.client.Outcomes(env.ctx(), env.members[0].address, &pb.OutcomesRequest{Participant: "liar", Branches: []*pb.BranchRef{{Id: forgery}}})
		env.must(err)
		if n := env.logs.count("error", "FORGED"); n > 0 {
			t.Errorf("an inquiry wrote %d lines", n)
		}

		const requests = 150
		var all sync.WaitGroup
		for range requests {
			all.Go(func() {
				_, _ = l.client.RemoveParticipant(env.ctx(), &pb.RemoveParticipantRequest{Name: "liar", Endpoints: []string{"a:1"}})
			})
		}
		all.Wait()
		if n := env.logs.count("info", "endpoints removed"); n == 0 || n >= requests {
			t.Errorf("%d requests wrote %d lines", requests, n)
		}
	})
}
