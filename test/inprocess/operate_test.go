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

// A retry makes the calls at once that a long back-off holds back, and shows
// meanwhile what went wrong.
func TestRetry(t *testing.T) {
	t.Parallel()
	w := newWorld(t, options{nodes: 3, participants: []string{"seats", "payments"}, node: func(c *node.Config) {
		c.RetryMin, c.RetryMax = time.Minute, time.Hour
	}})
	seats := w.parties["seats"]
	for id, by := range map[string]*pb.RetryRequest{"by-id": {Id: "by-id"}, "by-participant": {Participant: "seats"}} {
		seats.on(commit, func(context.Context, func() error) error { return errors.New("the disk is on holiday") })
		w.commits(request(id, pb.Wait_DECIDED, branch("seats", add("n", 1)), branch("payments", add("n", 1))))
		var shown *pb.BranchStatus
		w.eventually("the failure is shown", func() bool {
			x, err := w.client.Get(w.ctx(), &pb.GetRequest{Id: id})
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
		if r, err := w.coordinator(w.follower()).Retry(w.ctx(), by); err != nil || r.GetTransactions() != 1 {
			t.Fatalf("%v, %v", r, err)
		}
		w.settled()
	}
	if r, err := w.client.Retry(w.ctx(), &pb.RetryRequest{Id: "by-id"}); err != nil || r.GetTransactions() != 0 {
		t.Errorf("of a finished one: %v, %v", r, err)
	}
	_, err := w.client.Retry(w.ctx(), &pb.RetryRequest{Id: "nobody"})
	w.refused(err, rpc.ReasonNotFound, "nobody")
	_, err = w.client.Retry(w.ctx(), &pb.RetryRequest{Participant: "nobody"})
	w.refused(err, rpc.ReasonParticipantUnknown, "nobody")
}

func TestListFiltersAndOrders(t *testing.T) {
	t.Parallel()
	w := newWorld(t, options{participants: []string{"seats", "payments"}})
	order := []string{"t-3", "t-1", "t-5", "t-2", "t-4"}
	for i, id := range order {
		w.commits(request(id, pb.Wait_COMPLETED, branch([]string{"seats", "payments"}[i%2], add("n", 1))))
	}
	gate := w.parties["seats"].hold(commit, nil)
	defer gate.release()
	w.commits(request("open", pb.Wait_DECIDED, branch("seats", add("n", 1))))
	w.eventually("it is committing", gate.occupied)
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
				page, err := w.client.List(w.ctx(), c.req)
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

// A client that reaches the nodes only, as through forwarded ports, reads a
// participant's data through them.
func TestReadFromOutside(t *testing.T) {
	t.Parallel()
	w := newWorld(t, options{nodes: 3, participants: []string{"seats"}})
	w.commits(request("t", pb.Wait_COMPLETED, branch("seats", put("k", "v"))))
	nodes := w.addresses()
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
	if items, err := outside.ReadKV(w.ctx(), "seats", "k"); err != nil || string(items[0].GetValueJson()) != `"v"` {
		t.Errorf("Read: %v, %v", items, err)
	}
	if scan, err := outside.ScanKV(w.ctx(), "seats", &pb.ScanRequest{}); err != nil || len(scan.GetItems()) != 1 {
		t.Errorf("Scan: %v, %v", scan, err)
	}
	if who, err := outside.DescribeParticipant(w.ctx(), "seats"); err != nil || who.GetName() != "seats" {
		t.Errorf("Describe: %v, %v", who, err)
	}
}

// Whatever a world has started has ended when it is closed: here with a branch
// undelivered, a participant cut off and a node down.
func TestNothingIsLeftRunning(t *testing.T) {
	before := goleak.IgnoreCurrent()
	t.Run("world", func(t *testing.T) {
		w := newWorld(t, options{nodes: 3, proxied: true, participants: []string{"p", "q"}})
		p, q := branch("p", add("x", 1)), branch("q", add("x", 1))
		w.commits(request("b1", pb.Wait_COMPLETED, p, q))
		w.parties["q"].cutOff(blackhole)
		w.timesOut("q", p, q)
		w.loseLeader()
		w.commits(request("b2", pb.Wait_DECIDED, p))
	})
	http.DefaultClient.CloseIdleConnections()
	var left error
	for deadline := time.Now().Add(patience); time.Now().Before(deadline); { // goleak itself waits a second at most
		if left = goleak.Find(before); left == nil {
			return
		}
	}
	t.Error(left)
}
