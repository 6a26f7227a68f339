package inprocess

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/node"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// A new leader resumes transactions in every state, and the failover aborts none.
func TestNewLeaderResumes(t *testing.T) {
	t.Parallel()
	env := newEnv(t, options{nodes: 3, participants: []string{"held", "other"}})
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
		leader := env.leader()
		env.eventually(fmt.Sprintf("%s is %s", id, s.state), func() bool { // a Prepare may arrive before its Begin is applied (P2)
			rec := env.state(leader, id)
			return gate.occupied() && rec != nil && rec.State == s.state
		})
		s.lose(env, leader)
		next := env.leader(leader)
		env.eventually("the new leader reaches the same step", func() bool {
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
}

// Under load, the leader changes repeatedly by transfer, shutdown and crash. No transaction aborts as a result,
// and watches deliver every change once and in order. Then all nodes and participants restart, and no
// acknowledged commit is lost.
func TestLeaderLostUnderLoad(t *testing.T) {
	t.Parallel()
	env := newEnv(t, options{nodes: 3, participants: []string{"p", "q"}})
	all := env.observe(&pb.WatchRequest{})
	aborts := env.observe(&pb.WatchRequest{States: []pb.State{pb.State_STATE_ABORTED}, Participant: "q"})
	start, alsoStart := all.awaitStart(), aborts.awaitStart()
	l := load{env: env}
	l.start(16)
	// handOver repeats change until it causes no heartbeat timeout. A busy machine may cause unrelated ones.
	handOver := func(change func()) {
		env.eventually("the leadership is handed over", func() bool {
			before := env.logs.count("warn", "heartbeat timeout reached")
			l.awaitCommits(20)
			change()
			return env.logs.count("warn", "heartbeat timeout reached") == before
		})
	}
	transfer := func() {
		to := env.follower()
		env.eventually("the leadership is handed over", func() bool {
			resp, err := env.client.TransferLeadership(env.ctx(), env.members[to].id)
			if err != nil { // the follower lags, or an election is in progress
				t.Log(err)
				return env.members[to].node.Leads()
			}
			return resp.GetLeader() == env.members[to].id
		})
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
	for _, lose := range []func(*testEnv, int){(*testEnv).crashNode, (*testEnv).stopNode} {
		l.awaitCommits(50)
		for i := range env.members {
			lose(env, i)
		}
		for _, p := range env.participants {
			p.stop()
			p.start()
		}
		env.startNodes()
	}
	l.awaitCommits(50)
	l.stop()
}

// A transfer to an unknown or unresponsive node is rejected.
func TestTransferLeadership(t *testing.T) {
	t.Parallel()
	env := newEnv(t, options{nodes: 3, participants: []string{"p"}})
	env.eventually("a transfer of the leader to itself changes nothing", func() bool {
		leader := env.members[env.leader()].id
		a, err := env.client.TransferLeadership(env.ctx(), leader)
		return err == nil && a.GetLeader() == leader
	})
	_, err := env.client.TransferLeadership(env.ctx(), "n9")
	env.wantError(err, rpc.ReasonInvalidArgument, "node", "n9")
	dead := env.follower()
	env.crashNode(dead)
	_, err = pb.NewClusterClient(env.dial(env.members[env.leader()].address)).TransferLeadership(env.ctx(), &pb.TransferLeadershipRequest{Node: env.members[dead].id})
	env.wantError(err, rpc.ReasonNotReady, env.members[dead].id)
	env.mustCommit(request("x", pb.Wait_COMPLETED, branch("p", add("n", 1))))
	env.eventually("the leader hands over to any other node", func() bool { // once that one is up to date
		a, err := env.client.TransferLeadership(env.ctx(), "")
		return err == nil && a.GetLeader() != a.GetFormer()
	})
}

// A leader whose disk is nearly full transfers the leadership to a node with free space.
func TestLeaderWithoutDiskSpace(t *testing.T) {
	t.Parallel()
	env := newEnv(t, options{nodes: 3, participants: []string{"p"}, node: func(c *node.Config) {
		if c.Cluster.NodeID != "n3" {
			c.DiskReserve = 0.9999 // more than any disk has free
		}
	}})
	env.eventually("the node with free space leads, and a transaction commits", func() bool {
		if !env.members[2].node.Leads() {
			return false
		}
		// On a busy machine another node may lead briefly and reject the transaction.
		r, err := env.client.SubmitProto(env.ctx(), request("x", pb.Wait_COMPLETED, branch("p", add("n", 1))))
		return err == nil && r.GetOutcome() == pb.Outcome_COMMIT
	})
	_, err := env.client.TransferLeadership(t.Context(), "n1")
	env.wantError(err, rpc.ReasonDiskReserve)
}

// A Submit without an id survives a failover: the receiving node retries it, and it runs once. If it times out,
// the error has the id and a status that clients do not retry automatically.
func TestSubmitOutlivesItsLeader(t *testing.T) {
	t.Parallel()
	env := newEnv(t, options{nodes: 3, participants: []string{"p"}})
	p := env.participants["p"]
	for i, protocol := range []string{"gRPC", "HTTP", "gRPC", "HTTP"} {
		leader, at := env.leader(), env.follower()
		if i < 2 {
			at = leader
		}
		gate := p.hold(prepare, nil)
		end := make(chan error, 1)
		go func() { end <- env.submitWithoutID(at, protocol, "1m") }()
		env.eventually("the transaction runs", gate.occupied)
		if at == leader { // depose the node without stopping it
			env.isolate(leader, blackhole)
			env.leader(leader)
			env.eventually("it steps down", func() bool { return !env.members[leader].node.Leads() })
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
	// On a busy machine the transaction may not begin in time, or the client may time out first.
	env.eventually("the answer over HTTP has the id", func() bool {
		err := fmt.Sprint(env.submitWithoutID(env.follower(), "HTTP", "500ms"))
		return strings.Contains(err, `409, Retry-After ""`) && strings.Contains(err, `"reason":"OUTCOME_UNKNOWN"`) && strings.Contains(err, `"txn":"`)
	})
	var e *rpc.Error
	env.eventually("an answer comes before the deadline", func() bool {
		e = rpc.FromError(env.submitWithoutID(env.follower(), "gRPC", "1s"))
		return e != nil && e.Reason == rpc.ReasonOutcomeUnknown
	})
	gate.release()
	env.eventually("the id leads to the outcome", func() bool {
		r, err := env.client.Get(env.ctx(), &pb.GetRequest{Id: e.Txn})
		return err == nil && r.GetOutcome() == pb.Outcome_COMMIT
	})
}
