package explain

import "strings"

// describeUnlisted adds the participants that have rolled back a branch of a committed run, because its Submit did not list it.
func (e *Explanation) describeUnlisted(participants []string) {
	if len(participants) == 0 {
		return
	}

	for _, participant := range participants {
		e.addEvent("delivery", nil, "%s was told to roll back a branch that the caller had not submitted", participant)
	}
	e.Summary += " An additional branch at " + strings.Join(participants, ", ") + " is rolled back, because its receipt did not reach the caller."

	e.replaceNothingToDo("This is expected if one of the transaction's calls failed or timed out and the application continued without it. " +
		"Otherwise, a proxy retried a request, or a gateway or handler copied the Concordat-Transaction header to another request, whose writes are now lost. " +
		"Look for this id in the log of the service that uses that database.")
}
