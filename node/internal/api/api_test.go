package api

import (
	"context"
	"errors"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc"

	"github.com/concordat-tx/concordat/cluster"
	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/node/internal/coordinator"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/access"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// convert.go casts between the enums of pb and fsm, so their values must match.
func TestEnumValuesMatch(t *testing.T) {
	for i, pair := range [][2]int{
		{int(fsm.Preparing), int(pb.State_STATE_PREPARING)}, {int(fsm.Committing), int(pb.State_STATE_COMMITTING)},
		{int(fsm.Aborting), int(pb.State_STATE_ABORTING)}, {int(fsm.Committed), int(pb.State_STATE_COMMITTED)}, {int(fsm.Aborted), int(pb.State_STATE_ABORTED)},
		{int(fsm.VotePrepared), int(pb.Vote_VOTE_PREPARED)}, {int(fsm.VoteReadOnly), int(pb.Vote_VOTE_READ_ONLY)}, {int(fsm.VoteAborted), int(pb.Vote_VOTE_ABORTED)},
		{int(fsm.SettledDone), int(pb.Settled_SETTLED_DONE)}, {int(fsm.HeuristicCommit), int(pb.Settled_HEURISTIC_COMMIT)},
		{int(fsm.HeuristicRollback), int(pb.Settled_HEURISTIC_ROLLBACK)}, {int(fsm.HeuristicHazard), int(pb.Settled_HEURISTIC_HAZARD)}, {int(fsm.GivenUp), int(pb.Settled_GIVEN_UP)},
		{int(fsm.ReasonRequested), int(pb.Reason_REQUESTED)},
	} {
		if pair[0] != pair[1] {
			t.Errorf("pair %d is %v", i, pair)
		}
	}
}

// A page is truncated to fit into a response, but always holds at least one transaction.
func TestPagesFitAResponse(t *testing.T) {
	for name, test := range map[string]struct {
		sizes []int
		want  int
	}{
		"none":                 {nil, 0},
		"all":                  {[]int{100, 100, 100}, 3},
		"the third too large":  {[]int{400, 400, 400}, 2},
		"the first too large":  {[]int{4000, 1}, 1},
		"the second too large": {[]int{1, 4000, 1}, 1},
	} {
		var list []*pb.TransactionResponse
		for _, size := range test.sizes {
			list = append(list, &pb.TransactionResponse{Id: strings.Repeat("x", size)})
		}
		if got := fitCount(list, 1000); got != test.want {
			t.Errorf("%s: %d, want %d", name, got, test.want)
		}
	}
	// A full page plus the largest possible transaction must fit.
	if largest := 64 * (64<<10 + 1<<10); maxListBytes+largest > rpc.MaxResponseBytes {
		t.Error("a page may be larger than a response")
	}
}

// If the former leader is re-elected, the transfer fails instead of waiting until the caller's deadline.
func TestAwaitSuccessor(t *testing.T) {
	old := &cluster.Leadership{Term: 4}
	again := &cluster.Leadership{Term: 6}
	for name, test := range map[string]struct {
		seen   []cluster.Status
		leader string
		reason rpc.ErrorReason
	}{
		"another leads": {[]cluster.Status{{LeaderID: "n1", Leading: old}, {}, {LeaderID: "n2"}}, "n2", ""},
		"elected again": {[]cluster.Status{{LeaderID: "n1", Leading: old}, {}, {LeaderID: "n1", Leading: again}}, "", rpc.ReasonNotReady},
	} {
		t.Run(name, func(t *testing.T) {
			polls := 0
			status := func() cluster.Status {
				st := test.seen[min(polls, len(test.seen)-1)]
				polls++
				st.NodeID = "n1"
				return st
			}
			r, err := awaitSuccessor(t.Context(), status, "n2", 4)
			if r.GetLeader() != test.leader || rpc.ReasonOf(err) != test.reason || test.leader != "" && r.GetFormer() != "n1" {
				t.Errorf("%v, %v", r, err)
			}
		})
	}
}

// openFollower returns a replica whose cluster is not bootstrapped, so it never leads.
func openFollower(t *testing.T) *cluster.Replica {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	cfg := cluster.DefaultConfig()
	cfg.NodeID = "n1"
	cfg.DataDir = t.TempDir()
	cfg.Listener = l
	cfg.Logger = hclog.NewNullLogger()
	cfg.Peers = []cluster.Peer{{ID: "n1", Address: "127.0.0.1:1"}}
	cfg.RPCAddress = "127.0.0.1:2"
	cfg.HTTPAddress = "127.0.0.1:3"
	r, err := cluster.Open(cfg)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = r.Close(context.Background()) })
	return r
}

// A full inquiry keeps a processor busy for up to 100 ms. So a node must not work on one whose answer nobody would use.
func TestUselessInquiriesAreNotAnswered(t *testing.T) {
	s := &Server{Deps: Deps{Replica: openFollower(t), Coordinator: &coordinator.Coordinator{}}}
	s.inquiries = prometheus.NewCounterVec(prometheus.CounterOpts{Name: "inquiries"}, []string{"answer"})
	// The branch has no digest, so that even this replica has an answer: MISMATCH.
	req := &pb.OutcomesRequest{Participant: "seats", Branches: []*pb.BranchRef{{Id: "order-1"}}}
	if _, err := s.Outcomes(t.Context(), req); err != nil {
		t.Fatal(err)
	}

	cancelled, cancel := context.WithCancel(t.Context())
	cancel()
	if _, err := s.Outcomes(cancelled, req); !errors.Is(err, context.Canceled) {
		t.Errorf("after its caller has given up, an inquiry ended with %v", err)
	}

	req.Finished = true
	if _, err := s.Outcomes(t.Context(), req); rpc.ReasonOf(err) != rpc.ReasonNotLeader {
		t.Errorf("at a follower, the question what to forget ended with %v", err)
	}
}

// If the client's context ends while the node catches up, Watch returns the context's error, not NOT_READY.
func TestWatchReturnsContextError(t *testing.T) {
	r := openFollower(t)
	short, cancel := context.WithTimeout(t.Context(), time.Millisecond)
	defer cancel()
	cancelled, cancel := context.WithCancel(t.Context())
	cancel()
	for want, ctx := range map[error]context.Context{context.DeadlineExceeded: short, context.Canceled: cancelled} {
		w := &watcher{s: &Server{Deps: Deps{Replica: r}}, req: &pb.WatchRequest{Resume: "1000000"}}
		if err := w.start(ctx); !errors.Is(err, want) {
			t.Errorf("got %v, want %v", err, want)
		}
	}
}

// Between two pages of changes, the token of a watch contains an id, which may be another tenant's.
func TestBookmarkRevealsNoForeignID(t *testing.T) {
	ca, err := auth.NewCA()
	if err != nil {
		t.Fatal(err)
	}
	credentials, err := ca.Issue(auth.Request{Identity: auth.Node.Named("n1")})
	if err != nil {
		t.Fatal(err)
	}
	token, secret := access.NewToken("client/shop", "", time.Now().Add(time.Hour))
	guard := access.NewGuard(auth.Node.Named("n1"), credentials, hclog.NewNullLogger())
	guard.SetPolicy(&fsm.Policy{
		Version: 1, Tokens: map[string]*fsm.Token{token.ID: token},
		Grants: map[string]*fsm.Grant{"client/shop": {Identity: "client/shop", IDPrefix: "shop-"}},
	})
	r := httptest.NewRequest(http.MethodGet, "https://n1/", nil)
	r.Header.Set("Authorization", "Bearer "+secret)
	ctx, err := guard.AdmitHTTP(r, pb.Coordinator_Watch_FullMethodName)
	if err != nil {
		t.Fatal(err)
	}

	for id, want := range map[string]int{"shop-1": 1, "bank-1": 0} {
		out := &sentEvents{ctx: ctx}
		w := &watcher{out: out, at: fsm.Position{Index: 1, ID: id, State: fsm.Committed}}
		if err := w.bookmark(); err != nil || len(out.events) != want {
			t.Errorf("at %s: got %v, %v", id, out.events, err)
		}
	}
}

// sentEvents is the stream of a Watch.
type sentEvents struct {
	grpc.ServerStream
	ctx    context.Context
	events []*pb.WatchEvent
}

func (s *sentEvents) Context() context.Context { return s.ctx }

func (s *sentEvents) Send(e *pb.WatchEvent) error {
	s.events = append(s.events, e)
	return nil
}
