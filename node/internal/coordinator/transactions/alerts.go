package transactions

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/internal/alerting"
	"github.com/concordat-tx/concordat/internal/limit"
	"github.com/concordat-tx/concordat/internal/shell"
	"github.com/concordat-tx/concordat/node/internal/coordinator/alert"
	"github.com/concordat-tx/concordat/node/internal/coordinator/participants"
	"github.com/concordat-tx/concordat/node/internal/coordinator/replicated"
	"github.com/concordat-tx/concordat/node/internal/twophase"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// alertKey identifies an alert.
type alertKey struct{ name, participant string }

// condition collects the transactions that cause one alert.
type condition struct {
	count     uint64
	oldest    []*fsm.Txn // at most alerting.MaxTransactions, oldest first
	failed    uint64     // number of failed calls
	lastError error
	last      *fsm.Txn // added last
}

// with returns c with rec added. b is the branch that causes the alert.
func (c condition) with(rec *fsm.Txn, b twophase.Branch) condition {
	c.failed = c.failed + uint64(b.Failed)
	c.lastError = cmp.Or(b.Err, c.lastError)
	if c.last == rec { // another application branch of the same transaction
		return c
	}
	i, _ := slices.BinarySearchFunc(c.oldest, rec, func(x, y *fsm.Txn) int { return x.Attempt.Compare(y.Attempt) })
	oldest := slices.Insert(c.oldest, i, rec)
	c.count++
	c.oldest = oldest[:min(len(oldest), alerting.MaxTransactions)]
	c.last = rec
	return c
}

// Alerts returns an alert for each participant that blocks transactions for longer than AlertAfter (P11),
// and for the transactions that need an operator. It also updates Client.Unacknowledged.
func (rn *Runner) Alerts() (alerts []*pb.Alert) {
	found := map[alertKey]condition{}
	add := func(name, participant string, rec *fsm.Txn, b twophase.Branch) {
		key := alertKey{name, participant}
		found[key] = found[key].with(rec, b)
	}
	for _, t := range rn.all() {
		rec, _, _ := t.state()
		if rn.State.DecisionLost(rec) {
			add(alert.LostDecision, "", rec, twophase.Branch{})
			continue
		}
		if rec == nil || rec.State.Finished() || t.totalAge() <= rn.Config.AlertAfter {
			continue
		}
		missing := false
		for i, b := range t.progress() {
			switch {
			case t.backlog && b.Calls == 0: // it has no driver yet, and a batch may have delivered this branch
			case rec.Owes(i):
				add(alert.Undelivered, rec.Branches[i].Participant, rec, b)
			case rec.State == fsm.Preparing && b.Answer.Vote == fsm.VoteNone:
				missing = true
				if b.Unanswered() { // otherwise it waits for another branch's vote, or for a lock holder
					add(alert.Preparing, rec.Branches[i].Participant, rec, b)
				}
			}
		}
		if rec.State == fsm.Preparing && !missing { // all votes are in, but the decision is not logged
			add(alert.Preparing, "", rec, twophase.Branch{})
		}
	}
	unacknowledged := map[string]*limit.Quota{} // by participant
	rn.State.Replica.View(func(m *fsm.Machine) {
		for _, id := range m.NeedsOperator() {
			rec := m.Txn(id)
			for _, b := range rec.Branches {
				if !b.Settled.NeedsOperator() {
					continue
				}
				add(alert.NeedsOperator, b.Participant, rec, twophase.Branch{})
				if unacknowledged[b.Participant] == nil {
					unacknowledged[b.Participant] = &limit.Quota{Capacity: rn.Config.Limits.InFlight, Of: "heuristic or given-up branches (--max-in-flight)"}
				}
				unacknowledged[b.Participant].Add(rec.Submitter, 1)
			}
		}
	})
	for key, c := range found {
		alerts = append(alerts, rn.alertOf(key, c))
	}
	for _, p := range replicated.Read(rn.State, (*fsm.Machine).Participants) {
		if participants.Callable(p) {
			rn.Clients.Get(p.Name).SetUnacknowledged(unacknowledged[p.Name])
		}
	}
	return alerts
}

func (c condition) alert(key alertKey, after string) *pb.Alert {
	a := alert.New(key.name, key.participant, "", "")
	a.Count = c.count
	a.Retries = c.failed
	for _, rec := range c.oldest {
		a.Transactions = append(a.Transactions, rec.ID)
	}
	switch {
	case key.name == alert.Undelivered:
		a.Summary = "participant " + key.participant + " has not applied decisions for over " + after
		a.Action = "start it, or fix the error that it returns: delivery is retried until it applies the decisions"
	case key.name == alert.NeedsOperator:
		a.Summary = "participant " + key.participant + " has branches that were committed or rolled back by hand, lost, or given up"
		a.Action = "compare its data with the other participants' data, repair any difference, then run '" + shell.Command("concordat tx resolve", a.Transactions[0], "--acknowledge") + "'"
	case key.name == alert.LostDecision:
		a.Summary = "the cluster does not know the decisions of transactions; cause undecided: the restored log has none, but the lost history may have had them"
		a.Action = "for each, " + alert.DecideByHand("ID")
	case key.participant == "":
		a.Summary = "transactions could not be decided for over " + after + " although every vote is in"
		a.Action = "check that the nodes can reach each other and have free disk space"
	default:
		a.Summary = "participant " + key.participant + " has not voted for over " + after
		a.Action = "check why it does not respond; abort undecided transactions with 'concordat tx abort'"
	}
	if c.lastError != nil {
		a.Summary += fmt.Sprintf("; the last call failed: %.200q", rpc.FromError(c.lastError).Message)
	}
	return a
}

// alertOf returns the alert of a condition. The usual advice would be harmful while a database waits for an operator.
func (rn *Runner) alertOf(key alertKey, c condition) *pb.Alert {
	a := c.alert(key, rn.Config.AlertAfter.String())
	if key.name == alert.Undelivered && replicated.Read(rn.State, func(m *fsm.Machine) bool { return m.AwaitsAcceptance(key.participant) }) {
		a.Action = "see its alert lost_commits; the decisions are delivered when a server of its database is admitted"
	}
	return a
}
