package transactions

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/fsm/fsmpb"
	"github.com/concordat-tx/concordat/node/internal/coordinator/replicated"
	"github.com/concordat-tx/concordat/node/internal/twophase"
	"github.com/concordat-tx/concordat/test/support/replica"
)

// newLeadingRunner is like newTestRunner, but its replica leads and has the participant p.
func newLeadingRunner(t *testing.T) *Runner {
	r, won := replica.Lead(t)
	replica.Register(t, r, &fsmpb.RegisterParticipant{Name: "p", Endpoints: []string{"p:1"}, Kind: "kv", Incarnation: "1"})
	state, _ := replicated.New(t.Context(), r, won, fsm.Attempt{})
	rn := newTestRunner(t.Context())
	*rn.State = *state
	return rn
}

// logBegin logs the Begin of an attempt of the transaction t, and returns its record.
func (rn *Runner) logBegin(t *testing.T, attempt fsm.Attempt) *fsm.Txn {
	begin := &fsmpb.Begin{Id: "t", Attempt: twophase.AttemptLog(attempt), TimeoutMs: 1000, Branches: []*fsmpb.BeginBranch{{Participant: "p"}}}
	return replica.Apply(t, rn.State.Replica, &fsmpb.Command{Kind: &fsmpb.Command_Begin{Begin: begin}}).Txn
}

// After an operator's command, a running transaction takes only the record of its own attempt (P3).
func TestRereadIgnoresOtherAttempts(t *testing.T) {
	for _, logged := range []string{"none", "earlier", "own", "later"} {
		t.Run(logged, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				rn := newLeadingRunner(t)
				attempts := map[string]fsm.Attempt{"earlier": rn.State.Attempts.Allocate()}
				txn := rn.add("t", fsm.Preparing, "p")
				want := txn.shared.rec
				attempts["own"] = want.Attempt
				attempts["later"] = rn.State.Attempts.Allocate()
				txn.start(want)

				if logged != "none" {
					rn.logBegin(t, attempts[logged])
				}
				if logged == "own" {
					want = rn.State.Record("t")
				}
				rn.reread("t")

				if txn.shared.rec != want || txn.shared.driver.Record() != want {
					t.Errorf("callers see %+v, and the driver %+v", txn.shared.rec, txn.shared.driver.Record())
				}
			})
		})
	}
}

// While a Restart is in flight, the log may have replaced the attempt that the driver knows. An event, such as a request to
// abort, must wait for the new one.
func TestEventsWaitForARestart(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		rn := newLeadingRunner(t)
		txn := rn.add("t", fsm.Preparing, "p")
		first := txn.shared.rec.Attempt
		txn.start(rn.logBegin(t, first))

		// Results are delivered in log order, so this callback holds back that of the Restart.
		deliver := make(chan struct{})
		rn.State.Replica.ProposeThen(&fsmpb.Command{Kind: &fsmpb.Command_Forget{Forget: &fsmpb.Forget{}}}, 0, func(fsm.Result, error) { <-deliver })
		txn.post(func(now time.Duration) []twophase.Effect {
			return txn.shared.driver.OnVote(now, 0, twophase.PrepareResult{Vote: fsm.VoteAborted, Reason: &fsm.Reason{Code: twophase.ReasonConflict}})
		})
		synctest.Wait()

		var seen fsm.Attempt
		txn.post(func(time.Duration) []twophase.Effect {
			seen = txn.shared.driver.Record().Attempt
			return nil
		})
		close(deliver)
		synctest.Wait()

		if logged := rn.State.Record("t").Attempt; logged == first || seen != logged {
			t.Errorf("attempt %s was restarted as %s, and the event was handled in %s", first, logged, seen)
		}
	})
}
