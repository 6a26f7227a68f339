package databases

import (
	"database/sql"
	"errors"
	"os/exec"
	"path"
	"slices"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

// A branch that an operator settles in the database against the decision is recorded as heuristic, shown by the
// CLI, and alerted until it is acknowledged.
func TestSettledByHand(t *testing.T) {
	w := newFixture(t)
	w.changeLeader()
	for _, tc := range []struct {
		kind    string
		decided pb.Outcome
		settled pb.Settled // expected for the branch
	}{
		{pg, pb.Outcome_COMMIT, pb.Settled_HEURISTIC_ROLLBACK}, {maria, pb.Outcome_COMMIT, pb.Settled_HEURISTIC_ROLLBACK},
		{pg, pb.Outcome_ABORT, pb.Settled_HEURISTIC_COMMIT}, {maria, pb.Outcome_ABORT, pb.Settled_HEURISTIC_COMMIT},
	} {
		id := tc.kind + "-" + tc.decided.String()
		t.Run(id, func(t *testing.T) {
			w := &fixture{w.For(t)}
			w.contradictDecision(id, tc.decided, tc.kind)
			t.Parallel() // the rest mostly waits for alerts
			var r *pb.TransactionResponse
			eventually.Within(t, *settleLimit, "the heuristic outcome is recorded", func() bool {
				var err error
				r, err = w.Client.Get(within(t), &pb.GetRequest{Id: id})
				return err == nil && len(r.GetPending()) == 0 && r.GetState() >= pb.State_STATE_COMMITTED
			})

			// MariaDB does not record who ended a branch. If the agent's periodic cleanup raises the floor between the
			// decision and the Commit, it can only report a hazard. TestManualRollback in participant/mysql tests both orders.
			heuristic := pb.Heuristic_HEURISTIC_MIXED
			settled := tc.settled
			leavesNoEvidence := tc.kind == maria && tc.settled == pb.Settled_HEURISTIC_ROLLBACK
			if leavesNoEvidence && r.GetHeuristic() == pb.Heuristic_HEURISTIC_MAYBE_MIXED {
				heuristic = pb.Heuristic_HEURISTIC_MAYBE_MIXED
				settled = pb.Settled_HEURISTIC_HAZARD
			}

			if r.GetHeuristic() != heuristic || !r.GetNeedsOperator() {
				t.Errorf("recorded as %v, needs an operator: %v", r.GetHeuristic(), r.GetNeedsOperator())
			}
			for _, b := range r.GetBranches() {
				if byHand := b.GetParticipant() == tc.kind; byHand && b.GetSettled() != settled || !byHand && b.GetSettled() > pb.Settled_SETTLED_DONE {
					t.Errorf("the branch of %s is recorded as %v", b.GetParticipant(), b.GetSettled())
				}
			}
			w.checkAndAcknowledge(id)
			w.nothingPrepared(*settleLimit)
		})
	}
}

// contradictDecision runs a transaction and manually settles one branch against the coming decision.
func (w *fixture) contradictDecision(id string, decided pb.Outcome, kind string) {
	w.T.Helper()
	verb := "ROLLBACK"
	if decided == pb.Outcome_ABORT {
		verb = "COMMIT"
	}
	s := w.undecided(id, entry(pg, id, 0, 1), entry(maria, id, 0, 1), lastVote(decided, id))
	w.settleManually(kind, id, verb)
	w.decide()
	if r := s.wait(w.T); r.GetOutcome() != decided {
		w.T.Fatalf("unexpected outcome: %v", r)
	}
	if found := w.hasMark(kind, id); found != (verb == "COMMIT") {
		w.T.Errorf("%s: after a manual %s, the mark of %s exists: %v", kind, verb, id, found)
	}
}

// settleManually settles a branch with SQL, as a database administrator would.
func (w *fixture) settleManually(kind, id, verb string) {
	w.T.Helper()
	list := w.preparedOf(kind, id)
	if len(list) != 1 {
		w.T.Fatalf("%s has prepared %v", kind, list)
	}
	if kind == pg {
		dbs[pg].execute(w.T, verb+" PREPARED '"+list[0]+"'")
		return
	}

	// The server lists a branch just before its XA PREPARE ends. The agent then closes the branch's session.
	session := sessionOf(w.T, id)
	eventually.True(w.T, "the branch's session has ended", func() bool {
		err := mariaDB.Admin().QueryRowContext(within(w.T), "SELECT 1 FROM information_schema.processlist WHERE id = ?", session).Scan(new(int))
		return errors.Is(err, sql.ErrNoRows)
	})
	dbs[maria].execute(w.T, "XA "+verb+" "+list[0])
}

// sessionOf returns the session that has prepared a branch in MariaDB.
func sessionOf(t testing.TB, id string) (session int64) {
	t.Helper()
	ctx := within(t)
	tx, err := mariaDB.Admin().BeginTx(ctx, &sql.TxOptions{Isolation: sql.LevelReadUncommitted}) // the entry row is not committed yet
	must(t, err)
	journal := "concordat_" + path.Base(dbs[maria].dsn)
	must(t, errors.Join(tx.QueryRowContext(ctx, "SELECT session FROM "+journal+".concordat_entry WHERE id = ?", id).Scan(&session), tx.Rollback()))
	return session
}

// checkAndAcknowledge checks that alerts and the CLI show a heuristic outcome, and acknowledges it.
func (w *fixture) checkAndAcknowledge(id string) {
	t := w.T
	t.Helper()
	tx := func(args ...string) (out string, ok bool) {
		args = append([]string{"tx", "--nodes=" + strings.Join(w.Addresses(), ",")}, args...)
		b, err := exec.CommandContext(within(t), cluster.Program("concordat"), args...).CombinedOutput()
		return string(b), err == nil
	}
	alerted := func() bool {
		r, err := w.Client.ListAlerts(within(t))
		return err != nil || slices.ContainsFunc(r.GetAlerts(), func(a *pb.Alert) bool {
			return a.GetName() == "needs_operator" && slices.Contains(a.GetTransactions(), id)
		})
	}
	listed := func() bool {
		out, ok := tx("list", "--state", "heuristic")
		return ok && strings.Contains(out, id)
	}
	eventually.True(t, "the heuristic is alerted", alerted)
	eventually.True(t, "tx list --state heuristic shows it", listed) // a follower may lag
	if out, _ := tx("get", id); !strings.Contains(out, "HEURISTIC") {
		t.Errorf("tx get does not show it: %s", out)
	}
	if out, ok := tx("resolve", id, "--acknowledge", "--reason", "checked"); !ok {
		t.Errorf("acknowledge: %s", out)
	}
	eventually.True(t, "the alert is resolved", func() bool { return !alerted() })
	r, err := w.Client.Get(within(t), &pb.GetRequest{Id: id})
	if err != nil || r.GetNeedsOperator() || r.GetHeuristic() == pb.Heuristic_HEURISTIC_NONE || !listed() {
		t.Errorf("after the acknowledgement: %v, %v", r, err)
	}
}
