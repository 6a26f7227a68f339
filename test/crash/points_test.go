//go:build soak

package crash

import (
	"flag"
	"fmt"
	"os"
	"os/exec"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/eventually"
	"github.com/concordat-tx/concordat/test/support/failpoint"
	"github.com/concordat-tx/concordat/test/support/seed"
)

var (
	only    = flag.String("point", "", "test only the crash points whose role/name contains this string")
	all     = flag.Bool("all", false, "test every crash point instead of a random sixteenth")
	workers = flag.Int("clusters", 2, "number of clusters to run in parallel, beside one for interactive transactions")
)

// Without -all, one in sampleRate cases runs.
const sampleRate = 16

// testCase crashes the process with the given role at one point.
type testCase struct{ role, point string }

func (c testCase) String() string { return c.role + "/" + c.point }

// explain logs where the process crashes, and what must be true afterwards.
func (c testCase) explain(t *testing.T) {
	for _, p := range failpoint.Points() {
		if p.Name == c.point {
			t.Logf("crash: %s. Expected: %s", p.Meaning, p.Holds)
		}
	}
}

// at reports whether the point's name has one of the prefixes.
func (c testCase) at(prefixes ...string) bool {
	return slices.ContainsFunc(prefixes, func(p string) bool { return strings.HasPrefix(c.point, p) })
}

// allCases returns each point with each role that reaches it, in random order.
func allCases() (list []testCase) {
	for _, p := range failpoint.Points() {
		for _, role := range p.Roles {
			list = append(list, testCase{role, p.Name})
		}
	}
	seed.Rand.Shuffle(len(list), func(i, j int) { list[i], list[j] = list[j], list[i] })
	return list
}

// TestEveryPoint crashes each role at each of its points, one at a time. The result must be the same as if the
// process had only been slow.
func TestEveryPoint(t *testing.T) {
	cases := slices.DeleteFunc(allCases(), func(c testCase) bool { return !strings.Contains(c.String(), *only) })
	if !*all && *only == "" {
		cases = cases[:len(cases)/sampleRate]
	}
	t.Logf("%d crashes", len(cases))
	interactive := slices.DeleteFunc(slices.Clone(cases), func(c testCase) bool { return !c.interactive() })
	cases = slices.DeleteFunc(cases, testCase.interactive)
	t.Run("interactive", func(t *testing.T) {
		t.Parallel()
		var h *harness
		for _, c := range interactive {
			if h == nil || h.T.Failed() {
				h = startInteractiveHarness(t)
			}
			t.Run(c.String(), func(t *testing.T) {
				c.explain(t)
				h.Cluster = h.For(t)
				h.runInteractiveCase(c)
			})
		}
	})
	for k := range *workers {
		t.Run(fmt.Sprintf("cluster%d", k+1), func(t *testing.T) {
			t.Parallel()
			var h *harness
			for i := k; i < len(cases); i += *workers {
				c := cases[i]
				if h == nil || h.T.Failed() { // a case failed: its processes are in an unknown state
					h = startHarness(t)
				}
				t.Run(c.String(), func(t *testing.T) {
					c.explain(t)
					if c.firstStart() {
						newHarness(t).firstStart(c)
						return
					}
					h.Cluster = h.For(t)
					h.audit(h.runCase(c), c.role != "participant")
				})
			}
		})
	}
}

// runCase runs the scenario that drives a process to its crash point, and returns the transactions that ran
// meanwhile.
func (h *harness) runCase(c testCase) []*tx {
	h.T.Helper()
	switch {
	case c.role == "client":
		return h.crashClient(c)
	case c.at("node.snapshot.clear."):
		return h.clearSnapshot(c.point)
	case c.at("candidate.prevote."), c.at("voter.prevote.") && c.role == "follower":
		return h.election(c.point)
	case c.at("voter.prevote."):
		return h.suspectLeader(c.point)
	case c.at("candidate.vote.", "leader.succeed.", "follower.succeed."):
		return h.transferLeadership(c, true)
	case c.at("voter.vote.", "node.term.", "node.voteterm.", "node.candidate."):
		return h.transferLeadership(c, false)
	case c.at("leader.install.", "follower.install."):
		return h.install(c)
	case c.at("dialer.", "listener."):
		return h.handshake(c)
	case c.at("participant.register.", "participant.store.open", "participant.incarnation."):
		return h.newParticipant(c)
	}
	victim := h.victim(c.role)
	via := victim.Name // the node to call
	if !c.at("node.") && c.role != "follower" {
		via = h.Nodes[slices.IndexFunc(h.Nodes, func(n *localcluster.Node) bool { return n.Process != victim })].ID
	}
	step := h.workload
	switch {
	case c.at("participant.fence."):
		step = func() []*tx { h.transfer(h.followerNow()); return h.workload() }
	case c.at("leader.batch.", "participant.batch."):
		step = func() []*tx { return h.backlog(victim) }
	case c.at("node.inquiry.") && c.role == "follower":
		step = func() []*tx { h.inquireAt(via); return nil }
	case c.at("node.register.", "follower.forward.register.", "leader.forward.register.", "leader.describe.", "participant.describe."):
		step = func() []*tx { h.registerAt(via); return nil }
	}
	return h.crashAt(victim, c.point, h.keepRole(victim, c.role, step))
}

// backlog leaves a decision undelivered to a new leader, which is victim if that is a node, and then runs the workload.
func (h *harness) backlog(victim *localcluster.Process) []*tx {
	h.round++
	x := h.transaction("abort", "", "")
	paused := h.Participants[payments]
	x.req.Timeout = durationpb.New(fsm.MinTimeout)
	if err := paused.Pause(); err != nil {
		h.T.Error(err)
	}
	h.run(x)
	if h.transfer(h.followerNow()); victim.Name != seats {
		h.transfer(victim.Name)
	}
	if err := paused.Resume(); err != nil {
		h.T.Error(err)
	}
	return append(h.workload(), x)
}

// keepRole extends step: if an election has taken the role from victim before its crash, it gets the role back.
func (h *harness) keepRole(victim *localcluster.Process, role string, step func() []*tx) func() []*tx {
	pid := victim.PID()
	return func() []*tx {
		txs := step()
		switch leader := h.AskForLeader(h.T.Context(), h.Client); {
		case leader == nil || !victim.Running() || victim.PID() != pid:
		case role == "leader" && leader.Process != victim:
			h.transfer(victim.Name)
		case role == "follower" && leader.Process == victim:
			h.transfer(h.others(leader)[0].ID)
		}
		return txs
	}
}

// victim returns a process that has the role.
func (h *harness) victim(role string) *localcluster.Process {
	switch role {
	case "leader":
		return h.MustLead().Process
	case "follower":
		return h.Follower().Process
	}
	return h.Participants[seats].Process
}

// crashAt arms victim and calls untilCrash.
func (h *harness) crashAt(victim *localcluster.Process, point string, step func() []*tx) []*tx {
	h.T.Helper()
	h.arm(victim, point)
	return h.untilCrash(victim, point, step)
}

// untilCrash repeats step until the armed victim crashes, restarts it, and returns the transactions that ran.
func (h *harness) untilCrash(victim *localcluster.Process, point string, step func() []*tx) []*tx {
	h.T.Helper()
	return h.during(step, func() {
		h.awaitCrash(point, victim)
		h.restartExited()
	})
}

// during repeats step, at least once, while f runs. It returns the transactions of all steps.
func (h *harness) during(step func() []*tx, f func()) (txs []*tx) {
	over := make(chan struct{})
	var task sync.WaitGroup
	task.Go(func() {
		for {
			txs = append(txs, step()...)
			select {
			case <-over:
				return
			case <-time.After(stepPause):
			}
		}
	})
	defer task.Wait() // runs even if f calls Fatal
	defer close(over)
	f()
	return // txs is complete after the deferred wait
}

// crashClient runs a CLI command that crashes at the point.
func (h *harness) crashClient(c testCase) []*tx {
	h.T.Helper()
	h.round++
	x := h.transaction("commit", "", "")
	args := submitArgs(x)
	switch {
	case c.at("client.get."):
		h.run(x)
		args = []string{"tx", "get", x.req.GetId()}
	case c.at("client.abort."):
		x.kind = "refuse"
		args = []string{"tx", "abort", x.req.GetId()}
	}
	cmd := exec.CommandContext(cluster.Within(h.T, callTimeout), cluster.Program("concordat"), append(args, "--nodes", strings.Join(h.Addresses(), ","))...)
	cmd.Env = append(os.Environ(), failpoint.DirVariable+"="+h.points, armedAt(c.point))
	out, err := cmd.CombinedOutput()
	if at, _ := os.ReadFile(h.file(cmd.Process.Pid, "died")); err == nil || string(at) != c.point {
		h.T.Errorf("the client did not die at %s but at %q: %v\n%s", c.point, at, err, out)
	}
	return append([]*tx{x}, h.workload()...)
}

// submitArgs returns the CLI arguments that submit x.
func submitArgs(x *tx) []string {
	args := []string{"tx", "submit", "--id", x.req.GetId()}
	for _, b := range x.req.GetBranches() {
		args = append(args, "--branch", b.GetParticipant()+"="+string(b.GetPayload()))
	}
	return args
}

// transfer tries to make a node the leader.
func (h *harness) transfer(to string) {
	_, _ = h.Client.TransferLeadership(cluster.Within(h.T, 3*time.Second), to) // the node that serves the call may crash
}

// leaderNow returns the leader or nil. Unlike MustLead, it may be called from any goroutine.
func (h *harness) leaderNow() *localcluster.Node {
	cl, err := h.Cluster.Cluster.Client() // a new one does not wait to reconnect to a restarted node
	if err != nil {
		return nil
	}
	defer cl.Close()
	return h.AskForLeader(h.T.Context(), cl)
}

// followerNow returns the id of a running follower, or "" if there is none.
func (h *harness) followerNow() string {
	list := slices.DeleteFunc(h.others(h.leaderNow()), func(n *localcluster.Node) bool { return !n.Running() })
	if len(list) == 0 {
		return ""
	}
	return list[0].ID
}

// inquireAt sends a participant's inquiry to node.
func (h *harness) inquireAt(node string) {
	ctx := cluster.Within(h.T, time.Second)
	_, _ = pb.NewCoordinatorClient(h.direct[node]).Outcomes(ctx, &pb.OutcomesRequest{Participant: seats, Branches: []*pb.BranchRef{{
		Id: "never-begun", Attempt: &pb.Attempt{Term: 1, Sequence: 1 << 40}, Participant: seats, Digest: make([]byte, 16),
	}}})
}

// registerAt repeats a participant's registration at node.
func (h *harness) registerAt(node string) {
	ctx := cluster.Within(h.T, time.Second)
	_, _ = pb.NewClusterClient(h.direct[node]).AddParticipant(ctx, &pb.AddParticipantRequest{Name: seats, Endpoints: []string{h.Participants[seats].Endpoint}})
}

func TestWholeClusterKilledUnderLoad(t *testing.T) {
	t.Parallel()
	h := startHarness(t)
	var rounds atomic.Int64
	step := func() []*tx {
		defer rounds.Add(1)
		return h.workload()
	}
	awaitProgress := func() {
		t.Helper()
		before := rounds.Load()
		eventually.True(t, "the workload makes progress", func() bool { return rounds.Load() > before+5 })
	}
	h.audit(h.during(step, func() {
		for range 2 {
			awaitProgress()
			for _, p := range h.Processes() {
				h.Kill(p)
			}
			h.restartExited()
		}
		awaitProgress()
	}), false)
}
