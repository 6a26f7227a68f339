package alert

import (
	"fmt"

	"github.com/concordat-tx/concordat/internal/alerting"
	"github.com/concordat-tx/concordat/internal/shell"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// The names of the alerts that a leader evaluates.
const (
	Undelivered      = "undelivered"       // a participant has not applied decisions for longer than AlertAfter
	Preparing        = "preparing"         // a transaction is undecided for longer than AlertAfter
	NeedsOperator    = "needs_operator"    // heuristic or given-up branches are not acknowledged
	StaleEndpoint    = "stale_endpoint"    // another process has answered at an endpoint for longer than AlertAfter
	LostDecision     = "lost_decision"     // the decision of a transaction may have been lost with the history (P14)
	HistoryLost      = "history_lost"      // a participant has recorded more than the log has, and no operator has acknowledged it
	Quarantined      = "quarantined"       // a participant has claimed that a second time
	Split            = "split"             // a marker contradicts the log, and no operator has acknowledged it
	LostCommits      = "lost_commits"      // a database has lost commits, or the cluster cannot tell (F6)
	AmbiguousPrimary = "ambiguous_primary" // an operator must choose the server of a database (F3)
	DatabaseDown     = "database_down"     // no agent has been able to use a database for longer than AlertAfter
	Outage           = "outage"            // most transactions of a caller end in faults

	FailingTransactions = "failing_transactions" // the share of faults among the transactions of a name stays high
)

// Names lists all of them.
var Names = []string{
	Undelivered, Preparing, NeedsOperator, StaleEndpoint, LostDecision, HistoryLost, Quarantined, Split, LostCommits, AmbiguousPrimary,
	DatabaseDown, Outage, FailingTransactions,
}

// New returns an alert of the cluster. participant may be empty.
func New(name, participant, summary, action string) *pb.Alert {
	return &pb.Alert{Name: name, Severity: alerting.Severity(name), Source: "cluster", Participant: participant, Summary: summary, Action: action}
}

// NewDatabaseDown returns the alert of a database that no agent can use. It quotes cause, which comes from an agent.
func NewDatabaseDown(participant, cause string) *pb.Alert {
	return New(DatabaseDown, participant,
		fmt.Sprintf("no agent of participant %s can use its database, so its prepared branches may keep their locks: %.200q", participant, cause),
		"start the database or its agents, or correct their DSN or password file; 'concordat doctor' shows the details")
}

// DecideByHand returns the advice for a transaction whose decision the cluster has lost.
func DecideByHand(id string) string {
	return "run '" + shell.Command("concordat tx explain", id) + "' to see where it has committed, then '" + shell.Command("concordat tx resolve", id) + "' as that advises"
}
