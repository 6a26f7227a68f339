package explain

import (
	"slices"
	"strings"

	"github.com/concordat-tx/concordat/internal/shell"
)

// Split is the State of a transaction with a branch that has committed against the decision, until an operator
// acknowledges that.
const Split = "SPLIT"

// describeSplits replaces the summary and the advice if there are splits, because they would say that all is well.
func (e *Explanation) describeSplits(splits []string) {
	if len(splits) == 0 {
		return
	}

	var participants []string
	for _, split := range splits {
		participant, branch, _ := strings.Cut(split, "=")
		participants = append(participants, participant)
		e.addEvent("delivery", nil, "%s has COMMITTED the branch %s, which should have rolled back", participant, branch)
	}
	where := strings.Join(slices.Compact(participants), ", ")

	e.State = Split
	e.Summary = "a branch at " + where + " committed although it should have rolled back, so the databases may be inconsistent."
	e.Advice = nil
	e.advise("", "Undo that branch's writes at %s. Concordat does not know what was written, so search the application's log for this id.", where)
	e.advise("", "To find out who committed the branch, search the database's log for COMMIT PREPARED or XA COMMIT with the branch's name.")
	e.offer("acknowledge", shell.Command("concordat tx resolve", e.ID, "--acknowledge --reason TEXT"), "Once the data is correct, clear the alert:")
}
