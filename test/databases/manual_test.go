package databases

import (
	"database/sql"
	"errors"
	"fmt"
	"os/exec"
	"path"
	"slices"
	"strings"
	"testing"
	"time"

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
			heuristic, settled := pb.Heuristic_HEURISTIC_MIXED, tc.settled
			leavesNoEvidence := tc.kind == maria && tc.settled == pb.Settled_HEURISTIC_ROLLBACK
			if leavesNoEvidence && r.GetHeuristic() == pb.Heuristic_HEURISTIC_MAYBE_MIXED {
				heuristic, settled = pb.Heuristic_HEURISTIC_MAYBE_MIXED, pb.Settled_HEURISTIC_HAZARD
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
	if found := w.contents(kind); found.marks[id] != (verb == "COMMIT") {
		w.T.Errorf("%s: after a manual %s, the mark of %s exists: %v", kind, verb, id, found.marks[id])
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
	detach(w.T, id)
	// Just after the session ends, MariaDB may return XAER_NOTA, or succeed without effect.
	eventually.True(w.T, "the branch is settled by hand", func() bool {
		if _, err := dbs[maria].ExecContext(within(w.T), "XA "+verb+" "+list[0]); err != nil && !strings.Contains(err.Error(), "XAER_NOTA") {
			w.T.Fatal(err)
		}
		return len(w.preparedOf(kind, id)) == 0
	})
}

// detach kills the session of a prepared branch and waits until another session can safely settle the branch.
func detach(t testing.TB, id string) {
	t.Helper()
	ctx := within(t)
	var session int64
	tx, err := mariaDB.Admin().BeginTx(ctx, &sql.TxOptions{Isolation: sql.LevelReadUncommitted}) // the entry row is not committed yet
	must(t, err)
	journal := "concordat_" + path.Base(dbs[maria].dsn)
	must(t, errors.Join(tx.QueryRowContext(ctx, "SELECT session FROM "+journal+".concordat_entry WHERE id = ?", id).Scan(&session), tx.Rollback()))
	_, _ = mariaDB.Admin().ExecContext(ctx, fmt.Sprintf("KILL %d", session)) // it may have gone with its agent
	gone := func(query string) func() bool {
		return func() bool {
			var n int
			err := mariaDB.Admin().QueryRowContext(ctx, "SELECT COUNT(*) FROM information_schema."+query, session).Scan(&n)
			return err == nil && n == 0
		}
	}
	eventually.True(t, "the session has ended", gone("PROCESSLIST WHERE ID = ?"))
	for left := gone("INNODB_TRX WHERE trx_mysql_thread_id = ?"); !left() && ctx.Err() == nil; {
		time.Sleep(200 * time.Millisecond) // paces the polls: the table is refreshed only after 100 ms without a read
	}
	time.Sleep(200 * time.Millisecond) // paces the operator: the end of the detach is not observable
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
