package inprocess

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/internal/explain"
	"github.com/concordat-tx/concordat/internal/receipt"
	"github.com/concordat-tx/concordat/node"
	"github.com/concordat-tx/concordat/participant/agent"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/appdb"
	"github.com/concordat-tx/concordat/test/support/testgroup"
)

// The tests of docs/design/failover.md. Those with real replicas are in test/failover.

func (env *applicationEnv) awaitAdmitted(database string) {
	env.t.Helper()
	env.waitUntil(database+" is admitted", env.dbs[database].Admitted)
}

func (env *applicationEnv) accept(database, instance string) *pb.DatabaseInfo {
	env.t.Helper()
	p, err := env.client.AcceptInstance(env.ctx(), &pb.AcceptInstanceRequest{Name: database, Instance: instance, Epoch: env.info(database).GetDatabase().GetEpoch()})
	env.must(err)
	return p.GetDatabase()
}

// acceptIfAsked waits until a new server is admitted, and accepts its losses if there are any.
func (env *applicationEnv) acceptIfAsked(database string) {
	env.t.Helper()
	env.waitUntil(database+" is admitted", func() bool {
		if !env.dbs[database].Admitted() && env.alert("lost_commits", database) != nil {
			env.accept(database, "")
		}
		return env.dbs[database].Admitted()
	})
}

// transfer commits a transaction in bank and shop, and waits until it has finished.
func (env *applicationEnv) transfer(id string) {
	env.t.Helper()
	env.mustCommit(env.begin(id, "bank", "shop").request())
	env.awaitFinished()
}

func (env *applicationEnv) wantLost(database string, want ...string) *pb.ListLostCommitsResponse {
	env.t.Helper()
	lost, err := env.client.ListLostCommits(env.ctx(), database)
	env.must(err)

	var got []string
	for _, c := range lost.GetCommits() {
		got = append(got, c.GetId())
	}
	if !slices.Equal(got, want) || int(lost.GetDatabase().GetLostCommits()) != len(want) {
		env.t.Errorf("%s has lost %v (%v), want %v", database, got, lost.GetDatabase(), want)
	}
	return lost
}

func (env *applicationEnv) wantBlocked(database string) {
	env.t.Helper()
	elapse(time.Minute)
	if env.dbs[database].Admitted() || env.info(database).GetDatabase().GetAdmitted() {
		env.t.Errorf("%s is admitted without an operator", database)
	}
}

func retainOneRecord(c *node.Config) { c.Retention.Count, c.Retention.Age = 1, time.Minute }

func TestDatabaseThatLostNothingContinues(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newApplicationEnv(t, options{nodes: 3, node: retainOneRecord})
		bank := env.dbs["bank"]
		continues := func(id string) {
			env.transfer(id)
			if lost := env.wantLost("bank"); lost.GetDatabase().GetCannotTell() || env.logs.count("error", "lost_commits") > 0 {
				t.Errorf("an operator was called: %v", lost)
			}
		}

		env.step("a receipt of the old epoch is a conflict, and its branch rolls back", func() {
			env.transfer("before")
			r := env.begin("old", "bank", "shop")
			bank.Restart()
			env.awaitAdmitted("bank")
			env.wantError(r.submit(), rpc.ReasonRunRefused, "bank", "retry")
			r.release(pb.Outcome_ABORT)
			env.await(appdb.RolledBack, r.receipts...)
			continues("after")
		})
		env.step("a commit whose second phase was lost is completed", func() {
			r := env.begin("half", "bank", "shop")
			restore := bank.Backup()
			env.mustCommit(r.request())
			restore()
			env.awaitAdmitted("bank")
			env.want(appdb.Committed, r.receipts...)
			continues("after-half")
		})
		env.step("the outage outlasts the retention, and all of Concordat restarts", func() {
			env.transfer("last")
			env.participants["bank"].stop() // before the next watermark
			bank.Restart()
			for i := range 5 {
				env.mustCommit(env.begin(fmt.Sprint("other-", i), "shop").request())
				elapse(time.Minute)
			}
			env.crashNodes()
			env.startNodes()
			env.participants["bank"].start()
			continues("much-later")
		})
	})
}

// F5, F6. A copy holds a submitted branch whose record is gone. If it lacks no commit, it lacks only the rollback.
func TestForgottenSubmittedBranch(t *testing.T) {
	for outcome, want := range map[pb.Outcome]appdb.State{pb.Outcome_ABORT: appdb.RolledBack, pb.Outcome_COMMIT: appdb.Prepared} {
		t.Run(outcome.String(), func(t *testing.T) {
			t.Parallel()
			inVirtualTime(t, func(t *testing.T) {
				env := newApplicationEnv(t, options{node: retainOneRecord})
				bank := env.dbs["bank"]
				payload := []byte("payload")
				state := func() appdb.State { return bank.SubmittedBranch(payload).State }
				env.transfer("before")
				elapse(5 * time.Second) // the copy gets a watermark that covers it

				copied := make(chan struct{})
				env.participants["seats"].on(prepare, func(_ context.Context, next func() error) error {
					<-copied
					if outcome == pb.Outcome_ABORT {
						return errors.New("sold out")
					}
					return next()
				})
				req := request("t", pb.Wait_COMPLETED, branch("seats", add("k", 1)), &pb.Branch{Participant: "bank", Payload: payload})
				result := env.submitAsync(req)
				env.waitUntil("bank has voted", func() bool { return state() == appdb.Prepared })
				restore := bank.Backup()
				close(copied)
				env.awaitOutcome(result, outcome)
				elapse(3 * time.Minute)
				env.waitUntil("the record is dropped", func() bool { return env.state(0, "t") == nil })

				restore()
				env.acceptIfAsked("bank")
				elapse(time.Minute)
				calledOperator := env.logs.count("error", "lost_commits")+env.logs.count("error", "lost_decision") > 0
				if state() != want || calledOperator != (outcome == pb.Outcome_COMMIT) {
					t.Errorf("the branch is %s; an operator was called: %t", state(), calledOperator)
				}
			})
		})
	}
}

// F3. The agent's connections to the former primary keep working, and the new one refuses all branches.
func TestMovedAddressOfAnIdleDatabase(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newApplicationEnv(t, options{})
		bank := env.dbs["bank"]
		for range 3 { // so the periodic survey cannot come in time by chance
			elapse(37 * time.Second)
			promoted := bank.Copy(0)
			moved := time.Now()
			bank.Redirect(promoted)
			bank = &appdb.DB{Server: promoted, Conn: bank.Conn}

			_, err := env.coordinator(0).Release(env.ctx(), &pb.ReleaseRequest{Id: "refused", Run: "firstrun", Participant: "bank"})
			env.must(err)
			env.waitUntil("the new primary is admitted", promoted.Admitted)
			if took := time.Since(moved); took > 2*time.Second {
				t.Errorf("the admission took %s", took)
			}
		}
	})
}

// F2. A leader that was paused may not know the latest epoch, in which its successor has committed the run. Told
// RUN_REFUSED, the caller would roll back its own branches.
func TestDeposedLeaderRefusesNoReceiptOfALaterEpoch(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newApplicationEnv(t, options{nodes: 3})
		env.transfer("before")
		r := env.begin("later", "bank")
		participant, b, err := receipt.Parse("receipt", r.receipts[0])
		env.must(err)
		later := b.Owner
		later.Epoch++
		r.receipts[0] = participant + "=" + strings.Replace(b.Name, b.Owner.String(), later.String(), 1)

		old := env.leader()
		env.isolate(old, blackhole)
		defer env.cutOff(old, pass)
		if result := <-env.submitAt(old, r.request()); rpc.ReasonOf(result.err) == rpc.ReasonRunRefused {
			t.Errorf("a leader without a quorum says %v", result.err)
		}
	})
}

func TestLostCommitsAreNamed(t *testing.T) {
	testgroup.Race(t)
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newApplicationEnv(t, options{nodes: 3, node: retainForAMinute})
		bank := env.dbs["bank"]
		env.transfer("safe")
		restore := bank.Backup()
		env.transfer("lost-1")
		env.transfer("lost-2")
		env.mustCommit(env.begin("elsewhere", "shop").request())
		env.awaitNoEvidence()
		restore()

		env.step("the alert, the list and the record", func() {
			if a := env.awaitAlert("lost_commits", "bank"); a.GetCount() != 2 || !strings.Contains(a.GetAction(), "accept bank") {
				t.Errorf("the alert is %v", a)
			}
			if c := env.wantLost("bank", "lost-1", "lost-2").GetCommits()[0]; !slices.Equal(c.GetCommittedIn(), []string{"shop"}) || c.GetDecidedAt() == nil {
				t.Errorf("listed as %v", c)
			}
			e, err := explain.Transaction(env.ctx(), env.client, "lost-1", false)
			if err != nil || !e.Transaction.GetNeedsOperator() || !strings.Contains(e.Summary, "bank has LOST") {
				t.Errorf("explained as %+v, %v", e, err)
			}
		})
		env.step("it waits for an operator, beyond the retention and under another leader", func() {
			env.wantBlocked("bank")
			env.crashLeader()
			env.wantBlocked("bank")
			env.wantLost("bank", "lost-1", "lost-2")
			_, err := env.client.AcknowledgeLostCommits(env.ctx(), &pb.AcknowledgeLostCommitsRequest{Name: "bank", Epoch: env.info("bank").GetDatabase().GetEpoch()})
			env.wantError(err, rpc.ReasonConflictingState, "accept")
		})
		env.step("an accepted loss stays listed, and blocks no later server", func() {
			env.accept("bank", "")
			env.transfer("next")
			bank.Restart()
			env.transfer("after-restart")
			env.wantLost("bank", "lost-1", "lost-2")
		})
		env.step("an acknowledgement ends the alert", func() {
			env.acknowledge("lost-1")
			epoch := env.wantLost("bank", "lost-2").GetDatabase().GetEpoch()
			_, err := env.client.AcknowledgeLostCommits(env.ctx(), &pb.AcknowledgeLostCommitsRequest{Name: "bank", Epoch: epoch})
			env.must(err)
			env.wantLost("bank")
			env.waitUntil("the alert has ended", func() bool { return env.alert("lost_commits", "bank") == nil })
		})
	})
}

// A caller still waits for its commit when the loss is found. The advice that it and the log get ends all alerts.
func TestCallerOfALostCommit(t *testing.T) {
	for want, databases := range map[pb.Heuristic][]string{pb.Heuristic_HEURISTIC_MIXED: {"bank", "shop"}, pb.Heuristic_HEURISTIC_ALL_ROLLED_BACK: {"bank"}} {
		t.Run(want.String(), func(t *testing.T) {
			t.Parallel()
			inVirtualTime(t, func(t *testing.T) {
				env := newApplicationEnv(t, options{})
				bank := env.dbs["bank"]
				env.transfer("safe")
				restore := bank.Backup()
				bank.SetBusy(true)
				result := env.submitAsync(env.begin("lost", databases...).request())
				env.waitUntil("the commit is decided", func() bool { return env.state(0, "lost") != nil })
				restore()
				bank.SetBusy(false)

				if resp := env.awaitOutcome(result, pb.Outcome_COMMIT); resp.GetHeuristic() != want {
					t.Errorf("the caller gets %v", resp)
				}
				env.wantLost("bank", "lost")

				env.accept("bank", "")
				env.waitUntil("the log gives its advice", func() bool { return env.logs.count("error", "concordat tx resolve ID --acknowledge") > 0 })
				env.awaitFinished()
				env.acknowledge("lost")
				env.wantLost("bank")
				env.waitUntil("all alerts have ended", func() bool {
					list, err := env.client.ListAlerts(env.ctx())
					return err == nil && len(list.GetAlerts()) == 0
				})
			})
		})
	}
}

func TestLossEndsWhenABetterServerAppears(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newApplicationEnv(t, options{})
		env.transfer("safe")
		promoteLagging := env.dbs["bank"].Backup()
		env.transfer("late")
		env.awaitNoEvidence()
		failBack := env.dbs["bank"].Backup()

		promoteLagging()
		env.awaitAlert("lost_commits", "bank")
		failBack()
		env.transfer("next")
		env.wantLost("bank")
	})
}

// configuredDB is a database as one agent sees it.
type configuredDB struct {
	*appdb.DB
	acceptsLoss bool
	down        atomic.Bool
}

func (db *configuredDB) ListInstances(ctx context.Context, req *pb.ListInstancesRequest) (*pb.ListInstancesResponse, error) {
	resp, err := db.DB.ListInstances(ctx, req)
	if resp.AcceptLostCommits = db.acceptsLoss; db.down.Load() {
		resp.Instances = nil
	}
	return resp, err
}

func TestSettingAcceptsOnlyNamedLosses(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newApplicationEnv(t, options{node: retainForAMinute})
		env.dbs["cache"] = appdb.New("cache")
		env.addParticipant("cache", func(c *agent.Config) { c.ResourceManager = &configuredDB{DB: env.dbs["cache"], acceptsLoss: true} })
		commit := func(id string) { env.mustCommit(env.begin(id, "cache", "shop").request()) }

		commit("safe")
		restore := env.dbs["cache"].Backup()
		commit("lost")
		restore()
		commit("next")
		env.awaitAlert("lost_commits", "cache")
		env.wantLost("cache", "lost")

		elapse(5 * time.Second)
		restore = env.dbs["cache"].Backup()
		backedUp := time.Now()
		commit("forgotten")
		elapse(3 * time.Minute)
		restore()
		env.wantBlocked("cache")
		d := env.wantLost("cache", "lost").GetDatabase()
		if age := backedUp.Sub(d.GetCannotTellSince().AsTime()); !d.GetCannotTell() || age < 0 || age > 5*time.Second {
			t.Errorf("the backup is of %s, and the cluster says %v", backedUp, d)
		}
		if a := env.alert("lost_commits", "cache"); !strings.Contains(a.GetSummary(), "cannot tell") {
			t.Errorf("the alert is %v", a)
		}
		env.accept("cache", "")
		commit("accepted")
	})
}

// addLedgerAgent starts one more separate agent of the participant ledger.
func (env *applicationEnv) addLedgerAgent(key string, db resource.Manager) *testParticipant {
	p := env.newParticipant(key, func(c *agent.Config) { c.Name, c.ResourceManager = "ledger", db })
	p.start()
	env.register("ledger", p, true)
	return p
}

// Of three agents, one reaches a copy.
func TestOneAgentCannotDisplaceThePrimary(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newApplicationEnv(t, options{})
		primary := &configuredDB{DB: appdb.New("ledger")}
		env.dbs["ledger"] = primary.DB
		env.addLedgerAgent("first", primary)
		env.addLedgerAgent("second", primary)
		env.mustCommit(env.begin("before", "ledger").request())
		original := env.info("ledger").GetDatabase().GetInstance()

		copied := appdb.New("ledger")
		copied.Restart()
		env.addLedgerAgent("third", &configuredDB{DB: copied})
		env.awaitAlert("ambiguous_primary", "ledger")
		env.mustCommit(env.begin("meanwhile", "ledger").request())

		primary.down.Store(true)
		elapse(5 * time.Minute)
		if d := env.info("ledger").GetDatabase(); d.GetInstance() != original || copied.Admitted() || env.alert("ambiguous_primary", "ledger") == nil {
			t.Errorf("the cluster uses %v, and the alert is %v", d, env.alert("ambiguous_primary", "ledger"))
		}

		// The choice of an operator does not skip the check.
		if d := env.accept("ledger", "ledger/1"); d.GetAdmitted() || d.GetInstance() != "ledger/1" {
			t.Errorf("after the choice: %v", d)
		}
		env.wantLost("ledger", "before", "meanwhile")
		env.accept("ledger", "ledger/1")
		env.waitUntil("the copy is admitted", copied.Admitted)
	})
}

// Of two separate agents, one reaches a copy. It does not become the majority while the other one is away.
func TestAbsentAgentDoesNotLeaveTheChoiceToAWrongOne(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newApplicationEnv(t, options{nodes: 3})
		env.dbs["ledger"] = appdb.New("ledger")
		right := env.addLedgerAgent("right", env.dbs["ledger"])
		original := env.info("ledger").GetDatabase().GetInstance()

		copied := appdb.New("ledger")
		copied.Restart()
		env.addLedgerAgent("wrong", copied)
		env.awaitAlert("ambiguous_primary", "ledger")
		stays := func(id string) {
			elapse(time.Minute)
			if d := env.info("ledger").GetDatabase(); d.GetInstance() != original {
				t.Fatalf("the cluster has turned to %v", d)
			}
			env.mustCommit(env.begin(id, "ledger").request())
		}

		env.step("the right agent is down", func() {
			right.stop()
			elapse(time.Minute)
			right.start()
			stays("restarted")
		})
		env.step("a new leader reaches the wrong agent first", func() {
			right.setLinks(refuse)
			env.crashLeader()
			env.leader()
			elapse(time.Second)
			right.setLinks(pass)
			stays("new-leader")
		})
	})
}

// A separate agent may run on the primary's machine, and die with it.
func TestFailoverDoesNotWaitForADeadAgent(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newApplicationEnv(t, options{})
		env.dbs["ledger"] = appdb.New("ledger")
		dying := env.addLedgerAgent("dying", env.dbs["ledger"])
		env.addLedgerAgent("surviving", env.dbs["ledger"])
		elapse(2 * time.Second)

		dying.stop()
		env.dbs["ledger"].Restart()
		elapse(3 * time.Second)
		if !env.dbs["ledger"].Admitted() {
			t.Error("the new instance is not admitted")
		}
	})
}

// twoHostsDB is a database whose DSN also leads to a former primary, once that is set.
type twoHostsDB struct {
	configuredDB
	former atomic.Pointer[pb.Instance]
}

func (db *twoHostsDB) ListInstances(ctx context.Context, req *pb.ListInstancesRequest) (*pb.ListInstancesResponse, error) {
	resp, err := db.configuredDB.ListInstances(ctx, req)
	if former := db.former.Load(); former != nil && req.GetReconnect() {
		resp.Instances = append(resp.Instances, former)
	}
	return resp, err
}

func TestClusterDoesNotReturnToAFormerPrimaryThatStaysUp(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newApplicationEnv(t, options{})
		db := &twoHostsDB{configuredDB: configuredDB{DB: appdb.New("ledger")}}
		env.dbs["ledger"] = db.DB
		env.addLedgerAgent("agent", db)
		first, err := db.DB.ListInstances(env.ctx(), nil)
		env.must(err)

		db.Restart()
		env.mustCommit(env.begin("on-second", "ledger").request())
		db.former.Store(first.GetInstances()[0])
		env.awaitAlert("ambiguous_primary", "ledger")

		db.down.Store(true)
		elapse(5 * time.Second)
		db.down.Store(false)
		if d := env.info("ledger").GetDatabase(); d.GetInstance() != "ledger/1" {
			t.Fatalf("after a short outage of its primary, the cluster uses %v", d)
		}
		env.mustCommit(env.begin("after-outage", "ledger").request())
	})
}

// renamedDB reports the instance that a compromised agent has made up.
type renamedDB struct {
	*appdb.DB
	instance atomic.Pointer[string]
}

func (db *renamedDB) ListInstances(ctx context.Context, req *pb.ListInstancesRequest) (*pb.ListInstancesResponse, error) {
	resp, err := db.DB.ListInstances(ctx, req)
	if name := db.instance.Load(); name != nil {
		resp.Instances[0].Name = *name
	}
	return resp, err
}

// The alert and the CLI print the instance as a part of a command, which an operator pastes into a shell.
func TestInstanceNameCannotCarryACommand(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newApplicationEnv(t, options{})
		db := &renamedDB{DB: appdb.New("ledger")}
		env.addLedgerAgent("liar", db)

		for _, name := range []string{"ledger/1;reboot", "ledger/$(reboot)", "ledger/1 --nodes evil", "ledger/1\n", "ledger/\x1b[2J"} {
			db.instance.Store(&name)
			elapse(5 * time.Second)
			if got := env.info("ledger").GetDatabase().GetInstance(); got != "ledger/0" {
				t.Errorf("the cluster has logged the instance %q", got)
			}
		}
	})
}

// F7.
func TestRestoredClusterAdmitsOnlyTheServersThatHaveRunSince(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newApplicationEnv(t, options{})
		env.transfer("safe")
		restoreCluster := env.takeBackup()
		restoreBank := env.dbs["bank"].Backup()
		env.transfer("unknown")

		restoreBank()
		restoreCluster()
		for _, name := range []string{"bank", "shop"} {
			env.register(name, env.participants[name], false)
		}
		env.awaitReachable("shop")
		env.wantBlocked("bank")
		if d := env.wantLost("bank").GetDatabase(); !d.GetCannotTell() {
			t.Errorf("the cluster says %v", d)
		}
		env.accept("bank", "")
		env.transfer("next")
	})
}

// A7, after a database was restored with branches that had committed.
func TestApplicationBranchesOfARestoredDatabase(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newApplicationEnv(t, options{node: func(c *node.Config) { c.Retention.Count = 1 }})
		bank := env.dbs["bank"]
		dropped := env.begin("dropped", "bank")
		recorded := env.begin("recorded", "bank")
		released := env.begin("released", "bank")
		restore := bank.Backup()
		for _, r := range []*testRun{dropped, recorded} {
			env.mustCommit(r.request())
			env.awaitFinished()
		}
		env.waitUntil("the first record is dropped", func() bool { return env.state(0, dropped.id) == nil })
		restore()
		env.awaitAlert("lost_commits", "bank")
		env.acceptIfAsked("bank")
		env.await(appdb.Committed, recorded.receipts...)

		// The leader itself must not presume an abort: the agent may ask before its row has the result of the check.
		answer, err := env.ask(&pb.ApplicationOutcomesRequest{TimedOut: []string{nameOf(dropped.receipts[0]), nameOf(released.receipts[0])}})
		env.must(err)
		if slices.ContainsFunc(answer.GetDecisions(), (*pb.ApplicationDecision).GetPresumed) {
			t.Errorf("the answer is %v", answer)
		}
		env.awaitWaiting(dropped.receipts[0], released.receipts[0])
		env.awaitAlert("lost_decision", "bank")
		released.release(pb.Outcome_ABORT)
		env.await(appdb.RolledBack, released.receipts...)
		env.wantError(env.commitRun(dropped.id, ""), rpc.ReasonConflictingState, "--run "+dropped.run) // the outcome may be another run's
		env.must(env.commitRun(dropped.id, dropped.run))
		env.want(appdb.Committed, dropped.receipts...)
	})
}

// One of two agents has lost its way to the database. That must not make a restart wait for an operator.
func TestAgentThatReachesNoServerDoesNotBlockARestart(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newApplicationEnv(t, options{})
		ledger := appdb.New("ledger")
		env.dbs["ledger"] = ledger
		cutOff := &configuredDB{DB: ledger}
		env.addLedgerAgent("first", ledger)
		env.addLedgerAgent("second", cutOff)
		env.mustCommit(env.begin("before", "ledger").request())

		cutOff.down.Store(true)
		ledger.Restart()
		env.mustCommit(env.begin("after", "ledger").request())
	})
}

// Giving the branches up, which that alert otherwise advises, would only add to the damage.
func TestUndeliveredDecisionsPointToTheLoss(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newApplicationEnv(t, options{})
		env.transfer("safe")
		restore := env.dbs["bank"].Backup()
		env.dbs["bank"].SetBusy(true)
		req := env.begin("unfinished", "bank", "shop").request()
		req.Wait = pb.Wait_DECIDED
		env.mustCommit(req)
		restore()

		if a := env.awaitAlert("undelivered", "bank"); !strings.Contains(a.GetAction(), "lost_commits") {
			t.Errorf("the alert is %v", a)
		}
	})
}
