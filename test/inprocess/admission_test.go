package inprocess

import (
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/appdb"
)

// The steps by which the leader checks and admits a server (F1, F4, F5), each with an agent that fails at it.

var errAgent = errors.New("the agent has failed")

func (env *applicationEnv) database(name string) (d *fsm.Database) {
	env.view(env.leader(), func(m *fsm.Machine) { d = m.Database(name) })
	return d
}

// loseCommit restores bank to a backup that lacks the transaction "lost".
func (env *applicationEnv) loseCommit() {
	env.transfer("safe")
	restore := env.dbs["bank"].Backup()
	env.transfer("lost")
	restore()
}

func TestCheckWithoutAResultAdmitsNothing(t *testing.T) {
	forEachCase(t, map[string]func(*pb.CheckCommitsResponse) error{
		"an error": func(*pb.CheckCommitsResponse) error { return errAgent },
		"too many results": func(r *pb.CheckCommitsResponse) error {
			r.Committed = slices.Repeat([]bool{true}, len(r.GetCommitted())+1)
			return nil
		},
	}, func(t *testing.T, change func(*pb.CheckCommitsResponse) error) {
		env := newApplicationEnv(t, options{})
		checks := falsify(env.participants["bank"], change)
		env.loseCommit()
		env.waitUntil("the leader has tried twice", func() bool { return checks.Load() > 1 })
		if env.database("bank").Admitted() {
			t.Fatal("the server is admitted")
		}
		accept := &pb.AcceptInstanceRequest{Name: "bank", Epoch: env.database("bank").Epoch}
		env.wantError(errorOf(pb.NewClusterClient(env.members[0].conn).AcceptInstance(env.ctx(), accept)), rpc.ReasonParticipantUnavailable)

		env.participants["bank"].answerHonestly()
		env.awaitAlert("lost_commits", "bank")
		env.wantLost("bank", "lost")
	})
}

// A standby that still applies its log deletes evidence as its watermark rises, so missing evidence proves no loss.
func TestServerThatChangesDuringItsCheck(t *testing.T) {
	forEachCase(t, map[string]func(*pb.ListInstancesResponse){
		"its watermark rises":       func(r *pb.ListInstancesResponse) { r.Instances[0].Watermark++ },
		"it stops":                  func(r *pb.ListInstancesResponse) { r.Instances = nil },
		"another takes its place":   func(r *pb.ListInstancesResponse) { r.Instances[0].Name = "bank/other" },
		"another appears beside it": func(r *pb.ListInstancesResponse) { r.Instances = append(r.Instances, &pb.Instance{Name: "bank/other"}) },
	}, func(t *testing.T, change func(*pb.ListInstancesResponse)) {
		env := newApplicationEnv(t, options{})
		var checked atomic.Bool
		var changes atomic.Int32
		falsify(env.participants["bank"], func(response proto.Message) error {
			switch r := response.(type) {
			case *pb.CheckCommitsResponse:
				checked.Store(true)
			case *pb.ListInstancesResponse:
				if checked.Swap(false) {
					change(r)
					changes.Add(1)
				}
			}
			return nil
		})
		env.loseCommit()
		env.waitUntil("the leader has tried twice", func() bool { return changes.Load() > 1 })
		env.wantLost("bank")
		if env.database("bank").Admitted() {
			t.Error("the server is admitted")
		}
	})
}

// The cluster forgets the commits below the logged watermark, so the database must have stored it first (F1).
func TestWatermarkIsLoggedOnlyAfterItIsStored(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newApplicationEnv(t, options{})
		before := env.database("bank").Watermark
		writes := falsify(env.participants["bank"], func(*pb.AdmitResponse) error { return errAgent })
		env.transfer("t")
		env.waitUntil("the leader has tried twice", func() bool { return writes.Load() > 1 })
		if got := env.database("bank").Watermark; got != before {
			t.Errorf("the watermark has risen from %d to %d", before, got)
		}

		// Nor may the database forget the evidence of those commits.
		payload := &pb.Branch{Participant: "bank", Payload: []byte("payload")}
		first := env.mustCommit(request("first", pb.Wait_COMPLETED, payload))
		env.awaitFinished()
		elapse(5 * time.Second)
		env.mustCommit(request("second", pb.Wait_COMPLETED, payload))
		for _, m := range env.participants["bank"].messages("second") {
			if below := rpc.AttemptFrom(m.GetFence().GetFinishedBelow()); rpc.AttemptFrom(first.GetAttempt()).Less(below) {
				t.Errorf("the agent may forget the attempts below %s", below)
			}
		}
	})
}

// A row that contradicts the log shows that the data were replaced under a running server.
func TestReplacedDataBeginAnEpoch(t *testing.T) {
	type row struct {
		change  func(*pb.Instance)
		blocked bool
	}
	forEachCase(t, map[string]row{
		"a lower watermark":            {change: func(i *pb.Instance) { i.Watermark = 0 }},
		"a later epoch":                {change: func(i *pb.Instance) { i.Epoch++ }},
		"the stamp of a restore point": {change: func(i *pb.Instance) { i.Watermark, i.Stamp = 0, "stamp" }, blocked: true},
	}, func(t *testing.T, c row) {
		env := newApplicationEnv(t, options{})
		env.transfer("t")
		elapse(5 * time.Second)
		before := env.database("bank").Epoch

		looks := falsify(env.participants["bank"], func(r *pb.ListInstancesResponse) error {
			c.change(r.Instances[0])
			return nil
		})
		env.waitUntil("the leader has looked twice", func() bool { return looks.Load() > 1 })
		if began := env.database("bank").Epoch > before; began == c.blocked {
			t.Errorf("the epoch was %d, and the database is now %+v", before, env.database("bank"))
		}
	})
}

// F2, F6.
func TestServerThatIsNotAdmittedGetsNoBranches(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newApplicationEnv(t, options{})
		bank := env.participants["bank"]
		payload := &pb.Branch{Participant: "bank", Payload: []byte("payload")}

		falsify(bank, func(*pb.CheckCommitsResponse) error { return errAgent })
		env.loseCommit()
		env.waitUntil("an epoch has begun", func() bool { return !env.database("bank").Admitted() })
		env.mustTimeOut("bank", payload)
		env.wantNoPause(rpc.ReasonParticipantUnavailable, "bank", "bank")
		if len(bank.received) > 0 {
			t.Errorf("during its check, it has received %v", bank.received)
		}

		bank.answerHonestly()
		env.awaitAlert("lost_commits", "bank")
		env.wantError((<-env.submitAt(0, request("t", pb.Wait_DECIDED, payload))).err, rpc.ReasonParticipantUnavailable, "lost commits")
	})
}

// An operator accepts the losses that the list has shown, and no others (F6).
func TestAcceptanceCoversOnlyItsEpoch(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newApplicationEnv(t, options{})
		env.loseCommit()
		env.awaitAlert("lost_commits", "bank")
		seen := env.database("bank").Epoch
		accept := func(epoch uint32) {
			t.Helper()
			env.must(errorOf(env.client.AcceptInstance(env.ctx(), &pb.AcceptInstanceRequest{Name: "bank", Epoch: epoch})))
			if env.database("bank").Admitted() {
				t.Fatalf("the acceptance of epoch %d has admitted %+v", epoch, env.database("bank"))
			}
		}

		env.wantError(errorOf(env.client.AcceptInstance(env.ctx(), &pb.AcceptInstanceRequest{Name: "bank", Instance: "other", Epoch: seen})), rpc.ReasonInvalidArgument)
		accept(seen - 1)
		env.dbs["bank"].Restart()
		accept(seen)
		accept(seen)
	})
}

// Only a branch that its agent has settled counts as acknowledged (P8).
func TestUnsettledBranchOfABatchIsSentAgain(t *testing.T) {
	forEachCase(t, map[string]func(*pb.SettleBatchResponse){
		"not done":         func(r *pb.SettleBatchResponse) { r.Done = []bool{false} },
		"too many results": func(r *pb.SettleBatchResponse) { r.Done = []bool{true, true} },
	}, func(t *testing.T, change func(*pb.SettleBatchResponse)) {
		env := newEnv(t, options{}, "p")
		p := env.participants["p"]
		falsify(p, func(response proto.Message) error {
			switch r := response.(type) {
			case *pb.SettleResponse:
				return errAgent
			case *pb.SettleBatchResponse:
				change(r)
			}
			return nil
		})
		env.mustCommit(request("t", pb.Wait_DECIDED, branch("p", add("x", 1))))
		env.crashNodes()
		env.startNodes()
		env.waitUntil("the new leader has sent a batch", func() bool { return p.batched.Load() > 0 })
		elapse(time.Second)
		if rec := env.state(0, "t"); rec.State != fsm.Committing {
			t.Errorf("the transaction is %s", rec.State)
		}
	})
}

// The answer about a run without a record holds only for the admitted server (F2), and only if its check was complete (F6).
func TestPresumedAbortOfARun(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newApplicationEnv(t, options{node: retainOneRecord})
		bank := pb.NewCoordinatorClient(env.connectAs(auth.Participant.Named("bank")))
		ask := func(branch string, epoch uint32) *pb.ApplicationOutcomesResponse {
			resp, err := bank.ApplicationOutcomes(env.ctx(), &pb.ApplicationOutcomesRequest{Participant: "bank", Epoch: epoch, TimedOut: []string{branch}})
			env.must(err)
			return resp
		}
		epoch := env.database("bank").Epoch
		old := nameOf(env.forgeReceipt("bank", "old", "run00001"))

		if resp := ask(old, epoch); len(resp.GetDecisions()) != 1 || !resp.GetDecisions()[0].GetPresumed() {
			t.Errorf("the admitted server gets %v", resp)
		}
		if resp := ask(old, epoch+1); len(resp.GetDecisions()) > 0 {
			t.Errorf("another server gets %v", resp)
		}

		restore := env.dbs["bank"].Backup()
		env.transfer("forgotten")
		elapse(3 * time.Minute)
		restore()
		env.acceptIfAsked("bank")
		if resp := ask(old, env.database("bank").Epoch); len(resp.GetDecisions()) > 0 || len(resp.GetLost()) != 1 {
			t.Errorf("after an incomplete check: %v", resp)
		}

		// Such a branch may belong to a transaction that is done in part, so a pause must rule it out (S1).
		falsify(env.participants["bank"], func(*pb.ListPreparedResponse) error { return errAgent })
		env.wantNoPause(rpc.ReasonConflictingState, "did not list", "bank")
	})
}

// A restored cluster cannot check the commits before its backup, so it trusts only a server that the backup knows as
// admitted, or a later one (F7).
func TestRestoredClusterDoesNotAdmitAFormerPrimary(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newApplicationEnv(t, options{})
		env.dbs["bank"].Restart()
		env.transfer("t")
		env.takeBackup()()
		falsify(env.participants["bank"], func(r *pb.ListInstancesResponse) error {
			r.Instances[0].Epoch = 1
			return nil
		})
		env.register("bank", env.participants["bank"], false)
		env.awaitAlert("lost_commits", "bank")
	})
}

// The leader relies on an epoch or a watermark only after the log has it.
func TestStepOfAnAdmissionThatIsNotLogged(t *testing.T) {
	forEachCase(t, map[string]func(*applicationEnv){
		"the watermark": func(*applicationEnv) {},
		"the epoch":     func(env *applicationEnv) { env.dbs["bank"].Restart() },
	}, func(t *testing.T, change func(*applicationEnv)) {
		env := newApplicationEnv(t, options{nodes: 3})
		conn := env.connectAs(auth.Node.Named("n1"))
		falsify(env.participants["bank"], func(*pb.AdmitResponse) error { return errAgent })
		env.transfer("t")

		env.blockLog()
		env.participants["bank"].answerHonestly()
		change(env)
		accept := leaderCall{method: pb.Cluster_AcceptInstance_FullMethodName, request: &pb.AcceptInstanceRequest{Name: "bank"}}
		env.wantError(env.forward(conn, accept), rpc.ReasonParticipantUnavailable, "does not lead")
	})
}

// SettleBatch knows only branches with a payload, and would acknowledge the Rollback of any other without settling it.
func TestApplicationBranchesAreNoPartOfTheBacklog(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newApplicationEnv(t, options{})
		r := env.begin("t", "bank")
		env.dbs["bank"].SetBusy(true)
		req := r.request(branch("seats", addMin("x", -1, 0)))
		req.Wait = pb.Wait_DECIDED
		env.mustAbort(req, pb.Reason_CONDITION, "seats")

		env.crashNodes()
		env.startNodes()
		elapse(10 * time.Second)
		if rec := env.state(env.leader(), r.id); rec.State != fsm.Aborting {
			t.Errorf("the transaction is %s while its branch is prepared", rec.State)
		}
	})
}

// The row tells applications their epoch, so a server gets no branch before the leader has written it (F5).
func TestServerGetsNoBranchesBeforeItsRowIsWritten(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newApplicationEnv(t, options{})
		writes := falsify(env.participants["bank"], func(*pb.AdmitResponse) error { return errAgent })
		env.dbs["bank"].Restart()
		env.waitUntil("the leader has tried to write it", func() bool { return writes.Load() > 0 })
		env.mustTimeOut("bank", &pb.Branch{Participant: "bank", Payload: []byte("payload")})
	})
}

func TestLossIsAcceptedBySettingOnlyIfAllAgentsAgree(t *testing.T) {
	forEachCase(t, map[string][]bool{"only the first accepts": {true, false}, "only the last accepts": {false, true}}, func(t *testing.T, accepts []bool) {
		env := newApplicationEnv(t, options{})
		ledger := appdb.New("ledger")
		env.dbs["ledger"] = ledger
		for i, accept := range accepts {
			env.addLedgerAgent(fmt.Sprint("agent", i), &configuredDB{DB: ledger, acceptsLoss: accept})
		}
		restore := ledger.Backup()
		env.mustCommit(env.begin("lost", "ledger").request())
		restore()
		env.awaitAlert("lost_commits", "ledger")
		if env.database("ledger").Admitted() {
			t.Error("the server is admitted")
		}
	})
}

// A4. A decision of the log holds for any server, whatever its epoch.
func TestAnswerAboutAPreparedBranch(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newApplicationEnv(t, options{})
		committed, aborted, released := env.begin("committed", "bank"), env.begin("aborted", "bank"), env.begin("released", "bank")
		unlisted := committed.prepare("bank")
		env.mustCommit(committed.request())
		env.mustAbort(aborted.request(branch("seats", addMin("x", -1, 0))), pb.Reason_CONDITION, "seats")
		released.release(pb.Outcome_ABORT)

		bank := pb.NewCoordinatorClient(env.connectAs(auth.Participant.Named("bank")))
		for receipt, want := range map[string]pb.Outcome{
			committed.receipts[0]: pb.Outcome_COMMIT,
			unlisted:              pb.Outcome_ABORT,
			aborted.receipts[0]:   pb.Outcome_ABORT,
			released.receipts[0]:  pb.Outcome_ABORT,
		} {
			req := &pb.ApplicationOutcomesRequest{ClusterId: env.status().GetClusterId(), Participant: "bank", Prepared: []string{nameOf(receipt)}}
			resp, err := bank.ApplicationOutcomes(env.ctx(), req)
			if d := resp.GetDecisions(); len(d) != 1 || d[0].GetOutcome() != want || d[0].GetPresumed() {
				t.Errorf("%s: got %v, %v; want %v", receipt, resp, err, want)
			}
		}
	})
}
