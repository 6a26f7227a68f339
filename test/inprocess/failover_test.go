package inprocess

import (
	"context"
	"fmt"
	"net/http"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/metadata"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/node"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/testgroup"
)

// A new leader resumes transactions in every state, and the failover aborts none.
func TestNewLeaderResumes(t *testing.T) {
	testgroup.Race(t)
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newEnv(t, options{nodes: 3}, "held", "other")
		for i, s := range []struct {
			state fsm.State
			hold  string
			other string // the operation at the other participant
			want  pb.Outcome
			lose  func(*testEnv, int)
		}{
			{fsm.Preparing, prepare, add("x", 1), pb.Outcome_COMMIT, (*testEnv).crashNode},
			{fsm.Preparing, prepare, add("x", 1), pb.Outcome_COMMIT, (*testEnv).stopNode},
			{fsm.Committing, commit, add("x", 1), pb.Outcome_COMMIT, (*testEnv).crashNode},
			{fsm.Committing, commit, add("x", 1), pb.Outcome_COMMIT, (*testEnv).stopNode},
			{fsm.Aborting, rollback, addMin("x", -100, 0), pb.Outcome_ABORT, (*testEnv).crashNode},
			{fsm.Aborting, rollback, addMin("x", -100, 0), pb.Outcome_ABORT, (*testEnv).stopNode},
		} {
			id := fmt.Sprintf("b%d", i)
			gate := env.participants["held"].hold(s.hold, nil)
			end := env.submitAsync(request(id, pb.Wait_COMPLETED, branch("held", add("y", 1)), branch("other", s.other)))
			var leader, next int
			env.waitUntil(fmt.Sprintf("%s is %s", id, s.state), func() bool { // a Prepare may arrive before its Begin is applied (P2)
				leader = env.leader()
				rec := env.state(leader, id)
				return gate.occupied() && rec != nil && rec.State == s.state
			})
			s.lose(env, leader)
			env.waitUntil("the new leader reaches the same step", func() bool {
				next = env.leader(leader)
				return env.metric(next, "concordat_resumed_transactions", "") == 1 && gate.occupied()
			})
			aborted := env.metric(next, "concordat_transactions_total", `outcome="ABORT"`)
			gate.release()
			r := env.awaitOutcome(end, s.want)
			if s.want == pb.Outcome_ABORT && (r.GetReason().GetCode() != pb.Reason_CONDITION || r.GetReason().GetParticipant() != "other") {
				t.Errorf("the reason is %v", r.GetReason())
			}
			env.startNodes()
			env.awaitIdle()
			if n := env.metric(next, "concordat_transactions_total", `outcome="ABORT"`) - aborted; n != 0 {
				t.Errorf("the new leader aborted %g transactions", n)
			}
		}
		env.participants["held"].wantValue("y", "4")
		env.participants["other"].wantValue("x", "4")
	})
}

// Under load, the leader changes repeatedly by transfer, shutdown and crash. No transaction aborts as a result,
// and watches deliver every change once and in order. Then all nodes and participants restart, and no
// acknowledged commit is lost.
func TestLeaderLostUnderLoad(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newEnv(t, options{nodes: 3}, "p", "q")
		all := env.observe(&pb.WatchRequest{})
		aborts := env.observe(&pb.WatchRequest{States: []pb.State{pb.State_STATE_ABORTED}, Participant: "q"})
		start := all.awaitStart()
		alsoStart := aborts.awaitStart()
		l := load{env: env}
		l.start(16)
		// handOver checks that change passes the leadership on, so that no follower has to wait for a timeout.
		handOver := func(change func()) {
			before := env.logs.count("warn", "heartbeat timeout reached")
			l.awaitCommits(20)
			change()
			if env.logs.count("warn", "heartbeat timeout reached") != before {
				t.Error("the leadership was not handed over")
			}
		}
		transfer := func() {
			to := env.members[env.follower()].id
			if resp, err := env.client.TransferLeadership(env.ctx(), to); resp.GetLeader() != to {
				t.Fatalf("the transfer to %s: %v, %v", to, resp, err)
			}
		}
		stopLeader := func() {
			old := env.leader()
			env.stopNode(old)
			env.leader(old)
			env.startNodes()
		}
		for _, change := range []func(){transfer, transfer, transfer, stopLeader, stopLeader} {
			handOver(change)
		}
		for range 3 {
			l.awaitCommits(20)
			env.crashLeader()
			l.awaitCommits(10)
			env.startNodes()
		}
		l.stop()
		leader := env.leader()
		all.wantChanges(leader, env.logged(leader, start))
		aborts.wantChanges(leader, slices.DeleteFunc(env.logged(leader, alsoStart), func(token string) bool {
			p, _ := fsm.ParsePosition(token)
			return p.State != fsm.Aborted || env.state(leader, p.ID).BranchOf("q") < 0
		}))

		l.start(8)
		stopNodes := func() {
			for i := range env.members {
				env.stopNode(i)
			}
		}
		for _, loseNodes := range []func(){env.crashNodes, stopNodes} {
			l.awaitCommits(50)
			loseNodes()
			for _, p := range env.participants {
				p.restartAt(p.address)
			}
			env.startNodes()
		}
		l.awaitCommits(50)
		l.stop()
	})
}

// A transfer to an unknown or unresponsive node is rejected.
func TestTransferLeadership(t *testing.T) {
	testgroup.Race(t)
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newEnv(t, options{nodes: 3}, "p")
		leader := env.members[env.leader()].id
		if a, err := env.client.TransferLeadership(env.ctx(), leader); a.GetLeader() != leader {
			t.Errorf("a transfer of the leader to itself: %v, %v", a, err)
		}
		_, err := env.client.TransferLeadership(env.ctx(), "n9")
		env.wantError(err, rpc.ReasonInvalidArgument, "node", "n9")
		dead := env.follower()
		env.crashNode(dead)
		_, err = pb.NewClusterClient(env.members[env.leader()].conn).TransferLeadership(env.ctx(), &pb.TransferLeadershipRequest{Node: env.members[dead].id})
		env.wantError(err, rpc.ReasonNotReady, env.members[dead].id)
		env.mustCommit(request("x", pb.Wait_COMPLETED, branch("p", add("n", 1))))
		env.awaitIdle() // the other follower is up to date
		if a, err := env.client.TransferLeadership(env.ctx(), ""); err != nil || a.GetLeader() == a.GetFormer() {
			t.Errorf("a transfer to any other node: %v, %v", a, err)
		}
	})
}

// A follower cancels its forwarded calls when the leader changes, which is just what these actions bring about.
func TestChangingTheLeaderWritesOneAuditRecord(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newEnv(t, options{nodes: 3}, "p")
		wantOneRecord := func(result string, action func()) {
			t.Helper()
			env.idleIndex()
			leader := env.members[env.leader()].id
			for i, m := range env.members {
				env.waitUntil("the node knows the leader and all addresses", func() (knows bool) {
					env.view(i, func(state *fsm.Machine) { knows = len(state.Nodes()) == len(env.members) })
					return knows && m.node.Replica().LeaderID() == leader
				})
			}

			before := env.newestAudit().GetNumber()
			action()
			if r := env.newestAudit(); r.GetNumber() != before+1 || !strings.HasPrefix(r.GetResult(), result) {
				t.Errorf("want record %d with the result %s, got %v", before+1, result, r)
			}
		}

		// Nodes are counted from the leader. The target 0 lets the leader choose.
		for _, c := range []struct{ through, target int }{{0, 1}, {1, 1}, {1, 2}, {1, 0}} {
			old := env.leader()
			req := &pb.TransferLeadershipRequest{}
			if c.target > 0 {
				req.Node = env.members[(old+c.target)%3].id
			}
			wantOneRecord("OK", func() {
				// Like a client, let the node retry: a leader is not ready while its own last transfer is still ending.
				ctx := metadata.AppendToOutgoingContext(env.ctx(), rpc.RetryKey, rpc.RetryUntilDeadline)
				resp, err := pb.NewClusterClient(env.members[(old+c.through)%3].conn).TransferLeadership(ctx, req)
				if now := env.leader(); now == old || resp.GetLeader() != env.members[now].id || resp.GetFormer() != env.members[old].id {
					t.Errorf("%+v: %v, %v", c, resp, err)
				}
			})
		}

		wantOneRecord("INVALID_ARGUMENT", func() {
			_, err := pb.NewClusterClient(env.members[env.follower()].conn).TransferLeadership(env.ctx(), &pb.TransferLeadershipRequest{Node: "n9"})
			env.wantError(err, rpc.ReasonInvalidArgument, "n9")
		})
		wantOneRecord("OK", func() {
			_, err := pb.NewMembershipClient(env.members[env.follower()].conn).RemoveMember(env.ctx(), &pb.RemoveMemberRequest{Node: env.members[env.leader()].id})
			env.must(err)
		})
	})
}

// A leader that is stopped passes over a follower whose API is blocked, and stops promptly if all are.
func TestStoppingLeaderChoosesAHealthySuccessor(t *testing.T) {
	t.Parallel()
	for _, blocked := range [][]int{{1}, {2}, {1, 2}} { // counted from the leader
		inVirtualTime(t, func(t *testing.T) {
			env := newEnv(t, options{nodes: 3}, "p")
			old := env.leader()
			env.waitUntil("all nodes have announced their addresses", func() bool {
				st, err := env.client.Status(env.ctx(), env.members[old].address)
				return err == nil && !slices.ContainsFunc(st.GetNodes(), func(n *pb.NodeInfo) bool { return n.GetRpcAddress() == "" })
			})
			for _, i := range blocked {
				env.network.set(anyProcess, env.members[(old+i)%3].address, blackhole)
			}

			start := time.Now()
			env.stopNode(old)
			if took := time.Since(start); took > 3*time.Second {
				t.Errorf("blocked %v: the leader has stopped after %v", blocked, took)
			}
			if len(blocked) == 1 && env.leader() == (old+blocked[0])%3 {
				t.Errorf("blocked %v: that node leads", blocked)
			}
		})
	}
}

// A leader whose disk is nearly full transfers the leadership to a node with free space.
func TestLeaderWithoutDiskSpace(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		// An empty RAM disk has more free than the largest reserve. This is a ten-thousandth of 640 GiB.
		if err := os.WriteFile(t.TempDir()+"/ballast", make([]byte, 64<<20), 0o600); err != nil {
			t.Fatal(err)
		}
		env := newEnv(t, options{nodes: 3, node: func(c *node.Config) {
			if c.Cluster.NodeID != "n3" {
				c.DiskReserve = 0.9999
			}
		}}, "p")
		env.waitUntil("the node with free space leads", env.members[2].node.Leads)
		env.mustCommit(request("x", pb.Wait_COMPLETED, branch("p", add("n", 1))))
		_, err := env.client.TransferLeadership(t.Context(), "n1")
		env.wantError(err, rpc.ReasonDiskReserve)
	})
}

// A Submit without an id survives a failover: the receiving node retries it, and it runs once. If it times out,
// the error has the id and a status that clients do not retry automatically.
func TestSubmitOutlivesItsLeader(t *testing.T) {
	testgroup.Race(t)
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newEnv(t, options{nodes: 3}, "p")
		p := env.participants["p"]
		for i, protocol := range []string{"gRPC", "HTTP", "gRPC", "HTTP"} {
			leader := env.leader()
			at := env.follower()
			if i < 2 {
				at = leader
			}
			gate := p.hold(prepare, nil)
			end := make(chan error, 1)
			go func() { end <- env.submitWithoutID(at, protocol, time.Minute) }()
			env.waitUntil("the transaction runs", gate.occupied)
			if at == leader { // depose the node without stopping it
				env.isolate(leader, blackhole)
				env.leader(leader)
				env.waitUntil("it steps down", func() bool { return !env.members[leader].node.Leads() })
				env.isolate(leader, pass)
			} else {
				env.crashLeader()
			}
			gate.release()
			if err := <-end; err != nil {
				t.Errorf("%s at node %d, led by %d: %v", protocol, at, leader, err)
			}
			env.startNodes()
			env.awaitIdle()
			p.wantValue("x", fmt.Sprint(i+1))
		}
		gate := p.hold(prepare, nil)
		answer := fmt.Sprint(env.submitWithoutID(env.follower(), "HTTP", 500*time.Millisecond))
		for _, part := range []string{`409, Retry-After ""`, `"reason":"OUTCOME_UNKNOWN"`, `"txn":"`} {
			if !strings.Contains(answer, part) {
				t.Errorf("%s is not in the answer over HTTP: %s", part, answer)
			}
		}
		e := env.wantError(env.submitWithoutID(env.follower(), "gRPC", time.Second), rpc.ReasonOutcomeUnknown)
		gate.release()
		env.waitUntil("the id leads to the outcome", func() bool {
			r, err := env.client.Get(env.ctx(), &pb.GetRequest{Id: e.Txn})
			return err == nil && r.GetOutcome() == pb.Outcome_COMMIT
		})
	})
}

// submitWithoutID increments x at p through a node. It returns an error unless the transaction commits.
func (env *testEnv) submitWithoutID(node int, protocol string, timeout time.Duration) error {
	if protocol == "HTTP" {
		r := cluster.RequestWith(env.ctx(), env.http, http.MethodPost, "https://"+env.members[node].cfg.HTTPAdvertise+"/v1/transactions",
			http.Header{"Request-Timeout": {timeout.String()}}, `{"timeout": "1m", `+cluster.Body("", branch("p", add("x", 1)))[1:])
		if !strings.Contains(r.Body, `"outcome":"COMMIT"`) {
			return fmt.Errorf("%d, Retry-After %q: %s, %v", r.Status, r.Header.Get("Retry-After"), r.Body, r.Err)
		}
		return nil
	}
	ctx, cancel := context.WithTimeout(env.ctx(), timeout)
	defer cancel()
	req := request("", pb.Wait_DECIDED, branch("p", add("x", 1)))
	req.Id = nil
	r, err := env.coordinator(node).Submit(ctx, req)
	if err == nil && r.GetOutcome() != pb.Outcome_COMMIT {
		return fmt.Errorf("want COMMIT, got %v", r)
	}
	return err
}
