package inprocess

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/internal/explain"
	"github.com/concordat-tx/concordat/internal/receipt"
	"github.com/concordat-tx/concordat/node"
	"github.com/concordat-tx/concordat/participant/agent"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/appdb"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/testgroup"
)

// applicationEnv is a cluster with the databases bank and shop, and the KV participant seats.
type applicationEnv struct {
	*testEnv
	dbs  map[string]*appdb.DB
	runs int
}

func newApplicationEnv(t *testing.T, o options) *applicationEnv {
	env := &applicationEnv{testEnv: newEnv(t, o, "seats"), dbs: map[string]*appdb.DB{}}
	for _, name := range []string{"bank", "shop"} {
		env.dbs[name] = appdb.New(name)
		env.addParticipant(name, func(c *agent.Config) { c.ResourceManager = env.dbs[name] })
	}
	return env
}

// testRun is a run of an interactive transaction.
type testRun struct {
	env      *applicationEnv
	id, run  string
	since    uint64
	timeout  time.Duration // of the next branch
	receipts []string
}

// begin starts a run and prepares a branch in each of the databases.
func (env *applicationEnv) begin(id string, databases ...string) *testRun {
	env.runs++
	r := &testRun{env: env, id: id, run: fmt.Sprintf("run%05d", env.runs), since: env.status().GetIndex(), timeout: receipt.MaxTimeout}
	for _, name := range databases {
		r.receipts = append(r.receipts, r.prepare(name))
	}
	return r
}

// prepare prepares a branch whose receipt the caller does not get.
func (r *testRun) prepare(database string) (receipt string) {
	r.env.waitUntil(database+" can take part", func() bool {
		receipt, _ = r.env.dbs[database].PrepareBranch(r.id, r.run, r.timeout)
		return receipt != ""
	})
	return receipt
}

// abandon prepares a branch whose timeout passes at once.
func (r *testRun) abandon(database string) string {
	r.timeout = time.Millisecond
	return r.prepare(database)
}

func (r *testRun) request(payloads ...*pb.Branch) *pb.SubmitRequest {
	req := request(r.id, pb.Wait_COMPLETED, payloads...)
	req.Run = r.run
	req.Since = new(r.since)
	req.Receipts = slices.Clone(r.receipts)
	return req
}

// submit sends one try of the run's Submit.
func (r *testRun) submit() error { return (<-r.env.submitAt(r.env.leader(), r.request())).err }

func (r *testRun) release(want pb.Outcome) {
	r.env.t.Helper()
	resp, err := r.env.coordinator(r.env.leader()).Release(r.env.ctx(), &pb.ReleaseRequest{Id: r.id, Run: r.run, Since: &r.since, Receipts: r.receipts})
	if err != nil || resp.GetOutcome() != want {
		r.env.t.Fatalf("the Release of %s says %v, %v; want %v", r.id, resp, err, want)
	}
}

func (env *applicationEnv) stateOf(receipt string) appdb.State {
	name, _, _ := strings.Cut(receipt, "=")
	return env.dbs[name].State(receipt)
}

func (env *applicationEnv) want(state appdb.State, receipts ...string) {
	env.t.Helper()
	for _, receipt := range receipts {
		if got := env.stateOf(receipt); got != state {
			env.t.Errorf("%s is %s, want %s", receipt, got, state)
		}
	}
}

// await waits until the branches are no longer prepared, and checks their state.
func (env *applicationEnv) await(state appdb.State, receipts ...string) {
	env.t.Helper()
	for _, receipt := range receipts {
		env.waitUntil(receipt+" is settled", func() bool { return env.stateOf(receipt) != appdb.Prepared })
	}
	env.want(state, receipts...)
}

func (env *applicationEnv) markers(database string) int {
	list, _ := env.dbs[database].Markers(env.ctx(), "", 1000)
	return len(list)
}

// ask sends the leader an inquiry, as the agent of bank.
func (env *applicationEnv) ask(req *pb.ApplicationOutcomesRequest) (*pb.ApplicationOutcomesResponse, error) {
	conn := env.dial(env.members[env.leader()].address, auth.Participant.Named("bank"))
	defer conn.Close()
	req.Participant = "bank"
	req.Epoch = env.info("bank").GetDatabase().GetEpoch()
	return pb.NewCoordinatorClient(conn).ApplicationOutcomes(env.ctx(), req)
}

func nameOf(receipt string) string { return strings.SplitN(receipt, "=", 2)[1] }

// wantNoAnswer checks that the leader lets a branch of bank wait, even after its timeout if timedOut is set.
func (env *applicationEnv) wantNoAnswer(receipt string, timedOut bool) {
	env.t.Helper()
	req := &pb.ApplicationOutcomesRequest{Prepared: []string{nameOf(receipt)}}
	if timedOut {
		req.Prepared, req.TimedOut = nil, req.Prepared
	}
	if resp, err := env.ask(req); err != nil || proto.Size(resp) > 0 {
		env.t.Errorf("the answer about %s is %v, %v", receipt, resp, err)
	}
}

// A2 and A5.
func TestApplicationBranchesCommit(t *testing.T) {
	testgroup.Race(t)
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newApplicationEnv(t, options{})
		bank := env.dbs["bank"]
		seats := env.participants["seats"]

		env.step("one entry decides, and the response waits for the agents", func() {
			r := env.begin("plain", "bank", "bank", "shop")
			a := env.mustCommit(r.request())
			env.want(appdb.Committed, r.receipts...)
			if rec := env.state(0, r.id); a.GetRun() != r.run || !a.GetBranches()[2].GetApplication() || len(a.GetPending()) > 0 || rec.BeginIndex != rec.DecideIndex {
				t.Errorf("%v\n%+v", a, rec)
			}
			env.waitUntil("the markers are deleted", func() bool { return env.markers("bank")+env.markers("shop") == 0 })
			slices.Reverse(r.receipts)
			env.mustCommit(r.request())
			r.release(pb.Outcome_COMMIT)
			if n := env.metric(0, "concordat_application_branches_total", "bank"); n != 2 || len(env.participants["bank"].messages(r.id)) > 0 {
				t.Errorf("%v branches are counted; the agent got %v", n, env.participants["bank"].messages(r.id))
			}
		})
		env.step("the response does not wait for the caller's own", func() {
			r := env.begin("own", "shop", "bank", "bank")
			req := r.request()
			req.Receipts = r.receipts[:1]
			req.OwnReceipts = r.receipts[1:]
			bank.SetBusy(true)
			if a := env.mustCommit(req); len(a.GetPending()) > 0 || a.GetState() != pb.State_STATE_COMMITTING {
				t.Errorf("%v", a)
			}
			env.want(appdb.Committed, r.receipts[0])
			bank.Settle(r.receipts[1], true) // the agent confirms this one by its marker, and commits the other
			a, err := env.client.Get(env.ctx(), &pb.GetRequest{Id: r.id})
			answer, _ := env.ask(&pb.ApplicationOutcomesRequest{Committed: []string{nameOf(r.receipts[1])}})
			if !slices.Equal(a.GetPending(), []string{"bank"}) || answer == nil || len(answer.GetFinished()) > 0 {
				t.Errorf("%v, %v; about the marker: %v", a, err, answer)
			}
			bank.SetBusy(false)
			if a := env.mustCommit(r.request()); a.GetState() != pb.State_STATE_COMMITTED || a.GetNeedsOperator() {
				t.Errorf("%v", a)
			}
			env.want(appdb.Committed, r.receipts...)
		})
		env.step("a payload decides with them", func() {
			yes, no := env.begin("yes", "bank"), env.begin("no", "bank", "shop")
			env.mustCommit(yes.request(branch("seats", add("k", 1))))
			env.mustAbort(no.request(branch("seats", addMin("k", -2, 0))), pb.Reason_CONDITION, "seats")
			env.want(appdb.Committed, yes.receipts...)
			env.want(appdb.RolledBack, no.receipts...)
			no.release(pb.Outcome_ABORT)
			seats.wantValue("k", "1")
		})
		env.step("a restart leaves them prepared", func() {
			gate := seats.hold(commit, nil)
			env.mustCommit(request("holder", pb.Wait_DECIDED, branch("seats", add("k", 1))))
			r := env.begin("restarted", "bank")
			end := env.submitAsync(r.request(branch("seats", add("k", 1))))
			env.waitUntil("it has restarted", func() bool { return env.metric(0, "concordat_restarts_total", "") > 0 })
			gate.release()
			env.awaitOutcome(end, pb.Outcome_COMMIT)
			env.want(appdb.Committed, r.receipts...)
		})
		env.step("a forged receipt is a hazard", func() {
			r := env.begin("forged", "bank", "shop")
			r.receipts[1] = env.forgeReceipt("shop", r.id, r.run)
			if a := env.mustCommit(r.request()); a.GetBranches()[1].GetSettled() != pb.Settled_HEURISTIC_HAZARD || !a.GetNeedsOperator() {
				t.Errorf("%v", a)
			}
			env.want(appdb.Committed, r.receipts[0])
			env.awaitAlert("needs_operator", "shop")
		})
		env.step("an agent that is down blocks no decision, and can be given up", func() {
			r := env.begin("down", "bank", "shop", "shop")
			env.participants["shop"].stop()
			req := r.request()
			req.Wait = pb.Wait_DECIDED
			env.mustCommit(req)
			env.await(appdb.Committed, r.receipts[0])
			_, err := env.client.RemoveParticipant(env.ctx(), &pb.RemoveParticipantRequest{Name: "shop", GiveUp: true})
			env.must(err)
			env.awaitFinished()
			env.participants["shop"].start() // its inquiry still gets the decision
			env.await(appdb.Committed, r.receipts...)
		})
	})
}

// A5. A wrong expectation would put an error into PostgreSQL's log.
func TestLeaderExpectsOnlyBranchesThatNobodyElseSettles(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newApplicationEnv(t, options{nodes: 3})
		bank := env.dbs["bank"]
		step := func(name string, want int64, run func()) {
			env.step(name, func() {
				run()
				env.awaitFinished()
				if got := env.participants["bank"].expected.Swap(0); got != want {
					t.Errorf("%s: %d decisions expect a prepared branch, want %d", name, got, want)
				}
			})
		}
		awaitBatches := func(n int64) {
			batches := &env.participants["bank"].batches
			want := batches.Load() + n
			env.waitUntil("the decision is repeated", func() bool { return batches.Load() >= want })
		}

		step("a service's branch beside the caller's own", 1, func() {
			r := env.begin("mixed", "bank", "bank", "bank")
			req := r.request()
			req.Receipts, req.OwnReceipts = r.receipts[:1], r.receipts[1:]
			env.mustCommit(req)
		})
		step("an abort", 1, func() {
			env.mustAbort(env.begin("no", "bank").request(branch("seats", addMin("k", -2, 0))), pb.Reason_CONDITION, "seats")
		})
		step("a Release, which may list the caller's own", 0, func() {
			r := env.begin("released", "bank")
			r.release(pb.Outcome_ABORT)
			env.await(appdb.RolledBack, r.receipts...)
		})
		step("neither a retry nor the next leader", 1, func() {
			req := env.begin("repeated", "bank").request()
			req.Wait = pb.Wait_DECIDED
			bank.SetBusy(true)
			env.mustCommit(req)
			awaitBatches(2)
			_, err := env.client.TransferLeadership(env.ctx(), env.members[env.follower()].id)
			env.must(err)
			awaitBatches(2)
			bank.SetBusy(false)
		})
	})
}

// A5. An agent that asks about a slow run must not compete with the leader's own call, unless that takes long.
func TestInquiryLeavesANewDecisionToTheLeader(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newApplicationEnv(t, options{})
		r := env.begin("slow", "bank")
		unlisted := r.prepare("bank")
		answerAbout := func(receipt string) pb.Outcome {
			resp, err := env.ask(&pb.ApplicationOutcomesRequest{Prepared: []string{nameOf(receipt)}})
			env.must(err)
			if len(resp.GetDecisions()) == 0 {
				return pb.Outcome_OUTCOME_UNSPECIFIED
			}
			return resp.GetDecisions()[0].GetOutcome()
		}

		env.dbs["bank"].SetBusy(true)
		req := r.request()
		req.Wait = pb.Wait_DECIDED
		env.mustCommit(req)
		if listed, other := answerAbout(r.receipts[0]), answerAbout(unlisted); listed != pb.Outcome_OUTCOME_UNSPECIFIED || other != pb.Outcome_ABORT {
			t.Errorf("at first, the answers are %v about the listed branch and %v about the other", listed, other)
		}
		<-time.After(time.Second)
		if listed := answerAbout(r.receipts[0]); listed != pb.Outcome_COMMIT {
			t.Errorf("after a second, the answer is %v", listed)
		}

		env.dbs["bank"].SetBusy(false)
		env.await(appdb.Committed, r.receipts...)
	})
}

// L10. If Check called a committed id free, its caller would repeat the work.
func TestCheckReturnsTheTransactionOfAUsedID(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newApplicationEnv(t, options{})
		env.transfer("used")

		resp, err := env.coordinator(0).Check(env.ctx(), &pb.CheckRequest{Id: "used"})
		if resp.GetFree() || resp.GetTransaction().GetOutcome() != pb.Outcome_COMMIT {
			t.Errorf("got %v, %v", resp, err)
		}
	})
}

// A3, the rows of A4, and the order of A6.
func TestRunsThatDoNotCommit(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newApplicationEnv(t, options{})
		env.step("a Release rolls back, and leaves the id free", func() {
			r := env.begin("released", "bank", "shop")
			unknown := r.prepare("bank")
			env.participants["shop"].setLinkTo(0, refuse) // only the leader's own call can end this branch
			defer env.participants["shop"].setLinkTo(0, pass)
			r.release(pb.Outcome_ABORT)
			env.await(appdb.RolledBack, append(r.receipts, unknown, r.prepare("bank"))...)
			env.wantNoLogEntries(func() {
				r.release(pb.Outcome_ABORT)
				env.wantError(r.submit(), rpc.ReasonRunRefused)
			})
			if page, err := env.client.List(env.ctx(), &pb.ListRequest{}); err != nil || len(page.GetTransactions()) > 0 {
				t.Errorf("listed %v, %v", page, err)
			}
			env.mustCommit(env.begin(r.id, "bank").request())
			env.wantError(r.submit(), rpc.ReasonIDReused)
		})
		env.step("an unknown run waits for its timeout", func() {
			r := env.begin("abandoned", "bank")
			env.wantNoLogEntries(func() { env.wantNoAnswer(r.receipts[0], false) })
			e, err := explain.Transaction(env.ctx(), env.client, r.id, true)
			if err != nil || !slices.Equal(e.PreparedAt, []string{"bank"}) || !strings.Contains(e.Timeline[0].Text, r.run) {
				t.Errorf("explained as %+v, %v", e, err)
			}
			env.await(appdb.RolledBack, r.abandon("shop"), r.receipts[0])
			env.wantError(r.submit(), rpc.ReasonRunRefused)
			if n := env.metric(0, "concordat_runs_refused_total", "timed_out"); n != 1 {
				t.Errorf("%v refusals are counted", n)
			}
			env.waitUntil("the rollbacks are explained", func() bool {
				e, err := explain.Transaction(env.ctx(), env.client, r.id, true)
				return err == nil && strings.HasSuffix(e.Summary, "at bank, shop were rolled back. Their locks have been released.")
			})
		})
		env.step("a PREPARING run is not refused, and commits only what it lists", func() {
			gate := env.participants["seats"].hold(prepare, nil)
			r := env.begin("preparing", "bank")
			end := env.submitAsync(r.request(branch("seats", add("k", 1))))
			env.waitUntil("it has begun", func() bool { return env.state(0, r.id) != nil })
			unlisted := r.abandon("bank")
			env.wantNoAnswer(r.receipts[0], true)
			env.wantNoAnswer(unlisted, true)
			r.release(pb.Outcome_OUTCOME_UNSPECIFIED)
			gate.release()
			env.awaitOutcome(end, pb.Outcome_COMMIT)
			env.want(appdb.Committed, r.receipts...)
			env.await(appdb.RolledBack, unlisted)

			_, err := env.ask(&pb.ApplicationOutcomesRequest{Prepared: []string{nameOf(unlisted)}}) // a second agent
			env.must(err)
			e, err := explain.Transaction(env.ctx(), env.client, r.id, false)
			env.must(err)
			counted := env.metric(0, "concordat_unlisted_branches_total", "bank")
			if counted != 1 || !strings.Contains(e.Summary, "An additional branch at bank") || len(e.Advice) != 1 || !strings.Contains(e.Advice[0].Text, "copied the Concordat-Transaction header") {
				t.Errorf("%v are counted, and the explanation is %+v", counted, e)
			}
		})
		env.step("an aborted run loses the branches that it does not list", func() {
			r := env.begin("aborted", "bank")
			env.mustAbort(r.request(branch("seats", addMin("none", -1, 0))), pb.Reason_CONDITION, "seats")
			env.await(appdb.RolledBack, r.prepare("shop"))
		})
		env.step("the record of another run says nothing about this one", func() {
			first, second := env.begin("twice", "bank"), env.begin("twice", "bank")
			env.mustCommit(first.request())
			env.wantError(second.submit(), rpc.ReasonIDReused)
			env.wantNoAnswer(second.receipts[0], false)
			env.await(appdb.RolledBack, second.abandon("shop"), second.receipts[0])
			second.release(pb.Outcome_ABORT)

			payload := branch("seats", add("k", 1))
			env.mustCommit(env.begin("no-receipts").request(payload))
			env.wantError((<-env.submitAsync(env.begin("no-receipts").request(payload))).err, rpc.ReasonIDReused)

			_, err := env.client.Abort(env.ctx(), &pb.AbortRequest{Id: "taken"})
			env.must(err)
			env.wantError(env.begin("taken", "bank").submit(), rpc.ReasonIDReused)
		})
	})
}

func TestOnlyTheOutcomeOfARunIsLeft(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newApplicationEnv(t, options{node: func(c *node.Config) { c.Retention.Count = 1 }})
		r := env.begin("t", "bank")
		env.mustCommit(r.request())
		env.awaitFinished()
		env.mustCommit(env.begin("newer", "bank").request())
		env.waitUntil("the record is dropped", func() bool { return env.state(0, r.id) == nil })
		env.wantNoAnswer(r.prepare("bank"), false)
		env.await(appdb.RolledBack, r.abandon("bank"))
		r.release(pb.Outcome_OUTCOME_UNSPECIFIED) // the refusal is only presumed
		env.mustCommit(r.request())
	})
}

func TestBadReceiptsLogNothing(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newApplicationEnv(t, options{})
		r, other := env.begin("t", "bank"), env.begin("t", "bank")
		good := r.receipts[0]
		draining := r.prepare("shop")
		_, err := env.client.RemoveParticipant(env.ctx(), &pb.RemoveParticipantRequest{Name: "shop"})
		env.must(err)
		at := func(name string) string { return env.forgeReceipt(name, r.id, r.run) }
		foreign := map[string]string{
			"malformed":           good + "x",
			"empty":               "",
			"repeated":            good,
			"another id":          strings.Replace(good, "=t:", "=u:", 1),
			"another run":         other.receipts[0],
			"another cluster":     strings.Replace(good, receipt.Digest(env.status().GetClusterId()), receipt.Digest("another"), 1),
			"another participant": "seats=" + nameOf(good),
		}
		try := func(reason rpc.ErrorReason, part string, change func(*pb.SubmitRequest)) {
			t.Helper()
			req := r.request()
			change(req)
			env.wantError((<-env.submitAt(0, req)).err, reason, part)
		}
		own := func(receipts ...string) func(*pb.SubmitRequest) {
			return func(req *pb.SubmitRequest) { req.OwnReceipts = receipts }
		}
		env.wantNoLogEntries(func() {
			for _, bad := range foreign {
				try(rpc.ReasonInvalidArgument, "own_receipts[0]", own(bad))
				try(rpc.ReasonInvalidArgument, "receipts[1]", func(req *pb.SubmitRequest) { req.Receipts = []string{good, bad} })
			}
			try(rpc.ReasonWrongGeneration, "generation 2", own(strings.Replace(good, ".1.1:", ".2.1:", 1)))
			try(rpc.ReasonInvalidArgument, `kind is "kv"`, own(at("seats")))
			try(rpc.ReasonParticipantUnknown, "own_receipts[0]", own(at("nobody")))
			try(rpc.ReasonParticipantDraining, "own_receipts[0]", own(draining))
			try(rpc.ReasonInvalidArgument, "at most 64", own(make([]string, fsm.MaxBranches)...))
			try(rpc.ReasonInvalidArgument, "no payload", func(req *pb.SubmitRequest) { req.Branches = []*pb.Branch{{Participant: "bank"}} })
			try(rpc.ReasonInvalidArgument, "since", func(req *pb.SubmitRequest) { req.Since = nil })
			try(rpc.ReasonInvalidArgument, "id", func(req *pb.SubmitRequest) { req.Id = nil })
			try(rpc.ReasonInvalidArgument, "run", func(req *pb.SubmitRequest) { req.Run = "" })
			for _, names := range [][]string{{"x"}, {nameOf(draining)}, {nameOf(foreign["another cluster"])}, slices.Repeat([]string{nameOf(good)}, 1001)} {
				_, err := env.ask(&pb.ApplicationOutcomesRequest{TimedOut: names})
				env.wantError(err, rpc.ReasonInvalidArgument)
			}
		})
		// Receipts that the node cannot use must not keep the run's other branches prepared.
		r.receipts = []string{at("nobody"), at("seats"), draining, good}
		for _, bad := range foreign {
			r.receipts = append(r.receipts, bad)
		}
		r.receipts = append(r.receipts, make([]string, fsm.MaxBranches)...)
		r.release(pb.Outcome_ABORT)
		env.await(appdb.RolledBack, good)
		env.want(appdb.Prepared, other.receipts...)
	})
}

// An agent that invents runs gets its allowance of refusals, and no error.
func TestRefusalsOfAnAgentArePaced(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newApplicationEnv(t, options{})
		r := env.begin("t", "bank")
		invented := 0
		env.waitUntil("some runs have to wait", func() bool {
			req := &pb.ApplicationOutcomesRequest{}
			for range 1000 {
				invented++
				req.TimedOut = append(req.TimedOut, fmt.Sprint(invented, nameOf(r.receipts[0])))
			}
			resp, err := env.ask(req)
			env.must(err)
			return len(resp.GetDecisions()) < len(req.GetTimedOut())
		})
		env.await(appdb.RolledBack, r.abandon("bank"))
	})
}

func TestFailoverBeforeApplicationBranchesFinish(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newApplicationEnv(t, options{nodes: 3})
		r, released := env.begin("t", "bank", "shop", "shop"), env.begin("released", "shop")
		env.dbs["shop"].SetBusy(true)
		req := r.request()
		req.Receipts = nil
		req.OwnReceipts = r.receipts
		env.awaitOutcome(env.submitAt(env.follower(), req), pb.Outcome_COMMIT)
		env.dbs["bank"].Settle(r.receipts[0], true)
		released.release(pb.Outcome_ABORT)
		env.crashLeader()
		env.dbs["shop"].SetBusy(false)
		if a := env.mustCommit(r.request()); a.GetNeedsOperator() {
			t.Errorf("%v", a)
		}
		env.await(appdb.Committed, r.receipts...)
		env.await(appdb.RolledBack, released.receipts...)
		env.wantError(released.submit(), rpc.ReasonRunRefused)
		env.awaitIdle()
	})
}

// The calls and fields of docs/design/libraries/cluster.md.
func TestApplicationBranchesOverHTTP(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newApplicationEnv(t, options{})
		header := http.Header{}
		send := func(method, path string, body map[string]any) cluster.Response {
			var text []byte
			if body != nil {
				text, _ = json.Marshal(body)
			}
			return cluster.RequestWith(env.ctx(), env.http, method, "https://"+env.members[0].cfg.HTTPAdvertise+path, header, string(text))
		}
		id := env.status().GetClusterId()
		send("GET", "/v1/cluster", nil).Expect(t, 200, `"id_prefix":""`, `"index":"`, `"ready":true`, `"leader":"n1"`, `"cluster_id":"`+id, `"timeline":""`)
		r, released := env.begin("t", "bank", "shop"), env.begin("released", "bank")
		submit := map[string]any{"id": r.id, "run": r.run, "since": fmt.Sprint(r.since), "chosen_id": true, "wait": "COMPLETED", "receipts": r.receipts[:1], "own_receipts": r.receipts[1:]}
		for value, status := range map[string]int{"another/": 503, id + "/copy": 503, "é": 400} {
			header.Set("Concordat-Cluster", value)
			send("POST", "/v1/transactions", submit).Expect(t, status)
		}
		header.Set("Concordat-Cluster", id+"/")
		send("POST", "/v1/transactions/released:release", map[string]any{"run": released.run, "since": fmt.Sprint(released.since), "receipts": released.receipts}).
			Expect(t, 200, `{"outcome":"ABORT"}`)
		send("POST", "/v1/transactions", map[string]any{"id": released.id, "run": released.run, "since": released.since, "receipts": released.receipts}).
			Expect(t, 409, `"reason":"RUN_REFUSED"`)

		env.dbs["bank"].SetBusy(true)
		header.Set("Request-Timeout", "1s")
		send("POST", "/v1/transactions", submit).Expect(t, 200, `"outcome":"COMMIT"`, `"pending":["bank"]`, `"application":true`, `"run":"`+r.run)
	})
}

// waiting returns the receipts of the branches that the census leaves to an operator.
func (env *applicationEnv) waiting() (receipts []string) {
	census, _ := explain.CollectCensus(env.ctx(), env.client, nil)
	for _, one := range census {
		for _, p := range one.Found.GetPrepared() {
			if p.GetNeedsOperator() {
				receipts = append(receipts, one.Participant+"="+p.GetName())
			}
		}
	}
	return slices.Sorted(slices.Values(receipts))
}

func (env *applicationEnv) awaitWaiting(receipts ...string) {
	env.t.Helper()
	slices.Sort(receipts)
	env.waitUntil(fmt.Sprint("exactly these wait for an operator: ", receipts), func() bool { return slices.Equal(env.waiting(), receipts) })
}

func (env *applicationEnv) commitRun(id, run string) error {
	_, err := env.client.Resolve(env.ctx(), &pb.ResolveRequest{Id: id, Decision: pb.Outcome_COMMIT, Run: run})
	return err
}

// A7, after the cluster was restored from a backup.
func TestApplicationBranchesOfALostHistory(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newApplicationEnv(t, options{})
		gate := env.participants["seats"].hold(prepare, nil)
		undecided := env.begin("undecided", "bank")
		req := undecided.request(branch("seats", add("k", 1)))
		req.Wait = pb.Wait_DECIDED
		end := env.submitAsync(req)
		env.waitUntil("it has begun", func() bool { return env.state(0, undecided.id) != nil })
		restore := env.takeBackup()
		env.dbs["bank"].SetBusy(true)
		gate.release()
		env.awaitOutcome(end, pb.Outcome_COMMIT)
		half := env.begin("half", "bank", "shop")
		orphan := env.begin("half", "bank")
		unlisted := undecided.prepare("bank")
		sole := env.begin("sole", "bank")
		repeated := env.begin("repeated", "bank", "bank")
		unsent := env.begin("unsent", "bank")
		req = half.request()
		req.Wait = pb.Wait_DECIDED
		env.mustCommit(req)
		env.await(appdb.Committed, half.receipts[1])
		restore()
		for name, p := range env.participants {
			p.restartAt(p.address)
			env.register(name, p, false)
		}
		env.dbs["bank"].SetBusy(false)

		env.wantError(half.submit(), rpc.ReasonWrongGeneration)
		half.release(pb.Outcome_OUTCOME_UNSPECIFIED)
		env.awaitWaiting(slices.Concat(half.receipts[:1], orphan.receipts, undecided.receipts, []string{unlisted}, sole.receipts, repeated.receipts, unsent.receipts)...)
		env.awaitAlert("lost_decision", "bank")
		_, err := env.client.Get(env.ctx(), &pb.GetRequest{Id: half.id})
		if e := env.wantError(err, rpc.ReasonMayHaveCommitted); e.Details[rpc.DetailPreparedAt] != "bank" {
			t.Errorf("%v", e.Details)
		}
		_, err = env.coordinator(0).Check(env.ctx(), &pb.CheckRequest{Id: half.id})
		env.wantError(err, rpc.ReasonMayHaveCommitted, "prepared at bank")
		if resp, err := env.coordinator(0).Check(env.ctx(), &pb.CheckRequest{Id: "chosen"}); !resp.GetFree() {
			t.Errorf("an id that is prepared nowhere is not free: %v, %v", resp, err)
		}
		env.waitUntil("shop names its branches after the new generation", func() bool {
			id, _ := env.dbs["shop"].Identity(env.ctx())
			return id.Binding.Generation == 2
		})
		chosen := env.begin("chosen", "shop").request(branch("seats", addMin("none", -1, 0)))
		chosen.ChosenId = true
		env.wantError((<-env.submitAsync(chosen)).err, rpc.ReasonMayHaveCommitted)

		env.wantError(env.commitRun(half.id, ""), rpc.ReasonConflictingState, "--run", half.run, orphan.run)
		env.wantError(env.commitRun(half.id, "mistyped"), rpc.ReasonConflictingState, half.run)
		env.wantError(env.commitRun(repeated.id, repeated.run), rpc.ReasonConflictingState, nameOf(repeated.receipts[0]), nameOf(repeated.receipts[1]))
		env.wantError(env.commitRun(undecided.id, "mistyped"), rpc.ReasonConflictingState, undecided.run)
		env.dbs["bank"].SetBusy(true) // the repeated request must remember the run
		env.wantError(env.commitRun(half.id, half.run), rpc.ReasonConflictingState, "repeat the request")
		env.dbs["bank"].SetBusy(false)
		env.wantError(env.commitRun(half.id, orphan.run), rpc.ReasonConflictingState, half.run)
		env.dbs["bank"].Settle(repeated.receipts[1], false)
		env.awaitWaiting(slices.Concat(half.receipts[:1], orphan.receipts, undecided.receipts, []string{unlisted}, sole.receipts, repeated.receipts[:1], unsent.receipts)...)
		for _, r := range []*testRun{half, sole, repeated, undecided} {
			env.must(env.commitRun(r.id, ""))
			env.await(appdb.Committed, r.receipts[0])
		}
		_, err = env.resolve(unsent.id, pb.Outcome_ABORT)
		env.must(err)
		env.await(appdb.RolledBack, orphan.receipts[0], unlisted, unsent.receipts[0])

		// The markers of the lost history are evidence. Those of the new generation are not.
		fresh := env.begin("fresh", "bank")
		env.mustCommit(fresh.request())
		env.awaitFinished()
		elapse(5 * time.Second) // for the watermark
		resp, err := env.ask(&pb.ApplicationOutcomesRequest{Committed: []string{nameOf(half.receipts[0]), nameOf(fresh.receipts[0])}})
		if !slices.Equal(resp.GetFinished(), []string{nameOf(fresh.receipts[0])}) {
			t.Errorf("the markers that may go: %v, %v", resp, err)
		}
	})
}

// The nodes lack a commit, and only the fence of an agent shows that (P14).
func TestAgentRevealsAnOlderCopy(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newApplicationEnv(t, options{})
		env.participants["seats"].stop()
		restore := env.copyNodes()
		r := env.begin("t", "bank", "shop")
		env.dbs["shop"].SetBusy(true)
		req := r.request()
		req.Wait = pb.Wait_DECIDED
		env.mustCommit(req)
		env.await(appdb.Committed, r.receipts[0])
		restore()
		env.participants["shop"].stop()
		env.dbs["shop"].SetBusy(false)
		late := r.abandon("shop")
		env.startNodes()
		env.participants["shop"].start()
		env.awaitWaiting(r.receipts[1], late)
		env.wantError(r.submit(), rpc.ReasonWrongGeneration)
	})
}

// The caller gets time to settle its own branches, and their decisions share messages (A5).
func TestOwnBranchesAreDeliveredLater(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newApplicationEnv(t, options{})
		bank := env.participants["bank"]
		r := env.begin("t", slices.Repeat([]string{"bank"}, fsm.MaxBranches)...)
		bank.setLinkTo(0, refuse) // no inquiry settles them; until it is bound, the agent needs the link
		req := r.request()
		start := time.Now()
		req.Receipts = nil
		req.OwnReceipts = r.receipts
		env.mustCommit(req)
		env.await(appdb.Committed, r.receipts[0])
		took := time.Since(start)
		env.await(appdb.Committed, r.receipts...)
		if n := bank.batches.Load(); took < 200*time.Millisecond || n > fsm.MaxBranches/2 {
			t.Errorf("the first decision arrived after %s, and all took %d messages", took, n)
		}
	})
}

func TestResultsOfALyingAgent(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newEnv(t, options{})
		l := env.addLiar()
		l.describes(func(d *pb.DescribeResponse) { d.Kind = "mysql" })
		env.must(l.register())
		req := request("t", pb.Wait_DECIDED)
		req.Run = "run00001"
		req.Since = new(env.status().GetIndex())
		req.Receipts = []string{env.forgeReceipt("liar", "t", "run00001")}
		type results = []*pb.SettleApplicationsResponse_Result
		for want, answer := range map[string]results{
			"0 results for 1":         nil,
			"more than 20000 fields":  slices.Repeat(results{{}}, 100_000),
			"unknown acknowledgement": {{Settled: pb.Settled_GIVEN_UP}},
			`FORGED`:                  {{Message: forgery + strings.Repeat("x", 4000)}},
		} {
			l.answers(func(_ context.Context, response proto.Message) error {
				if r, ok := response.(*pb.SettleApplicationsResponse); ok {
					r.Results = answer
				}
				return nil
			})
			env.mustCommit(req)
			env.waitUntil("the branch's error has "+want, func() bool {
				_, _ = env.coordinator(0).Retry(env.ctx(), &pb.RetryRequest{Id: "t"})
				r, err := env.coordinator(0).Get(env.ctx(), &pb.GetRequest{Id: "t"})
				env.must(err)
				text := r.GetBranches()[0].GetLastError()
				if strings.ContainsAny(text, "\n\x1b") || len(text) > 1024 || len(r.GetPending()) != 1 {
					t.Fatalf("%.2000v", r)
				}
				return strings.Contains(text, want)
			})
		}
	})
}

// The hazards of one client's forged receipts do not close the database for the others.
func TestShareOfForgedReceipts(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newApplicationEnv(t, options{node: func(c *node.Config) { c.Limits.InFlight = 34 }})
		honest := env.begin("honest", "bank")
		eve := env.tenant("eve", 0)
		forged := 0
		env.waitUntil("eve is stopped", func() bool {
			forged++
			r := env.begin(fmt.Sprint("eve-", forged))
			for i := range 20 {
				r.receipts = append(r.receipts, fmt.Sprintf("%s%02d", strings.TrimSuffix(env.forgeReceipt("bank", r.id, r.run), "ff"), i))
			}
			_, err := eve.Submit(env.ctx(), r.request())
			return rpc.ReasonOf(err) == rpc.ReasonParticipantUnavailable
		})
		env.mustCommit(honest.request())
	})
}

// forgeReceipt returns a receipt that no database has returned.
func (env *testEnv) forgeReceipt(participant, id, run string) string {
	owner := receipt.Owner{
		Cluster: receipt.Digest(env.status().GetClusterId()), Participant: receipt.Digest(participant),
		Generation: env.generation(),
	}
	env.view(env.leader(), func(m *fsm.Machine) {
		if d := m.Database(participant); d != nil { // the participant may be unknown
			owner.Epoch = d.Epoch
		}
	})
	return fmt.Sprintf("%s=%s:%s:%s:1000:ffffffffffff", participant, id, run, owner)
}
