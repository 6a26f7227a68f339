package inprocess

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/access"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// copyNodes stops all nodes, copies their data directories and starts them again. restore
// stops them and puts the copies back.
func (env *testEnv) copyNodes() (restore func()) {
	env.t.Helper()
	replace := func(to, from string) {
		env.must(os.RemoveAll(to))
		env.must(os.CopyFS(to, os.DirFS(from)))
	}
	env.crashNodes()
	for _, m := range env.members {
		replace(filepath.Join(env.dir, "copies", m.id), m.cfg.Cluster.DataDir)
	}
	env.startNodes()
	return func() {
		env.crashNodes()
		for _, m := range env.members {
			replace(m.cfg.Cluster.DataDir, filepath.Join(env.dir, "copies", m.id))
		}
	}
}

// generation returns the leader's generation.
func (env *testEnv) generation() (g uint32) {
	env.t.Helper()
	env.view(env.leader(), func(m *fsm.Machine) { g = m.Generation() })
	return g
}

// All nodes are restored from older copies, but the participants are not. The copies lack a transaction that one
// participant has committed and another has prepared. The prepared branch must wait for an operator, and the
// committed one must not run again.
func TestNodesRestoredFromOlderCopies(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		nodes int
		// unseen: the restored nodes go through a term without reaching a participant, so their next term is
		// higher than any that participants have seen.
		unseen bool
	}{
		"the same terms again": {nodes: 3},
		"a later term":         {nodes: 1, unseen: true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			inVirtualTime(t, func(t *testing.T) {
				env := newEnv(t, options{nodes: c.nodes}, "seats", "payments")
				seats, payments := env.participants["seats"], env.participants["payments"]
				work := func(id, key string, wait pb.Wait) *pb.SubmitRequest {
					return request(id, wait, branch("seats", add("s", 1)), branch("payments", add(key, 1)))
				}
				env.mustCommit(work("before", "p", pb.Wait_COMPLETED))
				restore := env.copyNodes()
				env.mustCommit(work("lost", "p", pb.Wait_COMPLETED))
				gate := payments.hold(commit, nil)
				doubt := work("doubt", "p", pb.Wait_DECIDED) // payments acknowledges nothing while it holds the branch
				env.mustCommit(doubt)
				env.waitUntil("seats has committed, payments has not", func() bool { return seats.value("s") == "3" && gate.occupied() })
				payments.stop()

				restore()
				if c.unseen {
					seats.setLinks(refuse)
					env.startNodes()
					env.leader()
					env.crashNodes()
					seats.setLinks(pass)
				}
				env.startNodes()
				if !c.unseen { // otherwise only seats knows that the log is old; see TestPresumedAbort in test/sim
					payments.start()
				}
				env.waitUntil("a new generation has begun", func() bool { return env.generation() == 2 })
				if c.unseen {
					payments.start()
				}
				named := func() bool {
					a := payments.alertAbout("doubt")
					return a.GetName() == "lost_decision" && strings.Contains(a.GetSummary(), "; cause ")
				}
				env.waitUntil("an alert names the branch", named)
				lost := func() []string { return env.alert("lost_decision", "payments").GetTransactions() }
				env.waitUntil("the leader's alert names it too", func() bool { return slices.Contains(lost(), "doubt") })
				_, err := env.client.Submit(env.ctx(), doubt)
				env.wantError(err, rpc.ReasonMayHaveCommitted, "prepared at payments")
				env.mustCommit(work("after", "other", pb.Wait_COMPLETED))
				env.crashNodes()
				env.startNodes()
				env.mustCommit(work("later", "other", pb.Wait_COMPLETED))
				if got := env.generation(); got != 2 || payments.held() != 1 || !named() {
					t.Errorf("generation %d after another election; payments holds %d branches; the alert names it: %v", got, payments.held(), named())
				}
				seats.wantValue("s", "5")
				payments.wantValue("p", "2")

				// Commit the branch by hand, as the alert recommends.
				_, err = env.client.Resolve(access.WithReason(env.ctx(), "seats has committed"), &pb.ResolveRequest{Id: "doubt", Decision: pb.Outcome_COMMIT})
				env.must(err)
				payments.wantValue("p", "3")
				if r := env.newestAudit(); r.GetMethod() != "Coordinator.Resolve" || r.GetResult() != "OK" || r.GetReason() != "seats has committed" {
					t.Errorf("the newest audit record is %v", r)
				}
				env.mustCommit(work("free", "p", pb.Wait_COMPLETED))
				env.waitUntil("the leader's alert ends", func() bool { return len(lost()) == 0 })
			})
		})
	}
}

// A transaction is undecided in the older copies, but was later committed and applied by one participant. The
// restored cluster must not abort it, even if its client asks. If the operator decides wrongly, that is reported.
func TestUndecidedInAnOlderCopy(t *testing.T) {
	t.Parallel()
	t.Run("commit", func(t *testing.T) { undecidedInAnOlderCopy(t, pb.Outcome_COMMIT, pb.Outcome_ABORT) })
	t.Run("abort", func(t *testing.T) { undecidedInAnOlderCopy(t, pb.Outcome_ABORT, pb.Outcome_COMMIT) })
}

func undecidedInAnOlderCopy(t *testing.T, decision, opposite pb.Outcome) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newEnv(t, options{}, "open", "doubtful")
		open, doubtful := env.participants["open"], env.participants["doubtful"]
		_, gate, end := env.inDoubt("t")
		restore := env.copyNodes()
		committing := doubtful.hold(commit, nil)
		gate.release()
		env.awaitOutcome(end, pb.Outcome_COMMIT)
		env.waitUntil("open has committed, doubtful has not", func() bool { return open.value("x-t") == "1" && committing.occupied() })
		doubtful.stop()

		restore()
		env.startNodes()
		doubtful.start()
		env.waitUntil("a new generation has begun", func() bool { return env.generation() == 2 })
		env.mustCommit(request("after", pb.Wait_COMPLETED, branch("open", add("x", 1)), branch("doubtful", add("y", 1))))
		if rec := env.state(0, "t"); rec.State != fsm.Preparing || doubtful.held() != 1 {
			t.Errorf("the restored cluster made it %s, doubtful holds %d branches", rec.State, doubtful.held())
		}
		env.waitUntil("an alert names it", func() bool { return slices.Contains(env.alert("lost_decision", "").GetTransactions(), "t") })
		_, err := env.client.Abort(env.ctx(), &pb.AbortRequest{Id: "t"})
		env.wantError(err, rpc.ReasonMayHaveCommitted, "concordat tx resolve t", "prepared at doubtful")
		_, err = env.client.Resolve(env.ctx(), &pb.ResolveRequest{Id: "after", Decision: decision})
		env.wantError(err, rpc.ReasonConflictingState, "current generation")
		for range 2 { // a retry gets the same answer
			if a, err := env.client.Resolve(env.ctx(), &pb.ResolveRequest{Id: "t", Decision: decision}); err != nil || a.GetOutcome() != decision {
				t.Fatalf("the operator's decision: %v, %v", a, err)
			}
		}
		_, err = env.client.Resolve(env.ctx(), &pb.ResolveRequest{Id: "t", Decision: opposite})
		env.wantError(err, rpc.ReasonConflictingState)
		env.waitUntil("the decision is applied", func() bool { return doubtful.held() == 0 && env.state(0, "t").State.Finished() })
		if rec := env.state(0, "t"); rec.NeedsOperator() != (decision == pb.Outcome_ABORT) {
			t.Errorf("%s, needs an operator: %v", rec.State, rec.NeedsOperator())
		}
		for _, m := range append(open.messages("t"), doubtful.messages("t")...) {
			if _, ok := m.(*pb.PrepareRequest); ok && m.GetFence().GetGeneration() == 2 {
				t.Errorf("the new generation sent the Prepare %v", m)
			}
		}
	})
}

// Data that is registered under a new name has already seen the leader's term. This does not indicate lost
// history.
func TestRenamedParticipantBeginsNoGeneration(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newEnv(t, options{}, "a")
		env.mustCommit(request("first", pb.Wait_COMPLETED, branch("a", add("x", 1))))
		env.awaitIdle()
		former := env.participants["a"]
		former.stop()
		renamed := env.newParticipant("b", nil)
		renamed.path = former.path
		renamed.start()
		env.register("b", renamed, false)
		env.mustCommit(request("second", pb.Wait_COMPLETED, branch("b", add("x", 1))))
		if got := env.generation(); got != 1 {
			t.Errorf("generation %d began", got)
		}
	})
}
