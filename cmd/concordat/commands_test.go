package main

import (
	"context"
	"errors"
	"fmt"
	"net"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/hashicorp/go-hclog"

	"github.com/concordat-tx/concordat/cmd/concordat/internal/clusterstatus"
	"github.com/concordat-tx/concordat/cmd/concordat/internal/config"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/certs"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

func TestExitStatusOfErrors(t *testing.T) {
	a := quietApp()
	for reason, want := range map[rpc.ErrorReason]int{
		rpc.ReasonInvalidArgument: exitError, rpc.ReasonIDReused: exitError, rpc.ReasonNotFound: exitError,
		rpc.ReasonExpired: exitError, rpc.ReasonParticipantUnknown: exitError, rpc.ReasonInternal: exitError,
		rpc.ReasonNoLeader: exitUnavailable, rpc.ReasonNotReady: exitUnavailable, rpc.ReasonOverloaded: exitUnavailable,
		rpc.ReasonParticipantUnavailable: exitUnavailable, rpc.ReasonOutcomeUnknown: exitUnavailable,
		rpc.ReasonDeadline: exitUnavailable, rpc.ReasonConnectionLost: exitUnavailable, rpc.ReasonLocked: exitUnavailable,
	} {
		if got := a.report(nil, rpc.Errorf(reason, "x")); got != want {
			t.Errorf("%s: %d, want %d", reason, got, want)
		}
	}
	if got := a.report(nil, errors.New("x")); got != exitError {
		t.Errorf("untyped error: exit status %d, want 1", got)
	}
}

// fakeNode returns canned responses that are hard to provoke in a real cluster.
type fakeNode struct {
	pb.UnimplementedCoordinatorServer
	pb.UnimplementedClusterServer
	submit func(ctx context.Context, req *pb.SubmitRequest) (*pb.TransactionResponse, error)
	pages  map[string]*pb.ListResponse // by cursor
}

func (l *fakeNode) List(_ context.Context, req *pb.ListRequest) (*pb.ListResponse, error) {
	return l.pages[req.GetAfter()], nil
}

func (l *fakeNode) Status(context.Context, *pb.StatusRequest) (*pb.StatusResponse, error) {
	return &pb.StatusResponse{ClusterId: "c", AppliedIndex: 7, Index: 7, Node: "n1", Nodes: []*pb.NodeInfo{{Id: "n1"}, {Id: "n2"}}}, nil
}

func (l *fakeNode) Submit(ctx context.Context, req *pb.SubmitRequest) (*pb.TransactionResponse, error) {
	return l.submit(ctx, req)
}

func startFakeNode(t *testing.T, l *fakeNode) {
	t.Helper()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	s := rpc.NewServer(rpc.ServerOptions{Credentials: certs.For(auth.Node.Named("n1")), Logger: hclog.NewNullLogger()})
	pb.RegisterCoordinatorServer(s, l)
	pb.RegisterClusterServer(s, l)
	go s.Serve(listener)
	t.Cleanup(s.Stop)
	t.Setenv(config.NodesVariable, listener.Addr().String())
}

func TestUnknownOutcomePrintsTheID(t *testing.T) {
	var id atomic.Value
	startFakeNode(t, &fakeNode{submit: func(ctx context.Context, req *pb.SubmitRequest) (*pb.TransactionResponse, error) {
		id.Store(req.GetId())
		<-ctx.Done()
		return nil, ctx.Err()
	}})
	eventually.True(t, "the request arrives before the deadline, and the output shows the id and --since", func() bool {
		r := run(t, "tx", "submit", "--branch", "seats={}", "--deadline", "300ms").want(t, exitUnavailable)
		return strings.Contains(r.stderr, fmt.Sprintf("--id %s --since 7", id.Load())) && strings.Contains(r.stderr, fmt.Sprintf("tx abort %s --since 7", id.Load()))
	})
}

func TestWaitCompletedSucceedsWithPendingBranches(t *testing.T) {
	startFakeNode(t, &fakeNode{submit: func(_ context.Context, req *pb.SubmitRequest) (*pb.TransactionResponse, error) {
		return &pb.TransactionResponse{
			Id: req.GetId(), Outcome: pb.Outcome_COMMIT, State: pb.State_STATE_COMMITTING, Pending: []string{"seats", "payments"},
		}, nil
	}})
	run(t, "tx", "submit", "--branch", "seats={}", "--wait", "completed").want(t, exitDone, "seats, payments")
	if r := run(t, "tx", "submit", "--branch", "seats={}").want(t, exitDone); r.stderr != "" {
		t.Errorf("the command does not wait for completion, but stderr has %q", r.stderr)
	}
}

func TestResultsThatAreNotJSONAreMarked(t *testing.T) {
	startFakeNode(t, &fakeNode{submit: func(_ context.Context, req *pb.SubmitRequest) (*pb.TransactionResponse, error) {
		return &pb.TransactionResponse{Id: req.GetId(), Outcome: pb.Outcome_COMMIT, Branches: []*pb.BranchStatus{
			{Participant: "json", Result: []byte(`{"a":12345678901234567890}`)},
			{Participant: "bytes", Result: []byte("\x1b[2Jhi")},
			{Participant: "gone", ResultUnavailable: true},
		}}, nil
	}})
	r := run(t, "tx", "submit", "--branch", "json={}", "-o", "json").want(t, exitDone)
	if !strings.Contains(r.stdout, `12345678901234567890`) || !strings.Contains(r.stdout, `"result_base64": "G1sySmhp"`) {
		t.Errorf("got %s", r.stdout)
	}
	r = run(t, "tx", "submit", "--branch", "json={}").want(t, exitDone)
	if strings.Contains(r.stdout, "\x1b") || !strings.Contains(r.stdout, "(unavailable)") {
		t.Errorf("got %q", r.stdout)
	}
}

func TestStatusShowsMembersWithoutAddress(t *testing.T) {
	startFakeNode(t, &fakeNode{})
	if r := run(t, "cluster", "status").want(t, exitUnavailable); !strings.Contains(r.stdout, "n2") {
		t.Errorf("got %s", r.stdout)
	}
}

// A leader that only the other nodes can reach is still reported as the leader.
func TestLeaderOutOfReach(t *testing.T) {
	follower := client.NodeStatus{Address: "127.0.0.1:7001", Status: &pb.StatusResponse{
		Node: "n1", Leader: "n2", Nodes: []*pb.NodeInfo{{Id: "n2", RpcAddress: "n2:7001"}},
	}}
	leader := client.NodeStatus{Address: "n2:7001", Err: rpc.Errorf(rpc.ReasonUnreachable, "n2:7001 cannot be reached: no such host")}
	for known, want := range map[string]string{"n2": "n2 is the leader but cannot be reached", "": "NO_LEADER"} {
		follower.Status.Leader = known
		s, err := clusterstatus.New([]client.NodeStatus{follower, leader})
		if got := clusterStatusText(s).String(); err != nil || !strings.Contains(got+fmt.Sprint(s.Problem()), want) || !strings.HasSuffix(got, "\nn2:7001 cannot be reached: no such host\n") {
			t.Errorf("%s%v\nwant %q and why n2 does not answer", got, err, want)
		}
	}
}

// The nodes that a recovery has left behind can have a leader of their own.
func TestStatusOfTwoTimelines(t *testing.T) {
	s, err := clusterstatus.New([]client.NodeStatus{
		{Address: "a:1", Status: &pb.StatusResponse{Node: "n1", ClusterId: "c", Timeline: "t", Ready: true}},
		{Address: "b:1", Status: &pb.StatusResponse{Node: "n2", ClusterId: "c", Ready: true}},
	})
	if problem := s.Problem(); err != nil || !strings.Contains(fmt.Sprint(problem), "n1 at a:1 to cluster c as restored or recovered") {
		t.Errorf("got %v, %v", problem, err)
	}
}
