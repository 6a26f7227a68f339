package explain

import (
	"slices"
	"strings"

	"github.com/concordat-tx/concordat/rpc/pb"
)

// describeLosses replaces the summary and the advice of a commit that a database has lost.
func (e *Explanation) describeLosses(t *pb.TransactionResponse) {
	var participants []string
	for _, b := range t.GetBranches() {
		if b.GetSettled() == pb.Settled_LOST && !slices.Contains(participants, b.GetParticipant()) {
			participants = append(participants, b.GetParticipant())
		}
	}
	if len(participants) == 0 {
		return
	}
	where := strings.Join(participants, ", ")

	e.Summary = "The decision is COMMIT, but " + where + " has LOST its part in a failover or restore, so the databases disagree."
	e.Advice = nil
	for _, participant := range participants {
		e.advise("concordat participants lost-commits "+participant, "To see all that %s has lost, and whether it waits for an operator:", participant)
	}
	e.advise("", "Repeat the writes at %s, or undo those of the other branches. Concordat does not know them; the application's log may, under this id.", where)
	e.offer("acknowledge", "concordat tx resolve "+e.ID+" --acknowledge --reason TEXT", "Once the loss is accepted and the data is correct, take it off the list:")
}
