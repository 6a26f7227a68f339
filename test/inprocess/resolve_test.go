package inprocess

import (
	"context"
	"math"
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
		env.propose(&fsmpb.Command{Kind: &fsmpb.Command_Claim{Claim: &fsmpb.Claim{
			Participant: "shop", Description: "more", Generation: 2, SeenGeneration: math.MaxUint32,
		}}})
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
