package explain

import (
	"slices"
	"strings"

	"github.com/concordat-tx/concordat/internal/shell"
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

	lost := " has LOST its part"
	if len(participants) > 1 {
		lost = " have LOST their parts"
	}
	e.Summary = "The decision is COMMIT, but " + where + lost + " in a failover or restore"
	e.Advice = nil
	if !t.GetNeedsOperator() {
		e.Summary += "; an operator has acknowledged this."
		e.advise("", "The acknowledgement changed no data. Check that the writes at %s were redone, or the other branches undone.", where)
		e.advise("concordat audit list", "To see who acknowledged it, and why:")
		return
	}

	e.Summary += ", so the databases are inconsistent."
	for _, participant := range participants {
		e.advise(shell.Command("concordat participants lost-commits", participant), "To list all the commits that %s has lost, and see whether it is waiting for an operator:", participant)
	}
	e.advise("", "Redo the writes at %s, or undo the other branches. Concordat does not know what was written, so search the application's log for this id.", where)
	e.offer("acknowledge", shell.Command("concordat tx resolve", e.ID, "--acknowledge --reason TEXT"), "Once you have accepted the loss and repaired the data, remove the transaction from the list:")
}
