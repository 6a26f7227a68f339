package inprocess

import (
	"context"
	"errors"
	"net"
	"net/http"
	"slices"
	"testing"
	"time"

	"go.uber.org/goleak"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/concordat-tx/concordat/node"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Get shows why a call failed, and Retry ends its backoff.
func TestRetry(t *testing.T) {
	t.Parallel()
	env := newEnv(t, options{nodes: 3, participants: []string{"seats", "payments"}, node: func(c *node.Config) {
		c.RetryMin, c.RetryMax = time.Minute, time.Hour
	}})
	seats := env.participants["seats"]
	for id, by := range map[string]*pb.RetryRequest{"by-id": {Id: "by-id"}, "by-participant": {Participant: "seats"}} {
		seats.on(commit, func(context.Context, func() error) error { return errors.New("injected failure") })
		env.mustCommit(request(id, pb.Wait_DECIDED, branch("seats", add("n", 1)), branch("payments", add("n", 1))))
		var shown *pb.BranchStatus
		env.eventually("the failure is shown", func() bool {
			x, err := env.client.Get(env.ctx(), &pb.GetRequest{Id: id})
			if err != nil || len(x.GetBranches()) != 2 {
				return false
			}
			shown = x.GetBranches()[0]
			return shown.GetLastError() != "" && x.GetBranches()[1].GetSettled() == pb.Settled_SETTLED_DONE
		})
		if next := shown.GetNextTry().AsDuration(); shown.GetTries() == 0 || next < time.Second || next > time.Hour {
			t.Errorf("shown as %v", shown)
		}
		seats.on(commit, nil)
		if r, err := env.coordinator(env.follower()).Retry(env.ctx(), by); err != nil || r.GetTransactions() != 1 {
			t.Fatalf("%v, %v", r, err)
		}
		env.awaitIdle()
	}
	if r, err := env.client.Retry(env.ctx(), &pb.RetryRequest{Id: "by-id"}); err != nil || r.GetTransactions() != 0 {
		t.Errorf("Retry of a finished transaction: %v, %v", r, err)
	}
	_, err := env.client.Retry(env.ctx(), &pb.RetryRequest{Id: "missing"})
	env.wantError(err, rpc.ReasonNotFound, "missing")
	_, err = env.client.Retry(env.ctx(), &pb.RetryRequest{Participant: "missing"})
	env.wantError(err, rpc.ReasonParticipantUnknown, "missing")
}

func TestListFiltersAndOrders(t *testing.T) {
	t.Parallel()
	env := newEnv(t, options{participants: []string{"seats", "payments"}})
	order := []string{"t-3", "t-1", "t-5", "t-2", "t-4"}
	for i, id := range order {
		env.mustCommit(request(id, pb.Wait_COMPLETED, branch([]string{"seats", "payments"}[i%2], add("n", 1))))
	}
	gate := env.participants["seats"].hold(commit, nil)
	defer gate.release()
	env.mustCommit(request("open", pb.Wait_DECIDED, branch("seats", add("n", 1))))
	env.eventually("it is committing", gate.occupied)
	oldest := append(slices.Clone(order), "open")
	newest := slices.Clone(oldest)
	slices.Reverse(newest)
	for name, c := range map[string]struct {
		req  *pb.ListRequest
		want []string
	}{
		"by id":       {&pb.ListRequest{}, []string{"open", "t-1", "t-2", "t-3", "t-4", "t-5"}},
		"the oldest":  {&pb.ListRequest{Order: pb.Order_OLDEST_FIRST}, oldest},
		"the newest":  {&pb.ListRequest{Order: pb.Order_NEWEST_FIRST}, newest},
		"unfinished":  {&pb.ListRequest{Unfinished: true}, []string{"open"}},
		"old ones":    {&pb.ListRequest{MinAge: durationpb.New(time.Hour)}, nil},
		"of any age":  {&pb.ListRequest{MinAge: durationpb.New(0), Participant: "payments"}, []string{"t-1", "t-2"}},
		"in a state":  {&pb.ListRequest{States: []pb.State{pb.State_STATE_COMMITTING}}, []string{"open"}},
		"after an id": {&pb.ListRequest{After: "t-3"}, []string{"t-4", "t-5"}},
	} {
		first := c.req.GetAfter()
		for limit := uint32(1); limit <= 7; limit++ {
			var got []string
			c.req.Limit, c.req.After = limit, first
			for more := true; more; {
				page, err := env.client.List(env.ctx(), c.req)
				if err != nil || page.GetMore() != (page.GetNext() != "") {
					t.Fatalf("%s: %v, %v", name, page, err)
				}
				for _, x := range page.GetTransactions() {
					got = append(got, x.GetId())
				}
				more, c.req.After = page.GetMore(), page.GetNext()
			}
			if !slices.Equal(got, c.want) {
				t.Errorf("%s, limit %d: %v, want %v", name, limit, got, c.want)
			}
		}
	}
}

// A client that can reach only the nodes reads a participant's data through them.
func TestReadFromOutside(t *testing.T) {
	t.Parallel()
	env := newEnv(t, options{nodes: 3, participants: []string{"seats"}})
	env.mustCommit(request("t", pb.Wait_COMPLETED, branch("seats", put("k", "v"))))
	nodes := env.addresses()
	outside, err := client.New(nodes, rpc.WithDialer(func(ctx context.Context, addr string) (net.Conn, error) {
		if !slices.Contains(nodes, addr) {
			return nil, errors.New("no such host")
		}
		return (&net.Dialer{}).DialContext(ctx, "tcp", addr)
	}))
	if err != nil {
		t.Fatal(err)
	}
	defer outside.Close()
	if items, err := outside.ReadKV(env.ctx(), "seats", "k"); err != nil || string(items[0].GetValueJson()) != `"v"` {
		t.Errorf("Read: %v, %v", items, err)
	}
	if scan, err := outside.ScanKV(env.ctx(), "seats", &pb.ScanRequest{}); err != nil || len(scan.GetItems()) != 1 {
		t.Errorf("Scan: %v, %v", scan, err)
	}
	if who, err := outside.DescribeParticipant(env.ctx(), "seats"); err != nil || who.GetName() != "seats" {
		t.Errorf("Describe: %v, %v", who, err)
	}
}

// Shutdown leaks no goroutines, even with an undelivered branch, an isolated participant and a stopped node.
func TestNothingIsLeftRunning(t *testing.T) {
	before := goleak.IgnoreCurrent()
	t.Run("cluster", func(t *testing.T) {
		env := newEnv(t, options{nodes: 3, proxied: true, participants: []string{"p", "q"}})
		p, q := branch("p", add("x", 1)), branch("q", add("x", 1))
		env.mustCommit(request("b1", pb.Wait_COMPLETED, p, q))
		env.participants["q"].setLinks(blackhole)
		env.mustTimeOut("q", p, q)
		env.crashLeader()
		env.mustCommit(request("b2", pb.Wait_DECIDED, p))
	})
	http.DefaultClient.CloseIdleConnections()
	var left error
	for deadline := time.Now().Add(waitTimeout); time.Now().Before(deadline); { // goleak itself waits a second at most
		if left = goleak.Find(before); left == nil {
			return
		}
	}
	t.Error(left)
}
