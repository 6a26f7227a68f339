package inprocess

import (
	"context"
	"fmt"
	"slices"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/fsm/fsmpb"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/appdb"
)

// The checks of an operator's decision about a transaction that the log has lost (P14, A7).

// restoreWith restores the cluster from a backup that lacks what lose does, and attaches all participants.
func (env *applicationEnv) restoreWith(lose func()) {
	restore := env.takeBackup()
	lose()
	restore()
	for name, p := range env.participants {
		p.restartAt(p.address)
		env.register(name, p, false)
		env.awaitReachable(name)
	}
}

// Each answer leaves open whether shop has committed the run, so its branch at bank must not be rolled back.
func TestMarkersThatAreNoEvidence(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newApplicationEnv(t, options{})
		var r *testRun
		env.restoreWith(func() { r = env.begin("t", "bank") })
		env.awaitWaiting(r.receipts...)
		wantRefused := func(what string) {
			t.Helper()
			t.Log(what)
			env.wantError(errorOf(env.resolve(r.id, pb.Outcome_ABORT)), rpc.ReasonConflictingState, "shop, which could not be asked")
		}

		for what, marker := range map[string]string{
			"a marker of another id":          nameOf(env.forgeReceipt("shop", "other", r.run)),
			"a marker of another participant": nameOf(env.forgeReceipt("bank", r.id, r.run)),
		} {
			falsify(env.participants["shop"], func(r *pb.ListMarkersResponse) error {
				r.Branches = []string{marker}
				return nil
			})
			wantRefused(what)
		}

		env.participants["shop"].answerHonestly()
		env.participants["shop"].setLinks(refuse)
		elapse(10 * time.Second)
		wantRefused("an agent that is down")

		env.participants["shop"].setLinks(pass)
		env.awaitReachable("shop")
		env.quarantine("shop")
		wantRefused("a quarantined participant")
		env.want(appdb.Prepared, r.receipts...)
	})
}

func TestDecisionOfAnOperatorIsFinal(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newApplicationEnv(t, options{})
		var chosen, other, aborted, repeated *testRun
		env.restoreWith(func() {
			chosen, other = env.begin("committed", "bank"), env.begin("committed", "shop")
			aborted = env.begin("aborted", "bank")
			repeated = env.begin("repeated", "bank", "bank")
		})
		all := slices.Concat(chosen.receipts, other.receipts, aborted.receipts, repeated.receipts)
		env.awaitWaiting(slices.Clone(all)...)

		env.wantError(env.commitRun(chosen.id, ""), rpc.ReasonConflictingState, "Name the run")
		env.wantError(env.commitRun(chosen.id, "run99999"), rpc.ReasonConflictingState, "Name the run")
		env.wantError(env.commitRun(repeated.id, repeated.run), rpc.ReasonConflictingState, "several branches")

		// The decisions are logged, but no branch can be settled yet.
		env.dbs["bank"].SetBusy(true)
		env.dbs["shop"].SetBusy(true)
		env.wantError(env.commitRun(chosen.id, chosen.run), rpc.ReasonConflictingState, "not every branch")
		env.wantError(errorOf(env.resolve(aborted.id, pb.Outcome_ABORT)), rpc.ReasonConflictingState, "not every branch")
		env.dbs["bank"].SetBusy(false)
		env.dbs["shop"].SetBusy(false)

		env.wantError(errorOf(env.resolve(chosen.id, pb.Outcome_ABORT)), rpc.ReasonConflictingState, "final")
		env.wantError(env.commitRun(chosen.id, other.run), rpc.ReasonConflictingState, "cannot commit")
		env.wantError(env.commitRun(aborted.id, aborted.run), rpc.ReasonConflictingState, "final")
		env.want(appdb.Prepared, all...)

		env.must(env.commitRun(chosen.id, ""))
		env.want(appdb.Committed, chosen.receipts...)
		env.want(appdb.RolledBack, other.receipts...)
	})
}

// The only run that waits need not be the one that has committed, if a database has not listed its branches.
func TestRunIsNotGuessedWhileADatabaseIsSilent(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newApplicationEnv(t, options{})
		var r *testRun
		env.restoreWith(func() { r = env.begin("t", "bank") })
		env.awaitWaiting(r.receipts...)
		falsify(env.participants["shop"], func(*pb.ListPreparedResponse) error { return errAgent })
		env.wantError(env.commitRun(r.id, ""), rpc.ReasonConflictingState, "Name the run")
		env.wantNoPause(rpc.ReasonConflictingState, "did not list", "shop")
		env.wantNoPause(rpc.ReasonConflictingState, "waits for an operator", "bank")
	})
}

func TestLostBranchesThatCannotBeCommitted(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newEnv(t, options{}, "seats", "payments")
		env.loseHalfCommitted("t")
		held, err := env.client.ListPrepared(env.ctx(), "payments")
		env.must(err)

		env.step("seats holds another attempt", func() {
			other := proto.CloneOf(held[0])
			other.Branch.Participant = "seats"
			other.Branch.Attempt.Sequence++
			falsify(env.participants["seats"], func(r *pb.ListPreparedResponse) error {
				r.Branches = []*pb.PreparedBranch{other}
				return nil
			})
			defer env.participants["seats"].answerHonestly()
			env.wantError(errorOf(env.resolve("t", pb.Outcome_COMMIT)), rpc.ReasonConflictingState, "different attempts")
		})
		env.step("payments has lost its branch", func() {
			env.participants["payments"].on(commit, func(context.Context, func() error) error { return errNoTrace })
			env.wantError(errorOf(env.resolve("t", pb.Outcome_COMMIT)), rpc.ReasonConflictingState, "HEURISTIC_HAZARD")
		})
		env.step("seats is silent, and may hold a branch", func() {
			env.participants["payments"].on(commit, nil)
			falsify(env.participants["seats"], func(*pb.ListPreparedResponse) error { return errAgent })
			if resp, err := env.resolve("t", pb.Outcome_COMMIT); resp.GetState() != pb.State_STATE_COMMITTING || !slices.Contains(resp.GetPending(), "seats") {
				t.Errorf("got %v, %v", resp, err)
			}
		})
	})
}

// The backup has the Begin of a transaction, and lacks its decision.
func TestUndecidedInABackup(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newApplicationEnv(t, options{})
		seats := env.participants["seats"]
		seats.hold(prepare, nil)
		r := env.begin("t", "bank")
		ctx, cancel := context.WithTimeout(env.ctx(), time.Second)
		defer cancel()
		_, _ = env.coordinator(0).Submit(ctx, r.request(branch("seats", add("x", 1))))
		env.restoreWith(func() {})
		env.dbs["bank"].Settle(r.receipts[0], true)
		elapse(5 * time.Second) // the agent notices that

		env.wantNoPause(rpc.ReasonConflictingState, "lost the decision", "bank")
		env.wantError(errorOf(env.client.Abort(env.ctx(), &pb.AbortRequest{Id: r.id})), rpc.ReasonMayHaveCommitted)
		env.wantError(errorOf(env.resolve(r.id, pb.Outcome_ABORT)), rpc.ReasonConflictingState, "committed at bank")
		env.wantError(env.commitRun(r.id, "run99999"), rpc.ReasonConflictingState, "cannot commit")
		env.remove("seats", true)
		if rec := env.state(0, r.id); rec.State != fsm.Preparing {
			t.Fatalf("the transaction is %s without an operator's decision", rec.State)
		}

		env.must(env.commitRun(r.id, ""))
		env.wantError(errorOf(env.resolve(r.id, pb.Outcome_ABORT)), rpc.ReasonConflictingState)
	})
}

// An unknown id counts as new only after nothing has waited for an operator for a whole retention period (P8).
func TestLostIDsAreRememberedWhileABranchMayWait(t *testing.T) {
	forEachCase(t, map[string]func(*testParticipant){
		"a participant is detached": func(*testParticipant) {},
		"a participant does not list its branches": func(p *testParticipant) {
			falsify(p, func(*pb.ListPreparedResponse) error { return errAgent })
			p.env.register("p", p, false)
		},
	}, func(t *testing.T, change func(*testParticipant)) {
		env := newEnv(t, options{node: retainForAMinute}, "p")
		p := env.participants["p"]
		get := func() error { return errorOf(env.coordinator(0).Get(env.ctx(), &pb.GetRequest{Id: "t"})) }
		env.takeBackup()()
		change(p)
		elapse(90 * time.Second)
		env.wantError(get(), rpc.ReasonMayHaveCommitted)

		p.answerHonestly()
		env.register("p", p, false)
		elapse(90 * time.Second)
		env.wantError(get(), rpc.ReasonNotFound)
	})
}

// While a participant says that the log is incomplete, a since value does not prove that a run never committed (A7).
func TestReleaseIsNotCertainDuringAClaim(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newApplicationEnv(t, options{})
		env.begin("before", "bank").release(pb.Outcome_ABORT)
		env.participants["seats"].describeAs(func(d *pb.DescribeResponse) { d.Generation = 2 })
		env.awaitAlert("history_lost", "seats")
		env.begin("during", "bank").release(pb.Outcome_OUTCOME_UNSPECIFIED)
	})
}

// A participant still holds the attempt from before a restart. Only the newest attempt can commit (P4).
func TestOperatorDoesNotCommitASupersededAttempt(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newEnv(t, options{}, "p")
		p := env.participants["p"]
		term := env.status().GetTerm()
		attempt := func(sequence uint64) *fsmpb.Attempt {
			return &fsmpb.Attempt{Generation: 1, Term: term, Sequence: sequence}
		}
		env.propose(&fsmpb.Command{Kind: &fsmpb.Command_Begin{Begin: &fsmpb.Begin{Id: "t", Attempt: attempt(1), Branches: []*fsmpb.BeginBranch{{Participant: "p"}}}}})
		env.propose(&fsmpb.Command{Kind: &fsmpb.Command_Restart{Restart: &fsmpb.Restart{Id: "t", Attempt: attempt(1), Next: attempt(2)}}})
		env.takeBackup()()
		env.register("p", p, false)

		digest := fsm.DigestOf(nil)
		old := &pb.BranchRef{Id: "t", Participant: "p", Digest: digest[:], Attempt: &pb.Attempt{Generation: 1, Term: term, Sequence: 1}}
		falsify(p, func(r *pb.ListPreparedResponse) error {
			r.Branches = []*pb.PreparedBranch{{Branch: old}}
			return nil
		})
		env.must(errorOf(env.resolve("t", pb.Outcome_COMMIT)))

		rolledBack := slices.ContainsFunc(p.messages("t"), func(m message) bool {
			_, isRollback := m.(*pb.RollbackRequest)
			return isRollback && proto.Equal(m.GetBranch(), old)
		})
		if !rolledBack {
			t.Errorf("it has received %v", p.messages("t"))
		}
	})
}

// Only the agent knows that a branch is older than a restore of its database. Its id may then have committed (A7).
func TestBranchThatItsAgentLeavesToAnOperator(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newApplicationEnv(t, options{})
		env.dbs["bank"].SetBusy(true)
		restored, released := env.begin("restored", "bank"), env.begin("released", "bank")
		released.release(pb.Outcome_ABORT)
		falsify(env.participants["bank"], func(response proto.Message) error {
			switch r := response.(type) {
			case *pb.DescribeResponse:
				r.Alerts = []*pb.Alert{{Name: "lost_decision"}}
			case *pb.ListPreparedResponse:
				for _, b := range r.GetBranches() {
					b.NeedsOperator = true
				}
			}
			return nil
		})
		env.awaitAlert("lost_decision", "bank")

		env.awaitWaiting(restored.receipts...)
		env.wantError(errorOf(env.coordinator(0).Get(env.ctx(), &pb.GetRequest{Id: restored.id})), rpc.ReasonMayHaveCommitted)
		env.wantError(errorOf(env.coordinator(0).Check(env.ctx(), &pb.CheckRequest{Id: restored.id})), rpc.ReasonMayHaveCommitted)
		env.wantError(errorOf(env.coordinator(0).Abort(env.ctx(), &pb.AbortRequest{Id: restored.id})), rpc.ReasonMayHaveCommitted)
	})
}

// ID_REUSED would name the outcome ABORT, although the id may have committed before the restore (P10).
func TestOtherContentForAnIDThatMayHaveCommitted(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newEnv(t, options{}, "seats", "payments")
		lost := env.loseHalfCommitted("t")[0]
		for _, req := range []*pb.SubmitRequest{lost, request("t", pb.Wait_DECIDED, branch("seats", add("other", 1)))} {
			env.wantError((<-env.submitAt(0, req)).err, rpc.ReasonMayHaveCommitted)
		}
	})
}

func TestGivingUpAParticipantLeavesOthersAlone(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newEnv(t, options{}, "gone", "open", "doubtful")
		env.participants["doubtful"].hold(commit, nil)
		env.mustCommit(request("decided", pb.Wait_DECIDED, branch("doubtful", add("x", 1))))
		_, gate, end := env.inDoubt("undecided")

		env.must(errorOf(env.client.RemoveParticipant(env.ctx(), &pb.RemoveParticipantRequest{Name: "gone", GiveUp: true})))
		gate.release()
		env.awaitOutcome(end, pb.Outcome_COMMIT)
		if rec := env.state(0, "decided"); !rec.Owes(0) {
			t.Errorf("the record is %+v", rec)
		}
	})
}

// After a second claim, the lost history may have decided a transaction that this leader has resumed. Its timeout must
// not abort it (P14).
func TestQuarantineStopsResumedTransactions(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newEnv(t, options{}, "open", "doubtful")
		doubtful := env.participants["doubtful"]
		doubtful.claimLaterTerm()
		env.awaitAlert("history_lost", "doubtful")
		env.inDoubt("t")
		env.crashNodes()
		env.startNodes()
		env.awaitReachable("doubtful")

		doubtful.describeAs(func(d *pb.DescribeResponse) { d.Generation, d.Term = 2, 99 })
		env.awaitAlert("quarantined", "doubtful")
		elapse(fsm.MaxTimeout + time.Second)
		if rec := env.state(0, "t"); rec.State != fsm.Preparing {
			t.Fatalf("the transaction is %s", rec.State)
		}

		env.must(errorOf(env.resolve("t", pb.Outcome_ABORT)))
		if rec := env.state(0, "t"); !rec.State.Decided() {
			t.Errorf("after an operator's decision, it is %s", rec.State)
		}
	})
}

// An operator's commit does not wait for a pause, so that pause must not be confirmed (S4).
func TestCommitOfAnOperatorEndsAPause(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newApplicationEnv(t, options{})
		var r *testRun
		env.restoreWith(func() { r = env.begin("t", "bank") })
		env.awaitWaiting(r.receipts...)

		resume := env.pause("shop")
		env.must(env.commitRun(r.id, r.run))
		env.wantError(resume(), rpc.ReasonConflictingState, "discard")
	})
}

// An earlier call may have used an id that the application chose, so the since value of this call does not show that
// the id is new (P10).
func TestChosenIDMayBeALostOne(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newEnv(t, options{}, "p")
		env.takeBackup()()
		env.register("p", env.participants["p"], false)
		elapse(10 * time.Second) // nothing waits for an operator, but the retention has not passed

		for chosen, want := range map[bool]rpc.ErrorReason{false: "", true: rpc.ReasonMayHaveCommitted} {
			failing := request(fmt.Sprint(chosen), pb.Wait_DECIDED, branch("p", addMin("x", -1, 0)))
			failing.ChosenId = chosen
			failing.Since = new(env.status().GetIndex())
			if err := (<-env.submitAt(0, failing)).err; rpc.ReasonOf(err) != want {
				t.Errorf("chosen %t: got %v", chosen, err)
			}
		}
	})
}

// Each of these fields changes what a decision does, so a request that cannot use one must not ignore it.
func TestResolveRefusesFieldsThatDoNotApply(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newEnv(t, options{})
		for _, c := range []struct {
			field   string
			request *pb.ResolveRequest
		}{
			{"give_up", &pb.ResolveRequest{}},
			{"give_up", &pb.ResolveRequest{GiveUp: []string{"p"}, Acknowledge: true}},
			{"decision", &pb.ResolveRequest{Decision: pb.Outcome_COMMIT, Acknowledge: true}},
			{"decision", &pb.ResolveRequest{Decision: pb.Outcome_COMMIT, GiveUp: []string{"p"}}},
			{"decision", &pb.ResolveRequest{Decision: 99}},
			{"force", &pb.ResolveRequest{Acknowledge: true, Force: true}},
			{"run", &pb.ResolveRequest{Decision: pb.Outcome_ABORT, Run: "run00001"}},
			{"run", &pb.ResolveRequest{Decision: pb.Outcome_COMMIT, Run: "short"}},
		} {
			c.request.Id = "t"
			env.wantError(errorOf(env.coordinator(0).Resolve(env.ctx(), c.request)), rpc.ReasonInvalidArgument, c.field)
		}
	})
}
