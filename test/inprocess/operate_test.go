package inprocess

import (
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/concordat-tx/concordat/internal/explain"
	"github.com/concordat-tx/concordat/node"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Get shows why a call failed, and Retry ends its backoff.
func TestRetry(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newEnv(t, options{nodes: 3, node: func(c *node.Config) {
			c.RetryMin = time.Minute
			c.RetryMax = time.Hour
		}}, "seats", "payments")
		seats := env.participants["seats"]
		for id, by := range map[string]*pb.RetryRequest{"by-id": {Id: "by-id"}, "by-participant": {Participant: "seats"}} {
			seats.on(commit, func(context.Context, func() error) error { return errors.New("injected failure") })
			env.mustCommit(request(id, pb.Wait_DECIDED, branch("seats", add("n", 1)), branch("payments", add("n", 1))))
			var shown *pb.BranchStatus
			env.waitUntil("the failure is shown", func() bool {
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
			asked := time.Now()
			if r, err := env.coordinator(env.follower()).Retry(env.ctx(), by); err != nil || r.GetTransactions() != 1 {
				t.Fatalf("%v, %v", r, err)
			}
			env.awaitIdle()
			if took := time.Since(asked); took >= time.Second {
				t.Errorf("%s finished %s after Retry, so its backoff may have ended by itself", id, took)
			}
		}
		if r, err := env.client.Retry(env.ctx(), &pb.RetryRequest{Id: "by-id"}); err != nil || r.GetTransactions() != 0 {
			t.Errorf("Retry of a finished transaction: %v, %v", r, err)
		}
		_, err := env.client.Retry(env.ctx(), &pb.RetryRequest{Id: "missing"})
		env.wantError(err, rpc.ReasonNotFound, "missing")
		_, err = env.client.Retry(env.ctx(), &pb.RetryRequest{Participant: "missing"})
		env.wantError(err, rpc.ReasonParticipantUnknown, "missing")
	})
}

// The log has no votes before the decision and no acknowledgements before the Finish. Yet the list of every node
// names only the participants that owe one. Without a leader it still answers, and names no voter.
func TestListNamesWhoIsAwaited(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newApplicationEnv(t, options{nodes: 3})
		slow := env.addParticipant("slow", nil)
		wantAt := func(node int, id string, state pb.State, names ...string) {
			env.waitUntil(fmt.Sprintf("node %d lists %s as %s and waiting for %v", node, id, state, names), func() bool {
				page, _ := env.coordinator(node).List(env.ctx(), &pb.ListRequest{})
				return slices.ContainsFunc(page.GetTransactions(), func(x *pb.TransactionResponse) bool {
					return x.GetId() == id && x.GetState() == state && slices.Equal(explain.WaitsFor(x), names)
				})
			})
		}
		payloads := func(key string) []*pb.Branch {
			return []*pb.Branch{branch("seats", add(key, 1)), branch("slow", add(key, 1))}
		}
		slow.hold(commit, nil)
		env.mustCommit(request("decided", pb.Wait_DECIDED, payloads("a")...))
		slow.hold(prepare, nil)
		for _, req := range []*pb.SubmitRequest{
			request("submitted", pb.Wait_DECIDED, payloads("b")...), env.begin("interactive", "bank").request(payloads("c")...),
		} {
			req.Timeout = durationpb.New(time.Minute)
			env.submitAsync(req)
		}
		for i := range env.members {
			wantAt(i, "decided", pb.State_STATE_COMMITTING, "slow")
			wantAt(i, "submitted", pb.State_STATE_PREPARING, "slow")
			wantAt(i, "interactive", pb.State_STATE_PREPARING, "slow")
		}
		alone := env.follower()
		env.waitUntil("it has the transaction", func() bool { return env.state(alone, "submitted") != nil })
		env.isolate(alone, refuse)
		wantAt(alone, "submitted", pb.State_STATE_PREPARING)
	})
}

// Through a forwarded port, a client reaches one node and none of the advertised addresses of the others.
func TestStatusThroughOneNode(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newEnv(t, options{nodes: 3})
		leader := env.leader()
		near := env.follower()
		far := env.follower(near)
		for _, i := range []int{leader, far} {
			env.network.set("client", env.members[i].address, refuse)
		}
		statusOf := func(c *client.Client, i int) client.NodeStatus {
			all := c.StatusAll(env.ctx())
			if at := slices.IndexFunc(all, func(n client.NodeStatus) bool { return n.Address == env.members[i].address }); at >= 0 {
				return all[at]
			}
			return client.NodeStatus{}
		}

		c := env.newClient(env.members[near].address)
		for _, i := range []int{leader, far} {
			m := env.members[i]
			env.waitUntil(m.id+" is asked through another node", func() bool {
				n := statusOf(c, i)
				return n.Status.GetNode() == m.id && n.Relay == env.members[near].address
			})
			if stats, err := c.Statistics(env.ctx(), m.address); stats.GetStatus().GetNode() != m.id || stats.GetCaller() != auth.Admin.String() {
				t.Errorf("the statistics of %s: %v, %v", m.id, stats, err)
			}
		}

		if n := statusOf(env.newClient(env.addresses()...), far); n.Err == nil {
			t.Errorf("a configured address that does not work is hidden: %+v", n)
		}

		// The relay has more rights than its caller, and must not lend them.
		viewer := env.dial(env.members[near].address, auth.Viewer.Named("ann"))
		defer viewer.Close()
		stats, err := pb.NewInspectionClient(viewer).Statistics(env.ctx(), &pb.StatisticsRequest{Node: env.members[far].id})
		if stats.GetCaller() != "viewer/ann" || len(stats.GetTrusts()) > 0 {
			t.Errorf("a viewer gets %v, %v", stats, err)
		}

		env.stopNode(far)
		if n := statusOf(c, far); rpc.ReasonOf(n.Err) != rpc.ReasonUnreachable {
			t.Errorf("a stopped node has the status %+v", n)
		}
	})
}

// Every node counts every decision once, so the counts outlive a leader. The next leader reports the pause.
func TestStatisticsAcrossFailover(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newApplicationEnv(t, options{nodes: 3})
		statistics := func(node int) *pb.StatisticsResponse {
			s, _ := env.client.Statistics(env.ctx(), env.members[node].address)
			return s
		}
		want := func(commits, aborts uint64) {
			for i := range env.members {
				env.waitUntil(fmt.Sprintf("node %d counts %d commits and %d aborts", i, commits, aborts), func() bool {
					s := statistics(i)
					return s.GetCommits() == commits && s.GetAborts()["CONDITION"] == aborts
				})
			}
		}
		start := time.Now()
		env.mustCommit(request("submitted", pb.Wait_COMPLETED, branch("seats", add("n", 1))))
		env.mustCommit(env.begin("interactive", "bank").request())
		env.mustAbort(request("sold-out", pb.Wait_COMPLETED, branch("seats", `{"op":"add","key":"n","delta":-2,"min":0}`)), pb.Reason_CONDITION, "seats")
		want(2, 1)

		env.crashLeader()
		env.waitUntil("a leader reports its pause", func() bool {
			leader := env.leader()
			s := statistics(leader)
			return s.GetPauseSeconds() > 0 && s.GetLeadingSeconds() > 0 && s.GetPauseSeconds()+s.GetLeadingSeconds() < time.Since(start).Seconds()
		})

		env.crashNodes()
		env.startNodes()
		env.mustCommit(request("later", pb.Wait_COMPLETED, branch("seats", add("n", 1))))
		want(1, 0) // not what they replay
	})
}

// A client that can reach only the nodes reads a participant's data through them.
func TestReadFromOutside(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newEnv(t, options{}, "seats")
		env.mustCommit(request("t", pb.Wait_COMPLETED, branch("seats", put("k", "v"))))
		nodes := env.addresses()
		outside, err := client.New(nodes, rpc.WithDialer(func(ctx context.Context, addr string) (net.Conn, error) {
			if !slices.Contains(nodes, addr) {
				return nil, errors.New("no such host")
			}
			return env.network.dialDirectly(ctx, addr)
		}))
		env.must(err)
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
	})
}

// Shutdown leaks no goroutines, even with an undelivered branch, an isolated participant and a stopped node.
// inVirtualTime checks that.
func TestNothingIsLeftRunning(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newEnv(t, options{nodes: 3}, "p", "q")
		p, q := branch("p", add("x", 1)), branch("q", add("x", 1))
		env.mustCommit(request("b1", pb.Wait_COMPLETED, p, q))
		env.participants["q"].setLinks(blackhole)
		env.mustTimeOut("q", p, q)
		env.crashLeader()
		env.mustCommit(request("b2", pb.Wait_DECIDED, p))
		env.stopNode(env.leader())
	})
}
